"""Finds the threads that were deleted before a time, and whose attributes can still be read.

A thread is an agent with the attribute `framework`. It ends when the agent is removed, or loses
that attribute. Only an agent's own versions count: what a fork has inherited is its parent's.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator

from statehouse_server.core import codec, generations, limits, system_records
from statehouse_server.core.attributes import FRAMEWORK, HistoryQuery, Pair
from statehouse_server.core.keys import (
    Table,
    decode_record_suffix,
    last_name,
    namespace_key,
    number_of,
    record_key,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import AttributeHistory
from statehouse_server.storage.mvcc.trims import last_commit_at
from statehouse_server.storage.table_rows import Rows, YieldPoint


def deleted_threads(
    rows: Rows, commit_ts: int, query: HistoryQuery, may_read: Callable[[str], bool]
) -> Iterator[AttributeHistory | Pause]:
    """Yields each such agent as it was at its last deletion before the time, in order of ids."""
    time_us = query.deleted_before_us - 1
    indexed = rows.last(Table.TIMES, u64(time_us))
    through = min(number_of(indexed[1]), commit_ts) if indexed else 0
    through = last_commit_at(rows, time_us, through, commit_ts, before_compacted=True)
    scope, due = namespace_key(query.namespace), YieldPoint().due
    for agent, row in rows.forward(Table.AGENTS, scope, scope):
        yield None
        agent_id = last_name(agent, len(scope))
        if not may_read(agent_id) or rows.get(Table.ERASURES, agent) is not None:
            continue
        search = _Search(query)
        for key, _ in rows.forward(Table.GENERATIONS, agent, agent):
            if number_of(key) <= through:
                search.removals.append(number_of(key))
            if due():
                yield None
        attributes = agent + system_records.ATTRIBUTES_KEY
        for key, version in rows.forward(
            Table.RECORDS, record_key(attributes, through), attributes
        ):
            search.add(decode_record_suffix(key)[0], version)
            if due():
                yield None
        if search.deleted_at:
            is_removed = not generations.decode_agent(row).first_commit_ts
            past = tuple(search.past)
            yield AttributeHistory(
                agent_id, past, search.last, is_removed, search.deleted_at, search.last_at_us
            )


class _Search:
    """Looks for a thread's last deletion among the versions of one agent's attributes."""

    def __init__(self, query: HistoryQuery) -> None:
        self.removals: list[int] = []
        """In ascending order."""
        self.deleted_at = 0
        self.last: tuple[Pair, ...] = ()
        """The attributes before that deletion."""
        self.last_at_us = 0
        self.past: dict[Pair, None] = {}
        """The values of the query's names until then."""
        self._names = query.names
        self._unlisted_at = 0
        """The commit of the previously added version, if that is no thread's."""

    def add(self, commit_ts: int, row: bytes) -> None:
        """Takes the next older version."""
        kind, time_us = codec.decode_record_header(row)
        pairs: tuple[Pair, ...] = ()
        if kind == Kind.JSON:
            pairs = system_records.stored_attributes(codec.record_value(row)).pairs
        is_thread = any(name == FRAMEWORK for name, _ in pairs)
        if is_thread and not self.deleted_at:
            index = bisect_left(self.removals, commit_ts)
            ends = [*self.removals[index : index + 1], self._unlisted_at]
            self.deleted_at = min(filter(None, ends), default=0)
            self.last, self.last_at_us = pairs, time_us
        self._unlisted_at = 0 if is_thread or kind == codec.TRIMMED else commit_ts
        if self.deleted_at:
            for pair in pairs:
                if pair[0] in self._names and self._has_room_for(pair[0]):
                    self.past[pair] = None

    def _has_room_for(self, name: str) -> bool:
        return sum(other == name for other, _ in self.past) < limits.ATTRIBUTES_MAX
