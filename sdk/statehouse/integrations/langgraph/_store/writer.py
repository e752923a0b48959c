"""Commits the writes of a batch of store operations, and renews the TTL of items that were read."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from langgraph.store.base import PutOp

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    Get,
    PermissionDeniedError,
    StateResult,
)
from statehouse._shared.replicated import markers
from statehouse._toolkit.batching import batches
from statehouse._toolkit.repeats import commit_once, take_part_key
from statehouse._values import codec
from statehouse.errors import TrimmedError
from statehouse.integrations._base.deletion import erase_values
from statehouse.integrations._base.fence import Fences, commit_memory
from statehouse.integrations.langgraph._runtime.recorded_reads import CallingStep
from statehouse.integrations.langgraph._store.items import (
    StoredItem,
    server_ttl,
    stored_form,
    texts_by_field,
    to_json,
)
from statehouse.limits import ATTACHMENT_BYTES_MAX
from statehouse.memories.store_layout import (
    BACKFILL_REASON,
    STORE_ACTOR,
    TENANTS,
    USERS,
    VECTOR_FIELDS,
    item_address,
)
from statehouse.models import Embedding


class Change(NamedTuple):
    """A put or a delete, with the item that it replaces, which may not exist."""

    op: PutOp
    old: StoredItem
    value: dict[str, Any] | None
    """None for a delete."""
    details: dict[str, Any]
    embedding: Embedding | None = None

    @property
    def address(self) -> tuple[str, str]:
        """The item's agent id and key."""
        return item_address(self.op.namespace, self.op.key)


@dataclass(slots=True)
class Attempt:
    """One attempt at a batch.

    Attributes:
        idempotency_key: The same in all attempts, if the batch may be repeated.
        has_written: Whether a commit has succeeded, even if the attempt failed later.
    """

    idempotency_key: str | None = None
    has_written: bool = False

    def take_key(self, client: AsyncStatehouse, action: str, number: int) -> str | None:
        """Take the idempotency key for one of the batch's commits."""
        return take_part_key(client, self.idempotency_key, "langgraph/store", f"{action} {number}")

    def take_first_key(self, client: AsyncStatehouse, puts: Sequence[PutOp], erase: bool) -> None:
        """Take the key of the first commit that `Writer.write` could make."""
        erased = [number for number, op in enumerate(puts) if erase and op.value is None]
        if erased:
            self.take_key(client, "erase", erased[0])
        elif puts:
            self.take_key(client, "write", 0)


def change_of(op: PutOp, old: StoredItem) -> Change:
    """Prepare a put. Raises TypeError if its value is not JSON serializable."""
    if op.value is None:
        return Change(op, old, None, {})
    details: dict[str, Any] = {}
    if op.ttl is not None:
        details["has_ttl"] = True
    if op.index is not None:
        details["index"] = op.index and list(op.index)  # For a backfill.
    return Change(op, old, to_json(dict(op.value)), details)


def kept_searchable(change: Change) -> Change:
    """Complete a put of a store that has no model, so that a semantic search still finds the item.

    The item keeps its vectors if their texts are the same. Otherwise a search embeds it.
    """
    op, old, value, details, _ = change
    was_searchable = old.row.exists and (old.row.embedding is not None or old.is_edited)
    if value is None or not was_searchable or (op.index is not None and not op.index):
        return change
    inherited = {
        name: old.details[name] for name in ("index", VECTOR_FIELDS) if name in old.details
    }
    details = inherited | details
    paths = old.vector_paths
    has_same_texts = (
        bool(paths)
        and details.get("index") == old.details.get("index")
        and texts_by_field(value, paths) == texts_by_field(old.value, paths)
    )
    if has_same_texts:
        return change._replace(details=details, embedding=old.row.embedding)
    return change._replace(details=details | {"edited": True})


@dataclass(frozen=True, slots=True)
class Writer:
    """Commits the changes of one batch, on behalf of a step."""

    client: AsyncStatehouse
    step: CallingStep
    attempt: Attempt

    async def write(self, changes: Sequence[Change], erase: bool) -> None:
        """Commit the last change of each item. Large batches take several commits.

        With `erase`, deleted items are erased first, even if the batch writes them again.
        """
        last_changes = {change.address: change for change in changes}
        # This rejects a value that is too large before anything is erased or written.
        parts = list(batches(last_changes.values(), _size_bytes))
        for number, change in enumerate(changes if erase else ()):
            if change.value is None:
                is_rewritten = last_changes[change.address].value is not None
                key = self.attempt.take_key(self.client, "erase", number)
                await self._erase(change, key, is_rewritten)
        for number, part in enumerate(parts):
            possible = [change for change in part if change.value is not None or not erase]
            key = self.attempt.take_key(self.client, "write", number) if possible else None
            needed = [each for each in possible if each.value is not None or each.old.row.exists]
            if needed:
                await self._commit(needed, key)

    async def _erase(self, change: Change, idempotency_key: str | None, is_rewritten: bool) -> None:
        before = 0
        if idempotency_key is not None:
            if change.old.row.committed_at is None and not is_rewritten:
                return
            # An erasure has no idempotency key. A deletion that has one sets its bound, so that a
            # repeat spares the values that were written since.
            before = await self._commit([change], idempotency_key)
            if not await self._was_written_by(change, before):
                return  # The first attempt found nothing, and only used up its key.
        agent_id, key = change.address
        await erase_values(
            self.client, agent_id, keys=[key], before=before, actor=STORE_ACTOR, reason="store"
        )
        self.attempt.has_written = True

    async def _was_written_by(self, change: Change, commit_ts: int) -> bool:
        if change.old.row.commit_ts < commit_ts:
            return True
        try:
            row = await self.client.get_state(*change.address, at=commit_ts)
        except TrimmedError:
            return True  # The erasure spares later values anyway.
        return row.committed_at is not None

    async def _commit(self, changes: Sequence[Change], key: str | None) -> int:
        # A run may still delete memories once its thread is gone, as when it forgets its user.
        namespaces = [change.op.namespace for change in changes if change.value is not None]
        fences = self.step.fences_of(namespaces) if namespaces else ()
        commit_ts = await commit_once(
            self.client,
            key,
            partial(commit_memory, self.client, fences, partial(self._try, changes, key)),
            partial(self._were_applied, changes),
        )
        self.attempt.has_written = True
        self.step.wrote(commit_ts)
        return commit_ts

    async def _try(self, changes: Sequence[Change], key: str | None, fences: Fences) -> int:
        names = self.step.names()
        async with self.client.begin_transaction(
            actor=STORE_ACTOR,
            reason="store",
            extra=markers.keep("actor", "reason", *names, extra=names),
            idempotency_key=key,
        ) as tx:
            self.step.link(tx)
            fences.add_to(tx)
            for change in changes:
                _buffer(tx, change, self.step)
            return await tx.commit()

    async def _were_applied(self, changes: Sequence[Change], commit_ts: int) -> bool:
        """Return whether the items had these values after a commit, as far as they are readable."""
        rows = await self.client.read(*(Get(*change.address, at=commit_ts) for change in changes))
        items = [StoredItem("", row) for row in rows]
        return all(
            item.row.erased or change.value == (item.value if item.row.exists else None)
            for change, item in zip(changes, items, strict=True)
        )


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
        keys = await client.tooling.attach(
            agent_id, attachments, actor=STORE_ACTOR, reason=BACKFILL_REASON
        )
        written += len(keys)
    return written


def _buffer(tx: AsyncTransaction, change: Change, step: CallingStep) -> None:
    op, old, value, details, embedding = change
    if value is None:
        tx.delete(*change.address)
        return
    if old.row.exists:
        details = {"created_at": old.created_at.isoformat()} | details
    if step.users:
        # The thread may leave the disk first. Unlike a commit's metadata, this is erasable.
        details = details | {USERS: step.users}
        if step.tenants:
            details[TENANTS] = step.tenants
    stored = stored_form(op.namespace, op.key, value, details, embedding)
    tx.put(*change.address, stored, ttl=server_ttl(op.ttl))


def _size_bytes(change: Change) -> int:
    """This ignores the item that is replaced, so that every attempt splits a batch alike."""
    op, _, value, details, embedding = change
    stored = None if value is None else stored_form(op.namespace, op.key, value, details, embedding)
    return len("".join(change.address).encode()) + codec.encode(stored).size_bytes
