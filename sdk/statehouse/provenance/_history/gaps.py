"""Collects the reasons why a trace or a check may be incomplete."""

from collections.abc import Iterable
from datetime import datetime
from typing import Final

from statehouse._values.formatting import format_ts
from statehouse.conversations._settings.imports import INCOMPLETE_COPY_NOTICE
from statehouse.conversations.model import Placeholder
from statehouse.provenance.model import Gap, GapReason

_MESSAGES: Final[dict[GapReason, str]] = {
    "incomplete_copy": INCOMPLETE_COPY_NOTICE,
    "retention": "Retention or a removal limits the history, so copies or readers may be missing.",
    "erasure": "Some values were erased. Whether they had the text is unknown.",
    "permissions": "You may not read all threads and memories, so some may be missing.",
    "encryption": "Some values are encrypted or cannot be decoded, and were not searched.",
    "unrecorded": (
        "Some reads were not recorded, so copies and readers may be missing. What only a search"
        " for the words has found may have them for another reason."
    ),
    "imported": (
        "Imported turns have no recorded reads, so a trace shows where they have the words, but no"
        " origin. For turns after the switch to Statehouse, it also finds the origin and reworded"
        " copies."
    ),
    "partial": (
        "Only the earliest and the latest threads with the words were read, so customers may be"
        " missing."
    ),
    "pending": "The readers or the wordings of some confirmed texts have not been followed yet.",
}


class Gaps:
    """The reasons found so far, each with the threads and memories that it concerns."""

    def __init__(self) -> None:
        self._names: dict[GapReason, set[str]] = {}
        self._trimmed_before: datetime | None = None

    def __contains__(self, reason: GapReason) -> bool:
        return reason in self._names

    def add(self, reason: GapReason, name: str = "") -> None:
        """Note a reason, and the thread or memory that it concerns."""
        names = self._names.setdefault(reason, set())
        if name:
            names.add(name)

    def note_trimmed_before(self, time: datetime) -> None:
        """Note the date that the gap `retention` gives, if there is such a gap."""
        self._trimmed_before = max(time, self._trimmed_before or time)

    def update(self, gaps: Iterable[Gap]) -> None:
        """Note the gaps of another result."""
        for gap in gaps:
            self._names.setdefault(gap.reason, set()).update(gap.names)

    def add_loss(self, loss: Placeholder, name: str) -> None:
        """Note that a value of the named thread or memory cannot be read."""
        if loss.reason == "erased":
            self.add("erasure", name)
        elif loss.reason == "trimmed":
            self.add("retention", name)
        else:
            self.add("encryption", name)

    def result(self) -> tuple[Gap, ...]:
        """Return one `Gap` per reason."""
        gaps = []
        for reason in _MESSAGES:
            if reason in self._names:
                names = tuple(sorted(self._names[reason]))
                gaps.append(Gap(reason=reason, message=self._message(reason), names=names))
        return tuple(gaps)

    def _message(self, reason: GapReason) -> str:
        message = _MESSAGES[reason]
        if reason == "retention" and self._trimmed_before is not None:
            message += f" History was trimmed before {format_ts(self._trimmed_before)}."
        return message
