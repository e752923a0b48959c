"""A semantic search that downloads only the records that may be hits.

The node scores every vector, and names the best keys and those that it could not score. The client
reads them, best first, into a small `Index`, until no unread record can be among the hits. That
index decides as a full one would, so the results are the same.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import reads, search_index
from statehouse._calls.search_index import Source, compute
from statehouse._search import hints, same_model
from statehouse._search.embedder import Embedder
from statehouse._search.index import Index, Schema, estimated_bytes
from statehouse._search.refusals import BATCH_RECORDS, Unembedded, embed_accepted
from statehouse._session.session import Session
from statehouse._shared import conditions
from statehouse._values.embedding import Embedding
from statehouse._wire import decode
from statehouse.errors import ProtocolError
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.search import SearchHit
from statehouse.models.state import At, StateResult

_SEARCHES_BEFORE_INDEX: Final = 3
"""A process that has searched a prefix so often is likely to go on, and an index is faster."""
_CANDIDATES_MIN: Final = 256
"""Keys to ask for. They are cheap, and the client's functions may reject many."""
_WARNING_SAMPLE_RECORDS: Final = 8
"""Records to read of a group that matters only for a warning."""
_USAGE_BYTES: Final = 1000


class Query(NamedTuple):
    """A semantic search. `top_hits` returns the best `limit` hits of an index."""

    source: Source
    schema: Schema
    embedder: Embedder
    vector: bytes
    limit: int
    where: Callable[[StateResult], object] | None
    top_hits: Callable[[Index], list[SearchHit]]


@dataclass
class _Usage:
    """What a session remembers of a source that it has no index of."""

    searches: int = 0
    index_bytes: int = 0
    """An estimate of the index's size."""
    embeddings: dict[tuple[str, ...], Embedding | None] = field(default_factory=dict)
    """What the last search computed for `embed_missing`, by texts."""

    @property
    def size_bytes(self) -> int:
        text_bytes = sum(len(text) for texts in self.embeddings for text in texts)
        vector_bytes = sum(len(each.data) for each in self.embeddings.values() if each)
        return _USAGE_BYTES + text_bytes + vector_bytes


async def search(
    session: Session, query: Query, at: At | None
) -> tuple[list[SearchHit], int] | None:
    """Return the hits and the commit_ts that was searched, or None if an index must be used."""
    cache, key = session.search_cache, _usage_key(query.source)
    generation, usage = cache.generation, cache.get(key) or _Usage()
    if query.limit > GET_MANY_KEYS_MAX:
        return None
    if (shared := cache.shared(query.source.cache_key)) is not None:
        if not await _is_before(session, query.source, at, shared.since):
            return None
    elif usage.searches >= _SEARCHES_BEFORE_INDEX and usage.index_bytes <= cache.capacity_bytes:
        # If the index is evicted or outgrows the cache, the node ranks again.
        cache.discard(key)
        return None

    candidates = await _nominate(session, query, at, usage)
    if candidates is None or (hits := await candidates.hits()) is None:
        return None
    candidates.warn_of_skipped()
    ranking = candidates.ranking
    usage.searches += 1
    usage.index_bytes = estimated_bytes(ranking.scanned_records, ranking.scanned_bytes)
    usage.embeddings = candidates.embeddings
    cache.put(key, usage, usage.size_bytes, generation)
    return hits, ranking.served_at


def forget(session: Session, source: Source) -> None:
    """Drop what the session has kept of a source's texts."""
    session.search_cache.discard(_usage_key(source))


def _usage_key(source: Source) -> Hashable:
    return _Usage, source.cache_key


async def _is_before(session: Session, source: Source, at: At | None, commit_ts: int) -> bool:
    if at is None:
        return False
    if not isinstance(at, int):
        at = (await search_index.resolve(session, source, at)).commit_ts
    return at < commit_ts


async def _nominate(
    session: Session, query: Query, at: At | None, usage: _Usage
) -> "_Candidates | None":
    """Let the node rank, and read what it could not. Return None if that is too much."""
    known_embeddings = usage.embeddings
    while True:
        names = same_model.accepted_names(query.embedder)
        ranking = await _ranking(session, query, at, names)
        if ranking is None or ranking.has_unlisted_groups:
            return None
        if any(_needs_embedding(query, each) and _is_cut(each) for each in ranking.unranked):
            return None
        candidates = _Candidates(session, query, ranking)
        await candidates.read_unranked(known_embeddings)
        if not candidates.lacks_usable_vectors():
            return candidates
        if same_model.accepted_names(query.embedder) == names:
            return None  # The sample was inconclusive, so each record must be compared.
        at, known_embeddings = ranking.served_at, candidates.embeddings


async def _ranking(
    session: Session, query: Query, at: At | None, models: Sequence[str]
) -> state.NearestResponse | None:
    """Return the node's messages as one, or None if its release does not rank."""
    source = query.source
    request = source.request(
        state.NearestRequest,
        prefix=source.prefix,
        at=at,
        vector=query.vector,
        models=models,
        limit=min(max(2 * query.limit, _CANDIDATES_MIN), GET_MANY_KEYS_MAX),
        verified=source.verified,
    )
    if isinstance(query.where, hints.Where):
        request.conditions.extend(conditions.encode_for_node(query.where.conditions))
    if isinstance(embed_missing := query.schema.embed_missing, hints.EmbedMissing):
        request.wanted_mark = embed_missing.wanted_mark
        request.unwanted_mark = embed_missing.unwanted_mark
    try:
        responses = await session.collect(request)
    except ProtocolError:
        return None
    ranking = state.NearestResponse()
    for response in responses:
        ranking.MergeFrom(response)
    return ranking


def _is_cut(group: state.UnrankedKeys) -> bool:
    return group.count > len(group.keys)


def _needs_embedding(query: Query, group: state.UnrankedKeys) -> bool:
    return group.is_wanted and query.schema.embed_missing is not None


class _Candidates:
    """The records of one ranking that have been read so far."""

    def __init__(self, session: Session, query: Query, ranking: state.NearestResponse) -> None:
        self.ranking = ranking
        self.embeddings: dict[tuple[str, ...], Embedding | None] = {}
        self._session = session
        self._query = query
        self._index = Index(query.schema, has_words=False)
        self._records: dict[str, StateResult] = {}
        self._samples = [(group, self._keys_to_read(group)) for group in ranking.unranked]

    async def read_unranked(self, known: dict[tuple[str, ...], Embedding | None]) -> None:
        """Read records that the node could not score, and embed those that need it."""
        for _, keys in self._samples:
            await self._read(keys)
        while batch := self._index.unembedded(BATCH_RECORDS):
            await self._embed(batch, known)
        await self._confirm_models()

    def lacks_usable_vectors(self) -> bool:
        """Return whether unread records of another model name may have this model's vectors."""
        return any(
            self._may_be_own(group) and group.count > len(keys) for group, keys in self._samples
        )

    async def hits(self) -> list[SearchHit] | None:
        """Read ranked records until the hits are certain. Return None if the keys run out."""
        ranking, limit, count = self.ranking, self._query.limit, 0
        while True:
            keys = ranking.keys[count : max(4 * count, limit)]
            count += len(keys)
            await self._read(keys)
            await self._confirm_models()
            hits = await compute(self._session, self._query.top_hits, self._index)
            if count == ranking.ranked_records or self._are_certain(hits, count):
                return [SearchHit(self._records[hit.key], hit.score) for hit in hits]
            if count == len(ranking.keys):
                return None

    def warn_of_skipped(self) -> None:
        """Warn as a full index would. A group's unread records count like its sample."""
        counts: Counter[tuple[str, int] | None] = self._index.skipped_models()
        for group, keys in self._samples:
            if any(map(self._index.is_skipped, keys)):
                counts[(group.model, group.dims) if group.dims else None] += group.count - len(keys)
        for stored, count in counts.items():
            self._query.embedder._warn_of_skipped(self._query.source.agent_id, stored, count)

    def _keys_to_read(self, group: state.UnrankedKeys) -> Sequence[str]:
        if _needs_embedding(self._query, group):
            return group.keys
        return group.keys[: BATCH_RECORDS if self._may_be_own(group) else _WARNING_SAMPLE_RECORDS]

    def _may_be_own(self, group: state.UnrankedKeys) -> bool:
        embedder = self._query.embedder
        return group.dims == embedder.dims and not same_model.has_rejected(embedder, group.model)

    def _are_certain(self, hits: list[SearchHit], read_count: int) -> bool:
        """A hit that the node did not score may still be worse than the next unread record."""
        if len(hits) < self._query.limit:
            return False
        if not hits:
            return True
        last_read = -self.ranking.scores[read_count - 1], self.ranking.keys[read_count - 1]
        return (-hits[-1].score, hits[-1].key) <= last_read

    async def _read(self, keys: Sequence[str]) -> None:
        if not keys:
            return
        source = self._query.source
        request = source.request(
            state.GetManyRequest,
            keys=list(keys),
            at=self.ranking.served_at,
            verified=source.verified,
        )
        records, _ = await reads.stored_records(self._session, request)
        await compute(self._session, partial(self._add, keys, records))

    def _add(self, keys: Sequence[str], records: Sequence[state.Record]) -> None:
        """A record that was erased since the ranking does not exist, so the index ignores it."""
        for key, record in zip(keys, records, strict=True):
            result = self._records[key] = decode.result_of(record, self.ranking.served_at, key)
            self._index.apply(self._index.prepare(result, reads.encoded_value(record)))

    async def _embed(
        self, batch: list[Unembedded], known: dict[tuple[str, ...], Embedding | None]
    ) -> None:
        computed = {}
        if new := [record for record in batch if tuple(record.texts) not in known]:
            accepted = await embed_accepted(self._query.embedder, new, self._session.is_blocking)
            computed = dict(zip([each.key for each in new], accepted.embeddings, strict=True))
        for record in batch:
            texts = tuple(record.texts)
            self.embeddings[texts] = known[texts] if texts in known else computed[record.key]
            self._index.set_vectors(record, self.embeddings[texts])

    async def _confirm_models(self) -> None:
        embedder, is_blocking = self._query.embedder, self._session.is_blocking
        while batch := self._index.unconfirmed(BATCH_RECORDS):
            is_same = await same_model.accepts(embedder, batch.name, batch.records, is_blocking)
            self._index.confirm(batch, is_same)
