"""What becomes of the notes of a customer's commits: their `actor`, `reason` and `extra`."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from statehouse.models.retention import ErasureStatus

WHY_A_NOTE_STAYS: Final = {
    "old": "the note of a commit from before feature level 7, which cannot be erased because the"
    " commit's hash covers it",
    "denied": "the note of a commit that also wrote another namespace, or an agent that you may not"
    " erase; in the latter case, repeat the request as a user who may",
    "permanent": "the note of an erasure or of a commit that wrote no agent, which stays as the"
    " audit record",
}
"""By `TextMatch.note`."""


class NoteCounts(NamedTuple):
    """The counts of `ErasureStatus`. In a sum, a commit counts once for each item that it wrote."""

    note_count: int = 0
    shared_note_count: int = 0
    denied_note_count: int = 0
    old_note_count: int = 0

    @classmethod
    def of(cls, dry_run: ErasureStatus) -> "NoteCounts":
        """Return those of an erasure and its forks."""
        parts = dry_run, *dry_run.forks
        return cls(*(sum(getattr(part, name) for part in parts) for name in cls._fields))

    @classmethod
    def total(cls, counts: Iterable["NoteCounts"]) -> "NoteCounts":
        """Return the sum of each count."""
        return cls(*map(sum, zip(*counts, strict=True)))

    @property
    def sentences(self) -> list[str]:
        """What would be erased, and what stays. Empty if there is neither."""
        sentences = []
        if self.shared_note_count:
            sentences.append(
                f"{self.note_count:,} commit(s) would lose their actor, reason and extra. Up to"
                f" {self.shared_note_count:,} of them also wrote values that stay."
            )
        if self.denied_note_count:
            sentences.append(
                f"{self.denied_note_count:,} commit(s) keep their actor, reason and extra, because"
                " they also wrote another namespace, or an agent that you may not erase."
            )
        if self.old_note_count:
            sentences.append(
                f"{self.old_note_count:,} commit(s) keep their actor, reason and extra, because"
                " they are from before feature level 7."
            )
        return sentences
