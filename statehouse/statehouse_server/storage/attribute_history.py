"""Finds the agents that ever had an attribute, by reading the versions of their attributes.

A `HistoryIndex` narrows the agents down. See docs/design/state-machine.md#past-attributes.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import combinations
from typing import Final, NamedTuple

from statehouse_server.core import codec, generations, limits, system_records
from statehouse_server.core.attributes import (
    FRAMEWORK,
    USER_ATTRIBUTE,
    USER_NAMES,
    HistoryQuery,
    Pair,
    user_ids_in,
)
from statehouse_server.core.codec import Head
from statehouse_server.core.erasures import decode_job, erasures_of
from statehouse_server.core.keys import (
    Table,
    agent_key,
    agent_of,
    decode_record_suffix,
    last_name,
    namespace_key,
    record_key,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import AttributeHistory
from statehouse_server.storage.history_index import HistoryIndexes, Source, Term
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.table_rows import Row, Rows, YieldPoint

_KEY: Final = system_records.ATTRIBUTES_KEY
_JSON: Final = Kind.JSON.value
_IDENTIFYING_NAMES: Final = (*USER_NAMES, USER_ATTRIBUTE)


class _Version(NamedTuple):
    commit_ts: int
    pairs: tuple[Pair, ...]


def _pairs_in(row: bytes) -> tuple[Pair, ...]:
    return system_records.stored_attributes(codec.record_value(row)).pairs


def _terms_of(_rows: Rows, _record: bytes, row: bytes) -> set[Term]:
    """Returns a version's values, under whatever name, and the identifying names that it has."""
    if row[0] != _JSON:
        return set()
    pairs = _pairs_in(row)
    terms: set[Term] = {("value", value) for _, value in pairs}
    names = {name for name, value in pairs if value}
    terms.add(("identified by", *filter(names.__contains__, _IDENTIFYING_NAMES)))
    return terms


def _terms_for(query: HistoryQuery) -> list[Term]:
    """Returns terms of which each matching agent has had one. Empty if there are none such."""
    if values := [*[value for _, value in query.pairs], *query.users]:
        return [("value", value) for value in values]
    # An index cannot look up an absence. So `without=["user_id"]` asks for every combination of the
    # other identifying names, including the empty one, since each version has exactly one.
    allowed = [name for name in _IDENTIFYING_NAMES if name not in query.without]
    terms: list[Term] = []
    if len(allowed) < len(_IDENTIFYING_NAMES):
        for count in range(len(allowed) + 1):
            terms += [("identified by", *names) for names in combinations(allowed, count)]
    return terms


_SOURCE: Final = Source("", system_records.ATTRIBUTES, _terms_of)


class AttributeHistorySearch:
    """One search of the history up to `head`."""

    def __init__(
        self, rows: Rows, head: Head, indexes: HistoryIndexes, query: HistoryQuery
    ) -> None:
        self._rows = rows
        self._head = head
        self._last = head.commit_ts
        self._indexes = indexes
        self._query = query
        # The view's own lineage rejects agents that are being erased, which would fail the search.
        self._lineage = Lineage(rows, self._last)
        self._due = YieldPoint().due

    def run(self, may_read: Callable[[str], bool]) -> Iterator[AttributeHistory | Pause]:
        """Yields the matching agents in order of their names, and None now and then."""
        query = self._query
        scope = namespace_key(query.namespace)
        for agent, row in (yield from self._candidates()):
            yield None
            agent_id = last_name(agent, len(scope))
            if not may_read(agent_id):
                continue
            latest = generations.decode_agent(row)
            if query.without:
                yield from self._first_matching_generation(agent_id, agent, latest)
            else:
                yield from self._history(agent_id, agent, self._segments(agent_id, agent, latest))

    def has_user(
        self, user_id: str, may_read: Callable[[str], bool]
    ) -> Generator[Pause, None, bool]:
        """Whether an agent that the caller may read has ever had this user."""
        namespace = self._query.namespace
        for agent, row in (yield from self._agents_with([("value", user_id)])):
            yield
            agent_id = last_name(agent, len(namespace_key(namespace)))
            if not may_read(agent_id):
                continue
            segments = self._segments(agent_id, agent, generations.decode_agent(row))
            for version in self._versions(segments):
                if version is None:
                    yield
                elif user_id in user_ids_in(version.pairs):
                    return True
        return False

    def segments_of(self, agent_id: str) -> list[LineageSegment]:
        """Returns where the versions of all generations of an agent are. Empty if it is unknown."""
        agent = agent_key(self._query.namespace, agent_id)
        row = self._rows.get(Table.AGENTS, agent)
        return [] if row is None else self._segments(agent_id, agent, generations.decode_agent(row))

    def readable_since(self, thread: str) -> Generator[Pause, None, int | None]:
        """Returns the commit since which an id stands for threads whose users can be read.

        That is its last removal or erasure before its oldest readable attributes, or 0. It is not
        the commit of those attributes: a run may write memories before its first checkpoint.
        Returns None if no attributes of a thread are readable.
        """
        commits = []
        for version in self._versions(self.segments_of(thread)):
            if version is None:
                yield
            elif any(name == FRAMEWORK for name, _ in version.pairs):
                commits.append(version.commit_ts)
        if not commits:
            return None
        namespace, oldest = self._query.namespace, min(commits)
        since = self._lineage.removed_at(namespace, thread, oldest)
        for erasure in erasures_of(self._rows, agent_key(namespace, thread), since, oldest):
            if not erasure.prefix:
                since = max(since, erasure.before)
            yield
        return since

    def _candidates(self) -> Generator[Pause, None, Iterator[Row]]:
        """Returns the rows of the agents that may match, in order."""
        namespace, terms = self._query.namespace, _terms_for(self._query)
        if self._query.agent_id:
            return self._agent_rows([agent_key(namespace, self._query.agent_id)])
        if not terms:
            scope = namespace_key(namespace)
            return self._rows.forward(Table.AGENTS, scope, scope)
        return (yield from self._agents_with(terms))

    def _agents_with(self, terms: list[Term]) -> Generator[Pause, None, Iterator[Row]]:
        """Returns the rows of the agents that may have had one of the terms, in order."""
        namespace = self._query.namespace
        # The index has the agents that store a version, and their forks may inherit it.
        pending = yield from self._indexes.find(self._rows, self._head, _SOURCE, namespace, terms)
        agents: dict[bytes, None] = {}  # Unlike a set, this stays nearly sorted.
        while pending:
            agent = agent_of(pending.pop())
            if agent not in agents:
                agents[agent] = None
                for _, fork in self._rows.forward(Table.FORKS, agent, agent):
                    pending.append(agent_key(namespace, fork.decode()))
                    yield
            yield
        return self._agent_rows(sorted(agents))

    def _agent_rows(self, agents: list[bytes]) -> Iterator[Row]:
        for agent in agents:
            if (row := self._rows.get(Table.AGENTS, agent)) is not None:
                yield agent, row

    def _first_matching_generation(
        self, agent_id: str, agent: bytes, latest: generations.AgentGeneration
    ) -> Iterator[AttributeHistory | Pause]:
        """Examines each generation alone: a reused name says nothing about the earlier agent."""
        for generation, through in self._lineage.generations(agent, latest):
            segments = [LineageSegment(agent_id, agent, through, generation.removed_at)]
            start = generation.first_commit_ts
            if generation.parent_id is not None and start <= through:
                segments += self._lineage.ancestors(self._query.namespace, agent_id, start)
            for history in self._history(agent_id, agent, segments):
                yield history
                if history is not None:
                    return

    def _history(
        self, agent_id: str, agent: bytes, segments: list[LineageSegment]
    ) -> Iterator[AttributeHistory | Pause]:
        wanted = set(self._query.pairs)
        values: dict[str, dict[str, None]] = {
            name: {} for name in (*[name for name, _ in self._query.pairs], *self._query.names)
        }
        last: tuple[Pair, ...] = ()
        users, has_user = set(self._query.users), False
        for version in self._versions(segments):
            if version is None:
                yield None
                continue
            pairs = version.pairs
            if users and not users.isdisjoint(user_ids_in(pairs)):
                has_user = True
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
        has_conditions = bool(wanted or users)
        if last and (not has_conditions or has_user or wanted.intersection(past)):
            is_removed = self._lineage.generation_at(agent, self._last) is None
            yield AttributeHistory(agent_id, past, last, is_removed)

    def _segments(
        self, agent_id: str, agent: bytes, latest: generations.AgentGeneration
    ) -> list[LineageSegment]:
        """Returns where the versions of all generations of an agent are, the newest first."""
        segments, through = [], self._last
        for generation, _ in self._lineage.generations(agent, latest):
            start = generation.first_commit_ts
            if generation.parent_id is not None and start <= through:
                segments.append(LineageSegment(agent_id, agent, through, start - 1))
                segments += self._lineage.ancestors(self._query.namespace, agent_id, start)
                through = start - 1
        return [*segments, LineageSegment(agent_id, agent, through)]

    def _versions(self, segments: list[LineageSegment]) -> Iterator[_Version | Pause]:
        """Yields the versions of the attributes that are still readable, the newest first."""
        for _, agent, through, since, mask in segments:
            key, since = agent + _KEY, max(since, self._erasing_before(agent) - 1)
            for row_key, row in self._rows.forward(Table.RECORDS, record_key(key, through), key):
                commit_ts, _ = decode_record_suffix(row_key)
                if commit_ts <= since or (mask and mask.covers(_KEY, commit_ts)):
                    break
                if self._due():
                    yield None
                if codec.decode_record_header(row)[0] == _JSON:
                    yield _Version(commit_ts, _pairs_in(row))

    def _erasing_before(self, agent: bytes) -> int:
        """Returns the commit_ts before which an erasure in progress covers the attributes, or 0."""
        row = self._rows.get(Table.ERASURES, agent)
        job = None if row is None else decode_job(row)
        return job.before if job is not None and job.covers_attributes else 0
