"""Repeats a search at the point that a commit searched, or refuses.

A commit records the hits of its searches with their points, but not the queries. A search that
added no hit leaves its point in the metadata, except before 0.17.0.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search.index import Index
from statehouse._client.calls.past_reads import (
    Names,
    PastReads,
    Shared,
    is_under,
    label_of,
    names_of,
    query_at,
)
from statehouse._client.calls.search import search, search_index
from statehouse._client.calls.search.search_index import MovingIndex, SharedIndex, Source
from statehouse._client.session.session import Session
from statehouse._shared.replicated import markers
from statehouse.models.search import SearchHit

_INDEXES_MAX: Final = 8
"""How many indexes a backtest keeps, to move them forward through history."""
_SLIPPED_RANKS_MAX: Final = 100
"""How far below the end of its page a recorded hit is looked for, after an erasure."""


def erasure_probe(hit: state.Read) -> state.Query:
    """Return the query that tells whether anything in a hit's agent has since been erased."""
    return query_at((hit.namespace, hit.agent_id, ""), hit.read_at, state.Page(limit=0))


class PastSearch:
    """One search of a function that is rerun."""

    def __init__(self, past: PastReads, session: Session, query: search.Search) -> None:
        self._past = past
        self._session = session
        self._query = query
        self._names: Names = query.namespace, query.agent_id, query.prefix
        self._label = f"{label_of(self._names)}*"
        self._recorded = [read for read in past.hits if is_under(names_of(read), self._names)]
        self._marked = markers.points_in(past.event.metadata.extra, markers.SEARCHED_AT)

    async def hits(self, at: int) -> list[SearchHit]:
        """Return the hits. `at` is as in `PastReads`."""
        past = self._past
        if at not in (0, past.at):
            return await self._hits_at(at)
        past.check_namespace(self._names)
        if past.replaced_under(self._names):
            raise past.refuse(f"it searches {self._label}, which has a replaced value")
        for read in self._recorded:
            await past.version(self._session, read)  # Fails if the hit was erased.
        points = {*self._marked, *(read.read_at for read in self._recorded)}
        if not points:
            return await self._without_recorded_point(in_transaction=bool(at))
        results = {point: await self._hits_at(point) for point in sorted(points)}
        fitting = [hits for point, hits in results.items() if self._fits_record(hits, point)]
        if not fitting:
            past.note_unrecorded(self._label)
        first, *others = fitting or results.values()
        if any(_ranking(other) != _ranking(first) for other in others):
            raise past.refuse(f"it searched {self._label} at several points, in an unknown order")
        return first

    def _fits_record(self, hits: list[SearchHit], point: int) -> bool:
        """Return whether the commit would look as it does after a search with these hits."""
        points = {(read.key, read.version): read.read_at for read in self._recorded}
        found = [points.get((hit.key, hit.record.version)) for hit in hits]
        # A version is recorded only once, and a hit that was also read as a key may have no rank.
        is_complete = all(
            at is not None or (*self._names[:2], hit.key) in self._past.recorded
            for at, hit in zip(found, hits, strict=True)
        )
        return is_complete and (point in found or point in self._marked or not hits)

    async def _without_recorded_point(self, *, in_transaction: bool) -> list[SearchHit]:
        """Serve a search that is new, or that found nothing before 0.17.0."""
        past, event = self._past, self._past.event
        snapshots = [span.commit_ts for span in event.ranges]
        snapshots += [read.read_at for read in event.reads if read.rank]
        is_known = in_transaction and bool(snapshots)
        hits = await self._hits_at(snapshots[0] if is_known else past.at)
        if not hits:
            return hits
        # Such a search would have found a hit that is older than the snapshot, so this one is new.
        reached = max((read.commit_ts for read in event.reads if not read.observed), default=0)
        has_older_hit = any(hit.record.commit_ts <= reached for hit in hits)
        if not (is_known or has_older_hit or markers.MESSAGES_AT in event.metadata.extra):
            raise past.refuse(f"it may have searched {self._label} before any hit was written")
        past.note_unrecorded(self._label)
        return hits

    async def _hits_at(self, point: int) -> list[SearchHit]:
        past, session = self._past, self._session
        with past.real_calls():
            hits = await _search(past.shared, session, self._query, point)
        is_as_recorded = self._is_as_recorded(hits)
        witness = next((read for read in self._recorded if read.read_at == point), None)
        if is_as_recorded and witness is not None:
            probe = await past.fetch(session, erasure_probe(witness))
            if not probe.erased_key:
                return hits
        # After the search, which an erasure may have overtaken.
        with past.real_calls():
            query = query_at(self._names, point, state.Page(limit=1))
            (probe,) = await past.shared.fetch(session, [query])
        if not probe.erased_key:
            # An agent that was only later created as a fork shows its parent's past to a search.
            return hits if probe.records else []
        past.note_approximate(self._label)
        return hits if is_as_recorded else await self._in_recorded_order(hits, point)

    async def _in_recorded_order(self, hits: list[SearchHit], point: int) -> list[SearchHit]:
        """Return the recorded hits instead, if they are one search's, and this one finds them too.

        An erasure shifts the weights of all words, so hits with similar scores change places.
        """
        recorded = [read for read in self._recorded if read.read_at == point]
        recorded.sort(key=lambda read: read.rank)
        is_one_page = [read.rank for read in recorded] == list(range(1, len(hits) + 1))
        if not (hits and is_one_page) or point in self._marked:
            return hits
        longer = replace(self._query, limit=len(hits) + _SLIPPED_RANKS_MAX)
        with self._past.real_calls():
            candidates = await _search(self._past.shared, self._session, longer, point)
        by_key = {hit.key: hit for hit in candidates}
        found = [by_key[read.key] for read in recorded if read.key in by_key]
        return found if len(found) == len(recorded) else hits

    def _is_as_recorded(self, hits: list[SearchHit]) -> bool:
        if not hits:
            return not self._recorded and bool(self._marked)
        ranks = {(read.key, read.version, read.rank) for read in self._recorded}
        return all((hit.key, hit.record.version, n) in ranks for n, hit in enumerate(hits, 1))


def _ranking(hits: list[SearchHit]) -> list[tuple[str, int, float]]:
    return [(hit.key, hit.record.version, hit.score) for hit in hits]


async def _search(
    shared: Shared, session: Session, query: search.Search, point: int
) -> list[SearchHit]:
    """Search at a point. From the second search of the same records, one index moves forward.

    The node would have to index them again for each point of the past.
    """
    key = query.source.cache_key, query.source.needs_words
    # While it is out of the cache, no concurrent search can move it.
    moving = shared.indexes.pop(key, None)
    use_index = partial(_use_index, moving, shared.last_commit_ts) if moving else None
    hits, _ = await search.search(session, query, point, use_index)
    if moving is None:
        shared.indexes.setdefault(key, MovingIndex())
    else:
        shared.indexes[key] = moving
    for oldest in list(shared.indexes)[:-_INDEXES_MAX]:
        shared.indexes.pop(oldest, None)
    return hits


async def _use_index(
    moving: MovingIndex,
    horizon: int,
    session: Session,
    source: Source,
    at: int,
    use: Callable[[Index], list[SearchHit]],
    complete: Callable[[SharedIndex], Awaitable[None]] | None,
) -> tuple[list[SearchHit], int]:
    shared = await moving.at(session, source, at, horizon)
    if complete is not None:
        await complete(shared)
    return await search_index.compute(session, shared.use, lambda: use(shared.index)), at
