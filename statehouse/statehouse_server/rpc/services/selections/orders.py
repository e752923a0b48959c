"""The selections that need no score: by name, by time, by a field, counts, and paths."""

import json
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import groupby
from typing import Any, Final

from statehouse._shared.selection import conditions, ordering, store_items
from statehouse_proto.v2.state_pb2 import Position, Selected

from statehouse_server.core import limits
from statehouse_server.core.keys import agent_key, agent_of, latest_key, names
from statehouse_server.core.model import Kind
from statehouse_server.core.pages import AgentScan, Column, Page, PageRow, Scope, Span, picked
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.services.selections import earlier_clients
from statehouse_server.rpc.services.selections.filters import UNREADABLE, field_column
from statehouse_server.rpc.services.selections.source import Best, Hit, Part, Source, Steps

_PAGES_BEFORE_WINDOWS: Final = 128
"""Unless the pool has an agent's rows in so few pages, those written last are tried first."""
_WINDOW_GROWTH: Final = 4
_WINDOW_PART_BYTES: Final = 64 * 1024
_RANK_BYTES: Final = 100
_PATHS_PER_PART: Final = 64
_KEYS_PER_PAUSE: Final = 16

_NEWEST_RANKS: Final = Column(
    "newest",
    lambda rows: [
        (-store_items.updated_at_us(row.attachment, row.committed_at_us), row.row_key)
        for row in rows
    ],
    lambda rows, _: _RANK_BYTES * len(rows),
)


def by_name(source: Source) -> Iterator[Part]:
    wanted = _wanted(source)
    hits: list[Hit] = []
    for span in source.spans(source.after):
        if span is not None:
            verdicts = yield from source.filter.test(span)
            untested = set(verdicts.untested)
            hits += [Hit(span.page.row_keys[n], n in untested) for n in verdicts.all()]
            if len(hits) >= wanted:
                break
        yield None
    yield from _reply(source, hits[:wanted], [])


def newest(source: Source) -> Iterator[Part]:
    search = _Newest(source)
    for part in source.parts():
        if isinstance(part, AgentScan):
            yield from search.add_agent(part)
        elif part is not None:
            yield from search.add(part, search.best)
        yield None
    ranks = search.best.sorted()
    hits = [Hit(rank[1], len(rank) > 2) for rank in ranks]
    yield from _reply(source, hits, [(-rank[0],) for rank in ranks])


class _Newest:
    """Ranks are the negated time and the row key. Those of untested rows have a third part."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._wanted = _wanted(source)
        self.best = Best(self._wanted)
        self._after = None
        if source.after is not None:
            time_us = position_value(source.selection.after)
            self._after = -time_us, latest_key(source.scope.namespace, *source.after), True

    def add(self, span: Span, best: Best) -> Steps:
        passed, untested = yield from self._source.filter.test(span)
        if passed or untested:
            column = span.page.column(_NEWEST_RANKS)
            ranks = picked(column, passed) + [(*column[n], True) for n in untested]
            after = self._after
            best.add(ranks if after is None else [rank for rank in ranks if rank > after])

    def add_agent(self, scan: AgentScan) -> Steps:
        if not self._prefers_pages(scan) and (yield from self._add_windows(scan.scope)):
            return
        for span in self._source.reader.spans(scan):
            yield from (None,) if span is None else self.add(span, self.best)

    def _prefers_pages(self, scan: AgentScan) -> bool:
        reader, scope = self._source.reader, scan.scope
        if scan.after or scope.is_whole_key or reader.is_pooled(scope, _PAGES_BEFORE_WINDOWS):
            return True
        # An agent searches the same few memories before each call of its model.
        return reader.has_room and reader.is_small(scope)

    def _add_windows(self, scope: Scope) -> Generator[Pause, None, bool]:
        """Tries ever more of the rows that were written last. Returns whether that was enough.

        An update is never later than its commit, so no other row precedes the window's last commit.
        """
        size = self._wanted * (_WINDOW_GROWTH if self._source.filter.has_conditions else 1)
        while size <= limits.GET_MANY_KEYS_MAX:
            best, count, oldest = Best(self._wanted), 0, (0, b"")
            for rows in self._recent_rows(scope, size):
                if rows:
                    count, oldest = count + len(rows), (-rows[-1].committed_at_us, rows[-1].row_key)
                    yield from self.add(Span(Page(rows), range(len(rows))), best)
                yield None
            ranks = best.sorted()
            if count < size or (len(ranks) == self._wanted and ranks[-1][:2] <= oldest):
                self.best.add(ranks)
                return True
            if len(ranks) * limits.GET_MANY_KEYS_MAX < self._wanted * size:
                break  # At this rate, the largest window has too few.
            size *= _WINDOW_GROWTH
        return False

    def _recent_rows(self, scope: Scope, limit: int) -> Iterator[list[PageRow] | Pause]:
        rows, size_bytes = [], 0
        source, agent = self._source, agent_key(scope.namespace, scope.agent_id)
        yield from source.reader.prepare(scope)
        for record in source.view.recent_keys(*scope[:3], source.at, limit):
            if record is not None and record.kind != Kind.TOMBSTONE:
                rows.append(row := PageRow.of(agent, record))
                source.window_rows += 1
                size_bytes += row.stored_bytes + _RANK_BYTES
            if size_bytes >= _WINDOW_PART_BYTES:
                yield rows
                rows, size_bytes = [], 0
            yield None
        yield rows


def by_field(source: Source) -> Iterator[Part]:
    """Ranks are the parts of the order key, the row key and the fields' values."""
    selection, after = source.selection, None
    order = ordering.order_of(selection)
    key_of = ordering.order_key if selection.compares_by_kind else earlier_clients.order_key
    column = _field_ranks(order, key_of, source.filter.may_parse_bytes)
    if source.after is not None:
        order_key = key_of(order, ordering.decode_position(order, selection.after.value))
        after = *order_key, latest_key(source.scope.namespace, *source.after) + b"\0"
    best, has_untested = Best(_wanted(source)), False
    for span in source.spans():
        if span is not None:
            passed, untested = yield from source.filter.test(span)
            ranks = picked(span.page.column(column), passed) if passed else []
            if not all(ranks):
                untested = [*untested, *(n for n, r in zip(passed, ranks, strict=True) if not r)]
                ranks = list(filter(None, ranks))
            has_untested = has_untested or bool(untested)
            yield from _untested(span, untested)
            best.add(ranks if after is None else [rank for rank in ranks if rank > after])
        yield None
    ranks = best.sorted()
    hits = [Hit(rank[-2]) for rank in ranks]
    yield from _reply(source, hits, [rank[-1] for rank in ranks], may_skip=not has_untested)


def _field_ranks(
    order: ordering.Order,
    key_of: Callable[[ordering.Order, Sequence[Any]], tuple[Any, ...]],
    may_parse_bytes: bool,
) -> Column:
    """Each row's rank, or None if only the client can place it."""
    columns = [field_column(field.name, _sort_value, may_parse_bytes) for field in order]

    def derive(rows: Sequence[PageRow]) -> list[Any]:
        by_row = zip(*[column.derive(rows) for column in columns], strict=True)
        return [
            None if UNREADABLE in values else (*key_of(order, values), row.row_key, values)
            for row, values in zip(rows, by_row, strict=True)
        ]

    def size_bytes(rows: Sequence[PageRow], ranks: list[Any]) -> int:
        texts = [value for rank in ranks if rank for value in rank[-1] if type(value) is str]
        names_bytes = sum(4 * len(field.name) for field in order)
        return (
            (2 + 2 * len(order)) * _RANK_BYTES * len(rows) + 8 * sum(map(len, texts)) + names_bytes
        )

    return Column(("order", order, key_of, may_parse_bytes), derive, size_bytes)


def _sort_value(value: Any) -> Any:
    try:
        value = None if value is conditions.ABSENT else ordering.sort_value(value)
    except RecursionError:
        return UNREADABLE
    is_long = isinstance(value, str) and len(value) > limits.ORDER_VALUE_CHARS_MAX
    return UNREADABLE if is_long else value


def count(source: Source) -> Iterator[Part]:
    scope, total = source.scope, 0
    is_filtered = source.filter.has_conditions or source.filter.only_items
    needs_only_keys = not (is_filtered or scope.is_agent_prefix or scope.is_whole_key)
    for span in source.spans():
        if span is not None:
            passed, untested = yield from source.filter.test(span)
            total += len(passed)
            yield from _untested(span, untested)
            if needs_only_keys and not source.reader.has_room:
                total += yield from _count_keys(source, span.page.rows[span.indexes[-1]].key)
                break
        yield None
    yield Selected(count=total)


def _count_keys(source: Source, after: str) -> Generator[Pause, None, int]:
    """Far cheaper than filling pages that the pool would not keep."""
    total = 0
    for key in source.view.keys(*source.scope[:3], source.at, after):
        total += key is not None
        if key is None or total % _KEYS_PER_PAUSE == 0:
            yield None
    return total


def paths(source: Source) -> Iterator[Part]:
    limit = source.selection.limit
    rows: list[PageRow] = []
    for span in source.spans(source.after):
        if span is not None:
            rows += picked(span.page.rows, span.indexes)
            if len(rows) > limit:
                break
        yield None
    for start in range(0, min(len(rows), limit), _PATHS_PER_PART):
        part, some = Selected(), rows[start : min(start + _PATHS_PER_PART, limit)]
        for agent, group in groupby(some, lambda row: agent_of(row.row_key)):
            part.paths.add(agent_id=names(agent)[1], paths=[row.key for row in group])
        yield part
    has_more = len(rows) > limit > 0
    yield Selected(next=_position(rows[limit - 1].row_key) if has_more else None)


def position_value(position: Position) -> Any:
    """Decodes the value of a position. Raises ValueError."""
    try:
        return json.loads(position.value)
    except (ValueError, RecursionError):
        raise ValueError("after.value is not JSON") from None


def _wanted(source: Source) -> int:
    """One more than the reply's last, which tells whether more follow."""
    return int(source.selection.offset + source.selection.limit + 1)


def _untested(span: Span, indexes: Sequence[int]) -> list[Hit]:
    return [Hit(span.page.row_keys[index], is_untested=True) for index in indexes]


def _reply(
    source: Source, hits: list[Hit], values: list[Any], *, may_skip: bool = True
) -> Iterator[Part]:
    """`hits` are the first `_wanted`, and `values` what their positions have, if anything."""
    offset, end = source.selection.offset, _wanted(source) - 1
    # Only the client knows how many of the rows from the first untested one on are to be skipped.
    untested = (number for number, hit in enumerate(hits[:offset]) if hit.is_untested)
    selected = Selected(skipped=next(untested, offset) if may_skip else 0)
    if len(hits) > end > 0:
        selected.next.CopyFrom(_position(hits[end - 1].row_key))
        if values:
            selected.next.value = ordering.encode_position(values[end - 1])
    yield from hits[selected.skipped : end]
    yield selected


def _position(row_key: bytes) -> Position:
    _, agent_id, key = names(row_key)
    return Position(agent_id=agent_id, key=key)
