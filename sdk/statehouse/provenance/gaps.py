"""Collects the reasons why a trace or a check may be incomplete."""

from typing import Final

from statehouse.conversations.model import Placeholder
from statehouse.provenance.model import Gap, GapReason

_MESSAGES: Final[dict[GapReason, str]] = {
    "retention": "Retention or a removal limits the history, so copies or readers may be missing.",
    "erasure": "Some values were erased. Whether they had the text is unknown.",
    "permissions": "You may not read all threads and memories, so some may be missing.",
    "encryption": "Some values are encrypted or cannot be decoded, and were not searched.",
    "unrecorded": (
        "Some reads were not recorded, or some memories have the text although no recorded read"
        " leads to them. The readers of those memories are not listed."
    ),
}
_REASONS: Final[dict[str, GapReason]] = {"erased": "erasure", "trimmed": "retention"}


class Gaps:
    """The reasons so far, each with the names that it concerns."""

    def __init__(self) -> None:
        self._names: dict[GapReason, set[str]] = {}

    def __contains__(self, reason: GapReason) -> bool:
        return reason in self._names

    def add(self, reason: GapReason, name: str = "") -> None:
        """Note a reason, and the thread or memory that it concerns."""
        self._names.setdefault(reason, set()).add(name)

    def add_loss(self, loss: Placeholder, name: str) -> None:
        """Note a value that cannot be read."""
        self.add(_REASONS.get(loss.reason, "encryption"), name)

    def result(self) -> tuple[Gap, ...]:
        """Return one `Gap` per reason."""
        return tuple(
            Gap(reason, message, tuple(sorted(self._names[reason] - {""})))
            for reason, message in _MESSAGES.items()
            if reason in self._names
        )
