"""Deletes idle conversations from the agent that a store's conversations share.

The record goes first, on the condition that it is unchanged. From then on nothing can continue or
fork the conversation, so the messages that no remaining one uses can go too. The record's delete
carries a run id, by which a later call finds the messages that an interrupted one left.
"""

from bisect import bisect_left
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.content import as_dict, as_text
from statehouse.conversations.sessions import read_value
from statehouse.errors import NotFoundError
from statehouse.integrations._base.batching import batches
from statehouse.integrations.pydantic_ai.history import Keys, StoreHistory
from statehouse.integrations.pydantic_ai.layout import (
    PYDANTIC_RECORDS,
    entry_key,
    pydantic_record_key,
)


async def forks_by_source(client: Client, agent_id: str) -> dict[str, list[str]]:
    """Return the ids of the conversations that were forked from each one."""
    forks: dict[str, list[str]] = {}
    rows: list[Any] = await resolved(client.scan_prefix(agent_id, PYDANTIC_RECORDS))
    for record in (as_dict(read_value(row)) for row in rows):
        if source := as_text(record.get("forked_from")):
            forks.setdefault(source, []).append(as_text(record.get("conversation_id")))
    return forks


async def delete_record(
    client: Client, agent_id: str, conversation_id: str, since: int, **metadata: Any
) -> None:
    """Delete a conversation's record. Raises ConflictError if it changed after commit `since`."""
    tx = client.begin_transaction(**metadata)
    tx.delete(agent_id, pydantic_record_key(conversation_id), if_unchanged_since=since)
    await resolved(tx.commit())


async def delete_messages(
    client: Client, agent_id: str, *, erase: bool, run_id: str, **metadata: Any
) -> AsyncIterator[dict[str, Any]]:
    """Delete or erase the unshared messages of the conversations that this run id deleted.

    Yields the arguments of each erasure once it has committed.
    """
    deleted_at = {
        item.key: event.commit_ts
        async for event in each(client.replay(agent_id, run_id=run_id, prefix=PYDANTIC_RECORDS))
        for item in event.operations
        if item.deleted
    }
    if not deleted_at:
        return
    history = await StoreHistory.read(client, agent_id)
    at = history.source.commit_ts
    await history.read_lines()
    records = set(await resolved(client.list_keys(agent_id, prefix=PYDANTIC_RECORDS, at=at)))
    lines = sorted(await resolved(client.list_keys(agent_id, prefix="line/", at=at)))
    gone = {name for name in history.conversations if pydantic_record_key(name) not in records}
    for name in sorted(gone):
        if deleted_at.get(pydantic_record_key(name), 0) < history.conversations[name].commit_ts:
            continue
        for keys in history.keys_of(name, gone):
            start = keys.key or keys.prefix
            index = bisect_left(lines, start)
            if index < len(lines) and lines[index].startswith(start):
                await _delete(client, agent_id, keys, metadata)
            if erase:
                # A new conversation may have the same id by now.
                scope = {"agent_id": agent_id, **keys._asdict(), "before": at + 1}
                with suppress(NotFoundError):
                    await resolved(client.erase(**scope, timeout=0, **metadata))
                    yield scope


async def _delete(client: Client, agent_id: str, keys: Keys, metadata: dict[str, Any]) -> None:
    """Delete messages with their locations. The first of a line goes last: it names its parent."""
    rows: list[Any] = await resolved(
        client.scan_prefix(agent_id, keys.key or keys.prefix, reverse=True)
    )
    for batch in batches(rows, lambda row: 2 * len(row.key), operations=2):
        tx = client.begin_transaction(**metadata)
        for row in batch:
            tx.delete(agent_id, row.key)
            if entry_id := as_text(as_dict(read_value(row)).get("id")):
                tx.delete(agent_id, entry_key(entry_id))
        await resolved(tx.commit())
