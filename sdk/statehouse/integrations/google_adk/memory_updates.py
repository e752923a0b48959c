"""Decides whether an event that is added again changes its memory.

The event wins, unless an operator has corrected, deleted or erased the memory. The key's history
shows that. A digest in the memory would too, but would give away an erased PIN.
"""

from contextlib import aclosing
from datetime import datetime
from typing import Any, Final

from statehouse import AsyncStatehouse, StateResult
from statehouse.conversations._formats.content import as_dict

ACTOR: Final = "google-adk"
"""Marks the service's own commits. An erasure keeps it."""
_EVENT_FIELDS: Final = ("content", "author", "timestamp")


async def needs_update(
    client: AsyncStatehouse, agent_id: str, row: StateResult, entry: dict[str, Any]
) -> bool:
    """Return whether the entry of an event is to replace a key's current record."""
    if not row.exists:
        return not (row.version and await _stays_deleted(client, agent_id, row, entry))
    stored = as_dict(row.value)
    is_changed = any(stored.get(name) != entry[name] for name in _EVENT_FIELDS)
    return is_changed and not await _is_corrected(client, agent_id, row)


async def _is_corrected(client: AsyncStatehouse, agent_id: str, row: StateResult) -> bool:
    """Look at the commit that first wrote the current value, since a backfill writes it again."""
    origin = None
    history = client.history(agent_id, row.key, end_ts=row.commit_ts, reverse=True)
    async with aclosing(history):
        async for version in history:
            if origin is not None and not origin.attached and version.value != origin.value:
                break
            if version.trimmed:
                # Retention has taken that commit. It was no correction if it created the memory.
                return origin is None or origin.version > 2
            origin = version
    return origin is None or origin.metadata.actor != ACTOR


async def _stays_deleted(
    client: AsyncStatehouse, agent_id: str, row: StateResult, entry: dict[str, Any]
) -> bool:
    history = client.history(agent_id, row.key, reverse=True, limit=2)
    versions = [version async for version in history]
    # Once an agent has been removed, all its keys read as deleted, and history has no tombstones.
    if not versions or versions[0].exists:
        return False
    last, previous = versions[0], versions[-1]
    if not last.erased and last.metadata.actor == ACTOR:
        return False  # A rewind, which a rollback of the session can undo.
    # An application may give new events an old id, such as "profile".
    is_later = datetime.fromisoformat(entry["timestamp"]) > last.committed_at
    return not is_later or as_dict(previous.value).get("content") == entry["content"]
