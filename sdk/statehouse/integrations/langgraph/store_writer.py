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
    PermissionDeniedError,
    TransactionAbortedError,
)
from statehouse._layouts.store import item_address
from statehouse.integrations.batching import batches, encoded
from statehouse.integrations.deletion import erase_values
from statehouse.integrations.langgraph.provenance import CallingStep
from statehouse.integrations.langgraph.store_items import (
    StoredItem,
    engine_ttl,
    put_record,
    to_json,
)
from statehouse.integrations.large_values import ValueWriter, transact

_ACTOR: Final = "langgraph"


class Change(NamedTuple):
    """A put or a delete, with the item that it replaces."""

    op: PutOp
    old: StoredItem | None
    record: dict[str, Any] | None
    """None for a delete."""


def change_of(op: PutOp, old: StoredItem | None) -> Change:
    """Build the record of a put. Raises TypeError if its value is not JSON serializable."""
    if op.value is None:
        return Change(op, old, None)
    record = {"value": to_json(dict(op.value))}
    if old is not None:
        record["created_at"] = old.created_at.isoformat()
    if op.ttl is not None:
        record["ttl_minutes"] = op.ttl
    return Change(op, old, record)


async def write(
    client: AsyncStatehouse, changes: Sequence[Change], erase: bool, step: CallingStep
) -> None:
    """Commit the last change of each item. Large batches take several commits.

    With `erase`, deleted items are erased first, even if the batch writes them again.
    """
    last = {item_address(change.op.namespace, change.op.key): change for change in changes}
    for change in changes if erase else ():
        if change.record is None:
            agent_id, key = item_address(change.op.namespace, change.op.key)
            await erase_values(client, agent_id, keys=[key], actor=_ACTOR, reason="store")
    pending = [change for change in last.values() if change.record or (change.old and not erase)]
    for batch in batches(pending, _change_bytes):
        tx = await transact(
            client, partial(_apply, batch, step), actor=_ACTOR, reason="store", extra=step.names()
        )
        step.wrote(tx.commit_ts)


async def _apply(changes: list[Change], step: CallingStep, writer: ValueWriter) -> AsyncTransaction:
    step.link(writer.tx)
    for op, old, record in changes:
        if old is not None:
            writer.release(old.agent_id, [old.row])
        if record is None:
            writer.tx.delete(*item_address(op.namespace, op.key))
        else:
            put_record(writer, op.namespace, op.key, record, ttl=engine_ttl(op.ttl))
    return writer.tx


async def refresh(client: AsyncStatehouse, items: Iterable[StoredItem]) -> None:
    """Restart the TTL of loaded items, unless they have been written since they were read.

    A user who may only read gets the items without renewing them.
    """
    expiring = {
        (item.agent_id, item.row.key): item for item in items if "ttl_minutes" in item.record
    }
    for batch in batches(expiring.items(), lambda entry: _item_bytes(*entry)):
        with suppress(PermissionDeniedError):
            await _refresh_batch(client, dict(batch))


async def _refresh_batch(client: AsyncStatehouse, items: dict[tuple[str, str], StoredItem]) -> None:
    async def renew(writer: ValueWriter) -> None:
        for item in items.values():
            times = {"created_at": item.created_at, "updated_at": item.updated_at}
            record = item.record | {name: time.isoformat() for name, time in times.items()}
            ttl = engine_ttl(item.record["ttl_minutes"])
            put_record(writer, *item.names, record, ttl=ttl, if_version=item.row.version)

    while items:
        try:
            return await transact(client, renew, actor=_ACTOR, reason="read", attempts=1)
        except ConflictError as error:
            for conflict in error.conflicts:
                items.pop((conflict.agent_id, conflict.key), None)
        except TransactionAbortedError as error:
            if not isinstance(error.cause, PermissionDeniedError):
                raise
            return None


def _change_bytes(change: Change) -> int:
    address = item_address(change.op.namespace, change.op.key)
    return len("".join(address).encode()) + len(encoded(change.record)[1])


def _item_bytes(address: tuple[str, str], item: StoredItem) -> int:
    # The address is repeated in the precondition.
    return 2 * len("".join(address).encode()) + len(encoded(item.record)[1])
