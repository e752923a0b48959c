"""Reports which agents and runs were active last, and how many events an agent had over time.

It first scans the latest events, which usually fill a page. It then looks up the remaining agents
or runs by name, since each has an index of its events. Both steps are bounded, so a result may end
early with a `NextPage`.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from operator import gt
from typing import Final, NamedTuple, Protocol

from msgspec import structs

from statehouse_server.core import codec, system_records
from statehouse_server.core.access import ALL_AGENTS, GrantedAgents
from statehouse_server.core.codec import OMITTED
from statehouse_server.core.keys import (
    Table,
    agent_key,
    escaped,
    last_name,
    namespace_key,
    number_of,
    run_key,
    u64,
)
from statehouse_server.core.model import Event, EventBody
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import ActiveAgent, ActiveRun, AgentRow, NextPage
from statehouse_server.storage.events import Events
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.table_rows import Rows, YieldPoint

_OPERATIONS_SHOWN: Final = 10
_RUN_AGENTS_SHOWN: Final = 10
_ALL_KEYS = PrefixScan()

EVENTS_MAX: Final = 5_000
NAMES_MAX: Final = 20_000
GROUP_AGENTS_MAX: Final = 1_000
"""The limit on agents examined per group. Of its other agents, only the newest events count."""

RUN_EVENTS_MAX: Final = 1_000
"""The limit on events examined per run."""

_AGENTS_PER_YIELD: Final = 64

_MAX_COMMIT_SUFFIX = b"\xff" * 8


class ActiveName(NamedTuple):
    """An agent, a group of agents or a run, and its last commit_ts."""

    name: str
    commit_ts: int


class Names(Protocol):
    """The names of either the agents or the runs in a namespace."""

    def of_event(self, body: EventBody) -> Iterator[str]:
        """Yields the names that appear in an event."""

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | Pause]:
        """Yields all other names, in any order, perhaps more than once."""

    def last_of(self, name: str) -> Generator[Pause, None, int]:
        """Returns the last commit_ts of a name; 0 if it was removed."""


def latest_first(
    names: Names, events: Iterator[bytes], before: int, limit: int, after_name: str | None = None
) -> Iterator[ActiveName | NextPage | Pause]:
    """Yields up to `limit` names whose last commit is before `before`: latest first, then by name.

    `events` holds the event rows before that commit, newest first. Of the first of these commits,
    only the names after `after_name` count. If that is None, the caller cannot continue inside a
    commit, so the page exceeds the limit rather than end there.
    """
    oldest_scanned, count, last_name = before, 0, ""
    seen: set[str] = set()
    last_commits: dict[str, int] = {}
    yield_point = YieldPoint()
    for row in islice(events, EVENTS_MAX):
        body = codec.decode_event(row)
        oldest_scanned = body.commit_ts
        for name in sorted(set(names.of_event(body)) - seen):
            if oldest_scanned == before - 1 and name <= (after_name or ""):
                continue
            if name not in last_commits:
                last_commits[name] = yield from names.last_of(name)
            if last_commits[name] >= oldest_scanned:
                seen.add(name)
            # A name is listed only at its last commit, on which all pages agree.
            if last_commits[name] == oldest_scanned:
                if count >= limit and after_name is not None:
                    yield NextPage(oldest_scanned, last_name)
                    return
                count, last_name = count + 1, name
                yield ActiveName(name, oldest_scanned)
            elif yield_point.due():
                yield None
        if count >= limit:
            yield NextPage(oldest_scanned)
            return
        if yield_point.due(len(row)):
            yield None
    if oldest_scanned > 1:
        may_split = after_name is not None
        yield from _older_names(names, seen, oldest_scanned, limit - count, may_split=may_split)


def _older_names(
    names: Names, seen: set[str], before: int, limit: int, *, may_split: bool
) -> Iterator[ActiveName | NextPage | Pause]:
    latest: dict[str, int] = {}
    count = 0
    for other in names.remaining(seen):
        if other is None:
            yield None
            continue
        count += 1
        if count > NAMES_MAX:
            yield NextPage(before)
            return
        latest[other.name] = max(other.commit_ts, latest.get(other.name, 0))
    older = sorted(
        [ActiveName(name, commit_ts) for name, commit_ts in latest.items() if commit_ts < before],
        key=lambda other: (-other.commit_ts, other.name),
    )
    for index, active in enumerate(older):
        previous = older[index - 1]
        is_same_commit = active.commit_ts == previous.commit_ts
        if index >= limit and (may_split or not is_same_commit):
            yield NextPage(previous.commit_ts, previous.name if is_same_commit else "")
            return
        yield active


class AgentNames:
    """Readable agents with a prefix; those with `delimiter` after it are grouped like directories.

    Other agents are never visited, so neither a group's size nor a read's duration tells of them.
    """

    def __init__(
        self,
        rows: Rows,
        events: Events,
        lineage: Lineage,
        last: int,
        namespace: str,
        prefix: str,
        delimiter: str,
        readable: GrantedAgents,
    ) -> None:
        self._rows = rows
        self._events = events
        self._lineage = lineage
        self._last = last
        self._namespace = namespace
        self._scope = namespace_key(namespace)
        self._prefix = prefix
        self._delimiter = delimiter
        self._readable_ids = {name for name, is_whole in readable if is_whole}
        self._readable_prefixes = tuple(name for name, is_whole in readable if not is_whole)
        self._readable_ranges = [self._key_range(*agents) for agents in readable]
        self._newest_events: Iterator[bytes] | None = None
        self._newest_commits: dict[str, int] = {}

    def of_event(self, body: EventBody) -> Iterator[str]:
        for row in body.operations:
            if row.namespace == self._namespace and (name := self.name_of(row.agent_id)):
                yield name

    def name_of(self, agent_id: str) -> str:
        """Returns the name under which an agent is listed; "" if it is not."""
        is_readable = agent_id.startswith(self._readable_prefixes) or agent_id in self._readable_ids
        is_match = agent_id.startswith(self._prefix) and agent_id[:1] != system_records.PREFIX
        return self._grouped(agent_id) if is_readable and is_match else ""

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | Pause]:
        agents, group, group_size = self._walk(self._prefix), "", 0
        yield_point = YieldPoint()
        while (agent := next(agents, None)) is not None:
            name = self._grouped(last_name(agent, len(self._scope)))
            if self.is_group(name):
                group_size = group_size + 1 if name == group else 1
                group = name
                if name in seen or group_size == GROUP_AGENTS_MAX:
                    agents = self._walk(self._prefix, self._scope + escaped(name) + b"\xff")
                if group_size == GROUP_AGENTS_MAX and (latest := (yield from self.last_of(name))):
                    yield ActiveName(name, latest)
            commit_ts = 0 if name in seen else self._last_event(agent)
            if commit_ts:
                yield ActiveName(name, commit_ts)
            if yield_point.due():
                yield None

    def last_of(self, name: str) -> Generator[Pause, None, int]:
        if not self.is_group(name):
            return self._last_event(agent_key(self._namespace, name))
        latest = index = 0
        for index, agent in enumerate(self._agents(name), 1):
            latest = max(latest, self._last_event(agent))
            if index % _AGENTS_PER_YIELD == 0:
                yield None
        if latest and index == GROUP_AGENTS_MAX:
            return max(latest, (yield from self._newest_commit_of(name)))
        return latest

    def _newest_commit_of(self, name: str) -> Generator[Pause, None, int]:
        """Returns a name's last commit_ts among the newest events, or 0. Each is read once."""
        if self._newest_events is None:
            events = self._events.scan_all(1, self._last, newest_first=True)
            self._newest_events = islice(events, EVENTS_MAX)
        yield_point = YieldPoint()
        while name not in self._newest_commits and (row := next(self._newest_events, None)):
            body = codec.decode_event(row)
            for other in self.of_event(body):
                self._newest_commits.setdefault(other, body.commit_ts)
            if yield_point.due(len(row)):
                yield None
        return self._newest_commits.get(name, 0)

    def is_group(self, name: str) -> bool:
        """Whether this is a name prefix shared by agents, not an agent."""
        is_longer = len(name) > len(self._prefix)
        return bool(self._delimiter) and is_longer and name.endswith(self._delimiter)

    def count(self, name: str) -> Generator[Pause, None, int]:
        """Returns the number of agents in a group."""
        count = 0
        for index, agent in enumerate(self._agents(name), 1):
            count += self._lineage.generation_at(agent, self._last) is not None
            if index % _AGENTS_PER_YIELD == 0:
                yield None
        return count

    def _agents(self, group: str) -> Iterator[bytes]:
        """Yields the keys of the first agents of a group, including removed ones."""
        return islice(self._walk(group), GROUP_AGENTS_MAX)

    def _walk(self, prefix: str, start: bytes = b"") -> Iterator[bytes]:
        """Yields the keys of the readable agents with a prefix, from the key `start` on."""
        scan = PrefixScan(prefix)
        lowest, highest = scan.bounds(self._scope)
        for begin, end in self._readable_ranges:
            start = max(start, begin, lowest)
            if start < min(end, highest):
                keys = (key for key, _ in scan.walk(self._rows, Table.AGENTS, self._scope, start))
                yield from takewhile(partial(gt, end), keys)
                start = end  # Grants may overlap.

    def _key_range(self, name: str, is_whole: bool) -> tuple[bytes, bytes]:
        if not is_whole:
            return PrefixScan(name).bounds(self._scope)
        agent = agent_key(self._namespace, name)
        return agent, agent + b"\x00"

    def _last_event(self, agent: bytes) -> int:
        """Returns the agent's last commit_ts; 0 if it does not exist."""
        if self._lineage.generation_at(agent, self._last) is None:
            return 0
        row = self._rows.last(Table.AGENT_EVENTS, agent + u64(self._last))
        return number_of(row[0]) if row is not None and row[0][:-8] == agent else 0

    def _grouped(self, agent_id: str) -> str:
        end = agent_id.find(self._delimiter, len(self._prefix)) if self._delimiter else -1
        return agent_id if end < 0 else agent_id[: end + len(self._delimiter)]


class RunNames:
    """Runs whose ids have a prefix; with an agent_id, only their commits to that agent."""

    def __init__(self, rows: Rows, last: int, namespace: str, agent_id: str, prefix: str) -> None:
        self._rows = rows
        self._last = last
        self._namespace = namespace
        self._scope = namespace_key(namespace)
        self._agent = agent_key(namespace, agent_id) if agent_id else b""
        self._prefix = prefix

    def of_event(self, body: EventBody) -> Iterator[str]:
        run_id = body.metadata.run_id
        if run_id and run_id.startswith(self._prefix) and self._is_in_scope(body.commit_ts):
            yield run_id

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | Pause]:
        begin = self._scope + escaped(self._prefix)
        row = self._rows.first(Table.RUNS, begin)
        yield_point = YieldPoint()
        while row is not None and row[0].startswith(begin):
            run = row[0][:-8]
            name = last_name(run, len(self._scope))
            commit_ts = 0 if name in seen else (yield from self.last_of(name))
            if commit_ts:
                yield ActiveName(name, commit_ts)
            if yield_point.due():
                yield None
            row = self._rows.first(Table.RUNS, run + _MAX_COMMIT_SUFFIX)

    def last_of(self, name: str) -> Generator[Pause, None, int]:
        run = run_key(self._namespace, name)
        rows = self._rows.backward(Table.RUNS, run + u64(self._last), run)
        for key, _ in islice(rows, RUN_EVENTS_MAX):
            if self._is_in_scope(number_of(key)):
                return number_of(key)
            yield None
        return 0

    def _is_in_scope(self, commit_ts: int) -> bool:
        if not self._agent:
            return True
        return self._rows.get(Table.AGENT_EVENTS, self._agent + u64(commit_ts)) is not None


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
        self,
        namespace: str,
        prefix: str,
        delimiter: str,
        before: int,
        limit: int,
        readable: GrantedAgents = ALL_AGENTS,
        after_name: str | None = None,
    ) -> Iterator[ActiveAgent | NextPage | Pause]:
        """Yields the agents whose last commit is before `before`, the latest first.

        Agents with a non-empty `delimiter` after the prefix are grouped by that part of their name.
        `after_name` is that of a `NextPage`; see `latest_first`.
        """
        if after_name and before <= self._last:
            before += 1  # The page begins inside that commit.
        elif after_name:
            after_name = ""  # This node does not have that commit yet.
        scope = namespace, prefix, delimiter, readable
        names = AgentNames(self._rows, self._events, self._lineage, self._last, *scope)
        events = self._events.scan_all(1, before - 1, newest_first=True)
        for active in latest_first(names, events, before, limit, after_name):
            if not isinstance(active, ActiveName):
                yield active
                continue
            name = active.name
            last = self._event(active.commit_ts, namespace, name, names)
            if names.is_group(name):
                yield ActiveAgent(name, last, (yield from names.count(name)))
            else:
                yield (yield from self._agent(namespace, name, last))

    def is_idle(self, namespace: str, agent_id: str, since_us: int) -> bool:
        """Whether an agent exists, has no commit since a time, is no fork and was never forked."""
        agent = agent_key(namespace, agent_id)
        generation = self._lineage.generation_at(agent, self._last)
        if generation is None or generation.parent_id is not None:
            return False
        if next(self._rows.forward(Table.FORKS, agent, agent), None) is not None:
            return False
        last = next(self._rows.backward(Table.AGENT_EVENTS, agent + u64(self._last), agent), None)
        if last is None:
            return False
        return self._events.without_values(number_of(last[0])).committed_at_us < since_us

    def runs(
        self, namespace: str, agent_id: str, prefix: str, before: int, limit: int
    ) -> Iterator[ActiveRun | NextPage | Pause]:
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
                yield (yield from self._run(namespace, active.name, active.commit_ts))
            else:
                yield active

    def live_agents(
        self, namespace: str, agents: Iterable[AgentRow | Pause]
    ) -> Iterator[AgentRow | Pause]:
        """Yields the agents that have at least one key with a value."""
        for row in agents:
            is_live = row is not None and (yield from self._is_live(namespace, row.agent_id))
            yield row if is_live else None

    def commit_range(self, namespace: str, agent_id: str, at: int) -> tuple[int, int]:
        """Returns the first and last commit_ts up to `at` of the agent's generation, or zeros.

        They may belong to its ancestors.
        """
        segments = self._lineage.event_segments(namespace, agent_id, at)
        first = next(self._events.of_agent(segments, 1, at), 0)
        return first, next(self._events.of_agent(segments, 1, at, True), 0)

    def counts(self, namespace: str, agent_id: str, points: Sequence[int]) -> Iterator[int]:
        """Yields the agent's event count at each point, including its ancestors' events.

        If the name was reused, only the agent that has it at the last point is counted. Each point
        costs one seek.
        """
        if not points:
            return
        at = min(points[-1], self._last)
        spans = []
        inherited_count = 0
        for segment in reversed(self._lineage.event_segments(namespace, agent_id, at)):
            first = self._rows.first(Table.AGENT_EVENTS, segment.agent + u64(segment.since + 1))
            if (
                first is None
                or first[0][:-8] != segment.agent
                or number_of(first[0]) > segment.through
            ):
                continue
            # Event numbers continue across generations.
            offset = number_of(first[1]) - 1 - inherited_count
            spans.append((segment.agent, number_of(first[0]), segment.through, offset))
            inherited_count = self._event_count_at(segment.agent, segment.through) - offset
        spans.reverse()
        for point in points:
            started_spans = (span for span in spans if span[1] <= point)
            agent, _, through, offset = next(started_spans, (b"", 0, 0, 0))
            yield self._event_count_at(agent, min(point, through)) - offset if agent else 0

    def _event_count_at(self, agent: bytes, at: int) -> int:
        row = self._rows.last(Table.AGENT_EVENTS, agent + u64(at))
        return 0 if row is None else number_of(row[1])

    def _agent(
        self, namespace: str, agent_id: str, last: Event
    ) -> Generator[Pause, None, ActiveAgent]:
        is_live = yield from self._is_live(namespace, agent_id)
        generation = self._lineage.generation_at(agent_key(namespace, agent_id), self._last)
        (events,) = self.counts(namespace, agent_id, [self._last])
        first, parent_id = 0, ""
        if generation is not None:
            first, parent_id = generation.first_commit_ts, generation.parent_id or ""
        return ActiveAgent(agent_id, last, 0, is_live, events, first, parent_id)

    def _is_live(self, namespace: str, agent_id: str) -> Generator[Pause, None, bool]:
        for entry in self._records.live(namespace, agent_id, _ALL_KEYS, self._last):
            if entry is not None:
                return True
            yield None
        return False

    def _run(self, namespace: str, run_id: str, last: int) -> Generator[Pause, None, ActiveRun]:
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
            yield None
        agent_ids = tuple(islice(agents, _RUN_AGENTS_SHOWN))
        return ActiveRun(
            run_id, self._without_operations(first), self._without_operations(last), agent_ids
        )

    def _without_operations(self, commit_ts: int) -> Event:
        return structs.replace(self._events.without_values(commit_ts), rows=(), values=())

    def _event(self, commit_ts: int, namespace: str, name: str, names: AgentNames) -> Event:
        event = self._events.without_values(commit_ts)
        in_scope = [
            row
            for row in event.rows
            if row.namespace == namespace and names.name_of(row.agent_id) == name
        ]
        rows = in_scope[:_OPERATIONS_SHOWN]
        values = [
            self._events.value(row, commit_ts)
            if system_records.is_system_record(row.agent_id, row.key)
            else OMITTED
            for row in rows
        ]
        omitted_count = len(in_scope) - len(rows)
        return structs.replace(event, rows=rows, values=values, omitted_count=omitted_count)
