"""Counts what an import did."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True)
class Counts:
    """What was copied, was there already, had expired, or could not be copied, with the reason."""

    new: int = 0
    present: int = 0
    expired: int = 0
    refused: list[str] = field(default_factory=list)
