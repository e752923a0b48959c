"""Deletes threads, or some checkpoints of a thread, and erases them if asked to."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from statehouse import ConflictError, NotFoundError, StaleOwnerError, StatehouseError
from statehouse.integrations.batching import OPERATIONS_MAX
from statehouse.integrations.deletion import remove_if_empty
from statehouse.integrations.langgraph.erasing import check_no_copies, copies_of, erase_deleted
from statehouse.integrations.langgraph.reading import ancestors
from statehouse.integrations.langgraph.records import (
    CHANNELS,
    CHECKPOINTS,
    NEWEST,
    THREAD_KEYS,
    WRITES,
    Place,
    delta_channels,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from statehouse.integrations.clients import Plan
    from statehouse.integrations.langgraph.records import Codec

    Begin = Callable[..., Any]


def delete_thread(client: Any, begin: Begin, thread: str) -> Plan[None]:
    """Deletes the saver's keys, and removes the agent if it has no others."""
    while True:
        tx = begin(client, thread, reason="thread deleted")
        first = yield tx.list_keys(thread, limit=1)
        last = yield tx.list_keys(thread, limit=1, reverse=True)
        if not all(key.startswith(THREAD_KEYS) for key in first + last):
            return (yield from delete_thread_keys(client, begin, thread))
        if not first and not (yield from _is_emptied_thread(client, thread)):
            return None
        tx.remove_agent(thread)
        with suppress(ConflictError):
            yield tx.commit()
            return None


def _is_emptied_thread(client: Any, agent_id: str) -> Plan[bool]:
    """Whether an agent without keys exists, and was a thread until its checkpoints were deleted."""
    if (yield client.list_agents(prefix=agent_id, limit=1)) != [agent_id]:
        return False
    versions = client.history(agent_id, Place(agent_id, "").newest, reverse=True, limit=1)
    return bool((yield versions))


def delete_thread_keys(client: Any, begin: Begin, thread: str) -> Plan[None]:
    """Deletes the saver's keys, and leaves the agent."""
    keys = yield client.list_keys(thread, prefix=THREAD_KEYS, reverse=True)
    # Children go before their parents and values last, so an interruption leaves whole checkpoints.
    keys.sort(key=lambda key: (not key.startswith(NEWEST), not key.startswith(CHECKPOINTS)))
    yield from _delete_keys(client, begin, thread, keys, "thread deleted")


def erase_thread(client: Any, thread: str) -> Plan[None]:
    """Erases the saver's keys in a deleted thread and its copies, and removes emptied copies."""
    metadata = {"actor": "langgraph", "reason": "thread deleted"}
    try:
        erased = yield client.erase(thread, prefix=THREAD_KEYS, forks=True, timeout=0, **metadata)
    except NotFoundError:
        return
    for copy in sorted((yield from copies_of(client, thread))):
        with suppress(StaleOwnerError):
            yield from remove_if_empty(client, copy, **metadata)
    if skipped := [copy.agent for copy in erased.remaining if copy.relation == "fork"]:
        raise StatehouseError(
            f"thread {thread!r} was erased, but its copies {skipped} were not: an unrelated thread"
            " had the same id, or you may not erase them. Check them, and delete them yourself"
        )


def delete_for_runs(
    client: Any, codec: Codec, begin: Begin, run_ids: Iterable[str], erase: bool = False
) -> Plan[None]:
    """Deletes the checkpoints that these runs put, in all threads, but what later ones build on."""
    # Without a name, a replay tells of all runs.
    for run_id in filter(None, map(str, run_ids)):
        keys: dict[str, set[str]] = {}
        for event in (yield client.replay(run_id=run_id, prefix=CHECKPOINTS)):
            for operation in event.operations:
                if operation.mark is None:
                    keys.setdefault(operation.agent_id, set()).add(operation.key)
        for thread, put in keys.items():
            # This proves the thread's events, too, which told of the run.
            there = yield client.scan_prefix(thread, CHECKPOINTS)
            doomed = put.intersection(record.key for record in there)
            kept = set[str]()
            for record in there:
                place, _ = Place.of_checkpoint(thread, record.key)
                parent = place.checkpoint(record.value["parent"] or "-")
                if parent in doomed and record.key not in doomed:
                    kept |= yield from _origins(client, codec, place, record)
            if erase:
                yield from check_no_copies(client, thread)
            yield from _delete(client, begin, thread, doomed - kept, f"run {run_id}")
            if erase:
                yield from erase_deleted(client, codec, begin, thread)


def prune(client: Any, codec: Codec, begin: Begin, thread: str, erase: bool) -> Plan[None]:
    """Deletes all checkpoints of a thread but the newest of each graph, and what that builds on."""
    keys = yield client.list_keys(thread, prefix=CHECKPOINTS)
    # In order, so the newest of each place is the last that is put here.
    newest = {Place.of_checkpoint(thread, key)[0]: key for key in keys}
    kept = set(newest.values())
    for place, key in newest.items():
        record = yield client.get_state(thread, key)
        kept |= yield from _origins(client, codec, place, record)
    if erase:
        yield from check_no_copies(client, thread)
    yield from _delete(client, begin, thread, set(keys) - kept, "pruning")
    if erase:
        yield from erase_deleted(client, codec, begin, thread)


def _origins(client: Any, codec: Codec, place: Place, record: Any) -> Plan[set[str]]:
    """The checkpoints that LangGraph needs besides this one to rebuild each `DeltaChannel`.

    It repeats the writes since the last ancestor that holds a value of the channel.
    """
    channels = delta_channels(codec.metadata(record.value["metadata"]))
    origins = yield from ancestors(client, codec, place, record, channels)
    return {row.key for row in origins.records}


def _delete(client: Any, begin: Begin, thread: str, checkpoints: set[str], why: str) -> Plan[None]:
    """Deletes checkpoints, their pending writes, and the channels that no later one goes on."""
    if not checkpoints:
        return
    # Writes go first: what is broken off goes on from the checkpoints that are left.
    doomed = []
    for newest in (yield client.scan_prefix(thread, NEWEST)):
        ns = newest.key.removeprefix(NEWEST)
        if f"{CHECKPOINTS}{ns}/{newest.value}" in checkpoints:
            yield from _delete_channels(client, begin, thread, newest, f"{CHANNELS}{ns}/")
    for key in (yield client.list_keys(thread, prefix=WRITES)):
        ns, checkpoint_id = key.removeprefix(WRITES).split("/")[:2]
        if f"{CHECKPOINTS}{ns}/{checkpoint_id}" in checkpoints:
            doomed.append(key)
    doomed += sorted(checkpoints)
    yield from _delete_keys(client, begin, thread, doomed, f"deleted by {why}")


def _delete_keys(
    client: Any, begin: Begin, thread: str, keys: list[str], reason: str
) -> Plan[None]:
    for start in range(0, len(keys), OPERATIONS_MAX):
        tx = begin(client, thread, reason=reason)
        for key in keys[start : start + OPERATIONS_MAX]:
            tx.delete(thread, key)
        yield tx.commit()


def _delete_channels(
    client: Any, begin: Begin, thread: str, newest: Any, channels: str
) -> Plan[None]:
    """Deletes the channels as the newest checkpoint left them, until somebody continues the thread.

    Older checkpoints are read as of their commits. Whoever continues writes all channels.
    """
    keys = yield client.list_keys(thread, prefix=channels)
    for start in range(0, len(keys) or 1, OPERATIONS_MAX):
        tx = begin(client, thread, reason="the newest checkpoint is deleted")
        if start == 0:
            tx.delete(thread, newest.key, if_version=newest.version)
        else:
            tx.require(thread, newest.key, version=newest.version + 1)
        for key in keys[start : start + OPERATIONS_MAX]:
            tx.delete(thread, key)
        try:
            yield tx.commit()
        except ConflictError:
            return
