"""Finds the most recently active agents or runs without reading the whole history.

Most of them appear in the latest events. The rest are looked up by name, since each agent and run
has an index of its events. Both steps are bounded, so a result may end early with a `NextPage`.

Long scans yield None periodically, so that other calls can run.
"""

from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final, NamedTuple, Protocol

from statehouse_server.core import codec, system_records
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
from statehouse_server.core.model import EventBody
from statehouse_server.core.query_results import NextPage
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.table_rows import Rows, YieldPoint

EVENTS_MAX: Final = 5_000
NAMES_MAX: Final = 20_000
GROUP_AGENTS_MAX: Final = 1_000
"""The limit on agents examined per group. A larger group may appear on two pages."""

RUN_EVENTS_MAX: Final = 1_000
"""The limit on events examined per run."""

_AGENTS_PER_YIELD: Final = 64

_LAST = b"\xff" * 8


class ActiveName(NamedTuple):
    """An agent, a group of agents or a run, and its last commit_ts."""

    name: str
    commit_ts: int


class Names(Protocol):
    """The names of one kind in a namespace."""

    def of_event(self, body: EventBody) -> Iterator[str]:
        """Yields the names that appear in an event."""

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | None]:
        """Yields all other names, in any order, perhaps more than once."""

    def last_of(self, name: str) -> Generator[None, None, int]:
        """Returns the last commit_ts of a name."""


def latest_first(
    names: Names, events: Iterator[bytes], before: int, limit: int
) -> Iterator[ActiveName | NextPage | None]:
    """Yields up to `limit` names whose last commit is before `before`, the latest first.

    It exceeds the limit rather than split the names of one commit. `events` holds the event rows
    before that commit, newest first.
    """
    low, count = before, 0
    seen: set[str] = set()
    yield_point = YieldPoint()
    for row in islice(events, EVENTS_MAX):
        body = codec.decode_event(row)
        low = body.commit_ts
        for name in names.of_event(body):
            if name not in seen:
                seen.add(name)
                # A later commit belongs to an earlier page; 0 means that the name was removed.
                if 0 < (yield from names.last_of(name)) < before:
                    count += 1
                    yield ActiveName(name, low)
        if count >= limit:
            yield NextPage(low)
            return
        if yield_point.due(len(row)):
            yield None
    if low > 1:
        yield from _older(names, seen, low, limit - count)


def _older(
    names: Names, seen: set[str], before: int, limit: int
) -> Iterator[ActiveName | NextPage | None]:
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
        if index >= limit and active.commit_ts != older[index - 1].commit_ts:
            yield NextPage(older[index - 1].commit_ts)
            return
        yield active


class AgentNames:
    """Agents with a prefix; those with `delimiter` after it are grouped like directories."""

    def __init__(
        self, rows: Rows, lineage: Lineage, last: int, namespace: str, prefix: str, delimiter: str
    ) -> None:
        self._rows = rows
        self._lineage = lineage
        self._last = last
        self._namespace = namespace
        self._scope = namespace_key(namespace)
        self._prefix = prefix
        self._delimiter = delimiter

    def of_event(self, body: EventBody) -> Iterator[str]:
        for row in body.operations:
            agent_id = row.agent_id
            if (
                row.namespace == self._namespace
                and agent_id.startswith(self._prefix)
                and agent_id[:1] != system_records.PREFIX
            ):
                yield self._grouped(agent_id)

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | None]:
        start, group, group_size = b"", "", 0
        yield_point = YieldPoint()
        while (agent := self._first(self._prefix, start)) is not None:
            start = agent + b"\x00"
            name = self._grouped(last_name(agent, len(self._scope)))
            if self.is_group(name):
                group_size = group_size + 1 if name == group else 1
                group = name
                if name in seen or group_size == GROUP_AGENTS_MAX:
                    start = self._scope + escaped(name) + b"\xff"
            commit_ts = 0 if name in seen else self._last_event(agent)
            if commit_ts:
                yield ActiveName(name, commit_ts)
            if yield_point.due():
                yield None

    def last_of(self, name: str) -> Generator[None, None, int]:
        if not self.is_group(name):
            return self._last_event(agent_key(self._namespace, name))
        latest = 0
        for index, agent in enumerate(self._agents(name), 1):
            latest = max(latest, self._last_event(agent))
            if index % _AGENTS_PER_YIELD == 0:
                yield None
        return latest

    def is_group(self, name: str) -> bool:
        """Whether this is a name prefix shared by agents, not an agent."""
        is_longer = len(name) > len(self._prefix)
        return bool(self._delimiter) and is_longer and name.endswith(self._delimiter)

    def count(self, name: str) -> Generator[None, None, int]:
        """Returns the number of agents in a group."""
        count = 0
        for index, agent in enumerate(self._agents(name), 1):
            count += self._lineage.generation_at(agent, self._last) is not None
            if index % _AGENTS_PER_YIELD == 0:
                yield None
        return count

    def _agents(self, group: str) -> Iterator[bytes]:
        """Yields the keys of the first agents of a group, including removed ones."""
        walk = PrefixScan(group).walk(self._rows, Table.AGENTS, self._scope)
        return (key for key, _ in islice(walk, GROUP_AGENTS_MAX))

    def _first(self, prefix: str, start: bytes) -> bytes | None:
        """Returns the key of the first agent from `start` on, or from the beginning if empty."""
        walk = PrefixScan(prefix).walk(self._rows, Table.AGENTS, self._scope, start)
        return next((key for key, _ in walk), None)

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

    def remaining(self, seen: set[str]) -> Iterator[ActiveName | None]:
        begin = self._scope + escaped(self._prefix)
        row = self._rows.first(Table.RUNS, begin)
        yield_point = YieldPoint()
        while row is not None and row[0].startswith(begin):
            run = row[0][:-8]
            name = last_name(run, len(self._scope))
            commit_ts = 0 if name in seen else self._last_of(name)
            if commit_ts:
                yield ActiveName(name, commit_ts)
            if yield_point.due():
                yield None
            row = self._rows.first(Table.RUNS, run + _LAST)

    def last_of(self, name: str) -> Generator[None, None, int]:
        yield from ()  # Makes this a generator.
        return self._last_of(name)

    def _last_of(self, name: str) -> int:
        run = run_key(self._namespace, name)
        rows = self._rows.backward(Table.RUNS, run + u64(self._last), run)
        commits = (number_of(key) for key, _ in islice(rows, RUN_EVENTS_MAX))
        return next((commit_ts for commit_ts in commits if self._is_in_scope(commit_ts)), 0)

    def _is_in_scope(self, commit_ts: int) -> bool:
        if not self._agent:
            return True
        return self._rows.get(Table.AGENT_EVENTS, self._agent + u64(commit_ts)) is not None
