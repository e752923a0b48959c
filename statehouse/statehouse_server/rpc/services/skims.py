"""Serves a ReadMany with skims: parts of many records, packed a page at a time.

A skim only drops bytes that its client says it does not need, so sending more is never wrong. The
reply ends early instead of outgrowing a message, and the client asks for the rest.
"""

import re
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import compress, takewhile
from typing import Any, Final, NamedTuple, TypedDict

import msgspec
from statehouse_proto.v2.state_pb2 import Query, ReadManyRequest, ReadManyResponse, Skim

from statehouse_server.core import validation
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.keys import latest_key
from statehouse_server.core.model import Kind
from statehouse_server.core.pages import AgentScan, Column, PageRow, Scope, Span, picked
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.scheduler import THROTTLE_AFTER_S
from statehouse_server.rpc.services import queries
from statehouse_server.rpc.services.queries import FoundRecord

_REPLY_BYTES: Final = 512 * 1024
_REPLY_S: Final = THROTTLE_AFTER_S / 2
"""A reply ends with the page or the query that reaches either."""
_MEMBERS_MAX: Final = 64
_TEXTS_MAX: Final = 16
_TEXT_BYTES_MAX: Final = 256
_MEMBER: Final = re.compile(r"[\w.:-]{1,200}(/[\w.:-]{1,200})?", re.ASCII)
_ESCAPED_ASCII: Final = re.compile(rb"\\u00[2-7]")
"""msgspec overlooks a name that the JSON text escapes."""
_OBJECT_BYTES: Final = 64
_JSON, _LARGE = Kind.JSON.value, Kind.LARGE.value

_pack: Final = msgspec.msgpack.Encoder().encode
_encode: Final = msgspec.json.Encoder().encode


class _Packed(NamedTuple):
    query: int
    records: bytes


class _Unfinished(NamedTuple):
    query: int
    after: str


Part = FoundRecord | _Packed | _Unfinished
_Rows = list[tuple[PageRow, bytes]]
"""Each with the value to send."""


def check_skims(request: ReadManyRequest) -> None:
    if request.HasField("preview_bytes"):
        raise invalid_argument("a read with skims takes no preview_bytes")
    numbers = {skim.query for skim in request.skims}
    if len(numbers) < len(request.skims) or max(numbers) >= len(request.queries):
        raise invalid_argument("each skim must name another of the read's queries")
    for skim in request.skims:
        _check_skim(skim, request.queries[skim.query])


def _check_skim(skim: Skim, query: Query) -> None:
    if query.WhichOneof("what") == "key" or query.as_then:
        raise invalid_argument("a skim needs a query with a prefix, and without as_then")
    if len(skim.members) > _MEMBERS_MAX or not all(map(_MEMBER.fullmatch, skim.members)):
        raise invalid_argument(
            f'a skim may name {_MEMBERS_MAX} members such as "a" or "a/b", whose names have up to'
            ' 200 ASCII letters, digits and characters of "_.:-"'
        )
    texts = skim.containing
    if len(texts) > _TEXTS_MAX or any(len(text) > _TEXT_BYTES_MAX for text in texts):
        raise invalid_argument(f"a skim may seek {_TEXTS_MAX} texts of {_TEXT_BYTES_MAX} bytes")
    if query.page.reverse and (texts or skim.until):
        raise invalid_argument("a skim in reverse takes neither containing nor until")
    if texts and query.page.HasField("limit"):
        raise invalid_argument("a skim with containing takes no limit")
    validation.check_page(query.prefix, skim.until)


class Skimmer:
    """The parts of one reply, which are evaluated lazily."""

    def __init__(
        self,
        view: StateView,
        request: ReadManyRequest,
        timestamps: Sequence[int],
        now_s: Callable[[], float],
    ) -> None:
        """`timestamps` holds the commit_ts that each query reads at."""
        self._view = view
        self._request = request
        self._timestamps = timestamps
        self._now_s = now_s
        self._reader_at = cache(view.page_reader)
        self._stop_at_s = 0.0
        self._size_bytes = 0

    def parts(self) -> Iterator[Part | Pause]:
        self._stop_at_s = self._now_s() + _REPLY_S
        skims = {skim.query: skim for skim in self._request.skims}
        for number, query in enumerate(self._request.queries):
            if number and self._is_full():
                yield _Unfinished(number, "")
                return
            if number in skims:
                parts = self._skimmed(query, skims[number])
            else:
                parts = queries.results(self._view, [query], [self._timestamps[number]], number)
            for part in parts:
                self._size_bytes += 0 if part is None else size_bytes(part)
                yield part
                if type(part) is _Unfinished:
                    return

    def _is_full(self) -> bool:
        return self._size_bytes >= _REPLY_BYTES or self._now_s() >= self._stop_at_s

    def _skimmed(self, query: Query, skim: Skim) -> Iterator[Part | Pause]:
        column = _values_column(tuple(skim.members))
        groups = _Groups(tuple(skim.containing), query.page.after) if skim.containing else None
        for span in self._spans(query, skim):
            if span is None:
                yield None
                continue
            page, indexes, _ = span
            values = page.column(column) if skim.members else [row.value for row in page.rows]
            if groups is None:
                rows = list(zip(picked(page.rows, indexes), picked(values, indexes), strict=True))
            else:
                rows = groups.matching(span, values)
            yield from self._pack(query, skim.query, rows[::-1] if query.page.reverse else rows)
            if self._is_full():
                yield from self._pack(query, skim.query, groups.undecided if groups else [])
                last = page.rows[indexes[0 if query.page.reverse else -1]]
                yield _Unfinished(skim.query, last.key)
                return

    def _spans(self, query: Query, skim: Skim) -> Iterator[Span | Pause]:
        """Yields the spans of a query in its order, up to its limit and to `until`."""
        page, reader = query.page, self._reader_at(self._timestamps[skim.query])
        scan = AgentScan(Scope(query.namespace, query.agent_id, query.prefix), page.after)
        count = page.limit if page.HasField("limit") else sys.maxsize
        until = skim.until and latest_key(query.namespace, query.agent_id, skim.until)
        yield None  # Many skims may each end without a page.
        if not count:
            return
        for span in reader.spans_backward(scan, count) if page.reverse else reader.spans(scan):
            if span is None:
                yield None
                continue
            indexes = span.indexes[-count:] if page.reverse else span.indexes[:count]
            if until:
                end = bisect_left(span.page.row_keys, until)
                indexes = range(indexes.start, min(indexes.stop, end))
            if indexes:
                yield span._replace(indexes=indexes)
            count -= len(indexes)
            if not count or indexes != span.indexes:
                return

    def _pack(self, query: Query, number: int, rows: _Rows) -> Iterator[Part | Pause]:
        names = query.namespace, query.agent_id
        cached_through = self._view.cacheable(*names, query.values_after)
        packed: list[tuple[str, int, int, bool, bytes | None]] = []
        for row, value in rows:
            is_cached = row.commit_ts <= cached_through
            if is_cached or row.kind != _LARGE:
                times = row.commit_ts, row.committed_at_us
                packed.append((row.key, *times, row.kind == _JSON, None if is_cached else value))
                continue
            if packed:
                yield _Packed(number, _pack(packed))
                packed = []
            yield FoundRecord(number, row.key, row.record())
        yield _Packed(number, _pack(packed)) if packed else None


class _Groups:
    """Chooses the groups in which a value contains a text. A group may continue on other pages."""

    def __init__(self, texts: tuple[bytes, ...], after: str) -> None:
        self._may_match = Column(
            ("contains", texts),
            partial(_may_contain, texts),
            lambda rows, _: 8 * len(rows) + sum(map(len, texts)),
        )
        self._last_group = _group_of(after)
        self.undecided: _Rows = []
        """The rows of the last group, unless it has matched. One that `after` is in may have."""

    def matching(self, span: Span, values: list[bytes]) -> _Rows:
        """Returns the rows to send, given the next span and the values of its page."""
        page, indexes, _ = span
        groups = page.column(_GROUP)
        first, last = groups[indexes[0]], groups[indexes[-1]]
        hits = compress(indexes, picked(page.column(self._may_match), indexes))
        wanted = {groups[n] for n in hits}
        continues = first == self._last_group
        # To hold back a group that fills whole pages would take memory without a bound.
        if continues and (not self.undecided or first == last):
            wanted.add(first)
        rows = self.undecided if continues and first in wanted else []
        rows += [(page.rows[n], values[n]) for n in indexes if groups[n] in wanted]
        trailing = takewhile(lambda n: groups[n] == last, reversed(indexes))
        self.undecided = [] if last in wanted else [(page.rows[n], values[n]) for n in trailing]
        self.undecided.reverse()
        self._last_group = last
        return rows


def _group_of(key: str) -> str:
    return key.rpartition("/")[0]


_GROUP: Final = Column(
    "group",
    lambda rows: [_group_of(row.key) for row in rows],
    lambda rows, groups: _OBJECT_BYTES * len(rows) + sum(map(len, groups)),
)


def _may_contain(texts: tuple[bytes, ...], rows: Sequence[PageRow]) -> list[bool]:
    """The record of a large value has none of its bytes."""
    matches = [row.kind == _LARGE for row in rows]
    for text in texts:
        matches = [match or text in row.value for match, row in zip(matches, rows, strict=True)]
    return matches


@lru_cache(maxsize=64)
def _values_column(members: tuple[str, ...]) -> Column:
    """Each value with only these members, or whole if it has another shape than they assume."""
    decode = msgspec.json.Decoder(_object_with(members)).decode

    def value_of(row: PageRow) -> bytes:
        if row.kind != _JSON or (b"\\" in row.value and _ESCAPED_ASCII.search(row.value)):
            return row.value
        try:
            return _encode(decode(row.value))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return row.value

    return Column(
        ("members", members),
        lambda rows: list(map(value_of, rows)),
        lambda rows, values: _OBJECT_BYTES * len(rows) + sum(map(len, (*values, *members))),
    )


def _object_with(members: Sequence[str]) -> Any:
    """Returns the type that msgspec decodes to a dict of these members, still encoded."""
    inner: dict[str, list[str]] = {}
    for name, _, inner_name in (member.partition("/") for member in members):
        inner.setdefault(name, []).append(inner_name)
    types = {name: _object_with(own) if all(own) else msgspec.Raw for name, own in inner.items()}
    return TypedDict("members", types, total=False)  # type: ignore[operator]


def size_bytes(part: Part) -> int:
    if isinstance(part, FoundRecord):
        return part.size_bytes()
    return len(part.records if isinstance(part, _Packed) else part.after)


def add_results(response: ReadManyResponse, parts: Iterable[Part]) -> None:
    for part in parts:
        if isinstance(part, FoundRecord):
            queries.add_results(response, [part])
        elif isinstance(part, _Packed):
            response.results.add(query=part.query, skimmed=part.records)
        else:
            response.results.add(query=part.query, unfinished_after=part.after)
