"""Adds the LangGraph threads that have no attributes to a search for threads without a user.

A saver up to 0.15.0 wrote the attributes with the first checkpoint. If only that commit failed, the
thread has its tasks' writes, and with them the customer's message, but nothing that lists it. Such
an *untagged thread* counts as one that has its framework and no other attribute.

See docs/design/state-machine.md#past-attributes.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Final

from statehouse_server.core import codec, system_records
from statehouse_server.core.attributes import FRAMEWORK, HistoryQuery
from statehouse_server.core.codec import Head
from statehouse_server.core.frameworks.langgraph_layout import WRITES
from statehouse_server.core.keys import (
    Table,
    agent_of,
    decode_record_suffix,
    escaped,
    last_name,
    namespace_key,
    record_key,
)
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import AttributeHistory
from statehouse_server.storage.history_index import HistoryIndexes, Source, Term, has_value
from statehouse_server.storage.mvcc.lineage import Generation, Lineage
from statehouse_server.storage.table_rows import Rows

_TASK_WRITE: Final[Term] = ("task write",)
_LAST_COMMIT: Final = 2**62
_LAST_VERSIONS: Final = 4
"""Updates keep the framework, so only the few versions that a deletion writes lack it."""


def with_untagged_threads(
    results: Iterator[AttributeHistory | Pause],
    rows: Rows,
    head: Head,
    indexes: HistoryIndexes,
    query: HistoryQuery,
    may_read: Callable[[str], bool],
) -> Iterator[AttributeHistory | Pause]:
    """Yields the results of a query, and in their order the untagged threads that match it."""
    untagged: deque[AttributeHistory] = deque()
    if _matches_untagged(query):
        keys = yield from indexes.find(rows, head, _SOURCE, query.namespace, [_TASK_WRITE])
        for agent in dict.fromkeys(map(agent_of, keys)):
            agent_id = last_name(agent, len(namespace_key(query.namespace)))
            is_wanted = query.agent_id in ("", agent_id) and may_read(agent_id)
            if is_wanted and (yield from _is_untagged(rows, agent, query)):
                is_removed = not _generations(rows, agent)[0].row.first_commit_ts
                values = ((FRAMEWORK, "langgraph"),)
                untagged.append(AttributeHistory(agent_id, values, (), is_removed))
            yield None
    for result in results:
        is_replaced = False
        while result and untagged and untagged[0].agent_id <= result.agent_id:
            is_replaced = untagged[0].agent_id == result.agent_id
            yield untagged.popleft()
        if not is_replaced:
            yield result
    yield from untagged


def _matches_untagged(query: HistoryQuery) -> bool:
    """Whether a query asks for the framework of the agents that lack some other attributes."""
    asks_for_threads = FRAMEWORK in query.names and FRAMEWORK not in query.without
    return bool(query.without) and asks_for_threads and not (query.pairs or query.users)


def _is_untagged(rows: Rows, agent: bytes, query: HistoryQuery) -> Generator[Pause, None, bool]:
    """Whether a generation has a task's readable writes, and never had a framework or a user."""
    prefix = agent + escaped(WRITES)
    for span in _spans_without_framework(rows, agent):
        names: set[str] = set()
        for version_names in _attribute_names(rows, agent, span):
            names |= version_names
            yield
        if not names.isdisjoint([FRAMEWORK, *query.without]):
            continue
        for record, row in rows.forward(Table.RECORDS, prefix, prefix):
            if has_value(row) and decode_record_suffix(record)[0] in span:
                return True
            yield
    return False


def _generations(rows: Rows, agent: bytes) -> list[Generation]:
    return Lineage(rows, _LAST_COMMIT).generations(agent)


def _spans_without_framework(rows: Rows, agent: bytes) -> list[range]:
    """Returns the commits of each generation that is no fork, and did not end with a framework."""
    spans = []
    for generation, through in _generations(rows, agent):
        span = range(generation.removed_at + 1, through + 1)
        if span and generation.first_commit_ts and generation.parent_id is None:
            last_versions = islice(_attribute_names(rows, agent, span), _LAST_VERSIONS)
            if not any(FRAMEWORK in names for names in last_versions):
                spans.append(span)
    return spans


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


def _terms_of(_rows: Rows, _record: bytes, row: bytes) -> set[Term]:
    return {_TASK_WRITE} if has_value(row) else set()


def _may_be_untagged(rows: Rows, agent: bytes) -> bool:
    return bool(_spans_without_framework(rows, agent))


_SOURCE: Final = Source("", WRITES, _terms_of, _may_be_untagged)
