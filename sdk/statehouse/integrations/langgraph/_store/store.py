"""The LangGraph store: long-term memory that threads share.

Items whose namespaces have the same first element are stored in one agent, `store/<element>`, so
that one user's data can be replayed, forked or erased as a unit.
"""

import json
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
    TTLConfig,
)

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse._toolkit.batching import ConcurrentCalls
from statehouse.integrations._base.awaitables import AwaitableInt, FinishedFuture
from statehouse.integrations._base.clients import ClientOrUrl, Clients
from statehouse.integrations.langgraph._format.sql_setup import SqlReplacement
from statehouse.integrations.langgraph._runtime.compat import validate_op_namespace
from statehouse.integrations.langgraph._runtime.recorded_reads import CallingStep, Tracker
from statehouse.integrations.langgraph._runtime.step_inputs import StoreRead
from statehouse.integrations.langgraph._store import backfill, reader, search
from statehouse.integrations.langgraph._store import writer as store_writer
from statehouse.integrations.langgraph._store.index import StoreIndex
from statehouse.integrations.langgraph._store.items import StoredItem, copy_result
from statehouse.integrations.langgraph._store.namespaces import list_namespaces
from statehouse.memories.store_layout import VECTOR_FIELDS
from statehouse.models import Backfill

Batch = Callable[[AsyncStatehouse, "StatehouseStore", list[Op]], Coroutine[Any, Any, list[Result]]]
"""Runs operations in place of a store, with its client."""

_diversion: Final[ContextVar[Batch | None]] = ContextVar("store_diversion", default=None)


@contextmanager
def diverted_to(batch: Batch) -> Iterator[None]:
    """Hand over the operations of every store in the block, and in the tasks that it starts."""
    token = _diversion.set(batch)
    try:
        yield
    finally:
        _diversion.reset(token)


class _OpResult(NamedTuple):
    """What was read for one operation."""

    items: list[StoredItem]
    """The item that a get or a put names, even if it does not exist."""
    result: Any
    hits: list[StoredItem]
    """The items in the result."""
    served_at: int = 0
    """The point of a read, if it had a single one."""

    @property
    def result_count(self) -> int:
        return len(self.result if isinstance(self.result, list) else self.hits)


class StatehouseStore(SqlReplacement, BaseStore):
    """A LangGraph `BaseStore`. Supports sync and async calls.

    Filters are conditions of a query. `query` is a keyword search, or a semantic search if
    `index` is set. Every method can raise the client's errors.

    Args:
        client: A client or a URL. A client that you pass in is never closed.
        index: LangGraph's `IndexConfig`: "embed", "dims" and "fields". Scores are then cosine
            similarities. Optionally also "mode": "hybrid", which adds keyword search, and "model":
            the name to store with each vector. Requires the `search` extra.
        ttl: LangGraph's `TTLConfig`. Its durations are in minutes, as in all its stores.
        erase_on_delete: Whether `delete` also erases all past values of the item from history.
        **options: Arguments of `Statehouse`, such as `namespace`. Not allowed with a client.
    """

    supports_ttl = True

    def __init__(
        self,
        client: ClientOrUrl = None,
        *,
        index: IndexConfig | None = None,
        ttl: TTLConfig | None = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        self._erase_on_delete = erase_on_delete
        self.ttl_config = ttl
        self.index_config = None if index is None else dict(index)
        self._index = None if index is None else StoreIndex(index)
        self.embeddings = self._index and self._index.embeddings
        self._clients = Clients(client, **options)
        self._calls = ConcurrentCalls()
        self._tracker = Tracker()

    def sweep_ttl(self) -> AwaitableInt:
        """Return 0, the number of items that this call deleted. It may be awaited.

        The cluster deletes expired items by itself, within about a second.
        """
        return AwaitableInt(0)

    def start_ttl_sweeper(self, sweep_interval_minutes: int | None = None) -> FinishedFuture:
        """Start nothing, because items expire without a sweeper.

        Args:
            sweep_interval_minutes: Ignored.

        Returns:
            A future that is done. Awaiting it returns a task that is done.
        """
        return FinishedFuture()

    def stop_ttl_sweeper(self, timeout: float | None = None) -> AwaitableInt:
        """Stop nothing: items keep expiring.

        Args:
            timeout: Ignored.

        Returns:
            A true value, because no sweeper is running. It may be awaited.
        """
        return AwaitableInt(True)

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations. Their reads do not see the writes of the same batch.

        Args:
            ops: LangGraph's get, search, put and list-namespaces operations.

        Returns:
            One result per operation, in order; None for a put.

        Raises:
            EmbeddingError: The embedding function failed. Nothing was written.
            InvalidNamespaceError: A label is empty, is not a string, or contains a period.
            InvalidRequestError: A filter has an unknown operator.
            ThreadDeletedError: It puts an item for a run or a job whose thread was erased.
            TypeError: A value is not JSON serializable.
            TooLargeError: An item exceeds 64 MiB, or its vectors exceed 256 KiB.
        """
        if (batch := _diversion.get()) is not None:
            return self._batch_in(batch, ops)
        return self._clients.run(self._batch, list(ops), True)

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """The asyncio version of `batch`. Concurrent calls share reads, but never a commit."""
        if (batch := _diversion.get()) is not None:
            return await self._abatch_in(batch, ops)
        return await self._batch(self._client, list(ops), False)

    def _batch_in(self, batch: Batch, ops: Iterable[Op]) -> list[Result]:
        return self._clients.run(batch, self, list(ops))

    async def _abatch_in(self, batch: Batch, ops: Iterable[Op]) -> list[Result]:
        return await batch(self._client, self, list(ops))

    def backfill_embeddings(
        self,
        namespace_prefix: tuple[str, ...] = (),
        on_progress: Callable[[Backfill], object] | None = None,
    ) -> Backfill:
        """Embed the items that the index's model has not embedded, or whose fields have changed.

        They keep their `updated_at`, writer and expiry time. Call it again to resume. One batch of
        items is embedded again to see whether the vectors with this model's name are really its
        own, and so for imported vectors, which have no name. Imported ones then stay, whatever
        their fields. Any other item loses its vectors if it has none of the indexed fields.

        Args:
            namespace_prefix: Only the items in or below this namespace.
            on_progress: Called after each batch of items.

        Returns:
            The final counts, and the names of the items that the model refused.

        Raises:
            EmbeddingError: The model fails for any text. Earlier batches stay committed.
        """
        return self._clients.run(self._backfill, namespace_prefix, on_progress, True)

    async def abackfill_embeddings(
        self,
        namespace_prefix: tuple[str, ...] = (),
        on_progress: Callable[[Backfill], object] | None = None,
    ) -> Backfill:
        """The asyncio version of `backfill_embeddings`."""
        return await self._backfill(self._client, namespace_prefix, on_progress, False)

    async def _backfill(
        self,
        client: AsyncStatehouse,
        namespace_prefix: tuple[str, ...],
        on_progress: Callable[[Backfill], object] | None,
        is_blocking: bool,
    ) -> Backfill:
        if self._index is None:
            raise InvalidRequestError("this store has no index=; nothing was written")
        op = SearchOp(namespace_prefix, limit=sys.maxsize)
        validate_op_namespace(op)
        items, _ = await reader.newest(client, op)
        return await backfill.backfill(client, self._index, items, on_progress, is_blocking)

    async def _batch(
        self,
        client: AsyncStatehouse,
        ops: list[Any],
        is_blocking: bool,
        step_of: Callable[[AsyncStatehouse], Awaitable[CallingStep]] | None = None,
        attempt: store_writer.Attempt | None = None,
    ) -> list[Any]:
        """Do the reads of all operations, then commit the writes."""
        for op in ops:
            validate_op_namespace(op)
        results: list[Any] = []
        changes: list[store_writer.Change] = []
        to_refresh: list[StoredItem] = []
        if is_blocking:
            op_results = await self._read_all(client, ops)
        elif len(ops) != 1:
            op_results = await self._read_admitted(client, ops)
        else:
            op_results = [await self._read_coalesced(client, ops[0])]
        step = await (step_of or self._tracker.calling_step)(client)
        for op, read in zip(ops, op_results, strict=True):
            items, result, hits, served_at = read
            results.append(result)
            if isinstance(op, PutOp):
                changes.append(store_writer.change_of(op, items[0]))
                continue
            # Record misses too: the step may depend on an item's absence.
            rows = (
                (item.agent_id, item.row) for item in (items if isinstance(op, GetOp) else hits)
            )
            is_ranked = isinstance(op, SearchOp) and reader.has_query(op)
            call = StoreRead(served_at, read.result_count)
            step.read(call, rows, first_rank=max(op.offset, 0) + 1 if is_ranked else 0)
            if hits and op.refresh_ttl:
                to_refresh += hits
        if self._index is None:
            changes = list(map(store_writer.kept_searchable, changes))
        else:
            contents = [(change.value, change.details) for change in changes]
            embeddings = await self._index.embed(contents, is_blocking)
            for position, (change, embedding) in enumerate(zip(changes, embeddings, strict=True)):
                if embedding is not None and change.value is not None:
                    fields = self._index.fields_of(change.value, change.details)
                    details = change.details | {VECTOR_FIELDS: fields}
                    changes[position] = change._replace(embedding=embedding, details=details)
        to_refresh = [item for item in to_refresh if item.details.get("has_ttl")]
        if changes or to_refresh:
            async with nullcontext() if is_blocking else self._calls.admitted():
                await store_writer.refresh(client, to_refresh)
                writer = store_writer.Writer(client, step, attempt or store_writer.Attempt())
                await writer.write(changes, self._erase_on_delete)
        return results

    async def _read_all(self, client: AsyncStatehouse, ops: list[Any]) -> list[_OpResult]:
        op_results = []
        for op, items in zip(ops, await reader.read_items(client, ops), strict=True):
            if isinstance(op, PutOp):
                op_results.append(_OpResult(items, None, []))
            else:
                op_results.append(_OpResult(items, *await self._read(client, op, items)))
        return op_results

    async def _read_admitted(self, client: AsyncStatehouse, ops: list[Any]) -> list[_OpResult]:
        async with self._calls.admitted():
            return await self._read_all(client, ops)

    async def _read_coalesced(self, client: AsyncStatehouse, op: Any) -> _OpResult:
        """Share one read among concurrent gets and puts, or among identical listings."""

        async def read_once(ops: list[Any]) -> list[_OpResult]:
            return await self._read_admitted(client, ops[:1]) * len(ops)

        if isinstance(op, GetOp | PutOp):
            op_result = await self._calls.read(GetOp, op, partial(self._read_admitted, client))
        elif (key := _listing_key(op)) is not None:
            op_result = await self._calls.read(key, op, read_once)
        else:
            (op_result,) = await self._read_admitted(client, [op])
        return op_result._replace(result=copy_result(op_result.result))

    async def _read(
        self, client: AsyncStatehouse, op: Any, named: list[StoredItem]
    ) -> tuple[Any, list[StoredItem], int]:
        """Return the result of a read, the items in it, and its point."""
        if isinstance(op, GetOp):
            row = named[0].row
            if row.exists:
                return named[0].as_item(Item), named, row.served_at
            return None, [], row.served_at
        if isinstance(op, SearchOp) and reader.has_query(op):
            matches, served_at = await search.search(client, op, self._index)
            results = [item.as_item(SearchItem, score=score) for item, score in matches]
            return results, [match.item for match in matches], served_at
        if isinstance(op, SearchOp):
            items, served_at = await reader.newest(client, op)
            return [item.as_item(SearchItem) for item in items], items, served_at
        if isinstance(op, ListNamespacesOp):
            namespaces, served_at = await list_namespaces(client, op)
            return namespaces, [], served_at
        raise InvalidRequestError(f"Unknown operation type: {type(op)}; nothing was written")


def _listing_key(op: Any) -> str | None:
    """Return a key that identifies a listing, or None if it must not be coalesced."""
    # The embedding function must run in its caller's context, which may be tracing it.
    if isinstance(op, SearchOp) and reader.has_query(op):
        return None
    try:
        return json.dumps([type(op).__name__, op])
    except (TypeError, ValueError):  # A filter may contain any object.
        return None
