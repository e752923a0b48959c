"""Keeps what LangGraph's agents remember from one thread to the next.

All items whose namespaces begin with the same word are one agent, ``store/<word>``: what is known
of one user can be replayed, forked or erased at once.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final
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

from statehouse import ConflictError, Get, Scan
from statehouse.integrations.batching import OPERATIONS_MAX, batches
from statehouse.integrations.clients import Clients, Connected
from statehouse.integrations.deletion import erase_values
from statehouse.integrations.langgraph.records import as_json

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from statehouse import StateResult
    from statehouse.integrations.clients import Plan

    Names = tuple[str, ...]
    Row = tuple[str, Any]
    """An agent, and a record of it."""

AGENTS: Final = "store/"


class StatehouseStore(Connected, BaseStore):
    """A store for `put`, `search` and so on, and for `aput` and `asearch` alike.

    Filters work as in the official stores; a `query` does not rank, as there is no semantic index.
    ``with``, ``async with``, `close` or `aclose` closes its connections.

    Args:
        url: As for `Statehouse`.
        ttl_config: As for the official stores.
        erase_on_delete: Makes `delete` erase all values that the item ever had.
        **options: As for `Statehouse`.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        ttl_config: Any = None,
        erase_on_delete: bool = False,
        **options: Any,
    ) -> None:
        self._erase_on_delete = erase_on_delete
        self.ttl_config = ttl_config
        self._clients = Clients(url, **options)

    @property
    def supports_ttl(self) -> bool:
        return True

    def batch(self, ops: Iterable[Any]) -> list[Any]:
        return self._clients.run(self._batch, list(ops))

    async def abatch(self, ops: Iterable[Any]) -> list[Any]:
        return await self._clients.arun(self._batch, list(ops))

    def _batch(self, client: Any, ops: list[Any]) -> Plan[list[Any]]:
        """Reads what all operations need, then commits the writes; many take several calls."""
        agents: list[str] = []
        if any(isinstance(op, ListNamespacesOp) or _is_everywhere(op) for op in ops):
            agents = yield client.list_agents(prefix=AGENTS, live=True)
        queries = [_queries(op, agents) for op in ops]
        every, found = list(chain.from_iterable(queries)), []
        for start in range(0, len(every), OPERATIONS_MAX):
            found += yield client.read(*every[start : start + OPERATIONS_MAX])
        answers = iter(found)
        results: list[Any] = []
        puts: dict[tuple[str, str], tuple[PutOp, StateResult]] = {}
        kept: list[Row] = []
        for op, asked in zip(ops, queries, strict=True):
            rows = _rows(asked, islice(answers, len(asked)))
            result = None
            if isinstance(op, PutOp):
                puts[item_place(op.namespace, op.key)] = op, rows[0][1]
            elif isinstance(op, GetOp):
                rows = [row for row in rows if row[1].exists]
                result = _item(Item, *rows[0]) if rows else None
            elif isinstance(op, SearchOp):
                rows = _search(op, rows)
                result = [_item(SearchItem, *row) for row in rows]
            else:
                result = yield from _namespaces(client, op, agents)
            results.append(result)
            if getattr(op, "refresh_ttl", False):
                kept += rows
        if self.ttl_config and self.ttl_config.get("refresh_on_read"):
            yield from _refresh(client, kept)
        if self._erase_on_delete:
            yield from _erase_deleted(client, ops)
            puts = {place: put for place, put in puts.items() if put[0].value is not None}
        yield from _write(client, puts)
        return results


# -- places ---------------------------------------------------------------------------------------


def _folder(names: Names) -> str:
    return "".join(f"{quote(name, safe=' ~|@')}/" for name in names)


def item_place(namespace: Names, key: str) -> tuple[str, str]:
    """The agent and the key of an item; no folder begins with a colon."""
    return f"{AGENTS}{namespace[0]}", f"{_folder(namespace[1:])}:{quote(key, safe=' ~|@')}"


def _is_item(key: str) -> bool:
    """False for other keys in the store's agents, such as those of a thread with the same id."""
    return key.rpartition("/")[2].startswith(":")


def _names(agent: str, key: str) -> tuple[Names, str]:
    """The namespace and the key of the item that has this place."""
    folder, _, name = key.rpartition(":")
    return (agent.removeprefix(AGENTS), *map(unquote, folder.split("/")[:-1])), unquote(name)


# -- reading --------------------------------------------------------------------------------------


def _is_everywhere(op: Any) -> bool:
    return isinstance(op, SearchOp) and not op.namespace_prefix


def _queries(op: Any, agents: list[str]) -> list[Get | Scan]:
    """What an operation needs to read."""
    if isinstance(op, GetOp | PutOp):
        return [Get(*item_place(op.namespace, op.key))]
    if _is_everywhere(op):
        return [Scan(agent) for agent in agents]
    if isinstance(op, SearchOp):
        first, *others = op.namespace_prefix
        return [Scan(f"{AGENTS}{first}", _folder(tuple(others)))]
    return []


def _rows(queries: list[Get | Scan], answers: Iterable[Any]) -> list[Row]:
    rows: list[Row] = []
    for query, answer in zip(queries, answers, strict=True):
        records = answer if isinstance(query, Scan) else [answer]
        rows += [(query.agent_id, record) for record in records if _is_item(record.key)]
    return rows


def _search(op: Any, rows: list[Row]) -> list[Row]:
    """The rows that match, the last written first."""
    found = [
        row
        for row in rows
        if all(
            _compare_values(row[1].value["value"].get(name), wanted)
            for name, wanted in (op.filter or {}).items()
        )
    ]
    found.sort(key=lambda row: _times(row[1])[1], reverse=True)
    return found[op.offset : op.offset + op.limit]


def _namespaces(client: Any, op: Any, agents: list[str]) -> Plan[list[Names]]:
    found: set[Names] = set()
    for agent in agents:
        for key in filter(_is_item, (yield client.list_keys(agent))):
            namespace, _ = _names(agent, key)
            if all(_does_match(condition, namespace) for condition in op.match_conditions or ()):
                found.add(namespace[: op.max_depth])
    return sorted(found)[op.offset : op.offset + op.limit]


def _times(record: Any) -> tuple[datetime, datetime]:
    """When an item was created and updated; unless it says so, that was its commit."""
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


def _write(client: Any, puts: dict[tuple[str, str], tuple[Any, StateResult]]) -> Plan[None]:
    changes = [
        (place, op, old) for place, (op, old) in puts.items() if op.value is not None or old.exists
    ]
    for batch in batches(changes, lambda change: _size_bytes(change[1].value)):
        tx = client.begin_transaction(actor="langgraph", reason="store")
        for place, op, old in batch:
            if op.value is None:
                tx.delete(*place)
                continue
            record: dict[str, Any] = {"value": dict(op.value)}
            if old.exists:
                record["created_at"] = _times(old)[0].isoformat()
            if op.ttl is not None:
                record["ttl_minutes"] = op.ttl
            tx.write(*place, record, ttl=_lifetime(op.ttl))
        yield tx.commit()


def _erase_deleted(client: Any, ops: Iterable[Any]) -> Plan[None]:
    """Erases the items that are deleted, even if they are gone already or are put again."""
    for op in ops:
        if isinstance(op, PutOp) and op.value is None:
            agent, key = item_place(op.namespace, op.key)
            yield from erase_values(client, agent, keys=[key], actor="langgraph", reason="store")


def _refresh(client: Any, rows: Iterable[Row]) -> Plan[None]:
    """Lets items that were read live as long again, unless somebody has written them since."""
    living = {
        (agent, record.key): record
        for agent, record in rows
        if record.exists and "ttl_minutes" in record.value
    }
    for batch in batches(living.items(), lambda item: _size_bytes(item[1].value)):
        yield from _refresh_some(client, dict(batch))


def _refresh_some(client: Any, items: dict[tuple[str, str], Any]) -> Plan[None]:
    while items:
        tx = client.begin_transaction(actor="langgraph", reason="read")
        for place, record in items.items():
            created_at, updated_at = (moment.isoformat() for moment in _times(record))
            value = record.value | {"created_at": created_at, "updated_at": updated_at}
            ttl_minutes = value["ttl_minutes"]
            tx.write(*place, value, ttl=_lifetime(ttl_minutes), if_version=record.version)
        try:
            yield tx.commit()
            return
        except ConflictError as error:
            for conflict in error.conflicts:
                items.pop((conflict.agent_id, conflict.key), None)


def _size_bytes(value: Any) -> int:
    try:
        return len(as_json(value))
    except (TypeError, ValueError, RecursionError):
        return 0  # it is refused when it is written


def _lifetime(ttl_minutes: float | None) -> timedelta | None:
    return None if ttl_minutes is None else timedelta(minutes=ttl_minutes)
