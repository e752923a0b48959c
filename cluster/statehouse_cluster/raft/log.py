"""Adapts the journal to pysyncobj, and keeps the membership changes of the log at hand.

It knows neither messages nor the state machine; disk/journal.py defines what is durable when.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import TYPE_CHECKING, cast

import msgspec
from pysyncobj.journal import Journal as LibraryJournal

from statehouse_cluster.raft.configuration import decode_change

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, Final

    from statehouse_cluster.disk.journal import Journal


APPLICATION: Final = b"\x00"
NO_OP: Final = b"\x01"
MEMBERSHIP: Final = b"\x02"
"""The first byte of an entry: the only three of pysyncobj's command types that occur."""


def malformed(payload: bytes, level: int) -> str:
    """What is wrong with an entry of a peer; "" if nothing. Commands are not decoded.

    level: the highest feature level that this program knows.
    """
    if payload[:1] in (APPLICATION, NO_OP):
        return ""
    if payload[:1] != MEMBERSHIP:
        return "has an unknown kind"
    try:
        _, subject = decode_change(payload[1:])
    except (msgspec.MsgspecError, ValueError) as error:
        return f"changes the members in no known way: {error}"
    if isinstance(subject, int) and subject > level:
        return f"raises the feature level to {subject}, and this program knows {level} at most"
    return ""


class SafetyViolation(Exception):
    """Something happened that Raft excludes; the node must stop at once."""


class RaftLog(LibraryJournal):  # type: ignore[misc]  # pysyncobj has no types
    """Our journal behind the library's interface.

    committed: returns the highest index known to be committed or applied. Nothing up to there is
    ever truncated.
    """

    def __init__(self, journal: Journal, committed: Callable[[], int]) -> None:
        self.journal = journal
        self._committed = committed
        # Changes that are applied are part of the state; a long log is not read for them.
        first_index = max(journal.first_index, committed())
        self._changes: list[tuple[int, bytes]] = [
            (entry.index, entry.payload[1:])
            for entry in journal.view(first_index, journal.last_index + 1)
            if entry.payload[:1] == MEMBERSHIP
        ]
        self.changes_epoch = 0
        """Grows with each membership entry that is appended or truncated."""

    # For the adapter.

    # Read a hundred times a commit, so no Python function is called.
    first_index = cast("int", property(attrgetter("journal.first_index")))
    last_index = cast("int", property(attrgetter("journal.last_index")))

    @property
    def last_position(self) -> tuple[int, int]:
        """(term, index) of the last entry, in the order Raft compares them."""
        return self.journal.term_at(self.journal.last_index), self.journal.last_index

    def term_at(self, index: int) -> int:
        return self.journal.term_at(index)

    def holds(self, index: int, term: int) -> bool:
        return self.first_index <= index <= self.last_index and self.term_at(index) == term

    def changes_above(self, index: int) -> list[bytes]:
        """The payloads of the membership entries above `index`, in log order."""
        start = bisect_left(self._changes, (index + 1, b""))
        return [payload for _, payload in self._changes[start:]]

    def next_change(self, index: int) -> int:
        """The index of the first membership entry above `index`, or else of the last entry."""
        start = bisect_left(self._changes, (index + 1, b""))
        return self._changes[start][0] if start < len(self._changes) else self.last_index

    def flush(self) -> None:
        self.journal.flush()

    def cut_to(self, index: int) -> None:
        self.journal.cut_to(index)
        self._changes = [c for c in self._changes if c[0] >= self.first_index]

    def reset(self, index: int, term: int) -> None:
        self.journal.reset(index, term)
        self._changes = []
        self.changes_epoch += 1

    # For the library.

    def __len__(self) -> int:
        return self.last_index - self.first_index + 1

    def __getitem__(self, item: int | slice) -> Any:
        first, count = self.first_index, len(self)
        if isinstance(item, slice):
            start, stop, step = item.indices(count)
            if step != 1:
                raise SafetyViolation(f"the log was sliced with step {step}")
            return self.journal.view(first + start, first + max(start, stop))
        position = item + count if item < 0 else item
        return self.journal.entry(first + position)

    def add(self, command: bytes, idx: int, term: int) -> None:
        self.journal.append(command, idx, term)
        if command[:1] == MEMBERSHIP:
            self._changes.append((idx, command[1:]))
            self.changes_epoch += 1

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        index = self.first_index + entryFrom
        committed = self._committed()
        if index <= committed:
            raise SafetyViolation(
                f"entries from {index} on would be truncated, yet {committed} is committed"
            )
        self.journal.truncate_from(index)
        if self._changes and self._changes[-1][0] >= index:
            self._changes = [c for c in self._changes if c[0] < index]
            self.changes_epoch += 1

    def deleteEntriesTo(self, entryTo: int) -> None:
        raise SafetyViolation("the library must not cut the log; the adapter does")

    def clear(self) -> None:
        raise SafetyViolation("the library must not clear the log")

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        self.journal.set_term_and_vote(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        return self.journal.term

    def getVotedForNodeId(self) -> str | None:
        return self.journal.vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Not stored: logs diverge when a node trusts an old commit index. It learns it again."""

    def getRaftCommitIndex(self) -> int:
        return self._committed()

    def onOneSecondTimer(self) -> None:
        """Nothing to do: the journal is durable at once."""

    def _destroy(self) -> None:
        """Nothing to do: whoever opened the journal closes it."""
