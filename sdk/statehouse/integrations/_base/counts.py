"""The result of an import."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class Counts:
    """How many items were copied, already present or expired, and why others were skipped."""

    new: int = 0
    present: int = 0
    expired: int = 0
    skipped: list[str] = field(default_factory=list)
