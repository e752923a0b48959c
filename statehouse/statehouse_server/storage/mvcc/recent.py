"""Finds what was active last, agents or runs, without reading all of history.

The latest events name most of what is asked for. What they leave out is looked up: each agent and
each run knows its last event. Both are bounded, so an answer may end early and say where to go on.

Long walks yield None now and then, so that other calls can run.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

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
from statehouse_server.core.query_results import NextPage
from statehouse_server.storage.mvcc.prefix_scan import PrefixScan
from statehouse_server.storage.table_rows import YieldPoint

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from statehouse_server.core.model import EventBody
    from statehouse_server.storage.mvcc.lineage import Lineage
    from statehouse_server.storage.table_rows import Rows

EVENTS_MAX: Final = 5_000
NAMES_MAX: Final = 20_000
FOLDER_AGENTS_MAX: Final = 1_000
"""Agents of a folder that are looked at and counted. A larger one may come on two pages."""

RUN_EVENTS_MAX: Final = 1_000
"""Events of a run that are looked at."""

_AGENTS_AT_ONCE: Final = 64

_LAST = b"\xff" * 8


class Active(NamedTuple):
    """An agent, a folder of agents or a run, and its last commit_ts."""

    name: str
    commit_ts: int


class Names(Protocol):
    """The names of one kind in a namespace."""

    def of_event(self, body: EventBody) -> Iterator[str]:
        """Yields the names that an event concerns."""

    def others(self, seen: set[str]) -> Iterator[Active | None]:
        """Yields all other names, in any order, perhaps more than once."""

    def last_of(self, name: str) -> Generator[None, None, int]:
        """Returns the last commit_ts of a name."""


def latest_first(
    names: Names, events: Iterator[bytes], before: int, limit: int
) -> Iterator[Active | NextPage | None]:
    """Yields up to `limit` names whose last commit is before `before`, the latest first.

    It yields a few more where one commit concerns several. events: the rows before that commit,
    the newest first.
    """
    low, found = before, 0
    seen: set[str] = set()
    yield_point = YieldPoint()
    for row in islice(events, EVENTS_MAX):
        body = codec.decode_event(row)
        low = body.commit_ts
        for name in names.of_event(body):
            if name not in seen:
                seen.add(name)
                # A later one belongs to an earlier page; 0: it was removed.
                if 0 < (yield from names.last_of(name)) < before:
                    found += 1
                    yield Active(name, low)
        if found >= limit:
            yield NextPage(low)
            return
        if yield_point.due(len(row)):
            yield None
    if low > 1:
        yield from _older(names, seen, low, limit - found)


def _older(
    names: Names, seen: set[str], before: int, limit: int
) -> Iterator[Active | NextPage | None]:
    latest: dict[str, int] = {}
    count = 0
    for one in names.others(seen):
        if one is None:
            yield None
            continue
        count += 1
        if count > NAMES_MAX:
            yield NextPage(before)
            return
        latest[one.name] = max(one.commit_ts, latest.get(one.name, 0))
    older = sorted(
        [Active(name, commit_ts) for name, commit_ts in latest.items() if commit_ts < before],
        key=lambda one: (-one.commit_ts, one.name),
    )
    for place, active in enumerate(older):
        if place >= limit and active.commit_ts != older[place - 1].commit_ts:
            yield NextPage(older[place - 1].commit_ts)
            return
        yield active


class AgentNames:
    """Agents with a prefix; those with `delimiter` behind it count as one folder."""

    def __init__(
        self, rows: Rows, lineage: Lineage, last: int, namespace: str, prefix: str, delimiter: str
    ) -> None:
        self._rows = rows
        self._lineage = lineage
        self._last = last
        self._namespace = namespace
        self._inside = namespace_key(namespace)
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
                yield self._folded(agent_id)

    def others(self, seen: set[str]) -> Iterator[Active | None]:
        start, folder, in_folder = b"", "", 0
        yield_point = YieldPoint()
        while (agent := self._first(self._prefix, start)) is not None:
            start = agent + b"\x00"
            name = self._folded(last_name(agent, len(self._inside)))
            if self.is_folder(name):
                in_folder = in_folder + 1 if name == folder else 1
                folder = name
                if name in seen or in_folder == FOLDER_AGENTS_MAX:
                    start = self._inside + escaped(name) + b"\xff"
            commit_ts = 0 if name in seen else self._last_event(agent)
            if commit_ts:
                yield Active(name, commit_ts)
            if yield_point.due():
                yield None

    def last_of(self, name: str) -> Generator[None, None, int]:
        if not self.is_folder(name):
            return self._last_event(agent_key(self._namespace, name))
        latest = 0
        for place, agent in enumerate(self._agents(name), 1):
            latest = max(latest, self._last_event(agent))
            if place % _AGENTS_AT_ONCE == 0:
                yield None
        return latest

    def is_folder(self, name: str) -> bool:
        """Whether this is no agent, but what several begin with."""
        longer = len(name) > len(self._prefix)
        return bool(self._delimiter) and longer and name.endswith(self._delimiter)

    def count(self, name: str) -> Generator[None, None, int]:
        """Returns the number of agents in a folder."""
        count = 0
        for place, agent in enumerate(self._agents(name), 1):
            count += self._lineage.life(agent, self._last) is not None
            if place % _AGENTS_AT_ONCE == 0:
                yield None
        return count

    def _agents(self, folder: str) -> Iterator[bytes]:
        """Yields the keys of the first agents of a folder, removed ones too."""
        walk = PrefixScan(folder).walk(self._rows, Table.AGENTS, self._inside)
        return (key for key, _ in islice(walk, FOLDER_AGENTS_MAX))

    def _first(self, prefix: str, start: bytes) -> bytes | None:
        """Returns the key of the first agent from `start` on; empty: from the first one."""
        walk = PrefixScan(prefix).walk(self._rows, Table.AGENTS, self._inside, start)
        return next((key for key, _ in walk), None)

    def _last_event(self, agent: bytes) -> int:
        """The last commit_ts of an agent; 0: it is not there."""
        if self._lineage.life(agent, self._last) is None:
            return 0
        row = self._rows.last(Table.AGENT_EVENTS, agent + u64(self._last))
        return number_of(row[0]) if row is not None and row[0][:-8] == agent else 0

    def _folded(self, agent_id: str) -> str:
        end = agent_id.find(self._delimiter, len(self._prefix)) if self._delimiter else -1
        return agent_id if end < 0 else agent_id[: end + len(self._delimiter)]


class RunNames:
    """Runs whose ids have a prefix; with an agent_id, only by what they wrote to it."""

    def __init__(self, rows: Rows, last: int, namespace: str, agent_id: str, prefix: str) -> None:
        self._rows = rows
        self._last = last
        self._namespace = namespace
        self._inside = namespace_key(namespace)
        self._agent = agent_key(namespace, agent_id) if agent_id else b""
        self._prefix = prefix

    def of_event(self, body: EventBody) -> Iterator[str]:
        run_id = body.metadata.run_id
        if run_id and run_id.startswith(self._prefix) and self._is_meant(body.commit_ts):
            yield run_id

    def others(self, seen: set[str]) -> Iterator[Active | None]:
        begin = self._inside + escaped(self._prefix)
        row = self._rows.first(Table.RUNS, begin)
        yield_point = YieldPoint()
        while row is not None and row[0].startswith(begin):
            run = row[0][:-8]
            name = last_name(run, len(self._inside))
            commit_ts = 0 if name in seen else self._last_of(name)
            if commit_ts:
                yield Active(name, commit_ts)
            if yield_point.due():
                yield None
            row = self._rows.first(Table.RUNS, run + _LAST)

    def last_of(self, name: str) -> Generator[None, None, int]:
        yield from ()  # It never pauses.
        return self._last_of(name)

    def _last_of(self, name: str) -> int:
        run = run_key(self._namespace, name)
        rows = self._rows.backward(Table.RUNS, run + u64(self._last), run)
        commits = (number_of(key) for key, _ in islice(rows, RUN_EVENTS_MAX))
        return next((commit_ts for commit_ts in commits if self._is_meant(commit_ts)), 0)

    def _is_meant(self, commit_ts: int) -> bool:
        if not self._agent:
            return True
        return self._rows.get(Table.AGENT_EVENTS, self._agent + u64(commit_ts)) is not None
