"""Deletes threads or individual checkpoints, and optionally erases them from history."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from statehouse import (
    AlreadyCommittedError,
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    NotFoundError,
    StaleOwnerError,
    StatehouseError,
)
from statehouse.conversations.model import THREAD_DELETED
from statehouse.integrations._base.batching import OPERATIONS_MAX
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.deletion import remove_if_empty
from statehouse.integrations.langgraph._format.layout import (
    CHANNELS,
    CHECKPOINTS,
    LATEST_LABELS,
    NEWEST,
    REQUESTS,
    THREAD_KEYS,
    WRITES,
    GraphKeys,
    delta_channels,
)
from statehouse.integrations.langgraph._saver.current import label_latest
from statehouse.integrations.langgraph._saver.erasure import (
    check_no_copies,
    copies_of,
    erase_deleted,
)
from statehouse.integrations.langgraph._saver.reader import ancestors
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec
from statehouse.integrations.langgraph._saver.retagging import retag
from statehouse.models.attributes import ATTRIBUTES_KEY

Begin = Callable[..., AsyncTransaction]


async def delete_thread(client: AsyncStatehouse, begin: Begin, thread: str) -> None:
    """Delete the saver's keys, and remove the agent if it has no others."""

    async def attempt() -> None:
        tx = begin(client, thread, reason=THREAD_DELETED)
        tx._mark_step("remove", thread)  # noqa: SLF001  # a gateway's repeat must find this commit
        first = await tx.list_keys(thread, limit=1)
        last = await tx.list_keys(thread, limit=1, reverse=True)
        if not all(key.startswith(THREAD_KEYS) for key in first + last):
            await delete_thread_keys(client, begin, thread)
            # That takes any number of commits, so an empty one tells a repeat that it is done.
            done = client.begin_transaction(actor="langgraph", reason=THREAD_DELETED)
            if done._mark_step("remove", thread):  # noqa: SLF001  # the same step as above
                await done.commit()
        elif first or await _is_emptied_thread(client, thread):
            tx.remove_agent(thread)
            await tx.commit()

    with suppress(AlreadyCommittedError):
        await retry_conflicts(client, attempt)


async def _is_emptied_thread(client: AsyncStatehouse, agent_id: str) -> bool:
    """Return whether an empty agent exists and used to be a thread."""
    if (await client.list_agents(prefix=agent_id, limit=1)) != [agent_id]:
        return False
    versions = client.history(agent_id, GraphKeys(agent_id, "").newest, reverse=True, limit=1)
    return bool([version async for version in versions if version.version])


async def delete_thread_keys(client: AsyncStatehouse, begin: Begin, thread: str) -> None:
    """Delete the saver's keys, but keep the agent."""
    keys = await client.list_keys(thread, prefix=THREAD_KEYS, reverse=True)
    # Delete children before parents, and values last: an interruption leaves intact checkpoints.
    keys.sort(key=lambda key: (not key.startswith(NEWEST), not key.startswith(CHECKPOINTS)))
    await _delete_keys(client, begin, thread, keys, THREAD_DELETED)
    for label in await client.labels.list(thread):
        if label.name.startswith(LATEST_LABELS):
            with suppress(NotFoundError):
                await client.labels.delete(thread, label.name, actor="langgraph")
    await retag(client, RawCodec(), partial(begin, client, thread, reason=THREAD_DELETED), thread)


async def erase_thread(client: AsyncStatehouse, thread: str) -> list[str]:
    """Erase the saver's keys in a deleted thread and its copies, and remove emptied copies.

    Returns the copies that still have values, for `check_copies_erased`.
    """
    metadata: dict[str, Any] = {"actor": "langgraph", "reason": THREAD_DELETED}
    try:
        erased = await client.erase(thread, prefix=THREAD_KEYS, forks=True, timeout=0, **metadata)
    except NotFoundError:
        return []
    with suppress(NotFoundError):
        await client.erase(
            thread, key=ATTRIBUTES_KEY, before=erased.commit_ts, forks=True, timeout=0, **metadata
        )
    for copy in sorted(await copies_of(client, thread)):
        with suppress(StaleOwnerError):
            await remove_if_empty(client, copy, **metadata)
    return [copy.agent for copy in erased.remaining if copy.relation == "fork"]


def check_copies_erased(remaining: Mapping[str, list[str]]) -> None:
    """Raise if a copy still has values, given the result of `erase_thread` for each thread."""
    problems = [
        f"thread {thread!r} was erased, but its copies {copies} were not"
        for thread, copies in remaining.items()
        if copies
    ]
    if problems:
        raise StatehouseError(
            f"{'; '.join(problems)}: they were written during this call, an unrelated thread had"
            " the same id, or you lack permission. Check them and delete them manually"
        )


async def delete_for_runs(
    client: AsyncStatehouse, codec: Codec, begin: Begin, run_ids: Iterable[str], erase: bool = False
) -> None:
    """Delete these runs' checkpoints in all threads, except those that later ones depend on."""
    # An empty run id would match all runs.
    for run_id in filter(None, map(str, run_ids)):
        keys: dict[str, set[str]] = {}
        async for event in client.replay(run_id=run_id, prefix=CHECKPOINTS):
            for operation in event.operations:
                if operation.system_change is None:
                    keys.setdefault(operation.agent_id, set()).add(operation.key)
        for thread, run_keys in keys.items():
            # This verified read also covers the thread's events, which the replay did not verify.
            records: list[Any] = await client.scan_prefix(thread, CHECKPOINTS)
            to_delete = run_keys.intersection(record.key for record in records)
            retained = set[str]()
            for record in records:
                graph, _ = GraphKeys.of_checkpoint(thread, record.key)
                parent = graph.checkpoint(record.value["parent"] or "-")
                if parent in to_delete and record.key not in to_delete:
                    retained |= await _dependencies(client, codec, graph, record)
            if erase:
                await check_no_copies(client, thread)
            to_delete -= retained
            await _delete(
                client, codec, begin, thread, to_delete, f"run {run_id}", keep_users=False
            )
            if erase:
                await erase_deleted(client, codec, begin, thread)


async def prune(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str, erase: bool
) -> None:
    """Delete all checkpoints except each graph's latest and those that it depends on.

    As in the PostgreSQL saver, a subgraph call is deleted with the checkpoint that it started from.
    """
    keys = dict.fromkeys(await client.list_keys(thread, prefix=CHECKPOINTS))
    # The keys are sorted, so each graph's latest checkpoint wins.
    newest = {GraphKeys.of_checkpoint(thread, key)[0]: key for key in keys}
    root, retained = GraphKeys(thread, ""), set[str]()
    for graph in sorted(newest, key=lambda graph: graph != root):
        record: Any = await client.get_state(thread, newest[graph])
        if not record.exists:
            continue
        # A per-call subgraph has a task id in its namespace. One with its own memory does not.
        is_subgraph_call = ":" in graph.named(record.value.get("names")).ns
        caller = (codec.metadata(record.value["metadata"]).get("parents") or {}).get("")
        # LangGraph commits in the background, so a running call's caller may not be stored yet.
        if (
            is_subgraph_call
            and caller
            and (key := root.checkpoint(caller)) in keys
            and key not in retained
        ):
            continue
        retained |= {record.key, *await _dependencies(client, codec, graph, record)}
    if erase:
        await check_no_copies(client, thread)
    await _delete(client, codec, begin, thread, set(keys) - retained, "pruning", keep_users=True)
    if erase:
        await erase_deleted(client, codec, begin, thread)


async def _dependencies(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> set[str]:
    """Return the other checkpoints that LangGraph needs to rebuild this one's delta channels.

    LangGraph replays the writes since the last ancestor that has a value for the channel.
    """
    channels = delta_channels(codec.metadata(record.value["metadata"]))
    walk = await ancestors(client, codec, graph, record, channels)
    return {row.key for row in walk.records}


async def _delete(
    client: AsyncStatehouse,
    codec: Codec,
    begin: Begin,
    thread: str,
    checkpoints: set[str],
    cause: str,
    *,
    keep_users: bool,
) -> None:
    """Delete checkpoints, their pending writes, and channels that no later checkpoint uses."""
    if not checkpoints:
        return
    # Recorded requests repeat the checkpoints' messages, and build on each other, so all go.
    to_delete = await client.list_keys(thread, prefix=REQUESTS)
    for newest in await client.scan_prefix(thread, NEWEST):
        ns = newest.key.removeprefix(NEWEST)
        if f"{CHECKPOINTS}{ns}/{newest.value}" in checkpoints:
            prefix = f"{CHECKPOINTS}{ns}/"
            remaining_at = await _label_remaining(client, begin, thread, prefix, checkpoints)
            await _delete_channels(client, begin, thread, newest, f"{CHANNELS}{ns}/", remaining_at)
    for key in await client.list_keys(thread, prefix=WRITES):
        ns, checkpoint_id = key.removeprefix(WRITES).split("/")[:2]
        if f"{CHECKPOINTS}{ns}/{checkpoint_id}" in checkpoints:
            to_delete.append(key)
    # Delete checkpoint records last: a retry finds the remaining work through them.
    to_delete += sorted(checkpoints)
    await _delete_keys(client, begin, thread, to_delete, f"deleted by {cause}")
    begin = partial(begin, client, thread, reason=f"deleted by {cause}")
    await retag(client, codec, begin, thread, keep_users=keep_users)


async def _label_remaining(
    client: AsyncStatehouse, begin: Begin, thread: str, prefix: str, deleted: set[str]
) -> int:
    """Keep retention from trimming the checkpoint that becomes a graph's latest.

    Returns its commit_ts, or 0 if no checkpoint remains.
    """
    if remaining := set(await client.list_keys(thread, prefix=prefix)) - deleted:
        record = await client.get_state(thread, max(remaining))
        graph, _ = GraphKeys.of_checkpoint(thread, record.key)
        tx = begin(client, thread, reason="an earlier checkpoint becomes the latest")
        await label_latest(tx, graph, record)
        return record.commit_ts
    return 0


async def _delete_keys(
    client: AsyncStatehouse, begin: Begin, thread: str, keys: list[str], reason: str
) -> None:
    for start in range(0, len(keys), OPERATIONS_MAX):
        tx = begin(client, thread, reason=reason)
        for key in keys[start : start + OPERATIONS_MAX]:
            tx.delete(thread, key)
        await tx.commit()


async def _delete_channels(
    client: AsyncStatehouse, begin: Begin, thread: str, newest: Any, channels: str, after: int
) -> None:
    """Delete the chunks written after a commit, stopping if another writer continues the thread.

    Older checkpoints read their channels from history. The chunks that stay let a thread continue
    whose values are too large to be stored again.
    """
    rows = await client.scan_prefix(thread, channels, preview_bytes=0)
    keys = [row.key for row in rows if row.commit_ts > after]
    since = newest.served_at
    for start in range(0, len(keys) or 1, OPERATIONS_MAX):
        tx = begin(client, thread, reason="the newest checkpoint is deleted")
        tx.require(thread, newest.key, unchanged_since=since)
        if start == 0:
            tx.delete(thread, newest.key)
        for key in keys[start : start + OPERATIONS_MAX]:
            tx.delete(thread, key)
        try:
            since = await tx.commit()
        except ConflictError:
            return
