"""The LangGraph store: long-term memory that threads share.

Items whose namespaces have the same first element are stored in one agent, `store/<element>`, so
that one user's data can be replayed, forked or erased as a unit.
"""

from collections.abc import Iterable
from typing import Any

from langgraph.store.base import (
    BaseStore,
    GetOp,
    Item,
    ListNamespacesOp,
    PutOp,
    SearchItem,
    SearchOp,
    validate_op_namespace,
)

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.integrations.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations.langgraph import store_reader, store_writer
from statehouse.integrations.langgraph.provenance import calling_step
from statehouse.integrations.langgraph.store_items import StoredItem


class StatehouseStore(ClientOwner, BaseStore):
    """A LangGraph `BaseStore`. Supports sync and async calls.

    Filters work as in the SQLite store. There is no semantic index, so `query` does not rank
    results. Every method can raise the client's errors.

    Args:
        client: A client or a URL. A client that you pass in is never closed.
        ttl_config: LangGraph's `TTLConfig`. Its durations are in minutes, as in all its stores.
        erase_on_delete: Whether `delete` also erases all past values of the item from history.
        **options: Arguments of `Statehouse`, such as `namespace`. Not allowed with a client.
    """

    def __init__(
        self,
        client: ClientOrUrl = None,
        *,
        ttl_config: Any = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        self._erase_on_delete = erase_on_delete
        self.ttl_config = ttl_config
        self._clients = Clients(client, **options)

    @property
    def supports_ttl(self) -> bool:
        """Always True: items can have a TTL."""
        return True

    def batch(self, ops: Iterable[Any]) -> list[Any]:
        """Run operations. Their reads do not see the writes of the same batch.

        Args:
            ops: LangGraph's get, search, put and list-namespaces operations.

        Returns:
            One result per operation, in order; None for a put.

        Raises:
            InvalidNamespaceError: A label is empty, is not a string, or contains a period.
            InvalidRequestError: A filter has an unknown operator.
            TypeError: A value is not JSON serializable.
            TooLargeError: An item exceeds 64 MiB.
        """
        return self._clients.run(self._batch, list(ops))

    async def abatch(self, ops: Iterable[Any]) -> list[Any]:
        """The asyncio version of `batch`."""
        return await self._batch(self._client, list(ops))

    async def _batch(self, client: AsyncStatehouse, ops: list[Any]) -> list[Any]:
        """Do the reads of all operations, then commit the writes."""
        for op in ops:
            validate_op_namespace(op)
        results: list[Any] = []
        changes: list[store_writer.Change] = []
        to_refresh: list[StoredItem] = []
        addressed = await store_reader.read_candidates(client, ops)
        step = calling_step(client)
        for op, items in zip(ops, addressed, strict=True):
            candidates = [item for item in items if item.row.exists]
            if isinstance(op, PutOp):
                changes.append(store_writer.change_of(op, next(iter(candidates), None)))
                results.append(None)
                continue
            result, returned = await self._read(client, op, candidates)
            results.append(result)
            # That an item was missing may have decided the step, too.
            step.read(
                (item.agent_id, item.row) for item in (items if isinstance(op, GetOp) else returned)
            )
            if returned and op.refresh_ttl:
                to_refresh += returned
        await store_writer.refresh(client, to_refresh)
        await store_writer.write(client, changes, self._erase_on_delete, step)
        return results

    async def _read(
        self, client: AsyncStatehouse, op: Any, candidates: list[StoredItem]
    ) -> tuple[Any, list[StoredItem]]:
        """Return the result of a read, and the items in it."""
        if isinstance(op, GetOp):
            items = [await item.loaded(client) for item in candidates]
            return (items[0].as_item(Item) if items else None), items
        if isinstance(op, SearchOp):
            items = await store_reader.matching(client, op, candidates)
            items = [await item.loaded(client) for item in items[op.offset : op.offset + op.limit]]
            return [item.as_item(SearchItem) for item in items], items
        if isinstance(op, ListNamespacesOp):
            return await store_reader.list_namespaces(client, op), []
        raise InvalidRequestError(f"Unknown operation type: {type(op)}; nothing was written")
