"""Reads the live records of a scope from the database, by verified reads.

So forks, removals, erasures, trimming and altered data mean what they mean to a scan.

A position is a row key, and a read continues after it. Only the start of a scope is no whole name.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, groupby, islice
from typing import Final

from statehouse_server.core.keys import (
    Table,
    agent_key,
    agent_of,
    escaped,
    latest_key,
    names,
    namespace_key,
    terminated,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pages import AgentScan, PageRow, Scope
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.integrity.tiny_agents import TinyAgents
from statehouse_server.storage.integrity.verified_reads import KnownCommit, ReadVerifier
from statehouse_server.storage.mvcc.bulk_reads import BulkReader, KeyEntry
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.mvcc.plain_agents import PlainAgents
from statehouse_server.storage.mvcc.prefix_scan import LAST_SUFFIX, PrefixScan, common_prefixes
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.table_rows import Row, Rows

_SMALL_SCOPE_KEYS: Final = 32
_TOMBSTONE: Final = Kind.TOMBSTONE.value


class ScopeRows:
    """The rows of one read at commit_ts `at`, in a view whose last commit is `last`."""

    def __init__(
        self,
        rows: Rows,
        records: Records,
        lineage: Lineage,
        verifier: ReadVerifier,
        at: int,
        last: int,
        *,
        is_intact: bool,
    ) -> None:
        """`is_intact` is false once the node has found altered data."""
        self._rows = rows
        self._records = records
        self._lineage = lineage
        self._verifier = verifier
        self._bulk = BulkReader(rows, records, verifier, last)
        self._is_intact = is_intact
        self._checks_agents = True
        self._checked: tuple[str, str] | None = None
        self._tiny_agents: TinyAgents | None = None
        self.at = at
        self.has_read_forks = False

    # -- Checks

    def skip_checks_of_agents(self) -> None:
        """From now on, checks rows instead of their agents, whose histories may have any length."""
        self._checks_agents = not self._is_intact

    def check_agent(self, namespace: str, agent_id: str) -> Iterator[Pause]:
        """Makes an agent's whole check, unless it has had it. Raises RequestError."""
        if (agent := (namespace, agent_id)) != self._checked:
            yield from self._verifier.verify_agent(agent, (), KnownCommit())
            self._checked = agent

    def check_agent_of_hit(self, namespace: str, agent_id: str) -> Iterator[Pause]:
        """Like `check_agent`, and faster for many. Reading its rows has checked its own row."""
        if self._is_intact and not self._lineage.erasures:
            self._tiny_agents = self._tiny_agents or self._verifier.tiny_agents()
            if self._tiny_agents.passes((namespace, agent_id)):
                return
        yield from self.check_agent(namespace, agent_id)

    def prepare(self, namespace: str, agent_id: str) -> Iterator[Pause]:
        """Must precede any read of an agent's rows through this view."""
        if self._checks_agents:
            yield from self.check_agent(namespace, agent_id)
        else:
            self._verifier.begin_checking_index_rows()

    # -- One agent

    def is_small(self, scope: Scope) -> bool:
        """Whether the scope of one agent has only ever had a few keys. Forks count as large."""
        start = bounds_of(scope)[0]
        keys = chain.from_iterable(self._rows.batches(Table.LATEST, start, start))
        if len(list(islice(keys, _SMALL_SCOPE_KEYS + 1))) > _SMALL_SCOPE_KEYS:
            return False
        return len(self._lineage.segments(scope.namespace, scope.agent_id, self.at, None)) == 1

    def row(
        self, namespace: str, agent_id: str, key: str
    ) -> Generator[Pause, None, PageRow | None]:
        """Returns the row of one key, if it has a value."""
        yield from self.prepare(namespace, agent_id)
        record = self._records.get(namespace, agent_id, key, self.at)
        if record is None or record.kind == _TOMBSTONE:
            return None
        return PageRow.of(agent_key(namespace, agent_id), record)

    def has_keys(self, scan: AgentScan) -> Generator[Pause, None, bool]:
        (namespace, agent_id, prefix, *_), after = scan
        yield from self.prepare(namespace, agent_id)
        for entry in self._records.live(namespace, agent_id, PrefixScan(prefix, after), self.at):
            if entry is not None:
                return True
            yield None
        return False

    def of_agent(self, scan: AgentScan, *, reverse: bool = False) -> Iterator[PageRow | Pause]:
        scope, after = scan
        namespace, agent_id, agent = scope.namespace, scope.agent_id, agent_key(*scope[:2])
        yield from self.prepare(namespace, agent_id)
        is_fork = len(self._lineage.segments(namespace, agent_id, self.at, reads=None)) > 1
        self.has_read_forks |= is_fork
        if scope.delimiter:
            for path in self._paths_of(scan):
                yield None if path is None else PageRow(agent + terminated(path), path)
        elif not scope.is_whole_key:
            keys = PrefixScan(scope.prefix, after, reverse)
            entries = self._records.live(namespace, agent_id, keys, self.at, in_bulk=True)
            yield from self._bulk.read(entries, agent if is_fork else b"")
        elif after < scope.prefix:
            yield (yield from self.row(namespace, agent_id, scope.prefix))

    def _paths_of(self, scan: AgentScan) -> Iterator[str | Pause]:
        scope, after = scan

        def live_keys(keys: PrefixScan) -> Iterator[str | Pause]:
            for entry in self._records.live(scope.namespace, scope.agent_id, keys, self.at):
                yield None if entry is None else entry[0]

        after = after if after >= scope.prefix else ""
        if after and not after.startswith(scope.prefix):
            return iter(())
        return common_prefixes(live_keys, PrefixScan(scope.prefix, after), scope.delimiter)

    # -- Across agents

    def agents(
        self, scope: Scope, position: bytes, may_read: Callable[[str], bool] | None
    ) -> Iterator[AgentScan | Pause]:
        """Yields the agents that existed at `at`, from a position on."""
        rows = chain.from_iterable(self._agent_rows(scope, position))
        return self._scans(scope, position, (agent for agent, _ in rows), may_read)

    def of_agents(self, scope: Scope, position: bytes) -> Iterator[PageRow | Pause]:
        for batch in self._agent_rows(scope, position):
            agents = self._with_entries(scope, position, batch)
            for needs_scans, group in groupby(agents, lambda agent: agent[1] is None):
                if needs_scans:
                    for scan in self._scans(scope, position, [agent for agent, _ in group], None):
                        yield from (None,) if scan is None else self.of_agent(scan)
                else:
                    self._verifier.begin_checking_index_rows()
                    yield from self._bulk.read([each for _, own in group for each in own or ()])
            yield None

    def _with_entries(
        self, scope: Scope, position: bytes, agents: list[Row]
    ) -> list[tuple[bytes, list[KeyEntry] | None]]:
        """Pairs each agent with its keys, or with None if it needs a scan."""
        if self._checks_agents or scope.delimiter or self._lineage.erasures:
            return [(agent, None) for agent, _ in agents]
        plain = PlainAgents(self._rows, scope, self.at)
        return [
            (agent, plain.entries(agent, row) if agent > position else None)
            for agent, row in agents
        ]

    def _agent_rows(self, scope: Scope, position: bytes) -> Iterator[list[Row]]:
        namespace, scan = namespace_key(scope.namespace), PrefixScan(scope.agent_id)
        start = scan.bounds(namespace)[0]
        start = agent_of(position) if position > start else start
        return scan.batches(self._rows, Table.AGENTS, namespace, start)

    def _scans(
        self,
        scope: Scope,
        position: bytes,
        agents: Iterable[bytes],
        may_read: Callable[[str], bool] | None,
    ) -> Iterator[AgentScan | Pause]:
        for agent in agents:
            yield None
            agent_id = names(agent)[1]
            if may_read is not None and not may_read(agent_id):
                continue
            if self._lineage.generation_at(agent, self.at) is not None:
                one = scope._replace(agent_id=agent_id, is_agent_prefix=False)
                yield AgentScan(one, names(position)[2] if position.startswith(agent) else "")


def bounds_of(scope: Scope) -> tuple[bytes, bytes]:
    """Returns the position before a scope, and its last."""
    if scope.is_agent_prefix:
        namespace = namespace_key(scope.namespace)
        last = namespace + terminated(scope.agent_id + LAST_SUFFIX) + terminated("")
        return namespace + escaped(scope.agent_id), last
    agent = agent_key(scope.namespace, scope.agent_id)
    last_key = scope.prefix if scope.is_whole_key else scope.prefix + LAST_SUFFIX
    return agent + escaped(scope.prefix), agent + terminated(last_key)


def position_after(scope: Scope, agent_id: str, key: str) -> bytes:
    """Returns the position after a key, or after all keys that are cut off to the same path."""
    if not (key or scope.is_agent_prefix):
        return b""
    if scope.delimiter and key.startswith(scope.prefix):
        end = key.find(scope.delimiter, len(scope.prefix))
        key = key if end < 0 else key[: end + len(scope.delimiter)] + LAST_SUFFIX
    return latest_key(scope.namespace, agent_id, key)
