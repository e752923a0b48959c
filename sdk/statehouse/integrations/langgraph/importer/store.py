"""Copies the items of LangGraph's official stores for SQLite and PostgreSQL."""

import json
from collections.abc import Iterator
from typing import Any

from statehouse import AsyncStatehouse, ConflictError
from statehouse.integrations._base.database import Database, utc
from statehouse.integrations._base.large_values import ValueWriter, transact
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.langgraph.store_items import StoredItem, put_record, server_ttl
from statehouse.integrations.langgraph.store_layout import item_address


def item_rows(database: Database) -> Iterator[Any]:
    """Query each item's namespace, key, value, timestamps and TTL, and the source's clock."""
    expiry = ", ".join(
        database.column("store", name, "NULL") for name in ("expires_at", "ttl_minutes")
    )
    # Import the oldest first: the store orders items with a future `updated_at` by commit time.
    return database.query(
        f"SELECT prefix, key, value, created_at, updated_at, {expiry}, CURRENT_TIMESTAMP FROM store"
        " ORDER BY updated_at"
    )


async def copy_item(client: AsyncStatehouse, row: Any, counts: Counts) -> None:
    """Copy an item with its timestamps and remaining TTL, unless it has expired.

    It replaces the copy of an earlier import, but never what the application wrote in Statehouse.

    Raises:
        ValueError: The row is corrupt, exceeds a limit, or differs from the item in Statehouse.
    """
    prefix, name, value, created_at, updated_at, expires_at, ttl_minutes, now = row
    remaining_ttl = None if expires_at is None else utc(expires_at) - utc(now)
    if remaining_ttl is not None and remaining_ttl.total_seconds() <= 0:
        counts.expired += 1
        return
    value = json.loads(value) if isinstance(value, bytes | str) else value
    if not isinstance(value, dict):
        raise ValueError("its value is not a JSON object")
    # A later `put` by the application drops the "imported" flag, so imports never overwrite it.
    record = {"value": value, "imported": True}
    times = {"created_at": created_at, "updated_at": updated_at}
    record |= {field: utc(time).isoformat() for field, time in times.items() if time}
    if ttl_minutes is not None:
        record["ttl_minutes"] = ttl_minutes
    namespace = tuple(prefix.split("."))
    agent_id, key = item_address(namespace, name)
    stored = await client.get_state(agent_id, key)
    old = (await StoredItem(agent_id, stored).loaded(client)).record if stored.exists else None
    if old is not None and _is_same(old["value"], value):
        counts.present += 1
        return
    if old is not None and not old.get("imported"):
        raise ValueError("Statehouse has a different value for it")

    async def write(writer: ValueWriter) -> Any:
        ttl = None if remaining_ttl is None else server_ttl(remaining_ttl.total_seconds() / 60)
        writer.release(agent_id, [stored])
        writer.tx.require(agent_id, key, version=stored.version, unchanged_since=stored.served_at)
        put_record(writer, namespace, name, record, ttl=ttl)
        return writer.tx

    try:
        tx = await transact(client, write, actor="langgraph", reason="import", attempts=1)
    except ConflictError:
        raise ValueError("another client wrote it during the import") from None
    copy = StoredItem(agent_id, await client.get_state(agent_id, key, at=tx.commit_ts))
    if not record.items() <= (await copy.loaded(client)).record.items():
        raise ValueError("its copy differs from the source")
    counts.new += 1


def _is_same(first: Any, second: Any) -> bool:
    """Compare as JSON, where true is not 1."""
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)
