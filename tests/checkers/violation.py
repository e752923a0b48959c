"""A violation reported by a checker."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Violation:
    """A broken rule; `details` names the operations or events that show it."""

    rule: str
    details: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.details}"
