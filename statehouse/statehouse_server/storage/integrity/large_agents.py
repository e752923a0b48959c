"""Finds the agents that are too large to verify during a read, and verifies them.

node/agent_verifier.py runs this in the background. Meanwhile verified_reads.py checks each row that
a read uses.
"""

from collections.abc import Generator, Iterator
from itertools import chain
from typing import Final

from statehouse_server.core import codec
from statehouse_server.core.codec import CodecError
from statehouse_server.core.keys import Table, names
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.events import Events
from statehouse_server.storage.integrity.verification import Verification
from statehouse_server.storage.integrity.verified_agents import (
    Fault,
    Generations,
    LargeAgent,
    Names,
    VerifiedAgents,
)
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.table_rows import MissingRowError, Row, Rows, YieldPoint

SMALL_AGENT_WRITES_MAX: Final = 5000
"""Verifying this many writes delays a read by about a tenth of a second."""


def generations_of(segments: list[LineageSegment]) -> Generations:
    return tuple((segment.agent, segment.since) for segment in segments)


def is_large(rows: Rows, lineage: Lineage, namespace: str, segments: list[LineageSegment]) -> bool:
    """Whether an agent and its ancestors have more than SMALL_AGENT_WRITES_MAX writes.

    A key's version counts its writes, so this reads at most that many rows, and no event.
    """
    # The versions of a reused name continue above those of all keys at the time of its removal.
    floor = max(lineage.removal(namespace, each.agent_id, each.through)[1] for each in segments)
    writes = 0
    for segment in segments:
        # The row of the agent itself comes first, and is not a key's.
        for batch in rows.batches(Table.LATEST, segment.agent + b"\x00", segment.agent):
            for _, row in batch:
                writes += max(1, codec.decode_latest(row)[0] - floor)
            if writes > SMALL_AGENT_WRITES_MAX:
                return True
    return False


class LargeAgents:
    """The large agents of one view, whose last commit is `last` and has the hash `head`."""

    def __init__(
        self, rows: Rows, lineage: Lineage, verified: VerifiedAgents, last: int, head: bytes
    ) -> None:
        self._rows = rows
        self._lineage = lineage
        self._verified = verified
        self._last = last
        self._head = head

    def examine_next(self, after: bytes, changed_after: int) -> bytes | None:
        """Queues the agent that follows the key `after` for its check, if it is large.

        An agent is skipped unless it has a commit after `changed_after`. Returns its key, or None
        if there is no further agent.
        """
        entry = self._rows.first(Table.AGENTS, after + b"\x00")
        if entry is None:
            return None
        agent = entry[0]
        last_event = self._rows.get(Table.LATEST, agent)
        try:
            if last_event is None or codec.decode_latest(last_event)[1] > changed_after:
                namespace, agent_id = names(agent)
                self._queue_if_large((namespace, agent_id))
        except (CodecError, MissingRowError):
            # The node can still serve its other agents.
            self._verified.bad_commit_ts = self._last
        return agent

    def _queue_if_large(self, agent: Names) -> None:
        # Unlike the view's lineage, this one does not reject an agent that is being erased.
        lineage = Lineage(self._rows, self._last)
        segments = lineage.event_segments(*agent, self._last)
        generations = generations_of(segments)
        is_known = self._verified.large(agent, generations) is not None
        if not is_known and is_large(self._rows, lineage, agent[0], segments):
            self._verified.add_large(agent, generations)

    def check(self, agent: LargeAgent) -> Generator[Pause, None, Fault | None]:
        """Verifies all events, values and key indexes of an agent, yielding None periodically.

        Raises RequestError (OVERLOADED) while values of the agent are being erased.
        """
        rows = _ShortScans(self._rows)
        verification = Verification(Events(rows, self._last, self._lineage), rows)
        try:
            for row in verification.agent(self._lineage, agent.names, self._last, self._head):
                if row is not None and row.fault:
                    return Fault(row.bad_commit_ts, row.fault)
                yield None
        except (CodecError, MissingRowError) as error:
            return Fault(self._last, str(error))
        return None


class _ShortScans:
    """Rows whose forward scans keep no iterator open while they are paused.

    An iterator keeps replaced files on the disk, and an erasure is not complete until those are
    gone. It would otherwise wait for a check, which may take minutes.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self.get, self.get_many, self.snapshot = rows.get, rows.get_many, rows.snapshot
        self.first, self.last, self.backward = rows.first, rows.last, rows.backward

    def forward(self, table: Table, start: bytes, prefix: bytes) -> Iterator[Row]:
        return chain.from_iterable(self.batches(table, start, prefix))

    def batches(self, table: Table, start: bytes, prefix: bytes) -> Iterator[list[Row]]:
        while batch := self._read_batch(table, start, prefix):
            yield batch
            start = batch[-1][0] + b"\x00"

    def _read_batch(self, table: Table, start: bytes, prefix: bytes) -> list[Row]:
        batch, is_full = [], YieldPoint().due
        for row in self._rows.forward(table, start, prefix):
            batch.append(row)
            if is_full(len(row[1])):
                break
        return batch
