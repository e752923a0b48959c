"""Linearizable reads without log entries or clocks: ReadIndex (Raft dissertation §6.4). No I/O.

A leader may serve a read once a quorum has responded, in its term, to a message sent after the read
arrived. No later leader can have been elected before the read, so every write acknowledged by then
is at or below the commit index recorded with it. Each message carries a round number, which the
response echoes. A rejected append confirms the round too. A read is represented by its `Waiter`, an
opaque handle from the caller.

This class alone decides when a read is confirmed. leader_reads.py carries its rounds, and
docs/design/consensus.md#why-a-read-is-never-stale has the whole argument.
"""

from collections.abc import Iterable
from typing import NamedTuple

from statehouse_cluster.interfaces import Waiter
from statehouse_cluster.raft.configuration import quorum_size


class _Batch(NamedTuple):
    round: int
    commit_index: int
    waiters: list[Waiter]


class ReadIndex:
    """The pending linearizable reads of one leader in one term."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.other_voters: frozenset[str] = frozenset()
        """The other voters by UUID, because names can be reused."""
        self.round = 0
        """The round number on outgoing messages."""
        self.last_read_round = 0
        """The latest round that has reads."""
        self._queued: list[Waiter] = []
        self._batches: list[_Batch] = []
        self._acked_rounds: dict[str, int] = {}

    def __bool__(self) -> bool:
        return bool(self._queued or self._batches)

    def add(self, waiters: list[Waiter]) -> None:
        """Queue reads for the next round."""
        self._queued.extend(waiters)

    def start_round(self, commit_index: int) -> bool:
        """Move the queued reads into a new round. Returns False if there are none.

        The caller then sends the new round to its peers. It must have applied an entry of its own
        term: until then its commit index may be lower than that of an earlier leader.
        """
        if not self._queued:
            return False
        self.round += 1
        self.last_read_round = self.round
        self._batches.append(_Batch(self.round, commit_index, self._queued))
        self._queued = []
        return True

    def start_empty_round(self) -> int:
        """Start a round without reads, and return its number. Its echo confirms earlier rounds."""
        self.round += 1
        return self.round

    def acknowledge(self, uuid: str, term: int, round_number: int) -> None:
        """Record that a peer was in `term` after it received this round of that term."""
        if term == self.term and self._acked_rounds.get(uuid, 0) < round_number <= self.round:
            self._acked_rounds[uuid] = round_number

    def is_quorum(self, uuids: Iterable[str]) -> bool:
        """Whether the leader and these peers include a quorum of the voters."""
        voters = self.other_voters.intersection(uuids)
        return 1 + len(voters) >= quorum_size(1 + len(self.other_voters))

    def take_ready(self, applied_index: int) -> list[Waiter]:
        """Remove and return the reads that can be served now."""
        ready: list[Waiter] = []
        while self._batches:
            batch = self._batches[0]
            peers = [uuid for uuid, acked in self._acked_rounds.items() if acked >= batch.round]
            if not self.is_quorum(peers) or applied_index < batch.commit_index:
                break
            ready.extend(batch.waiters)
            del self._batches[0]
        return ready

    def drain(self) -> list[Waiter]:
        """Remove and return all pending reads, after leadership is lost."""
        pending = [waiter for batch in self._batches for waiter in batch.waiters] + self._queued
        self._batches, self._queued = [], []
        return pending
