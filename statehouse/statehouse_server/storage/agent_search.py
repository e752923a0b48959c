"""Finds agents by their attributes, newest first, in the index of core/attribute_index.py.

The index is updated in place, so unlike other tables it cannot be read at the view's commit_ts. A
search makes all its seeks in one snapshot of it instead, which is at least as new as the view. An
agent that moves meanwhile is therefore neither missed nor listed twice.

The terms are intersected by a zigzag join (Garcia-Molina et al., Database Systems, 15.6.3). The
rest of a name prefix is a filter. While it rejects agents, a second search lists the agents by
name, and takes over if it finishes first.
"""

from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Final

from statehouse_server.core import attribute_index, codec, system_records
from statehouse_server.core.attribute_index import ENTRIES, SECRET, Entry, Terms, agent_id_at
from statehouse_server.core.attributes import AgentQuery
from statehouse_server.core.keys import (
    Table,
    escaped,
    last_name,
    namespace_key,
    record_key,
    terminated,
)
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import FoundAgent
from statehouse_server.storage.mvcc.lineage import Lineage
from statehouse_server.storage.table_rows import MissingRowError, Rows

_BY_NAME_MAX: Final = 4096
"""The search by name sorts in memory, so it gives up after this many matches."""
_AFTER_ALL: Final = b"\xff"


class AgentSearch:
    """One search."""

    def __init__(self, rows: Rows, lineage: Lineage, query: AgentQuery) -> None:
        self._rows = rows
        self._lineage = lineage
        self._query = query
        self._namespace = namespace_key(query.namespace)
        self._seek = rows.snapshot(Table.ATTRIBUTE_INDEX)

    def run(self, may_read: Callable[[str], bool]) -> Iterator[FoundAgent | Pause]:
        """Yields the matching agents, and None after each other step."""
        query, secret = self._query, self._seek(SECRET)
        if secret is None or not query.sort_keys or not query.times_us:
            return
        terms = Terms(secret[1], self._namespace)
        wanted = terms.of_pairs(query.pairs)
        directory = attribute_index.directories(query.prefix)[-1]
        if directory or not wanted:
            wanted.append(terms.of_directory(directory))
        for position in self._positions(wanted):
            agent_id = "" if position is None else agent_id_at(position)
            yield self._found(agent_id) if agent_id and may_read(agent_id) else None

    def _positions(self, terms: list[bytes]) -> Iterator[bytes | Pause]:
        """Yields the positions of the agents with these terms and the prefix."""
        query = self._query
        start = attribute_index.position(query.sort_keys[-1])
        if query.after is not None:
            start = max(start, attribute_index.position(*query.after) + b"\x00")
        lowest = query.sort_keys[0]
        end = attribute_index.position(lowest - 1) if lowest else _AFTER_ALL
        by_name = self._by_name(terms)
        for position in self._join(terms, start, end):
            if position is not None:
                start = position + b"\x00"
                if agent_id_at(position).startswith(query.prefix):
                    yield position
                    continue
            yield None
            if query.prefix and (matches := next(by_name, None)) is not None:
                yield from sorted(match for match in matches if start <= match < end)
                return

    def _join(self, terms: list[bytes], start: bytes, end: bytes) -> Iterator[bytes | Pause]:
        """Yields the positions in a range that every term lists."""
        candidate, agreeing = start, 0
        for term in cycle(terms):
            row = self._seek(term + candidate)
            if row is None or not term <= row[0] < term + end:
                return
            position = row[0][len(term) :]
            if position != candidate and agreeing:
                agreeing = 0
                yield None
            candidate, agreeing = position, agreeing + 1
            if agreeing == len(terms):
                yield candidate
                candidate, agreeing = candidate + b"\x00", 0

    def _by_name(self, terms: list[bytes]) -> Iterator[list[bytes] | Pause]:
        """Yields None for each agent with the prefix, then the positions of those that match."""
        scope, wanted = ENTRIES + self._namespace, set(terms)
        start = prefix = scope + escaped(self._query.prefix)
        matches: list[bytes] = []
        while (row := self._seek(start)) is not None and row[0].startswith(prefix):
            entry = attribute_index.decode_entry(row[1])
            if wanted.issubset(entry.terms):
                matches.append(entry.position(last_name(row[0], len(scope))))
            if len(matches) > _BY_NAME_MAX:
                return
            start = row[0] + b"\x00"
            yield None
        yield matches

    def _found(self, agent_id: str) -> FoundAgent | None:
        """Reads an indexed agent; None if it fails a filter, or was erased meanwhile."""
        agent = self._namespace + terminated(agent_id)
        entry = self._entry(agent)
        if entry.committed_at_us not in self._query.times_us:
            return None
        if self._lineage.erasures:
            for ancestor in entry.ancestors:
                self._lineage.reject_if_erasing(ancestor)
        key = (agent, *entry.ancestors)[-1] + system_records.ATTRIBUTES_KEY
        row = self._rows.get(Table.RECORDS, record_key(key, entry.commit_ts, entry.version))
        if row is None:
            raise MissingRowError(f"the attributes of agent {agent_id!r} are not in the database")
        if codec.is_erased(row):
            return None
        pairs = system_records.stored_attributes(codec.record_value(row)).pairs
        if self._query.having and not dict(pairs).keys() >= set(self._query.having):
            return None
        return FoundAgent(agent_id, pairs, entry.sort_key, entry.commit_ts, entry.committed_at_us)

    def _entry(self, agent: bytes) -> Entry:
        row = self._seek(ENTRIES + agent)
        if row is None or row[0] != ENTRIES + agent:
            raise MissingRowError(f"the attribute index has no entry for agent {agent!r}")
        return attribute_index.decode_entry(row[1])
