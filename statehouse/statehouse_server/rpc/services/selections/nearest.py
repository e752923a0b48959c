"""Ranks rows by the exact cosine similarity of their vectors."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from statehouse._shared.selection.attachments import COMPONENT_BYTES, vectors_in
from statehouse_proto.v2.state_pb2 import NearestRequest, NearestResponse, Selected, UnrankedKeys

from statehouse_server.core import limits
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.pages import Column, PageRow, Span, picked
from statehouse_server.rpc.services.selections.source import Best, Hit, Part, Source, Steps

if TYPE_CHECKING:
    from statehouse._shared.selection.cosines import Query

_BATCH_BYTES: Final = 192 * 1024
"""About so many bytes of vectors are scored at a time, or `_BATCH_RECORDS` records."""
_BATCH_RECORDS: Final = 256
_GROUPS_MAX: Final = 8
"""Groups of unranked keys in a response."""
_NO_VECTORS: Final = "", 0
_PLACE_BYTES: Final = 150


def _places(rows: Sequence[PageRow]) -> list[Any]:
    """Where each attachment has its vectors. A copy of them would halve what the pool can hold."""
    places, models = [], dict[tuple[str, int], tuple[str, int]]()
    for row in rows:
        name, dims, data = vectors_in(row.attachment) or (*_NO_VECTORS, b"")
        is_last = row.attachment.endswith(data)
        start = len(row.attachment) - len(data) if is_last else row.attachment.rindex(data)
        places.append((models.setdefault((name, dims), (name, dims)), start, start + len(data)))
    return places


def _places_bytes(_: Sequence[PageRow], places: list[Any]) -> int:
    return _PLACE_BYTES * len(places) + sum(len(name) for name, _ in {each[0] for each in places})


_PLACES: Final = Column("vectors", _places, _places_bytes)


def check_ranking(request: NearestRequest) -> None:
    size_bytes = len(request.vector)
    if not 0 < size_bytes <= limits.ATTACHMENT_BYTES_MAX or size_bytes % COMPONENT_BYTES:
        raise invalid_argument(
            f"the vector has {size_bytes} bytes; give 1 to"
            f" {limits.ATTACHMENT_BYTES_MAX // COMPONENT_BYTES} 16-bit integers"
        )
    if not 0 < request.limit <= limits.GET_MANY_KEYS_MAX:
        raise invalid_argument(f"limit must be from 1 to {limits.GET_MANY_KEYS_MAX}")
    if len(request.models) > limits.GET_MANY_KEYS_MAX:
        raise invalid_argument(f"give at most {limits.GET_MANY_KEYS_MAX} models")
    if max(len(request.wanted_mark), len(request.unwanted_mark)) > limits.SEARCH_TEXT_BYTES_MAX:
        raise invalid_argument(f"a mark may have at most {limits.SEARCH_TEXT_BYTES_MAX} bytes")


def nearest(source: Source) -> Iterator[Part]:
    from statehouse._shared.selection.cosines import (
        Query,  # service.py has imported it in a thread.
    )

    ranking = _Ranking(source, Query(source.selection.nearest.vector))
    for span in source.spans():
        yield from (None,) if span is None else ranking.add(span)
    yield from ranking.parts()


class _Ranking:
    """The best keys of one scan, and the keys that it could not score."""

    def __init__(self, source: Source, query: "Query") -> None:
        self._source = source
        self._request = request = source.selection.nearest
        self._query = query
        self._usable = {(model, query.dims) for model in request.models}
        self._best = Best(request.limit)
        self._totals = NearestResponse()
        self._groups: dict[tuple[str, int, bool], UnrankedKeys] = {}
        self._waiting_keys: list[bytes] = []
        self._waiting_vectors: list[bytes] = []
        self._waiting_bytes = 0

    def add(self, span: Span) -> Steps:
        page, rows = span.page, span.page.rows
        self._count(span)
        # The client tests each hit again.
        candidates = (yield from self._source.filter.test(span)).all()
        places = page.column(_PLACES)
        if not self._usable.issuperset([place[0] for place in picked(places, span.indexes)]):
            self._note_unusable(span, places, set(candidates))
            candidates = [n for n in candidates if places[n][0] in self._usable]
        step = _BATCH_BYTES * len(rows) // page.stored_bytes + 1
        for first in range(0, len(candidates), step):
            some = candidates[first : first + step]
            pairs = zip(picked(rows, some), picked(places, some), strict=True)
            vectors = [row.attachment[start:end] for row, (_, start, end) in pairs]
            self._waiting_keys += picked(page.row_keys, some)
            self._waiting_vectors += vectors
            self._waiting_bytes += sum(map(len, vectors))
            if 2 * self._waiting_bytes >= _BATCH_BYTES or len(self._waiting_keys) >= _BATCH_RECORDS:
                self._score()
            yield None
        yield None

    def parts(self) -> Iterator[Part]:
        self._score()
        for group in self._groups.values():
            yield Selected(ranking=NearestResponse(unranked=[group]))
        best = self._best.sorted()
        self._source.add_names(self._totals, [row_key for _, row_key in best])
        self._totals.scores.extend([-negated for negated, _ in best])
        yield Selected(ranking=self._totals)
        yield from (Hit(row_key) for _, row_key in best[: self._source.selection.limit])

    def _count(self, span: Span) -> None:
        page, indexes, _ = span
        self._totals.scanned_records += len(indexes)
        if len(indexes) == len(page.rows):
            self._totals.scanned_bytes += page.stored_bytes
        else:
            self._totals.scanned_bytes += sum(page.rows[n].stored_bytes for n in indexes)

    def _score(self) -> None:
        if not self._waiting_keys:
            return
        scores = self._query.best_cosines(self._waiting_vectors)
        self._totals.ranked_records += len(scores)
        self._best.add(list(zip([-score for score in scores], self._waiting_keys, strict=True)))
        self._waiting_keys, self._waiting_vectors, self._waiting_bytes = [], [], 0

    def _note_unusable(self, span: Span, places: list[Any], candidates: set[int]) -> None:
        for index in self._source.filter.items(span.page, span.indexes):
            model, row = places[index][0], span.page.rows[index]
            if model == _NO_VECTORS:
                if index in candidates:
                    self._note_without_vector(row)
            elif model not in self._usable:
                self._note_unranked(row, *model)

    def _note_without_vector(self, row: PageRow) -> None:
        wanted_mark, unwanted_mark = self._request.wanted_mark, self._request.unwanted_mark
        is_wanted = not row.attachment or wanted_mark in row.attachment
        if is_wanted or not (unwanted_mark and unwanted_mark in row.attachment):
            self._note_unranked(row, *_NO_VECTORS, is_wanted)

    def _note_unranked(self, row: PageRow, model: str, dims: int, is_wanted: bool = False) -> None:
        group = self._groups.get((model, dims, is_wanted))
        if group is None:
            if len(self._groups) == _GROUPS_MAX:
                self._totals.has_unlisted_groups = True
                return
            group = UnrankedKeys(model=model, dims=dims, is_wanted=is_wanted)
            self._groups[model, dims, is_wanted] = group
        group.count += 1
        if group.count <= self._request.limit:
            self._source.add_names(group, [row.row_key])
