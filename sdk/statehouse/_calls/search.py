"""Searches an agent at one commit, with an index that the session caches.

Before each use of a cached index, the cluster must confirm that the history it was built from is
unchanged, and that all later events are plain writes. Otherwise, as after an erasure or trimming,
the index is rebuilt. The hits are then read from the cluster, which checks the caller's permission.
"""

import threading
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from typing import Any, Final, TypeVar, TypeVarTuple, get_args

from statehouse_proto.v2 import history_pb2
from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import history, reads
from statehouse._search.embedder import Embedder
from statehouse._search.index import Index, Schema, Unembedded
from statehouse._search.text import key_and_value
from statehouse._session.session import Session
from statehouse._shared.threads import in_thread
from statehouse._values import callbacks
from statehouse._values.embedding import Embedding
from statehouse._wire import decode, requests
from statehouse.errors import InvalidRequestError, StatehouseError, TrimmedError
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.history import Head
from statehouse.models.search import SearchHit, SearchMode
from statehouse.models.state import At, StateResult

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")

_PAGE_RECORDS: Final = 2000
_CATCH_UP_EVENTS_MAX: Final = 2000
"""An index that lags by this many events is rebuilt."""
_IMPLICIT_CHANGES: Final = frozenset(("erasure", "removal", "fork"))
"""The system records that change keys without listing them."""
_ATTEMPTS_MAX: Final = 5
_EMBEDDING_BATCH_RECORDS: Final = 64


@dataclass(frozen=True)
class Search:
    """The arguments of a search. See `AsyncStatehouse.search`."""

    namespace: str
    agent_id: str
    query: str
    prefix: str
    limit: int
    embedder: Embedder | None
    mode: SearchMode | None
    text: Callable[[StateResult], str | None] | None
    where: Callable[[StateResult], object] | None
    distinct: Callable[[StateResult], Hashable] | None = None
    verified: bool | Head = False
    embed_missing: Callable[[StateResult], Sequence[str]] | None = None

    def __post_init__(self) -> None:
        requests.checked_name(self.agent_id, "agent_id")
        requests.checked_name(self.prefix, "prefix", empty=True)
        requests.checked_number(self.limit, "limit")
        for name in ("text", "where", "distinct", "embed_missing"):
            callbacks.check_function(getattr(self, name), name)
        if not isinstance(self.query, str):
            raise InvalidRequestError(f"query must be a string, got {self.query!r:.60}")
        if self.mode not in (None, *get_args(SearchMode)):
            raise InvalidRequestError(
                f"mode must be 'keyword', 'semantic' or 'hybrid', got {self.mode!r:.60}"
            )
        if self.embedder is not None or self.mode not in (None, "keyword"):
            check_embedder(self.embedder)

    @cached_property
    def cache_key(self) -> Hashable:
        return self.namespace, self.agent_id, self.prefix, self.schema

    @cached_property
    def schema(self) -> Schema:
        schema = Schema(self.text or key_and_value, self.distinct)
        if self.embedder is None:
            return schema
        return schema._replace(
            model=self.embedder.model, dims=self.embedder.dims, embed_missing=self.embed_missing
        )

    @property
    def needs_words(self) -> bool:
        return self.mode != "semantic"

    def repeatable(self) -> "Search":
        """Return the same search, which embeds its query only once however often it runs."""
        return replace(self, embedder=self.embedder and self.embedder.with_query_cache())

    def selects(self, record: StateResult) -> bool:
        return not self.where or bool(callbacks.checked_result(self.where(record), "where"))

    def request(self, kind: Callable[..., Any], **fields: Any) -> Any:
        return requests.build(kind, namespace=self.namespace, agent_id=self.agent_id, **fields)


@dataclass
class _CachedIndex:
    """An index that is valid for every commit from `since` to `through`."""

    index: Index
    since: int
    through: int
    head: Head
    """Identifies the history that it was built from. A restore replaces that history."""
    lock: threading.Lock = field(default_factory=threading.Lock)
    """Guards the other fields. Never held across an `await`."""


def check_embedder(embedder: object) -> None:
    """Reject anything but an `Embedder`, such as a bare function."""
    if not isinstance(embedder, Embedder):
        raise InvalidRequestError(
            f"pass embedder=Embedder(function, model=..., dims=...), got {embedder!r:.60}"
        )


async def search(session: Session, query: Search, at: At | None) -> tuple[list[SearchHit], int]:
    """Return the hits, and the commit_ts that was searched."""
    vector = await _query_vector(session, query)
    try:
        for _ in range(_ATTEMPTS_MAX):
            pinned = None if at is None else (await _resolve(session, query, at)).commit_ts
            head = await _resolve(session, query, None)
            ranked, commit_ts = await _rank(session, query, vector, head, pinned)
            hits = await _read_hits(session, query, ranked, commit_ts)
            if hits is not None:
                return hits, commit_ts
            session.search_cache.discard(query.cache_key)  # A hit was erased concurrently.
    except Exception:
        # A client that has lost its read permission must not keep the indexed text.
        session.search_cache.discard(query.cache_key)
        raise
    raise StatehouseError(f"the hits changed during each of {_ATTEMPTS_MAX} searches; search again")


async def _query_vector(session: Session, query: Search) -> bytes:
    embedder = query.embedder
    if embedder is None or query.mode == "keyword" or not query.query.strip():
        return b""
    return await embedder._query_vector(query.query, session.is_blocking)


async def _resolve(session: Session, query: Search, at: At | None) -> Head:
    return await history.resolve(session, requests.resolve(query.namespace, query.agent_id, at))


async def _rank(
    session: Session, query: Search, vector: bytes, head: Head, commit_ts: int | None
) -> tuple[list[SearchHit], int]:
    """Rank the records as of the given commit, or by default as of `head` or later."""
    cache, key = session.search_cache, query.cache_key
    generation = cache.generation

    def use(cached: _CachedIndex) -> tuple[list[SearchHit] | None, int]:
        """Cache the index. Return the hits, or None if it does not cover the commit."""
        with cached.lock:
            cache.put(key, cached, cached.index.size_bytes, generation)
            at = cached.through if commit_ts is None else commit_ts
            is_covered = cached.since <= at <= cached.through
            return _top_hits(cached.index, query, vector) if is_covered else None, at

    cached: _CachedIndex | None = cache.get(key)
    if cached is not None and query.needs_words and not cached.index.has_words:
        cached = None  # The index that replaces it serves every mode.
    if cached is not None and await _catch_up(session, query, cached, head):
        await _embed_missing(session, query, cached.index, cached.lock)
        hits, commit_ts = await _compute(session, use, cached)
        if hits is None:
            # A point-in-time search does not replace the cached index of the current state.
            index = await _build(session, query, commit_ts)
            hits = await _compute(session, _top_hits, index, query, vector)
        return hits, commit_ts
    cache.discard(key)
    if commit_ts is None:
        commit_ts = head.commit_ts
    index = await _build(session, query, commit_ts)
    hits, size_bytes = await _compute(
        session, lambda: (_top_hits(index, query, vector), index.size_bytes)
    )
    cache.put(key, _CachedIndex(index, commit_ts, commit_ts, head), size_bytes, generation)
    return hits, commit_ts


async def _compute(
    session: Session, work: Callable[[*Arguments], Result], *arguments: *Arguments
) -> Result:
    """Work on an index, outside the event loop if there is one: it takes locks and calls SQLite."""
    return work(*arguments) if session.is_blocking else await in_thread(work, *arguments)


def _top_hits(index: Index, query: Search, vector: bytes) -> list[SearchHit]:
    if vector and query.embedder is not None:
        for stored, count in index.skipped_models().items():
            query.embedder._warn_of_skipped(query.agent_id, stored, count)
    ranked = index.rank(query.query, vector, query.mode or ("hybrid" if vector else "keyword"))
    selected = (SearchHit(*hit) for hit in ranked if query.selects(hit[0]))
    return list(islice(selected, query.limit))


async def _catch_up(session: Session, query: Search, cached: _CachedIndex, head: Head) -> bool:
    """Bring an index up to the latest commit. Return False if it has to be rebuilt."""
    cached_head, through = cached.head, cached.through
    if cached_head.commit_ts > head.commit_ts:
        # Either a concurrent search saw a later commit, or the cluster was restored.
        head = await _resolve(session, query, None)
        if cached_head.commit_ts > head.commit_ts:
            return False
    try:
        is_latest = cached_head.commit_ts == head.commit_ts
        current = head if is_latest else await _resolve(session, query, cached_head.commit_ts)
        if current.chain_hash != cached_head.chain_hash:
            return False
        events = await _events(session, query, through + 1, head.commit_ts)
        # A replay omits earlier agents that had the same name, including their removal.
        if through < head.commit_ts and await _removed_at(session, query, head) > through:
            return False
    except TrimmedError:
        return False
    operations = (operation for event in events for operation in event.operations)
    if len(events) == _CATCH_UP_EVENTS_MAX or any(map(_needs_rebuild, operations)):
        return False
    await _compute(session, _advance, cached, events, head)
    return True


def _advance(cached: _CachedIndex, events: list[state.Event], head: Head) -> None:
    with cached.lock:
        for event in events:
            if event.commit_ts > cached.through:
                _apply(cached, event)
        cached.through = max(cached.through, head.commit_ts)
        cached.head = max(cached.head, head, key=lambda head: head.commit_ts)


async def _events(session: Session, query: Search, start: int, end: int) -> list[state.Event]:
    if start > end:
        return []
    request = requests.replay(
        query.namespace, query.agent_id, start, end, limit=_CATCH_UP_EVENTS_MAX, prefix=query.prefix
    )
    return [event for response in await session.collect(request) for event in response.events]


async def _removed_at(session: Session, query: Search, head: Head) -> int:
    request = query.request(history_pb2.LineageRequest, at=head.commit_ts, without_forks=True)
    return int((await reads.read_one(session, request)).removed_at)


def _needs_rebuild(operation: state.EventOperation) -> bool:
    is_implicit = operation.system_change.WhichOneof("kind") in _IMPLICIT_CHANGES
    return is_implicit or operation.erased or operation.trimmed


def _apply(cached: _CachedIndex, event: state.Event) -> None:
    for operation in event.operations:
        if operation.HasField("system_change"):
            continue
        # Until the whole event is applied, the index does not match any commit.
        cached.since = event.commit_ts
        record = state.Record(
            key=operation.key,
            value=operation.value,
            version=operation.version,
            commit_ts=event.commit_ts,
            committed_at_us=event.committed_at_us,
            exists=operation.HasField("value"),
        )
        _update(cached.index, [record])
    cached.through = event.commit_ts


async def _build(session: Session, query: Search, commit_ts: int) -> Index:
    index, after = await _compute(session, Index, query.schema, query.needs_words), ""
    while True:
        page = requests.page(query.prefix, _PAGE_RECORDS, after, False)
        request = query.request(
            state.ScanRequest, prefix=query.prefix, at=commit_ts, page=page, verified=query.verified
        )
        responses = await session.collect(request)
        records = [record for response in responses for record in response.records]
        await _compute(session, _update, index, records)
        if len(records) < _PAGE_RECORDS:
            await _embed_missing(session, query, index, threading.Lock())
            return index
        after = records[-1].key


async def _embed_missing(
    session: Session, query: Search, index: Index, lock: threading.Lock
) -> None:
    """Compute the vectors that `embed_missing` asks for. Only the index keeps them."""

    def exchange(embedded: Iterable[tuple[Unembedded, Embedding | None]]) -> list[Unembedded]:
        with lock:
            for record, embedding in embedded:
                index.set_vectors(record, embedding)
            return index.unembedded(_EMBEDDING_BATCH_RECORDS)

    embedder = query.embedder
    if embedder is None or query.embed_missing is None:
        return
    records = await _compute(session, exchange, ())
    while records:
        texts = [record.texts for record in records]
        embeddings = (
            embedder.embed_texts(texts)
            if session.is_blocking
            else await embedder.aembed_texts(texts)
        )
        records = await _compute(session, exchange, zip(records, embeddings, strict=True))


def _update(index: Index, records: list[state.Record]) -> None:
    for record in records:
        index.update(decode.result_of(record, 0), reads.encoded_value(record))


async def _read_hits(
    session: Session, query: Search, ranked: list[SearchHit], commit_ts: int
) -> list[SearchHit] | None:
    """Read the hits from the cluster. Return None if one of them is not what the index holds."""
    # Even an empty result reveals information, so always read a key to check the permission.
    keys = [hit.key for hit in ranked] or [query.prefix or "-"]
    records: list[StateResult] = []
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        request = query.request(
            state.GetManyRequest,
            keys=keys[start : start + GET_MANY_KEYS_MAX],
            at=commit_ts,
            verified=query.verified,
        )
        records += await reads.get_many(session, request)
    pairs = list(zip(ranked, records, strict=False))
    if any(not record.exists or record.commit_ts != hit.record.commit_ts for hit, record in pairs):
        return None
    return [SearchHit(record, hit.score) for hit, record in pairs]
