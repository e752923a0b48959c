"""LangGraph's store, in the layout of `StatehouseStore`. It needs the `langgraph` extra."""

import json
from collections.abc import Callable
from datetime import datetime
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse._shared.extras import requires_extra
from statehouse._toolkit.cluster import Location
from statehouse._values.codec import parse_json
from statehouse.gateway.call import Body, Call, Caller, Name
from statehouse.gateway.calls.langgraph_inputs import (
    Reads,
    RunSources,
    SaverLocation,
    receipts_of,
)
from statehouse.gateway.receipts import Receipt, ThreadPosition
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._runtime.step_inputs import Task

if TYPE_CHECKING:
    from statehouse.integrations.langgraph._remote.store import RemoteStep, RemoteStore, RemoteTask

_STORES_MAX: Final = 16
"""Per caller: one for each combination of settings."""

JsonObject = Annotated[str, Meta(description="A JSON object, as text.")]
Position = Annotated[int, Meta(ge=0, lt=2**31)]


class StoreGet(Body, tag_field="op", tag="get"):
    """Read an item. `refresh_ttl` restarts its TTL, if it has one."""

    namespace: list[str]
    key: str
    refresh_ttl: bool = True


class StorePut(Body, tag_field="op", tag="put"):
    """Write an item, or delete it if `value` is null.

    `index` replaces the index's `fields` for this item; with an empty list, nothing is embedded.
    """

    namespace: Annotated[list[str], Meta(min_length=1)]
    key: str
    value: JsonObject | None
    index: list[str] | None = None
    ttl_minutes: Annotated[float, Meta(gt=0)] | None = None


class StoreSearch(Body, tag_field="op", tag="search"):
    """Find items in or below a namespace: the best for `query`, or else the last updated."""

    namespace_prefix: list[str]
    filter: JsonObject | None = None
    query: str | None = None
    limit: Position = 10
    offset: Position = 0
    refresh_ttl: bool = True


class NamespacePattern(Body):
    """Labels that a namespace begins or ends with. "*" is any one label."""

    match_type: Literal["prefix", "suffix"]
    path: list[str]


class StoreListNamespaces(Body, tag_field="op", tag="list_namespaces"):
    """List the namespaces that have items, cut to `max_depth` labels."""

    match_conditions: list[NamespacePattern] = msgspec.field(default_factory=list)
    max_depth: Position | None = None
    limit: Position = 100
    offset: Position = 0


StoreOperation = StoreGet | StorePut | StoreSearch | StoreListNamespaces


class StoreIndex(Body):
    """The caller's embedding model, and the `fields` that it embeds: by default the whole item."""

    model: Name
    dims: Annotated[int, Meta(ge=1, le=2**17)]
    fields: list[str] = msgspec.field(default_factory=list)
    mode: Literal["semantic", "hybrid"] = "semantic"


class StoreVectors(Body):
    """Pairs of a text and its vector. A search skips a refused document, whose vector is empty."""

    documents: list[tuple[str, list[float]]] = msgspec.field(default_factory=list)
    queries: list[tuple[str, list[float]]] = msgspec.field(default_factory=list)


class StoreTask(Body):
    """A running task of a thread that `langgraph/checkpoints/put` stores.

    `path` is the task's `checkpoint_ns`. `checkpoints` has the checkpoint id of its graph and of
    each enclosing one, by `checkpoint_ns`. If it `has_returned`, the caller is background work, and
    its writes record the `reads` that it has made. `position` and `sources` are its run's.
    """

    saver: SaverLocation
    id: Name
    path: str
    checkpoints: Annotated[dict[str, Name], Meta(min_length=1, max_length=100)]
    has_returned: bool = False
    reads: Reads = msgspec.field(default_factory=list)
    position: ThreadPosition | None = None
    sources: RunSources = msgspec.field(default_factory=RunSources)


class StoreStep(Body):
    """The step that calls the store. Its writes are named after it, and linked to its `task`.

    It `is_job` if it runs without any checkpointer. Once the thread is erased, a job, or a task
    that `has_returned`, cannot put items into a namespace of which one label is the `thread_id`, or
    the user's id in `run_metadata`. A running task can put none at all. Each item records that id
    and the user's tenant, for `forget`.
    """

    thread_id: Name
    node: str | None = None
    step: int | None = None
    task: StoreTask | None = None
    is_job: bool = False
    run_metadata: dict[str, str | int | float | bool] = msgspec.field(default_factory=dict)


class StoreBatchRequest(Body):
    """With `erase_on_delete`, a deletion also erases the item's past values from history."""

    operations: list[StoreOperation]
    step: StoreStep | None = None
    index: StoreIndex | None = None
    vectors: StoreVectors = msgspec.field(default_factory=StoreVectors)
    erase_on_delete: bool = False

    def vector_items(self) -> int:
        return sum(len(vector) for _, vector in (*self.vectors.documents, *self.vectors.queries))


class StoreItem(msgspec.Struct):
    """An item. It has a `score` if a query ranked it."""

    namespace: list[str]
    key: str
    value: JsonObject
    created_at: datetime
    updated_at: datetime
    score: float | UnsetType = UNSET


class StoreResult(msgspec.Struct):
    """The `items` that a get or a search found, or the `namespaces` of a listing."""

    items: list[StoreItem]
    namespaces: list[list[str]]


class StoreTexts(msgspec.Struct):
    """Texts to embed. A model may embed queries differently from documents."""

    documents: list[str]
    queries: list[str]


class StoreBatchResponse(msgspec.Struct):
    """One result per operation. Pass `reads` and `store_writes` on in the task's `inputs`."""

    results: list[StoreResult]
    reads: list[Receipt]
    store_writes: list[int]
    missing_vectors: StoreTexts | UnsetType = UNSET


async def batch(caller: Caller, request: StoreBatchRequest) -> StoreBatchResponse:
    """Run operations of LangGraph's store: first all reads, then the writes.

    The writes are one commit, unless they exceed 1,000 items or 2 MiB. A repeat with the same
    `Idempotency-Key` writes nothing twice, but reads again.

    If the response has `missing_vectors`, nothing was written. Embed those texts, add them to
    `vectors`, and repeat the request.
    """
    with requires_extra("langgraph"):
        from langgraph.store.base import InvalidNamespaceError

        from statehouse.integrations.langgraph._remote.store import MissingVectorsError, Vectors
        from statehouse.integrations.langgraph._store.writer import Attempt

    store = caller.cached(_stores)(
        json.dumps(msgspec.to_builtins(request.index)), request.erase_on_delete
    )
    ops, step = list(map(_op, request.operations)), _remote_step(request.step)
    vectors = Vectors(dict(request.vectors.documents), dict(request.vectors.queries))
    attempt = Attempt(caller.idempotency_key)
    try:
        results, inputs = await store.run(ops, step, vectors, attempt)
    except MissingVectorsError as missing:
        return StoreBatchResponse([], [], [], StoreTexts(missing.documents, missing.queries))
    except InvalidNamespaceError as error:
        raise InvalidRequestError(f"{error!s:.300} Nothing was written") from None
    finally:
        caller.may_have_written = attempt.has_written
    converted = list(map(_result, request.operations, results))
    reads = receipts_of(caller.client, inputs)
    return StoreBatchResponse(converted, reads, inputs.writes)


def _stores(client: AsyncStatehouse) -> "Callable[[str, bool], RemoteStore]":
    from statehouse.integrations.langgraph._remote.store import RemoteStore

    @lru_cache(_STORES_MAX)
    def store(index_json: str, erase_on_delete: bool) -> RemoteStore:
        return RemoteStore(client, json.loads(index_json), erase_on_delete)

    return store


def _op(operation: StoreOperation) -> Any:
    from langgraph.store.base import GetOp, ListNamespacesOp, MatchCondition, PutOp, SearchOp

    from statehouse.integrations.langgraph._store.filters import of_javascript

    match operation:
        case StoreGet(namespace, key, refresh_ttl):
            return GetOp(tuple(namespace), key, refresh_ttl)
        case StorePut(namespace, key, value, index, ttl_minutes):
            fields: list[str] | Literal[False] | None = None if index is None else index or False
            return PutOp(tuple(namespace), key, _object(value, "value"), fields, ttl_minutes)
        case StoreSearch(prefix, filter, query, limit, offset, refresh_ttl):
            conditions = of_javascript(_object(filter, "filter") or {}) or None
            return SearchOp(tuple(prefix), conditions, limit, offset, query, refresh_ttl)
        case StoreListNamespaces(patterns, max_depth, limit, offset):
            matches = tuple(MatchCondition(each.match_type, tuple(each.path)) for each in patterns)
            return ListNamespacesOp(matches, max_depth, limit, offset)


def _object(text: str | None, name: str) -> dict[str, Any] | None:
    if text is None:
        return None
    try:
        value = parse_json(text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(f"{name} is not valid JSON: {error!s:.200}") from None
    if not isinstance(value, dict):
        raise InvalidRequestError(f"{name} must be a JSON object; nothing was written")
    return value


def _remote_step(step: StoreStep | None) -> "RemoteStep":
    from statehouse.integrations.langgraph._remote.store import RemoteStep
    from statehouse.integrations.langgraph._runtime.recorded_reads import (
        StepName,
        tenants_in,
        users_in,
    )

    if step is None:
        return RemoteStep()
    name, task = StepName(step.thread_id, step.node, step.step), _remote_task(step)
    config, is_job = {"metadata": step.run_metadata}, step.is_job and task is None
    return RemoteStep(name, task, is_job, users_in(config), tenants_in(config, {}))


def _remote_task(step: StoreStep) -> "RemoteTask | None":
    from statehouse.integrations.langgraph._remote.store import RemoteTask

    if (given := step.task) is None:
        return None
    graph = GraphKeys(step.thread_id, max(given.checkpoints, key=len))
    task = Task(graph, given.id, given.path, given.checkpoints, False, given.has_returned)
    reads = [(read.namespace, read.agent_id, read.record(), read.rank) for read in given.reads]
    saver = Location(given.saver.cluster_id, given.saver.namespace)
    fences = given.sources.caller_fences()
    if given.position:
        fences.append(given.position.fence(saver.namespace, graph.thread))
    return RemoteTask(task, saver, reads, fences)


def _result(operation: StoreOperation, result: Any) -> StoreResult:
    if isinstance(operation, StoreListNamespaces):
        return StoreResult([], list(map(list, result)))
    items = result if isinstance(operation, StoreSearch) else filter(None, [result])
    return StoreResult(list(map(_item, items)), [])


def _item(item: Any) -> StoreItem:
    score = getattr(item, "score", None)
    return StoreItem(
        list(item.namespace),
        item.key,
        json.dumps(item.value, separators=(",", ":")),
        item.created_at,
        item.updated_at,
        UNSET if score is None else score,
    )


CALLS: Final = [Call("langgraph/store/batch", batch, writes=True)]
