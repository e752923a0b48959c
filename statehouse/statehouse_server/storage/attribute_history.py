"""Finds the agents that ever had an attribute, by reading the versions of their attributes.

There is no index, which erasure, retention and restores would have to keep in step, and which data
of earlier releases would lack. See docs/design/state-machine.md#past-attributes.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from statehouse_server.core import codec, generations, limits, system_records
from statehouse_server.core.attributes import HistoryQuery, Pair
from statehouse_server.core.erasures import decode_job
from statehouse_server.core.keys import (
    Table,
    agent_key,
    decode_record_suffix,
    last_name,
    namespace_key,
    record_key,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.query_results import AttributeHistory
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.table_rows import Rows, YieldPoint

_KEY: Final = system_records.ATTRIBUTES_KEY
_JSON: Final = Kind.JSON.value


class AttributeHistorySearch:
    """One search of the history up to commit_ts `last`."""

    def __init__(self, rows: Rows, last: int, query: HistoryQuery) -> None:
        self._rows = rows
        self._last = last
        self._query = query
        # The view's own lineage rejects agents that are being erased, which would fail the search.
        self._lineage = Lineage(rows, last)
        self._due = YieldPoint().due
        self._encoded_pairs = [msgspec.json.encode(pair) for pair in query.pairs]
        """Records have one canonical encoding, so most are rejected without being decoded."""

    def run(self, may_read: Callable[[str], bool]) -> Iterator[AttributeHistory | None]:
        """Yields the matching agents in order of their names, and None now and then."""
        query = self._query
        scope = namespace_key(query.namespace)
        prefix = agent_key(query.namespace, query.agent_id) if query.agent_id else scope
        for agent, row in self._rows.forward(Table.AGENTS, prefix, prefix):
            if self._due():
                yield None
            agent_id = last_name(agent, len(scope))
            if not may_read(agent_id):
                continue
            latest = generations.decode_agent(row)
            if query.without:
                yield from self._first_matching_generation(agent_id, agent, latest)
                continue
            segments = self._segments(agent_id, agent, latest)
            for record in self._records(segments):
                if record is None:
                    yield None
                elif self._may_match(record):
                    yield from self._history(agent_id, agent, segments)
                    break

    def _first_matching_generation(
        self, agent_id: str, agent: bytes, latest: generations.AgentGeneration
    ) -> Iterator[AttributeHistory | None]:
        """Examines each generation alone: a reused name says nothing about the earlier agent."""
        through = self._last
        for generation in self._generations(agent, latest):
            segments = [LineageSegment(agent_id, agent, through, generation.removed_at)]
            start = generation.first_commit_ts
            if generation.parent_id is not None and start <= through:
                segments += self._lineage.ancestors(self._query.namespace, agent_id, start)
            for history in self._history(agent_id, agent, segments):
                yield history
                if history is not None:
                    return
            through = min(through, generation.removed_at)

    def _generations(
        self, agent: bytes, latest: generations.AgentGeneration
    ) -> list[generations.AgentGeneration]:
        """Returns all generations of an agent, the newest first."""
        ended = self._rows.forward(Table.GENERATIONS, agent, agent) if latest.removed_at else ()
        return [latest, *[generations.decode_agent(row) for _, row in ended][::-1]]

    def _may_match(self, record: bytes) -> bool:
        return not self._encoded_pairs or any(map(record.__contains__, self._encoded_pairs))

    def _history(
        self, agent_id: str, agent: bytes, segments: list[LineageSegment]
    ) -> Iterator[AttributeHistory | None]:
        wanted = set(self._query.pairs)
        values: dict[str, dict[str, None]] = {
            name: {} for name in (*[name for name, _ in self._query.pairs], *self._query.names)
        }
        last: tuple[Pair, ...] = ()
        for record in self._records(segments):
            if record is None:
                yield None
                continue
            pairs = system_records.stored_attributes(codec.record_value(record)).pairs
            last = last or pairs
            for name, value in pairs:
                if value and name in self._query.without:
                    return
                seen = values.get(name)
                if seen is not None and (
                    self._query.agent_id
                    or len(seen) < limits.ATTRIBUTES_MAX
                    or (name, value) in wanted
                ):
                    seen[value] = None
        past = tuple((name, value) for name in values for value in values[name])
        if last and (not wanted or wanted.intersection(past)):
            is_removed = self._lineage.generation_at(agent, self._last) is None
            yield AttributeHistory(agent_id, past, last, is_removed)

    def _segments(
        self, agent_id: str, agent: bytes, latest: generations.AgentGeneration
    ) -> list[LineageSegment]:
        """Returns where the versions of all generations of an agent are, the newest first."""
        segments, through = [], self._last
        for generation in self._generations(agent, latest):
            start = generation.first_commit_ts
            if generation.parent_id is not None and start <= through:
                segments.append(LineageSegment(agent_id, agent, through, start - 1))
                segments += self._lineage.ancestors(self._query.namespace, agent_id, start)
                through = start - 1
        return [*segments, LineageSegment(agent_id, agent, through)]

    def _records(self, segments: list[LineageSegment]) -> Iterator[bytes | None]:
        """Yields the record rows that still hold attributes, the newest first."""
        for _, agent, through, since, mask in segments:
            key, since = agent + _KEY, max(since, self._erasing_before(agent) - 1)
            for row_key, row in self._rows.forward(Table.RECORDS, record_key(key, through), key):
                commit_ts, _ = decode_record_suffix(row_key)
                if commit_ts <= since or (mask and mask.covers(_KEY, commit_ts)):
                    break
                if self._due():
                    yield None
                if codec.decode_record_header(row)[0] == _JSON:
                    yield row

    def _erasing_before(self, agent: bytes) -> int:
        """Returns the commit_ts before which an erasure in progress covers the attributes, or 0."""
        row = self._rows.get(Table.ERASURES, agent)
        job = None if row is None else decode_job(row)
        return job.before if job is not None and job.covers_attributes else 0
