"""Adds the agents that no attribute marks to a search for threads without a user.

A saver up to 0.15.0 wrote the attributes with the first checkpoint. If only that commit failed, the
thread has its tasks' writes, and with them the customer's message, but nothing that lists it. Such
an *untagged thread* counts as one that has its framework and no other attribute.

Up to 0.16.0, Anthropic's memory tool did not mark an agent whose files had no user either. Such an
agent counts as having the layout that the tool gives it today.

See docs/design/state-machine.md#past-attributes.
"""

import re
from collections import deque
from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Final, NamedTuple

from statehouse_server.core import codec, system_records
from statehouse_server.core.attributes import (
    FRAMEWORK,
    USER_ATTRIBUTE,
    USER_NAMES,
    HistoryQuery,
    Pair,
)
from statehouse_server.core.codec import Head
from statehouse_server.core.frameworks.langgraph_layout import WRITES
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    decode_record_suffix,
    escaped,
    last_name,
    names,
    namespace_key,
    record_key,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import AttributeHistory
from statehouse_server.storage.history_index import HistoryIndexes, Source, Term, has_value
from statehouse_server.storage.mvcc.lineage import Generation, Lineage
from statehouse_server.storage.table_rows import Rows

_CONTENT: Final[Term] = ("content",)
_LAST_COMMIT: Final = 2**62
_LAST_VERSIONS: Final = 4
"""Updates keep the framework, so only the few versions that a deletion writes lack it."""

_LAYOUT: Final = "statehouse_layout"
_FILES: Final = "/memories/"
_FILE_KEY: Final = re.compile(rf"{_FILES}[0-9a-f]{{32}}")
_FILE_PATH: Final = f'"path":"{_FILES}'.encode()
_DEFAULT_FILES_AGENT: Final = "memory"


class _Writer(NamedTuple):
    """An integration that has left agents unmarked.

    Attributes:
        mark: The attribute that it sets today.
        other_marks: An agent with one of these is not its concern, or is found without its mark.
        key_prefix: That of the keys with the customer's data.
        has_content: Whether a version of such a key is readable and its own, given the record row.
    """

    mark: Pair
    other_marks: tuple[str, ...]
    key_prefix: str
    has_content: Callable[[bytes, bytes], bool]

    def terms_of(self, _rows: Rows, record: bytes, row: bytes) -> set[Term]:
        return {_CONTENT} if self.has_content(record, row) else set()

    def unmarked_spans(self, rows: Rows, agent: bytes) -> list[range]:
        """Returns the commits of each generation that is no fork, and did not end with a mark."""
        marks, spans = {self.mark[0], *self.other_marks}, []
        for generation, through in _generations(rows, agent):
            span = range(generation.removed_at + 1, through + 1)
            if span and generation.first_commit_ts and generation.parent_id is None:
                last_versions = islice(_attribute_names(rows, agent, span), _LAST_VERSIONS)
                if all(map(marks.isdisjoint, last_versions)):
                    spans.append(span)
        return spans

    def may_be_unmarked(self, rows: Rows, agent: bytes) -> bool:
        prefix = agent + escaped(self.key_prefix)
        has_keys = any(rows.forward(Table.RECORDS, prefix, prefix))
        return has_keys and bool(self.unmarked_spans(rows, agent))


def _is_memory_file(record: bytes, row: bytes) -> bool:
    """Outside the tool's default agent, an application may have its own keys with that prefix."""
    if not has_value(row):
        return False
    _, agent_id, key = names(record[:-SUFFIX_BYTES])
    has_path = row[0] == Kind.LARGE or _FILE_PATH in codec.record_value(row)
    return agent_id == _DEFAULT_FILES_AGENT or bool(has_path and _FILE_KEY.fullmatch(key))


_WRITERS: Final = (
    _Writer((_LAYOUT, "memory-files"), (*USER_NAMES, USER_ATTRIBUTE), _FILES, _is_memory_file),
    _Writer((FRAMEWORK, "langgraph"), (), WRITES, lambda _record, row: has_value(row)),
)
_SOURCES: Final = {
    writer: Source("", writer.key_prefix, writer.terms_of, writer.may_be_unmarked)
    for writer in _WRITERS
}


def with_untagged_threads(
    results: Iterator[AttributeHistory | Pause],
    rows: Rows,
    head: Head,
    indexes: HistoryIndexes,
    query: HistoryQuery,
    may_read: Callable[[str], bool],
) -> Iterator[AttributeHistory | Pause]:
    """Yields the results of a query, and in their order the untagged threads that match it."""
    found: dict[str, AttributeHistory] = {}
    for writer, source in _SOURCES.items():
        if not _asks_for(query, writer):
            continue
        keys = yield from indexes.find(rows, head, source, query.namespace, [_CONTENT])
        for agent in dict.fromkeys(map(agent_of, keys)):
            agent_id = last_name(agent, len(namespace_key(query.namespace)))
            is_wanted = query.agent_id in ("", agent_id) and may_read(agent_id)
            if is_wanted and (yield from _is_untagged(rows, agent, writer, query)):
                is_removed = not _generations(rows, agent)[0].row.first_commit_ts
                found[agent_id] = AttributeHistory(agent_id, (writer.mark,), (), is_removed)
            yield None
    untagged = deque(found[agent_id] for agent_id in sorted(found))
    for result in results:
        is_replaced = False
        while result and untagged and untagged[0].agent_id <= result.agent_id:
            is_replaced = untagged[0].agent_id == result.agent_id
            yield untagged.popleft()
        if not is_replaced:
            yield result
    yield from untagged


def _asks_for(query: HistoryQuery, writer: _Writer) -> bool:
    """Whether a query asks for a writer's mark on the agents that lack some other attributes."""
    name, _ = writer.mark
    asks_for_mark = name in query.names and name not in query.without
    return bool(query.without) and asks_for_mark and not (query.pairs or query.users)


def _is_untagged(
    rows: Rows, agent: bytes, writer: _Writer, query: HistoryQuery
) -> Generator[Pause, None, bool]:
    """Whether a generation has a writer's content, and never had its mark or a user."""
    prefix = agent + escaped(writer.key_prefix)
    for span in writer.unmarked_spans(rows, agent):
        had: set[str] = set()
        for version_names in _attribute_names(rows, agent, span):
            had |= version_names
            yield
        if not had.isdisjoint([writer.mark[0], *query.without]):
            continue
        for record, row in rows.forward(Table.RECORDS, prefix, prefix):
            if writer.has_content(record, row) and decode_record_suffix(record)[0] in span:
                return True
            yield
    return False


def _generations(rows: Rows, agent: bytes) -> list[Generation]:
    return Lineage(rows, _LAST_COMMIT).generations(agent)


def _attribute_names(rows: Rows, agent: bytes, span: range) -> Iterator[set[str]]:
    """Yields the names that have a value in each version of the attributes, the newest first."""
    key = agent + system_records.ATTRIBUTES_KEY
    for record, row in rows.forward(Table.RECORDS, record_key(key, span[-1]), key):
        if decode_record_suffix(record)[0] not in span:
            return
        if has_value(row):
            pairs = system_records.stored_attributes(codec.record_value(row)).pairs
            yield {name for name, value in pairs if value}
        else:
            yield set()
