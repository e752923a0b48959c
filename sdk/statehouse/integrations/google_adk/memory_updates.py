"""Decides whether an event that is added again changes its memory.

The event wins, unless an operator has corrected, deleted or erased the memory. The key's history
shows that. A loaded dump has no history, so there a checksum does. It is in the attachment, which
a correction drops: in the value, it would stay, and give away a PIN that an operator has removed.
"""

import json
import zlib
from contextlib import aclosing
from datetime import datetime
from typing import Any, Final

from statehouse import AsyncStatehouse, StateResult
from statehouse._values.embedding import Attached, Embedding, fields_of, pack
from statehouse.conversations._formats.content import as_dict

ACTOR: Final = "google-adk"
"""Marks the service's own commits. An erasure keeps it."""
_EVENT_FIELDS: Final = ("content", "author", "timestamp")
_CHECKSUM: Final = "adk_checksum"


def as_uncorrected(value: Any, embedding: Embedding | None) -> Attached:
    """Return what the service stores for a memory."""
    return Attached(value, pack({_CHECKSUM: _checksum(value)}, embedding))


def _checksum(value: Any) -> int:
    fields = [as_dict(value).get(name) for name in _EVENT_FIELDS]
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())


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
    origin, has_replaced = None, False
    history = client.history(agent_id, row.key, end_ts=row.commit_ts, reverse=True)
    async with aclosing(history):
        async for version in history:
            if origin is not None and not origin.attached and version.value != origin.value:
                has_replaced = version.exists
                break
            if version.trimmed:
                # Retention has taken that commit. It was no correction if it created the memory.
                return origin is None or origin.version > 2
            origin = version
    if origin is not None and origin.metadata.actor == ACTOR:
        return False
    # To restore an earlier memory over a later one is a correction too.
    return has_replaced or not _has_checksum(row)


def _has_checksum(row: StateResult) -> bool:
    checksum = (fields_of(row.attachment) or {}).get(_CHECKSUM)
    return checksum is not None and checksum == _checksum(row.value)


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
