"""Finds the pending writes and subgraph calls that belong to no stored checkpoint.

LangGraph commits in the background, so a run goes on for a while after its checkpoint was rejected,
as happens if it loads a thread just before a rollback. What its tasks store then is *orphaned*: no
later run can see it. Only their own run's deletion may delete orphans, because the checkpoint of a
run that is in progress may still be on its way.
"""

from collections.abc import Iterable
from typing import Any

from statehouse import AsyncStatehouse
from statehouse._toolkit.batching import batches
from statehouse.integrations.langgraph._format.layout import GraphKeys, checkpoint_key_of
from statehouse.integrations.langgraph._saver.records import Codec


async def existing(client: AsyncStatehouse, thread: str, keys: Iterable[str]) -> set[str]:
    """Return those of a thread's keys that have a value."""
    found = set[str]()
    for batch in batches(keys, len):
        rows = await client.get_many(thread, batch, preview_bytes=0)
        found.update(key for key, row in rows.items() if row.exists)
    return found


async def orphans_among(
    client: AsyncStatehouse, codec: Codec, thread: str, stored_keys: set[str]
) -> set[str]:
    """Return the orphans among the keys of stored checkpoints and pending writes."""
    checkpoints = {checkpoint_key_of(key) for key in stored_keys}
    # A checkpoint of the root graph has no caller, so its value is not needed.
    of_root = {key for key in checkpoints if key.startswith(GraphKeys(thread, "").checkpoints)}
    missing, callers = of_root - await existing(client, thread, of_root), dict[str, str]()
    for batch in batches(checkpoints - of_root, len):
        for key, record in (await client.get_many(thread, batch)).items():
            if not record.exists:
                missing.add(key)
            elif caller := caller_of(codec, thread, record):
                callers[key] = caller
    stored_callers = await existing(client, thread, set(callers.values()))
    missing.update(key for key, caller in callers.items() if caller not in stored_callers)
    return {key for key in stored_keys if checkpoint_key_of(key) in missing}


def caller_of(codec: Codec, thread: str, record: Any) -> str | None:
    """Return the key of the root checkpoint that a subgraph call's checkpoint started from.

    Returns None for a checkpoint of the root graph, or of a subgraph that has its own memory.
    """
    graph, _ = GraphKeys.of_checkpoint(thread, record.key)
    # A per-call subgraph has a task id in its namespace. One with its own memory does not.
    if ":" not in graph.named(record.value.get("names")).ns:
        return None
    caller = (codec.metadata(record.value["metadata"]).get("parents") or {}).get("")
    return GraphKeys(thread, "").checkpoint(caller) if caller else None
