"""Tells a data directory that still knows all it has promised from an older copy of it; pure.

Each start draws a random boot id and stores it before the node's first message. A node shows its
latest ids, and where its log stood at this start, to the members it dials. Each of them stores what
it saw last, and `forgotten` compares the two.

Why an honest disk is never refused: whatever a member saw was stored here before it was shown, ids
are only added, and a log that acknowledged an entry in some term still reaches it as long as that
term lasts. An id that is too old to be shown any more decides nothing.

Why an older copy is noticed: a copy that a later start is missing from draws another id for that
start, or has fewer starts. A copy of a running node knows all its starts, but its log ends before
the last entry that it acknowledged. Both hold for as long as one member remembers and can be
reached; docs/decisions/0023 says what is left.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from typing import Final


IDS_MAX: Final = 256
"""Starts whose ids are kept. A member that was away for more of them can no longer judge."""


class Boots(msgspec.Struct, frozen=True, array_like=True):
    """The starts of one data directory."""

    count: int = 0
    ids: tuple[str, ...] = ()
    """Of the latest starts, the newest last."""
    term: int = 0
    last_index: int = 0
    """Raft's term and the end of the log at the newest start."""

    @property
    def current(self) -> str:
        """The id of the newest start; "" before the first."""
        return self.ids[-1] if self.ids else ""

    def id_of(self, number: int) -> str:
        """The id of a start by its number, counted from one; "" if it is not known."""
        place = len(self.ids) - 1 - (self.count - number)
        return self.ids[place] if 0 <= place < len(self.ids) else ""

    def started(self, boot_id: str, term: int, last_index: int) -> Boots:
        """With one more start."""
        return Boots(self.count + 1, (*self.ids, boot_id)[-IDS_MAX:], term, last_index)


class LastSeen(msgspec.Struct, frozen=True):
    """What a member remembers of another one's disk."""

    uuid: str
    count: int
    boot: str
    """The id of start number `count`."""
    term: int = 0
    acknowledged: int = 0
    """The last entry known to be acknowledged, or committed by it as the leader, in that term."""
    first: int = 0
    first_boot: str = ""
    """The oldest start that it showed. Only members see the ids, so this one proves to the disk
    itself that a member speaks."""


def forgotten(boots: Boots, seen: LastSeen) -> str:
    """What a data directory no longer knows of what was `seen` of it; "" if nothing is missing."""
    if seen.count > boots.count:
        return f"it has been started {seen.count} times, and this copy knows of {boots.count}"
    if boots.id_of(seen.count) not in ("", seen.boot):
        return f"its start number {seen.count} was not that of this copy"
    if boots.current != seen.boot and (boots.term, boots.last_index) < (
        seen.term,
        seen.acknowledged,
    ):
        return (
            f"it has acknowledged entry {seen.acknowledged} in term {seen.term}, and the log of "
            f"this copy ended at entry {boots.last_index} in term {boots.term}"
        )
    return ""


def is_proven(boots: Boots, seen: LastSeen) -> bool:
    """Whether `seen` was really seen of this disk, as its first id shows."""
    return bool(seen.first_boot) and boots.id_of(seen.first) == seen.first_boot
