"""Key-value memory with history: the tools remember, recall, forget, history and undo.

The model chooses the key of a fact and writes the reasons, so both may contain user data. Key names
and older reasons cannot be erased, so a fact is stored as `fact/<opaque id>` with the value
``{"key": ..., "value": ..., "reason": ...}``, and a selection finds it by its key. To record
why a fact is deleted, the commit first writes a version with a "reason" but no "value".

Any other key of the agent, such as one that the SDK wrote, is a fact named by that key.
Remembering it again moves it to the layout above. The same applies to a `fact/<opaque id>` whose
value was edited so that it has no "key".
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from functools import partial
from secrets import token_hex
from typing import Any

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    Operation,
    ReplayEvent,
    StateResult,
)
from statehouse._shared.selection.mcp_facts import FACT_PREFIX, GENERATED_KEY, fact_in
from statehouse._values.layouts import check_layout
from statehouse.integrations._base.clients import verifying
from statehouse.integrations._base.deletion import finish_erasures, schedule_erasure
from statehouse.integrations.mcp_server import recall
from statehouse.integrations.mcp_server.lookup import look_up


class Memory:
    """The memory of one agent. Models read the docstrings of its tools.

    Args:
        client: The client to use.
        agent_id: The agent that holds the facts.
        erase_on_delete: Whether `forget` always erases, even if the model does not ask for it.
    """

    def __init__(
        self, client: AsyncStatehouse, agent_id: str, *, erase_on_delete: bool = False
    ) -> None:
        self._client = verifying(client)
        self._agent_id = agent_id
        self._erase_on_delete = erase_on_delete
        self._facts = recall.Facts(self._client, agent_id)
        self._lock = asyncio.Lock()
        """Serializes writes, which could conflict."""

    def tools(self) -> list[Callable[..., Any]]:
        """Return the methods to expose as MCP tools."""
        return [self.remember, self.recall, self.forget, self.history, self.undo]

    async def remember(
        self, key: str, value: Any, reason: str = "", ttl_seconds: float | None = None
    ) -> dict[str, Any]:
        """Store one fact under a key such as user/name. History keeps the value it replaces.

        A key that ends with "/", such as trips/, appends a new entry under that prefix.
        ttl_seconds: delete the fact after this many seconds.
        """
        if not key:
            raise InvalidRequestError("the key is empty, so nothing was stored; name the fact")
        if key.endswith("/"):
            key += token_hex(8)

        async def write(tx: AsyncTransaction) -> AsyncTransaction:
            storage_keys, target = await self._storage_keys(tx, key)
            fact = {"key": key, "value": value, "reason": reason}
            tx.write(self._agent_id, target, fact, ttl=ttl_seconds)
            for storage_key in storage_keys:
                if storage_key != target:
                    tx.delete(self._agent_id, storage_key)
            return tx

        async with self._lock:
            tx = await self._client.transact(write, actor="mcp")
        return {"key": key, "change": tx.commit_ts}

    async def recall(
        self, query: str = "", prefix: str = "", at: int | str | None = None, limit: int = 20
    ) -> list[dict[str, Any]]:
        """Find the facts that best match a question or keywords. Without a query, list the newest.

        prefix: only keys with this prefix. at: read the memory as it was at an ISO 8601 time, a
        change number from history, or a label.
        """
        page = prefix, max(limit, 0), point(at)
        if query.strip():
            rows = await self._facts.best(query, *page)
        else:
            rows = await recall.newest(self._client, self._agent_id, *page)
        return list(map(_recalled, rows))

    async def forget(self, key: str, erase: bool = False, reason: str = "") -> dict[str, Any]:
        """Delete a fact, so that recall no longer finds it. The result says if history keeps it.

        erase=True permanently destroys the key, all its past values and their reasons, including
        in history; ask the user first. Backups are not affected.
        """
        erase = erase or self._erase_on_delete
        past_storage_keys = set()
        if erase:
            await finish_erasures(self._client, self._agent_id, actor="mcp")
            past_storage_keys = (await self._replay_fact(key, limit=0))[0]

        async def delete(tx: AsyncTransaction) -> AsyncTransaction:
            storage_keys, target = await self._storage_keys(tx, key)
            if not storage_keys and not past_storage_keys:
                raise NotFoundError(f"there is no fact {key!r} to delete; recall finds the keys")
            if reason and not erase:
                tx.write(self._agent_id, target, {"key": key, "reason": reason})
                storage_keys = list(dict.fromkeys([target, *storage_keys]))
            for storage_key in storage_keys:
                tx.delete(self._agent_id, storage_key)
            if erase:
                schedule_erasure(
                    tx, self._agent_id, keys=sorted({*storage_keys, *past_storage_keys})
                )
            return tx

        async with self._lock:
            change = (await self._client.transact(delete, actor="mcp")).commit_ts
        outcome = f"deleted; history keeps its values, and undoing {change} restores it"
        if erase:
            await finish_erasures(self._client, self._agent_id, actor="mcp")
            outcome = "erased, also from history; this cannot be undone; backups are not affected"
            if key in past_storage_keys:
                outcome += "; its key and earlier reasons remain, because they are commit metadata"
        return {"key": key, "change": change, "outcome": outcome}

    async def history(self, key: str = "", limit: int = 20) -> list[dict[str, Any]]:
        """Show what changed, when, by whom and why, newest first.

        With a key, show that fact's changes and values. Pass a `change` number to undo or recall.
        """
        # A replay verifies nothing. This has the agent's events verified: at once, if it is small.
        await self._client.list_keys(self._agent_id, limit=1)
        if key:
            return (await self._replay_fact(key, max(limit, 0)))[1][::-1]
        replay = self._client.replay(self._agent_id, last=limit, with_before=True)
        events = [event async for event in replay]
        return [
            _describe(event, event.operations) | {"facts": _changes(event)}
            for event in reversed(events)
        ]

    async def undo(self, change: int) -> dict[str, Any]:
        """Revert one change, restoring the values from before it.

        change: its number in history. Fails if one of its facts has changed since; undo the
        later change first.
        """
        async with self._lock:
            changed = await self._recreated_facts(change)
            try:
                if not changed:
                    undone_by = await self._client.revert(self._agent_id, change, actor="mcp")
                    return {"undone": change, "change": undone_by}
            except ConflictError as error:
                conflicts = {conflict.key for conflict in error.conflicts}
                operations = await self._operations(change)
                changed = {_name(item) or "a fact" for item in operations if item.key in conflicts}
        names = ", ".join(sorted(changed)) or "the memory"
        raise InvalidRequestError(
            f"nothing was undone: {names} changed since {change}; undo the later change first"
        )

    async def _storage_keys(self, tx: AsyncTransaction, key: str) -> tuple[list[str], str]:
        """Return the keys that currently store a fact, and the key for its next version."""
        find_keys = partial(self._facts.keys_of, [key])
        lookup = await look_up(tx, self._agent_id, [FACT_PREFIX], find_keys)
        storage_keys = [row.key for row in lookup.rows if _fact_key(row) == key]
        return storage_keys, next(
            filter(GENERATED_KEY.fullmatch, storage_keys), lookup.new_key(FACT_PREFIX)
        )

    async def _replay_fact(self, key: str, limit: int) -> tuple[set[str], list[dict[str, Any]]]:
        """Return the keys that ever stored a fact, and its last `limit` changes, oldest first."""
        storage_keys: set[str] = set()
        changes: deque[dict[str, Any]] = deque(maxlen=limit)
        async for event in self._client.replay(self._agent_id):
            storage_keys.update(item.key for item in event.operations if _fact_key(item) == key)
            operations = [item for item in event.operations if item.key in storage_keys]
            if operations:
                written = [fact["value"] for fact in map(_fact, operations) if "value" in fact]
                state = {"value": written[-1] if written else None, "deleted": not written}
                changes.append(_describe(event, operations) | state)
        return storage_keys, list(changes)

    async def _operations(self, change: int) -> list[Operation]:
        replay = self._client.replay(self._agent_id, change, change, with_before=True)
        return [operation async for event in replay for operation in event.operations]

    async def _recreated_facts(self, change: int) -> set[str]:
        """Return the facts that a change deleted and a later one stored under another id."""
        operations = await self._operations(change)
        keys = {operation.key for operation in operations}
        deleted = {_fact_key(item.before) for item in operations if item.before}
        rows = await self._client.scan_prefix(self._agent_id, "")
        stored = {fact["key"] for row in rows if row.key not in keys and (fact := _fact(row))}
        return stored & deleted


def _fact(version: StateResult | Operation) -> dict[str, Any]:
    """Decode one version of a key into its fact's key, value and reason, or {} if it has none."""
    check_layout(version.key, version.attachment)
    fields = version.to_dict()
    if not version.key or version.erased or version.trimmed or fields.get("deleted"):
        return {}
    if GENERATED_KEY.fullmatch(version.key) and fields.get("exists") is False:
        return {}
    return fact_in(version.key, fields["value"])


def _recalled(row: StateResult) -> dict[str, Any]:
    fields = row.to_dict()
    fields |= fact_in(row.key, fields["value"])
    return {"key": fields["key"], "value": fields["value"], "when": fields["committed_at"]}


def _fact_key(version: StateResult | Operation) -> str | None:
    return _fact(version).get("key")


def _name(operation: Operation) -> str:
    """Return the model's name for what an operation changed; "" if it was erased or trimmed."""
    for version in (operation, operation.before or operation):
        match version.value:
            case {"name": str(name), "entityType": _} if version.key.startswith("entity/"):
                return name
            case {"from": source, "relationType": kind, "to": target} if version.key.startswith(
                "relation/"
            ):
                return f"{source} {kind} {target}"
        if fact := _fact(version):
            return str(fact["key"])
    return ""


def _changes(event: ReplayEvent) -> list[dict[str, Any]]:
    """Summarize an event. Raw keys are omitted, because plain ones may contain user data."""
    system_changes = [
        {"system_change": item.system_change.kind}
        for item in event.operations
        if item.system_change is not None
    ]
    last = {item.key: item for item in event.operations if item.system_change is None}
    deleted: dict[str, bool] = {}
    for operation in last.values():
        if name := _name(operation):
            deleted[name] = operation.deleted and deleted.get(name, True)
    return system_changes + [{"key": name, "deleted": value} for name, value in deleted.items()]


def point(at: int | str | None) -> int | str | datetime | None:
    """Parse a point in history. A time without a time zone is taken as UTC."""
    if at is None or isinstance(at, int) or at.isdecimal():
        return None if at is None else int(at)
    try:
        timestamp = datetime.fromisoformat(at)
    except ValueError:
        return at  # a label
    return timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)


def _describe(event: ReplayEvent, operations: Iterable[Operation]) -> dict[str, Any]:
    reasons = (_fact(operation).get("reason") for operation in operations)
    return {
        "change": event.commit_ts,
        "when": event.committed_at and event.committed_at.isoformat(),
        "by": event.metadata.actor,
        **({"login": event.login} if event.login else {}),
        "reason": event.metadata.reason or next(filter(None, reasons), ""),
    }
