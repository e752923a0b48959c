"""Commits the writes of a batch of store operations, and renews the TTL of items that were read."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from langgraph.store.base import PutOp

from statehouse import AsyncStatehouse, Attached, Embedding, PermissionDeniedError, StateResult
from statehouse._values import codec
from statehouse.integrations._base.batching import batches
from statehouse.integrations._base.deletion import erase_values
from statehouse.integrations.langgraph.provenance import CallingStep
from statehouse.integrations.langgraph.store_items import (
    StoredItem,
    server_ttl,
    stored_form,
    to_json,
)
from statehouse.integrations.langgraph.store_layout import item_address
from statehouse.limits import ATTACHMENT_BYTES_MAX

ACTOR: Final = "langgraph"


class Change(NamedTuple):
    """A put or a delete, with the item that it replaces."""

    op: PutOp
    old: StoredItem | None
    value: dict[str, Any] | None
    """None for a delete."""
    details: dict[str, Any]
    embedding: Embedding | None = None


class _Write(NamedTuple):
    """A change, as it is stored."""

    address: tuple[str, str]
    value: Attached | None
    ttl_minutes: float | None


def change_of(op: PutOp, old: StoredItem | None) -> Change:
    """Prepare a put. Raises TypeError if its value is not JSON serializable."""
    if op.value is None:
        return Change(op, old, None, {})
    details: dict[str, Any] = {}
    if old is not None:
        details["created_at"] = old.created_at.isoformat()
    if op.ttl is not None:
        details["has_ttl"] = True
    if op.index is not None:
        details["index"] = op.index and list(op.index)  # For a backfill.
    return Change(op, old, to_json(dict(op.value)), details)


async def write(
    client: AsyncStatehouse, changes: Sequence[Change], erase: bool, step: CallingStep
) -> None:
    """Commit the last change of each item. Large batches take several commits.

    With `erase`, deleted items are erased first, even if the batch writes them again.
    """
    last_change_by_key = {
        item_address(change.op.namespace, change.op.key): change for change in changes
    }
    pending = [
        _Write(address, _stored_value(change), change.op.ttl)
        for address, change in last_change_by_key.items()
        if change.value is not None or (change.old and not erase)
    ]
    # This rejects a value that is too large before anything is erased or written.
    split_writes = list(batches(pending, _size_bytes))
    for change in changes if erase else ():
        if change.value is None:
            agent_id, key = item_address(change.op.namespace, change.op.key)
            await erase_values(client, agent_id, keys=[key], actor=ACTOR, reason="store")
    for batch in split_writes:
        async with client.begin_transaction(actor=ACTOR, reason="store", extra=step.names()) as tx:
            step.link(tx)
            for address, value, ttl_minutes in batch:
                if value is None:
                    tx.delete(*address)
                else:
                    tx.put(*address, value, ttl=server_ttl(ttl_minutes))
        step.wrote(tx.commit_ts)


async def refresh(client: AsyncStatehouse, items: Iterable[StoredItem]) -> None:
    """Restart the TTL of items, with one touch per agent.

    A pinned client, or a user who may only read, gets the items without renewing them.
    """
    if client.commit_ts is not None:
        return
    keys_by_agent: dict[str, set[str]] = {}
    for item in items:
        keys_by_agent.setdefault(item.agent_id, set()).add(item.row.key)
    for agent_id, keys in keys_by_agent.items():
        with suppress(PermissionDeniedError):
            await client.touch(agent_id, *sorted(keys))


async def attach(client: AsyncStatehouse, items: Iterable[tuple[StoredItem, bytes]]) -> int:
    """Replace attachments, and return how many: those that fit, of items that have not changed."""
    by_agent: dict[str, list[tuple[StateResult, bytes]]] = {}
    for item, attachment in items:
        if len(attachment) <= ATTACHMENT_BYTES_MAX:
            by_agent.setdefault(item.agent_id, []).append((item.row, attachment))
    written = 0
    for agent_id, attachments in by_agent.items():
        keys = await client.attach(agent_id, attachments, actor=ACTOR, reason="embedding backfill")
        written += len(keys)
    return written


def _stored_value(change: Change) -> Attached | None:
    op, _, value, details, embedding = change
    return None if value is None else stored_form(op.namespace, op.key, value, details, embedding)


def _size_bytes(write: _Write) -> int:
    return len("".join(write.address).encode()) + codec.encode(write.value).size_bytes
