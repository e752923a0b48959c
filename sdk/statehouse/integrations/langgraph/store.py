"""The LangGraph store: long-term memory that threads share.

Items whose namespaces have the same first element are stored in one agent, `store/<element>`, so
that one user's data can be replayed, forked or erased as a unit.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from itertools import chain, islice
from typing import Any, Final
from urllib.parse import quote, unquote

from langgraph.store.base import (
    BaseStore,
    GetOp,
    Item,
    ListNamespacesOp,
    PutOp,
    SearchItem,
    SearchOp,
)
from langgraph.store.memory import _compare_values, _does_match

from statehouse import AsyncStatehouse, ConflictError, Get, Scan, StateResult
from statehouse.integrations.batching import OPERATIONS_MAX, batches
from statehouse.integrations.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations.deletion import erase_values
from statehouse.integrations.langgraph.records import as_json

Names = tuple[str, ...]
Row = tuple[str, Any]
"""An agent id and one of its records."""

AGENTS: Final = "store/"


class StatehouseStore(ClientOwner, BaseStore):
    """A LangGraph `BaseStore`. Supports sync and async calls.

    Filters work as in the official stores. There is no semantic index, so `query` does not rank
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
            TooLargeError: An item exceeds 1 MiB.
        """
        return self._clients.run(self._batch, list(ops))

    async def abatch(self, ops: Iterable[Any]) -> list[Any]:
        """The asyncio version of `batch`."""
        return await self._batch(self._client, list(ops))

    async def _batch(self, client: AsyncStatehouse, ops: list[Any]) -> list[Any]:
        """Do the reads of all operations, then commit the writes. Large batches are split."""
        agents: list[str] = []
        if any(isinstance(op, ListNamespacesOp) or _is_global_search(op) for op in ops):
            agents = await client.list_agents(prefix=AGENTS, live=True)
        queries = [_queries(op, agents) for op in ops]
        all_queries, matches = list(chain.from_iterable(queries)), []
        for start in range(0, len(all_queries), OPERATIONS_MAX):
            matches += await client.read(*all_queries[start : start + OPERATIONS_MAX])
        responses = iter(matches)
        results: list[Any] = []
        puts: dict[tuple[str, str], tuple[PutOp, StateResult]] = {}
        to_refresh: list[Row] = []
        for op, op_queries in zip(ops, queries, strict=True):
            rows = _rows(op_queries, islice(responses, len(op_queries)))
            result = None
            if isinstance(op, PutOp):
                puts[item_address(op.namespace, op.key)] = op, rows[0][1]
            elif isinstance(op, GetOp):
                rows = [row for row in rows if row[1].exists]
                result = _item(Item, *rows[0]) if rows else None
            elif isinstance(op, SearchOp):
                rows = _search(op, rows)
                result = [_item(SearchItem, *row) for row in rows]
            else:
                result = await _namespaces(client, op, agents)
            results.append(result)
            if getattr(op, "refresh_ttl", False):
                to_refresh += rows
        if self.ttl_config and self.ttl_config.get("refresh_on_read"):
            await _refresh(client, to_refresh)
        if self._erase_on_delete:
            await _erase_deleted(client, ops)
            puts = {address: put for address, put in puts.items() if put[0].value is not None}
        await _write(client, puts)
        return results


# -- key layout -----------------------------------------------------------------------------------


def _namespace_prefix(names: Names) -> str:
    return "".join(f"{quote(name, safe=' ~|@')}/" for name in names)


def item_address(namespace: Names, key: str) -> tuple[str, str]:
    """Return an item's agent id and key. The colon separates the namespace from the item's name."""
    return (
        f"{AGENTS}{namespace[0]}",
        f"{_namespace_prefix(namespace[1:])}:{quote(key, safe=' ~|@')}",
    )


def _is_item(key: str) -> bool:
    """False for other keys in the store's agents, such as those of a thread with the same id."""
    return key.rpartition("/")[2].startswith(":")


def _names(agent: str, key: str) -> tuple[Names, str]:
    """Reverse `item_address`."""
    prefix, _, name = key.rpartition(":")
    return (agent.removeprefix(AGENTS), *map(unquote, prefix.split("/")[:-1])), unquote(name)


# -- reading --------------------------------------------------------------------------------------


def _is_global_search(op: Any) -> bool:
    return isinstance(op, SearchOp) and not op.namespace_prefix


def _queries(op: Any, agents: list[str]) -> list[Get | Scan]:
    """Return the reads that an operation needs."""
    if isinstance(op, GetOp | PutOp):
        return [Get(*item_address(op.namespace, op.key))]
    if _is_global_search(op):
        return [Scan(agent) for agent in agents]
    if isinstance(op, SearchOp):
        first, *others = op.namespace_prefix
        return [Scan(f"{AGENTS}{first}", _namespace_prefix(tuple(others)))]
    return []


def _rows(queries: list[Get | Scan], responses: Iterable[Any]) -> list[Row]:
    rows: list[Row] = []
    for query, response in zip(queries, responses, strict=True):
        records = response if isinstance(query, Scan) else [response]
        rows += [(query.agent_id, record) for record in records if _is_item(record.key)]
    return rows


def _search(op: Any, rows: list[Row]) -> list[Row]:
    """Return the matching rows, most recently updated first."""
    matches = [
        row
        for row in rows
        if all(
            _compare_values(row[1].value["value"].get(name), expected)
            for name, expected in (op.filter or {}).items()
        )
    ]
    matches.sort(key=lambda row: _times(row[1])[1], reverse=True)
    return matches[op.offset : op.offset + op.limit]


async def _namespaces(client: AsyncStatehouse, op: Any, agents: list[str]) -> list[Names]:
    matches: set[Names] = set()
    for agent in agents:
        for key in filter(_is_item, (await client.list_keys(agent))):
            namespace, _ = _names(agent, key)
            if all(_does_match(condition, namespace) for condition in op.match_conditions or ()):
                matches.add(namespace[: op.max_depth])
    return sorted(matches)[op.offset : op.offset + op.limit]


def _times(record: Any) -> tuple[datetime, datetime]:
    """Return when an item was created and updated. Both default to its commit time."""
    created, updated = (record.value.get(name) for name in ("created_at", "updated_at"))
    return (
        datetime.fromisoformat(created) if created else record.committed_at,
        datetime.fromisoformat(updated) if updated else record.committed_at,
    )


def _item(kind: Any, agent: str, record: Any) -> Any:
    namespace, key = _names(agent, record.key)
    created_at, updated_at = _times(record)
    return kind(
        namespace=namespace,
        key=key,
        value=record.value["value"],
        created_at=created_at,
        updated_at=updated_at,
    )


# -- writing --------------------------------------------------------------------------------------


async def _write(
    client: AsyncStatehouse, puts: dict[tuple[str, str], tuple[Any, StateResult]]
) -> None:
    changes = [
        (address, op, old)
        for address, (op, old) in puts.items()
        if op.value is not None or old.exists
    ]
    for batch in batches(changes, lambda change: _size_bytes(change[1].value)):
        tx = client.begin_transaction(actor="langgraph", reason="store")
        for address, op, old in batch:
            if op.value is None:
                tx.delete(*address)
                continue
            record: dict[str, Any] = {"value": dict(op.value)}
            if old.exists:
                record["created_at"] = _times(old)[0].isoformat()
            if op.ttl is not None:
                record["ttl_minutes"] = op.ttl
            tx.write(*address, record, ttl=_ttl(op.ttl))
        await tx.commit()


async def _erase_deleted(client: AsyncStatehouse, ops: Iterable[Any]) -> None:
    """Erase deleted items, even if they no longer exist or the batch writes them again."""
    for op in ops:
        if isinstance(op, PutOp) and op.value is None:
            agent, key = item_address(op.namespace, op.key)
            await erase_values(client, agent, keys=[key], actor="langgraph", reason="store")


async def _refresh(client: AsyncStatehouse, rows: Iterable[Row]) -> None:
    """Restart the TTL of items that were read, unless they have been written since."""
    expiring = {
        (agent, record.key): record
        for agent, record in rows
        if record.exists and "ttl_minutes" in record.value
    }
    for batch in batches(expiring.items(), lambda item: _size_bytes(item[1].value)):
        await _refresh_batch(client, dict(batch))


async def _refresh_batch(client: AsyncStatehouse, items: dict[tuple[str, str], Any]) -> None:
    while items:
        tx = client.begin_transaction(actor="langgraph", reason="read")
        for address, record in items.items():
            created_at, updated_at = (timestamp.isoformat() for timestamp in _times(record))
            value = record.value | {"created_at": created_at, "updated_at": updated_at}
            ttl_minutes = value["ttl_minutes"]
            tx.write(*address, value, ttl=_ttl(ttl_minutes), if_version=record.version)
        try:
            await tx.commit()
            return
        except ConflictError as error:
            for conflict in error.conflicts:
                items.pop((conflict.agent_id, conflict.key), None)


def _size_bytes(value: Any) -> int:
    try:
        return len(as_json(value))
    except (TypeError, ValueError, RecursionError):
        return 0  # The write will reject it.


def _ttl(ttl_minutes: float | None) -> timedelta | None:
    return None if ttl_minutes is None else timedelta(minutes=ttl_minutes)
