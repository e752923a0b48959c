"""Commits the writes of a batch of store operations, and renews the TTL of items that were read."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from langgraph.store.base import PutOp

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    Embedding,
    PermissionDeniedError,
    TransactionAbortedError,
)
from statehouse.integrations._base.batching import batches, encoded
from statehouse.integrations._base.deletion import erase_values
from statehouse.integrations._base.large_values import ValueWriter, transact
from statehouse.integrations.langgraph.provenance import CallingStep
from statehouse.integrations.langgraph.store_items import (
    StoredItem,
    put_record,
    server_ttl,
    to_json,
)
from statehouse.integrations.langgraph.store_layout import item_address

_ACTOR: Final = "langgraph"


class Change(NamedTuple):
    """A put or a delete, with the item that it replaces."""

    op: PutOp
    old: StoredItem | None
    record: dict[str, Any] | None
    """None for a delete."""
    embedding: Embedding | None = None


def change_of(op: PutOp, old: StoredItem | None) -> Change:
    """Build the record of a put. Raises TypeError if its value is not JSON serializable."""
    if op.value is None:
        return Change(op, old, None)
    record = {"value": to_json(dict(op.value))}
    if old is not None:
        record["created_at"] = old.created_at.isoformat()
    if op.ttl is not None:
        record["ttl_minutes"] = op.ttl
    if op.index is not None:
        record["index"] = op.index and list(op.index)  # For a backfill.
    return Change(op, old, record)


async def write(
    client: AsyncStatehouse, changes: Sequence[Change], erase: bool, step: CallingStep
) -> None:
    """Commit the last change of each item. Large batches take several commits.

    With `erase`, deleted items are erased first, even if the batch writes them again.
    """
    last_change_by_key = {
        item_address(change.op.namespace, change.op.key): change for change in changes
    }
    for change in changes if erase else ():
        if change.record is None:
            agent_id, key = item_address(change.op.namespace, change.op.key)
            await erase_values(client, agent_id, keys=[key], actor=_ACTOR, reason="store")
    pending = [
        change
        for change in last_change_by_key.values()
        if change.record or (change.old and not erase)
    ]
    for batch in batches(pending, _change_bytes):
        tx = await transact(
            client, partial(_apply, batch, step), actor=_ACTOR, reason="store", extra=step.names()
        )
        step.wrote(tx.commit_ts)


async def _apply(changes: list[Change], step: CallingStep, writer: ValueWriter) -> AsyncTransaction:
    step.link(writer.tx)
    for op, old, record, embedding in changes:
        if old is not None:
            writer.release(old.agent_id, [old.row])
        if record is None:
            writer.tx.delete(*item_address(op.namespace, op.key))
        else:
            ttl = server_ttl(op.ttl)
            put_record(writer, op.namespace, op.key, record, ttl=ttl, embedding=embedding)
    return writer.tx


async def refresh(client: AsyncStatehouse, items: Iterable[StoredItem]) -> None:
    """Restart the TTL of loaded items that have one, unless they were written since the read.

    A pinned client, or a user who may only read, gets the items without renewing them.
    """
    if client.commit_ts is not None:
        return
    with suppress(PermissionDeniedError):
        for item in items:
            await client.touch(item.agent_id, item.row.key)


async def rewrite(client: AsyncStatehouse, items: Iterable[StoredItem]) -> int:
    """Write loaded items again, with their times and their rows' vectors, and a restarted TTL.

    Returns:
        The number of items that were written: those that had not changed since they were read.
    """
    by_address = {(item.agent_id, item.row.key): item for item in items}
    written = 0
    for batch in batches(by_address.items(), lambda entry: _item_bytes(*entry)):
        written += await _rewrite_batch(client, dict(batch))
    return written


async def _rewrite_batch(client: AsyncStatehouse, items: dict[tuple[str, str], StoredItem]) -> int:
    async def renew(writer: ValueWriter) -> None:
        for item in items.values():
            times = {"created_at": item.created_at, "updated_at": item.updated_at}
            record: dict[str, Any] = item.record | {
                name: time.isoformat() for name, time in times.items()
            }
            options = {"if_unchanged_since": item.row.served_at, "embedding": item.row.embedding}
            ttl = server_ttl(item.record.get("ttl_minutes"))
            put_record(writer, *item.names, record, ttl=ttl, **options)

    while items:
        try:
            await transact(client, renew, actor=_ACTOR, reason="read", attempts=1)
            break
        except ConflictError as error:
            for conflict in error.conflicts:
                items.pop((conflict.agent_id, conflict.key), None)
        except TransactionAbortedError as error:
            if isinstance(error.cause, PermissionDeniedError):
                raise error.cause from None
            raise
    return len(items)


def _change_bytes(change: Change) -> int:
    address = item_address(change.op.namespace, change.op.key)
    return len("".join(address).encode()) + _record_bytes(change.record, change.embedding)


def _item_bytes(address: tuple[str, str], item: StoredItem) -> int:
    # The agent id and key are repeated in the precondition.
    return 2 * len("".join(address).encode()) + _record_bytes(item.record, item.row.embedding)


def _record_bytes(record: Any, embedding: Embedding | None) -> int:
    return len(encoded(record)[1]) + (len(embedding.data) if embedding else 0)
