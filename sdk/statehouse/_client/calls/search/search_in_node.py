"""Searches that the node ranks, so that the client downloads only what may be a hit.

For a semantic search, the node names the best keys and those that it could not score. The client
reads them, best first, into a small `Index` for each agent, until no unread record can be among the
hits. Those indexes decide as full ones would, so the results are the same.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search import hints, same_model
from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.algorithms.search.index import Index
from statehouse._client.algorithms.search.refusals import BATCH_RECORDS, Unembedded, embed_accepted
from statehouse._client.calls import reads, selection
from statehouse._client.calls.search.search_index import Source, compute
from statehouse._client.calls.selection import Name
from statehouse._client.session.session import Session
from statehouse._client.wire import decode
from statehouse._shared.selection import conditions
from statehouse._shared.selection.words import cut_query
from statehouse._values.embedding import Embedding
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.search import SearchHit
from statehouse.models.state import At, StateResult

_CANDIDATES_MIN: Final = 256
"""Keys to ask for. They are cheap, and the client's functions may reject many."""
_WARNING_SAMPLE_RECORDS: Final = 8
"""Records to read of a group that matters only for a warning."""

_Embeddings = dict[tuple[str, ...], Embedding | None]
"""What a search has computed for `embed_missing`, by texts."""


class Target(NamedTuple):
    """What is searched. With `is_agent_prefix`, the source's agent id is a prefix."""

    source: Source
    is_agent_prefix: bool
    limit: int
    where: Callable[[StateResult], object] | None


class Found(NamedTuple):
    """The hits, each with its agent, and the commit_ts that was searched."""

    hits: list[tuple[str, SearchHit]]
    served_at: int


class Semantic(NamedTuple):
    """A semantic query. `top_hits` returns the best hits of an index, up to the limit."""

    embedder: Embedder
    vector: bytes
    top_hits: Callable[[Index], list[SearchHit]]


async def by_keywords(session: Session, target: Target, query: str, at: At | None) -> Found | None:
    """Return the hits, or None if an index must be used. The node's scores equal an index's."""
    if target.limit > selection.RECORDS_MAX:
        return None
    is_fact_text = isinstance(target.source.schema.text, hints.FactText)
    request = _request(target, at, keywords=cut_query(query), fact_text=is_fact_text)
    while True:
        response = await selection.select(session, request)
        if response.selected.needs_index:
            return None
        hits = _keyword_hits(request, response, target.where)
        limit = request.selection.limit
        if len(hits) >= target.limit or len(response.selected.ranking.keys) < limit:
            return Found(hits[: target.limit], response.served_at)
        if limit >= _CANDIDATES_MIN:
            return None
        request.selection.limit = _CANDIDATES_MIN
        selection.continue_at(request, response.served_at)


def _keyword_hits(
    request: state.ScanRequest,
    response: state.ScanResponse,
    where: Callable[[StateResult], object] | None,
) -> list[tuple[str, SearchHit]]:
    ranking, hits = response.selected.ranking, []
    scores = dict(zip(_names_in(ranking, request), ranking.scores, strict=True))
    for record in response.records:
        agent_id, key = selection.name_of(request, record)
        result = decode.result_of(record, response.served_at)
        if where is None or where(result):
            hits.append((agent_id, SearchHit(result, scores[agent_id, key])))
    return hits


async def by_vector(
    session: Session, target: Target, query: Semantic, at: At | None
) -> Found | None:
    """Return the hits, or None if an index must be used."""
    if target.limit > GET_MANY_KEYS_MAX:
        return None
    cache, key = session.search_cache, _embeddings_key(target.source)
    generation = cache.generation
    candidates = await _nominate(session, target, query, at, cache.get(key) or {})
    if candidates is None or (hits := await candidates.hits()) is None:
        return None
    candidates.warn_of_skipped()
    if embeddings := candidates.embeddings:
        cache.put(key, embeddings, _size_bytes(embeddings), generation)
    else:
        cache.discard(key)
    return Found(hits, candidates.served_at)


def forget(session: Session, source: Source) -> None:
    """Drop what the session has kept of a source's texts."""
    session.search_cache.discard(_embeddings_key(source))


def _embeddings_key(source: Source) -> Hashable:
    return Embedding, source.cache_key


def _size_bytes(embeddings: _Embeddings) -> int:
    text_bytes = sum(len(text) for texts in embeddings for text in texts)
    return text_bytes + sum(len(each.data) for each in embeddings.values() if each)


def _request(target: Target, at: At | None, **order: Any) -> state.ScanRequest:
    source, where = target.source, target.where
    return selection.selecting(
        source.request(state.ScanRequest, prefix=source.prefix, at=at, verified=source.verified),
        source.agent_id,
        is_agent_prefix=target.is_agent_prefix,
        only_items=isinstance(source.schema.text, hints.ItemText),
        conditions=conditions.encode_for_node(
            where.conditions if isinstance(where, hints.Where) else ()
        ),
        limit=target.limit,
        **order,
    )


def _names_in(
    listing: state.NearestResponse | state.UnrankedKeys, request: state.ScanRequest
) -> list[Name]:
    return list(zip(listing.agent_ids or repeat(request.agent_id), listing.keys, strict=False))


async def _nominate(
    session: Session, target: Target, query: Semantic, at: At | None, known: _Embeddings
) -> "_Candidates | None":
    """Let the node rank, and read what it could not. Return None if that is too much."""
    while True:
        models = same_model.accepted_names(query.embedder)
        request = _request(target, at, nearest=_nearest(target, query, models))
        response = await selection.select(session, request)
        ranking = response.selected.ranking
        if ranking.has_unlisted_groups:
            return None
        if any(_needs_embedding(target, each) and _is_cut(each) for each in ranking.unranked):
            return None
        candidates = _Candidates(session, target, query, request, response)
        await candidates.read_unranked(known)
        if not candidates.lacks_usable_vectors():
            return candidates
        if same_model.accepted_names(query.embedder) == models:
            return None  # The sample was inconclusive, so each record must be compared.
        at, known = response.served_at, candidates.embeddings


def _nearest(target: Target, query: Semantic, models: Sequence[str]) -> state.NearestRequest:
    limit = min(max(2 * target.limit, _CANDIDATES_MIN), GET_MANY_KEYS_MAX)
    nearest = state.NearestRequest(vector=query.vector, models=models, limit=limit)
    if isinstance(embed_missing := target.source.schema.embed_missing, hints.EmbedMissing):
        nearest.wanted_mark = embed_missing.wanted_mark
        nearest.unwanted_mark = embed_missing.unwanted_mark
    return nearest


def _is_cut(group: state.UnrankedKeys) -> bool:
    return group.count > len(group.keys)


def _needs_embedding(target: Target, group: state.UnrankedKeys) -> bool:
    return group.is_wanted and target.source.schema.embed_missing is not None


class _Candidates:
    """The records of one ranking that have been read so far."""

    def __init__(
        self,
        session: Session,
        target: Target,
        query: Semantic,
        request: state.ScanRequest,
        response: state.ScanResponse,
    ) -> None:
        self.served_at = response.served_at
        self.embeddings: _Embeddings = {}
        self._session = session
        self._target = target
        self._query = query
        self._request = request
        self._ranking = response.selected.ranking
        self._received = {selection.name_of(request, each): each for each in response.records}
        self._indexes: dict[str, Index] = defaultdict(
            partial(Index, target.source.schema, has_words=False)
        )
        self._records: dict[Name, StateResult] = {}
        self._samples = [(group, self._names_to_read(group)) for group in self._ranking.unranked]

    async def read_unranked(self, known: _Embeddings) -> None:
        """Read records that the node could not score, and embed those that need it."""
        await self._read([name for _, names in self._samples for name in names])
        for index in self._indexes.values():
            while batch := index.unembedded(BATCH_RECORDS):
                await self._embed(index, batch, known)
        await self._confirm_models()

    def lacks_usable_vectors(self) -> bool:
        """Return whether unread records of another model name may have this model's vectors."""
        return any(
            self._may_be_own(group) and group.count > len(names) for group, names in self._samples
        )

    async def hits(self) -> list[tuple[str, SearchHit]] | None:
        """Read ranked records until the hits are certain. Return None if the keys run out."""
        ranking, limit, count = self._ranking, self._target.limit, 0
        ranked = _names_in(ranking, self._request)
        while True:
            names = ranked[count : max(4 * count, limit)]
            count += len(names)
            await self._read(names)
            await self._confirm_models()
            best = await compute(self._session, self._best)
            if count == ranking.ranked_records or self._are_certain(best, ranked[:count]):
                return [(name[0], SearchHit(self._records[name], -rank)) for rank, name in best]
            if count == len(ranked):
                return None

    def warn_of_skipped(self) -> None:
        """Warn as a full index would. A group's unread records count like its sample."""
        counts: Counter[tuple[str, int] | None] = Counter()
        for index in self._indexes.values():
            counts += index.skipped_models()
        for group, names in self._samples:
            if any(self._indexes[agent_id].is_skipped(key) for agent_id, key in names):
                stored = (group.model, group.dims) if group.dims else None
                counts[stored] += group.count - len(names)
        agent_id = self._request.agent_id + ("*" if self._target.is_agent_prefix else "")
        for stored, count in counts.items():
            self._query.embedder._warn_of_skipped(agent_id, stored, count)

    def _best(self) -> list[tuple[float, Name]]:
        """Return the negated scores and the names of the hits so far."""
        ranks = [
            (-hit.score, (agent_id, hit.key))
            for agent_id, index in self._indexes.items()
            for hit in self._query.top_hits(index)
        ]
        return sorted(ranks)[: self._target.limit]

    def _are_certain(self, best: list[tuple[float, Name]], read: list[Name]) -> bool:
        """A hit that the node did not score may still be worse than the next unread record."""
        if len(best) < self._target.limit:
            return False
        return not best or best[-1] <= (-self._ranking.scores[len(read) - 1], read[-1])

    def _names_to_read(self, group: state.UnrankedKeys) -> list[Name]:
        names = _names_in(group, self._request)
        if _needs_embedding(self._target, group):
            return names
        return names[: BATCH_RECORDS if self._may_be_own(group) else _WARNING_SAMPLE_RECORDS]

    def _may_be_own(self, group: state.UnrankedKeys) -> bool:
        embedder = self._query.embedder
        return group.dims == embedder.dims and not same_model.has_rejected(embedder, group.model)

    async def _read(self, names: Sequence[Name]) -> None:
        if not names:
            return
        missing = [name for name in names if name not in self._received]
        read = await selection.read_records(self._session, self._request, missing, self.served_at)
        self._received.update(zip(missing, read, strict=True))
        await compute(self._session, self._add, names)

    def _add(self, names: Sequence[Name]) -> None:
        """A record that was erased since the ranking does not exist, so the index ignores it."""
        for name in names:
            (agent_id, key), record = name, self._received.pop(name)
            result = self._records[name] = decode.result_of(record, self.served_at, key)
            index = self._indexes[agent_id]
            index.apply(index.prepare(result, reads.encoded_value(record)))

    async def _embed(self, index: Index, batch: list[Unembedded], known: _Embeddings) -> None:
        computed = {}
        if new := [record for record in batch if tuple(record.texts) not in known]:
            accepted = await embed_accepted(self._query.embedder, new, self._session.is_blocking)
            computed = dict(zip([each.key for each in new], accepted.embeddings, strict=True))
        for record in batch:
            texts = tuple(record.texts)
            self.embeddings[texts] = known[texts] if texts in known else computed[record.key]
            index.set_vectors(record, self.embeddings[texts])

    async def _confirm_models(self) -> None:
        embedder, is_blocking = self._query.embedder, self._session.is_blocking
        for index in self._indexes.values():
            while batch := index.unconfirmed(BATCH_RECORDS):
                is_same = await same_model.accepts(embedder, batch.name, batch.records, is_blocking)
                index.confirm(batch, is_same)
