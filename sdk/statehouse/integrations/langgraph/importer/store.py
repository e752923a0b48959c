"""Copies the items of LangGraph's official stores for SQLite and PostgreSQL."""

import json
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any

from statehouse import AsyncStatehouse, ConflictError
from statehouse.conversations.model import IMPORT_REASON
from statehouse.integrations._base.database import Database, utc
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.langgraph.sql_vectors import Vector, to_embedding
from statehouse.integrations.langgraph.store_items import StoredItem, server_ttl, stored_form
from statehouse.integrations.langgraph.store_layout import STORE_ACTOR, VECTOR_FIELDS, item_address
from statehouse.limits import ATTACHMENT_BYTES_MAX


def item_rows(database: Database) -> Iterator[Any]:
    """Query each item's namespace, key, value, timestamps and TTL, and the source's clock."""
    expiry = ", ".join(
        database.column("store", name, "NULL") for name in ("expires_at", "ttl_minutes")
    )
    # LangGraph.js joins labels with colons. In both languages, they have no periods.
    prefix = database.column("store", "prefix", "replace(namespace_path, ':', '.')")
    # Import the oldest first: the store orders items with a future `updated_at` by commit time.
    return database.query(
        f"SELECT {prefix}, key, value, created_at, updated_at, {expiry}, CURRENT_TIMESTAMP"
        " FROM store ORDER BY updated_at"
    )


async def copy_item(
    client: AsyncStatehouse, row: Any, vectors: Sequence[Vector], counts: Counts
) -> None:
    """Copy an item with its timestamps and vectors, unless it has expired.

    Its TTL restarts, as after a read. It replaces the copy of an earlier import, but never what the
    application wrote in Statehouse.

    Raises:
        ValueError: The row is corrupt, exceeds a limit, or differs from the item in Statehouse.
    """
    prefix, name, value, created_at, updated_at, expires_at, ttl_minutes, now = row
    remaining_minutes = expires_at and (utc(expires_at) - utc(now)).total_seconds() / 60
    if expires_at is not None and remaining_minutes <= 0:
        counts.expired += 1
        return
    value = json.loads(value) if isinstance(value, bytes | str) else value
    if not isinstance(value, dict):
        raise ValueError("its value is not a JSON object")
    # A later `put` by the application drops the "imported" flag, so imports never overwrite it.
    details: dict[str, Any] = {"imported": True, "has_ttl": ttl_minutes is not None}
    times = {"created_at": created_at, "updated_at": updated_at}
    details |= {field: utc(time).isoformat() for field, time in times.items() if time}
    namespace = tuple(prefix.split("."))
    agent_id, key = item_address(namespace, name)
    old = StoredItem(agent_id, await client.get_state(agent_id, key))
    embedding = to_embedding(vectors) if vectors else None
    with_fields = details | {VECTOR_FIELDS: [vector.field for vector in vectors]}
    stored = stored_form(namespace, name, value, with_fields if vectors else details, embedding)
    if len(stored.attachment) > ATTACHMENT_BYTES_MAX:
        embedding, stored = None, stored_form(namespace, name, value, details)
        counts.skipped.append(
            f"store item {name!r} in {prefix!r}: its {len(vectors)} vectors were not copied: they"
            f" exceed {ATTACHMENT_BYTES_MAX} bytes"
        )
    # An import by 0.4.0 copied no vectors.
    gains_vectors = embedding and old.details.get("imported") and not old.row.embedding
    if old.row.exists and is_same(old.value, value) and not gains_vectors:
        counts.present += 1
        return
    if old.row.exists and not old.details.get("imported"):
        raise ValueError("Statehouse has a different value for it")
    # A touch restarts the TTL that was written, so the remainder would shorten every later one.
    ttl = server_ttl(None if expires_at is None else ttl_minutes or remaining_minutes)
    try:
        async with client.begin_transaction(actor=STORE_ACTOR, reason=IMPORT_REASON) as tx:
            tx.require(agent_id, key, version=old.row.version, unchanged_since=old.row.served_at)
            tx.put(agent_id, key, stored, ttl=ttl)
    except ConflictError:
        raise ValueError("another client wrote it during the import") from None
    copy = StoredItem(agent_id, await client.get_state(agent_id, key, at=tx.commit_ts))
    if not (is_same(copy.value, value) and copy.row.attachment == stored.attachment):
        raise ValueError("its copy differs from the source")
    counts.new += 1


def is_same(first: Any, second: Any) -> bool:
    """Compare as JSON, where true is not 1, and PostgreSQL writes 1e20 as an integer."""

    def number(text: str) -> tuple[Decimal]:
        return (Decimal(text),)

    first, second = (
        json.loads(json.dumps(value), parse_int=number, parse_float=number, parse_constant=str)
        for value in (first, second)
    )
    return bool(first == second)
