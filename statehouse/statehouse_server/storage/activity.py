"""Reports which agents and runs were active last, and how many events an agent had over time."""

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from msgspec import structs

from statehouse_server.core import system_records
from statehouse_server.core.codec import OMITTED
from statehouse_server.core.keys import Table, agent_key, number_of, run_key, u64
from statehouse_server.core.model import Event
from statehouse_server.core.query_results import ActiveAgent, ActiveRun, AgentRow, NextPage
from statehouse_server.storage.events import Events
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.mvcc.recent_activity import (
    RUN_EVENTS_MAX,
    ActiveName,
    AgentNames,
    RunNames,
    latest_first,
)
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.table_rows import Rows

_OPERATIONS_SHOWN: Final = 10
_RUN_AGENTS_SHOWN: Final = 10
_ALL_KEYS = PrefixScan()


class Activity:
    """The activity up to commit_ts `last`."""

    def __init__(
        self, rows: Rows, last: int, events: Events, records: Records, lineage: Lineage
    ) -> None:
        self._rows = rows
        self._last = last
        self._events = events
        self._records = records
        self._lineage = lineage

    def agents(
        self, namespace: str, prefix: str, delimiter: str, before: int, limit: int
    ) -> Iterator[ActiveAgent | NextPage | None]:
        """Yields the agents whose last commit is before `before`, the latest first.

        Agents with a non-empty `delimiter` after the prefix are grouped by that part of their name.
        """
        names = AgentNames(self._rows, self._lineage, self._last, namespace, prefix, delimiter)
        events = self._events.scan_all(1, before - 1, newest_first=True)
        for active in latest_first(names, events, before, limit):
            if not isinstance(active, ActiveName):
                yield active
                continue
            name = active.name
            last = self._event(active.commit_ts, namespace, name, names.is_group(name))
            if names.is_group(name):
                yield ActiveAgent(name, last, (yield from names.count(name)))
            else:
                yield (yield from self._agent(namespace, name, last))

    def runs(
        self, namespace: str, agent_id: str, prefix: str, before: int, limit: int
    ) -> Iterator[ActiveRun | NextPage | None]:
        """Yields the runs whose last commit is before `before`, the latest first.

        `prefix` filters run ids. With `agent_id`, only commits to that agent are considered.
        """
        names = RunNames(self._rows, self._last, namespace, agent_id, prefix)
        if agent_id:
            segments = self._lineage.event_segments(namespace, agent_id, self._last)
            events = self._events.walk_agent(segments, 1, before - 1, newest_first=True)
        else:
            events = self._events.scan_all(1, before - 1, newest_first=True)
        for active in latest_first(names, events, before, limit):
            if isinstance(active, ActiveName):
                yield self._run(namespace, active.name, active.commit_ts)
            else:
                yield active

    def live_agents(
        self, namespace: str, agents: Iterable[AgentRow | None]
    ) -> Iterator[AgentRow | None]:
        """Yields the agents that have at least one key with a value."""
        for row in agents:
            if row is None or (yield from self._is_live(namespace, row.agent_id)):
                yield row

    def commit_range(self, namespace: str, agent_id: str, at: int) -> tuple[int, int]:
        """Returns the first and last commit_ts up to `at` of the agent's generation, or zeros.

        They may belong to its ancestors.
        """
        segments = self._lineage.event_segments(namespace, agent_id, at)
        first = next(self._events.of_agent(segments, 1, at), 0)
        return first, next(self._events.of_agent(segments, 1, at, True), 0)

    def counts(self, namespace: str, agent_id: str, points: Sequence[int]) -> Iterator[int]:
        """Yields the agent's event count at each point, including its ancestors' events.

        Counts the generation at the last point. Each point costs one seek.
        """
        if not points:
            return
        at = min(points[-1], self._last)
        spans = []
        before = 0
        for segment in reversed(self._lineage.event_segments(namespace, agent_id, at)):
            first = self._rows.first(Table.AGENT_EVENTS, segment.agent + u64(segment.since + 1))
            if (
                first is None
                or first[0][:-8] != segment.agent
                or number_of(first[0]) > segment.through
            ):
                continue
            # Event numbers continue across generations.
            offset = number_of(first[1]) - 1 - before
            spans.append((segment.agent, number_of(first[0]), segment.through, offset))
            before = self._number(segment.agent, segment.through) - offset
        spans.reverse()
        for point in points:
            started_spans = (span for span in spans if span[1] <= point)
            agent, _, through, offset = next(started_spans, (b"", 0, 0, 0))
            yield self._number(agent, min(point, through)) - offset if agent else 0

    def _number(self, agent: bytes, at: int) -> int:
        row = self._rows.last(Table.AGENT_EVENTS, agent + u64(at))
        return 0 if row is None else number_of(row[1])

    def _agent(
        self, namespace: str, agent_id: str, last: Event
    ) -> Generator[None, None, ActiveAgent]:
        is_live = yield from self._is_live(namespace, agent_id)
        generation = self._lineage.generation_at(agent_key(namespace, agent_id), self._last)
        (events,) = self.counts(namespace, agent_id, [self._last])
        first, parent_id = (
            (0, "")
            if generation is None
            else (generation.first_commit_ts, generation.parent_id or "")
        )
        return ActiveAgent(agent_id, last, 0, is_live, events, first, parent_id)

    def _is_live(self, namespace: str, agent_id: str) -> Generator[None, None, bool]:
        for entry in self._records.live(namespace, agent_id, _ALL_KEYS, self._last):
            if entry is not None:
                return True
            yield None
        return False

    def _run(self, namespace: str, run_id: str, last: int) -> ActiveRun:
        run = run_key(namespace, run_id)
        agents: dict[str, None] = {}
        first = 0
        for key, _ in islice(self._rows.forward(Table.RUNS, run, run), RUN_EVENTS_MAX):
            first = first or number_of(key)
            event = self._events.without_values(number_of(key))
            agents |= dict.fromkeys(
                row.agent_id for row in event.rows if row.namespace == namespace
            )
            if len(agents) >= _RUN_AGENTS_SHOWN:
                break
        shown = tuple(islice(agents, _RUN_AGENTS_SHOWN))
        return ActiveRun(
            run_id, self._without_operations(first), self._without_operations(last), shown
        )

    def _without_operations(self, commit_ts: int) -> Event:
        return structs.replace(self._events.without_values(commit_ts), rows=(), values=())

    def _event(self, commit_ts: int, namespace: str, name: str, is_group: bool) -> Event:
        event = self._events.without_values(commit_ts)
        rows = [
            row
            for row in event.rows
            if row.namespace == namespace
            and (row.agent_id.startswith(name) if is_group else row.agent_id == name)
        ][:_OPERATIONS_SHOWN]
        values = [
            self._events.value(row, commit_ts)
            if system_records.is_system_record(row.agent_id, row.key)
            else OMITTED
            for row in rows
        ]
        return structs.replace(event, rows=rows, values=values)
