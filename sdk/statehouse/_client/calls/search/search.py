"""Searches an agent at one commit, in the node or with an index that `search_index` keeps current.

Either way the hits are read from the cluster, which checks the caller's permission.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice
from typing import Final, TypeVar, get_args

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search import hints, same_model
from statehouse._client.algorithms.search.embedder import Embedder
from statehouse._client.algorithms.search.index import Index, Schema, Unconfirmed
from statehouse._client.algorithms.search.refusals import BATCH_RECORDS, Unembedded, embed_accepted
from statehouse._client.algorithms.search.text import key_and_value
from statehouse._client.calls import reads
from statehouse._client.calls.search import search_in_node, search_index
from statehouse._client.calls.search.search_index import SharedIndex, Source, compute
from statehouse._client.session import diversion
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._values import callbacks
from statehouse._values.embedding import Embedding
from statehouse.errors import InvalidRequestError, PermissionDeniedError, StatehouseError
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.history import Head
from statehouse.models.search import SearchHit, SearchMode
from statehouse.models.state import At, StateResult

Result = TypeVar("Result")

UseIndex = Callable[..., Awaitable[tuple[list[SearchHit], int]]]
"""Has the arguments of `_use_index`."""

_ATTEMPTS_MAX: Final = 5


@dataclass(frozen=True)
class Search:
    """The arguments of a search. See `AsyncStatehouse.search`."""

    namespace: str
    agent_id: str
    query: str
    prefix: str = ""
    limit: int = 10
    embedder: Embedder | None = None
    mode: SearchMode | None = None
    text: Callable[[StateResult], str | None] | None = None
    where: Callable[[StateResult], object] | None = None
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
    def source(self) -> Source:
        names = self.namespace, self.agent_id, self.prefix
        return Source(*names, self.schema, self.mode != "semantic", self.verified)

    @property
    def schema(self) -> Schema:
        schema = Schema(self.text or key_and_value, self.distinct)
        if self.embedder is None:
            return schema
        return schema._replace(
            model=self.embedder.model, dims=self.embedder.dims, embed_missing=self.embed_missing
        )

    def repeatable(self) -> "Search":
        """Return the same search, which embeds its query only once however often it runs."""
        return replace(self, embedder=self.embedder and self.embedder.with_query_cache())

    def selects(self, record: StateResult) -> bool:
        return not self.where or bool(callbacks.checked_result(self.where(record), "where"))


def check_embedder(embedder: object) -> None:
    """Reject anything but an `Embedder`, such as a bare function."""
    if not isinstance(embedder, Embedder):
        raise InvalidRequestError(
            f"pass embedder=Embedder(function, model=..., dims=...), got {embedder!r:.60}"
        )


class Hits(list[SearchHit]):
    """The result of a search, which names its point even if it is empty."""

    served_at = 0


async def search(
    session: Session, query: Search, at: At | None, use_index: UseIndex | None = None
) -> tuple[list[SearchHit], int]:
    """Return the hits, and the commit_ts that was searched.

    `use_index` supplies an index, in place of the node and of the session's cache.
    """
    if (past := diversion.current.get()) is not None:
        return await past.search(session, query, at)
    vector = await _query_vector(session, query)
    rank = partial(_warn_and_rank, query, vector)
    complete = None
    if vector and query.embedder is not None:
        complete = partial(_complete_vectors, session, query.source, query.embedder)
    with _dropping_if_denied(session, query.source):
        has_index = use_index is not None or await _has_index(session, query.source, at)
        if not has_index and (found := await _try_in_node(session, query, vector, at)):
            return [hit for _, hit in found.hits], found.served_at
        use_index = use_index or _use_index
        for attempt in range(_ATTEMPTS_MAX):
            ranked, commit_ts = await use_index(session, query.source, at, rank, complete)
            hits = await _read_hits(session, query.source, ranked, commit_ts)
            if hits is not None:
                return hits, commit_ts
            # A hit was erased concurrently. The next attempt finds that, and replaces the index.
            # Dropping it here could drop the new one that other searches are already loading.
            if attempt > 0:
                session.search_cache.withdraw(query.source.cache_key)
    raise StatehouseError(f"the hits changed during each of {_ATTEMPTS_MAX} searches; search again")


async def search_agents(
    session: Session, query: Search, at: At | None
) -> search_in_node.Found | None:
    """Search all agents whose ids begin with that of the query. Each hit comes with its agent.

    Return None if the node cannot rank them, so that each must be searched by itself.
    """
    return await _try_in_node(session, query, await _query_vector(session, query), at, True)


@contextmanager
def _dropping_if_denied(session: Session, source: Source) -> Iterator[None]:
    """A client that has lost its read permission must not keep the indexed text."""
    try:
        yield
    except PermissionDeniedError:
        session.search_cache.withdraw(source.cache_key)
        search_in_node.forget(session, source)
        raise


async def _query_vector(session: Session, query: Search) -> bytes:
    embedder = query.embedder
    if embedder is None or query.mode == "keyword" or not query.query.strip():
        return b""
    return await embedder._query_vector(query.query, session.is_blocking)


async def _has_index(session: Session, source: Source, at: At | None) -> bool:
    """Return whether an earlier search has needed an index, which is not newer than a point."""
    if (shared := session.search_cache.shared(source.cache_key)) is None:
        return False
    if at is not None and not isinstance(at, int):
        at = (await search_index.resolve(session, source, at)).commit_ts
    return at is None or at >= shared.since


async def _try_in_node(
    session: Session, query: Search, vector: bytes, at: At | None, is_agent_prefix: bool = False
) -> search_in_node.Found | None:
    """Hybrid scores, `distinct` and the caller's own keywords depend on all records."""
    if query.distinct:
        return None
    target = search_in_node.Target(query.source, is_agent_prefix, query.limit, query.where)
    if vector and query.embedder is not None and query.mode == "semantic":
        semantic = search_in_node.Semantic(
            query.embedder, vector, partial(_top_hits, query, vector)
        )
        return await search_in_node.by_vector(session, target, semantic, at)
    has_own_text = not isinstance(query.text, hints.KnownText | None)
    has_own_filter = not isinstance(query.where, hints.Where | None)
    if vector or has_own_text or has_own_filter:
        return None
    return await search_in_node.by_keywords(session, target, query.query, at)


async def _use_index(
    session: Session,
    source: Source,
    at: At | None,
    use: Callable[[Index], Result],
    complete: Callable[[SharedIndex], Awaitable[None]] | None = None,
) -> tuple[Result, int]:
    """Return `use(index)` as of a point, or by default as of now, and the index's commit_ts."""
    pinned = None if at is None else (await search_index.resolve(session, source, at)).commit_ts
    head = await search_index.resolve(session, source, None)
    wanted_ts = head.commit_ts if pinned is None else pinned

    def use_if_covered(shared: SharedIndex) -> tuple[Result, int] | None:
        commit_ts = shared.through if pinned is None else pinned
        is_covered = shared.since <= commit_ts <= shared.through
        return (use(shared.index), commit_ts) if is_covered else None

    shared = await search_index.current(session, source, head, wanted_ts)
    while True:
        if complete is not None:
            await complete(shared)
        result = await compute(session, shared.use, partial(use_if_covered, shared))
        if result is not None:
            return result
        shared = await search_index.of_the_past(session, source, head, wanted_ts)


def _warn_and_rank(query: Search, vector: bytes, index: Index) -> list[SearchHit]:
    if vector and query.embedder is not None:
        for stored, count in index.skipped_models().items():
            query.embedder._warn_of_skipped(query.agent_id, stored, count)
    return _top_hits(query, vector, index)


def _top_hits(query: Search, vector: bytes, index: Index) -> list[SearchHit]:
    ranked = index.rank(query.query, vector, query.mode or ("hybrid" if vector else "keyword"))
    selected = (SearchHit(*hit) for hit in ranked if query.selects(hit[0]))
    return list(islice(selected, query.limit))


async def _complete_vectors(
    session: Session, source: Source, embedder: Embedder, shared: SharedIndex
) -> None:
    """Embed what `embed_missing` asks for, and check the vectors of other model names.

    Only the index keeps the results.
    """
    index, is_blocking = shared.index, session.is_blocking

    def next_batch() -> list[Unembedded] | Unconfirmed | None:
        return index.unembedded(BATCH_RECORDS) or index.unconfirmed(BATCH_RECORDS)

    def set_vectors(records: list[Unembedded], embeddings: list[Embedding | None]) -> None:
        for record, embedding in zip(records, embeddings, strict=True):
            index.set_vectors(record, embedding)

    while batch := await compute(session, shared.use, next_batch):
        if isinstance(batch, Unconfirmed):
            is_same = await same_model.accepts(embedder, batch.name, batch.records, is_blocking)
            await compute(session, shared.change, partial(index.confirm, batch, is_same))
        else:
            embeddings, _ = await embed_accepted(embedder, batch, is_blocking)
            await compute(session, shared.change, partial(set_vectors, batch, embeddings))
        search_index.keep(session, source, shared)


async def _read_hits(
    session: Session, source: Source, ranked: list[SearchHit], commit_ts: int
) -> list[SearchHit] | None:
    """Read the hits from the cluster. Return None if one of them is not what the index holds."""
    # Even an empty result reveals information, so always read a key to check the permission.
    keys = [hit.key for hit in ranked] or [source.prefix or "-"]
    records: list[StateResult] = []
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        request = source.request(
            state.GetManyRequest,
            keys=keys[start : start + GET_MANY_KEYS_MAX],
            at=commit_ts,
            verified=source.verified,
        )
        records += await reads.get_many(session, request)
    pairs = list(zip(ranked, records, strict=False))
    if any(not record.exists or record.commit_ts != hit.record.commit_ts for hit, record in pairs):
        return None
    return [SearchHit(record, hit.score) for hit, record in pairs]
