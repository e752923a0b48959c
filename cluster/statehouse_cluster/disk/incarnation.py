"""Detects a data directory that was rolled back to an older copy. No I/O.

On every start a node generates a random boot ID and persists it before it sends any message. It
presents its recent boot IDs, and its log position at startup, to each member that it dials. Every
member persists what it last saw, and `detect_rollback` compares the two.

No false positives: anything a member saw was persisted here first, boot IDs are only appended, and
a log that acknowledged an entry in some term keeps that entry for the rest of the term. A boot ID
that is too old to be presented is ignored.

Detection: a copy that predates a restart has either fewer boot IDs or a different ID for that
restart. A copy taken from a running node has all boot IDs, but its log ends before the last entry
that the node acknowledged. Both checks need one reachable member that saw the newer state; see
docs/design/consensus.md#rollback-detection for the remaining risk.
"""

from __future__ import annotations

from typing import Final

import msgspec

IDS_MAX: Final = 256
"""Number of boot IDs kept. A member that missed more restarts than this cannot compare IDs."""


class BootHistory(msgspec.Struct, frozen=True, array_like=True):
    """The boot history of one data directory: one boot ID per node start."""

    count: int = 0
    ids: tuple[str, ...] = ()
    """The most recent boot IDs, oldest first."""
    term: int = 0
    last_index: int = 0
    """The Raft term and last log index at the most recent start."""

    @property
    def current(self) -> str:
        """The most recent boot ID, or "" before the first start."""
        return self.ids[-1] if self.ids else ""

    def id_of(self, number: int) -> str:
        """Return the boot ID of the start with this 1-based number, or "" if it is unknown."""
        index = len(self.ids) - 1 - (self.count - number)
        return self.ids[index] if 0 <= index < len(self.ids) else ""

    def started(self, boot_id: str, term: int, last_index: int) -> BootHistory:
        """Return a copy with one more start recorded."""
        return BootHistory(self.count + 1, (*self.ids, boot_id)[-IDS_MAX:], term, last_index)


class LastSeen(msgspec.Struct, frozen=True):
    """What a member last saw of a peer's data directory."""

    uuid: str
    count: int
    boot: str
    """The boot ID of start number `count`."""
    term: int = 0
    acknowledged: int = 0
    """The last index that the peer acknowledged in `term`, or committed as its leader."""
    first: int = 0
    first_boot: str = ""
    """The oldest boot ID that the peer presented; `first` is the number of that start. Only members
    see boot IDs, so this proves to the peer that the record comes from a member."""


def detect_rollback(boots: BootHistory, seen: LastSeen) -> str:
    """Return the evidence that a data directory is older than `seen`, or "" if there is none."""
    if seen.count > boots.count:
        return f"the node has started {seen.count} times, but this copy records {boots.count}"
    if boots.id_of(seen.count) not in ("", seen.boot):
        return f"this copy has a different boot ID for start {seen.count}"
    if boots.current != seen.boot and (boots.term, boots.last_index) < (
        seen.term,
        seen.acknowledged,
    ):
        return (
            f"the node acknowledged entry {seen.acknowledged} in term {seen.term}, but the log of "
            f"this copy ended at entry {boots.last_index} in term {boots.term}"
        )
    return ""


def is_authentic(boots: BootHistory, seen: LastSeen) -> bool:
    """Return whether `seen` contains one of this directory's boot IDs, which only members know."""
    return bool(seen.first_boot) and boots.id_of(seen.first) == seen.first_boot
