"""Erases what deleted checkpoints left in a thread's history, and keeps the other checkpoints.

Checkpoints share the chunks of their channels, and an erasure selects versions by age, not
individually. So, like a copying garbage collector, this rewrites everything that is still needed,
byte for byte, and then erases all that is older. Every intermediate state reads correctly, the
thread may run concurrently, and an interrupted call is safe to retry.

The new commits become the thread's steps, and a fork from one inherits only what precedes it. So
they keep the order of a run: the attributes, then each checkpoint followed by its pending writes.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, InvalidRequestError, NotFoundError
from statehouse._shared.erasure_export import AFTER_REWRITE
from statehouse._values.names import name_or_segment
from statehouse.errors import LostValueError, TooLargeError, TrimmedError
from statehouse.integrations._base.batching import batches, to_bytes
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.deletion import erase_values
from statehouse.integrations.langgraph._format.chunks import split
from statehouse.integrations.langgraph._format.layout import (
    CHANNELS,
    CHECKPOINTS,
    NEWEST,
    THREAD_KEYS,
    TRANSCRIPTS,
    WRITES,
    GraphKeys,
    Serialized,
)
from statehouse.integrations.langgraph._saver import transcripts, writer
from statehouse.integrations.langgraph._saver.reader import load_channel, read_channels, read_chunks
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec
from statehouse.integrations.langgraph._saver.retagging import retag
from statehouse.integrations.langgraph._saver.writer import GraphState
from statehouse.limits import UPLOAD_BYTES_MAX
from statehouse.models.attributes import ATTRIBUTES_KEY

Begin = Callable[..., AsyncTransaction]

_METADATA: Final[dict[str, Any]] = {"actor": "langgraph", "reason": AFTER_REWRITE}


async def copies_of(client: AsyncStatehouse, thread: str) -> set[str]:
    """Return the agents that descend from a thread or from a deleted one with its id."""
    try:
        preview = await client.erase(thread, everything=True, forks=True, remove=True, dry_run=True)
    except NotFoundError:
        return set()
    copies = {fork.agent for fork in preview.forks}
    copies |= {copy.agent for copy in preview.remaining if copy.relation == "fork"}
    # The dry run omits a copy that has no writes and reuses the name of an unrelated agent.
    return copies | {fork.agent_id for fork in (await client.lineage(thread)).forks}


async def live_copy_of(client: AsyncStatehouse, thread: str) -> str | None:
    """Return a copy of a thread that still reads its history, or None if there is none."""
    for copy in sorted(await copies_of(client, thread)):
        if await client.list_keys(copy, prefix=CHECKPOINTS, limit=1):
            return copy
    return None


async def check_no_copies(client: AsyncStatehouse, thread: str) -> None:
    """Reject a thread with live copies, which still read the history that would be erased."""
    if copy := await live_copy_of(client, thread):
        raise InvalidRequestError(
            f"thread {copy!r} is a copy of {thread!r} and would lose its checkpoints, so"
            f" nothing of {thread!r} was deleted. Delete the copy first, or delete the whole"
            " thread, which also erases its copies"
        )


async def erase_deleted(client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str) -> None:
    """Erase every value of the saver that no live checkpoint of the thread needs."""
    start = (await client.get_state(thread, NEWEST)).served_at
    begin = partial(begin, client, thread, reason=AFTER_REWRITE)
    retagged_at = await retag(client, codec, begin, thread, before_erasure=True)
    # A writer that finds the `NEWEST` key deleted no longer trusts the chunks that it knows.
    for keys in batches((await client.list_keys(thread, prefix=NEWEST)), len):
        tx = begin()
        for key in keys:
            tx.delete(thread, key)
        await tx.commit()
    await retry_conflicts(client, partial(_rewrite_rows, client, codec, begin, thread, start))
    await _rewrite_steps(client, codec, begin, thread, start)
    await retry_conflicts(client, partial(_erase_unless_copied, client, thread, start))
    await erase_values(client, thread, keys=[ATTRIBUTES_KEY], before=retagged_at, **_METADATA)


async def _erase_unless_copied(client: AsyncStatehouse, thread: str, before: int) -> None:
    """Erase the values from before the rewrite. A copy that was made during it still needs them."""
    since = (await client.get_state(thread, NEWEST)).served_at
    if copy := await live_copy_of(client, thread):
        raise InvalidRequestError(
            f"the checkpoints of thread {thread!r} were deleted, but not erased from its history,"
            f" because it was copied to {copy!r} meanwhile. Both threads are intact. To erase"
            " them, delete the copy and repeat this call"
        )
    with suppress(NotFoundError):
        await client.erase(
            thread,
            prefix=THREAD_KEYS,
            before=before,
            if_unchanged_since=since,
            timeout=0,
            **_METADATA,
        )


async def _rewrite_rows(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str, start: int
) -> None:
    """Rewrite the reachable transcript entries from before `start`, and delete such chunks."""
    transcript_rows = await client.scan_prefix(thread, TRANSCRIPTS)
    unreachable = await _unreachable_entries(client, codec, thread, transcript_rows)
    rows = [row for row in transcript_rows if row.key not in unreachable]
    # Delete the chunks, so that a large checkpoint in flight cannot commit on top of old ones.
    rows += await client.scan_prefix(thread, CHANNELS)
    await _replace_rows(begin, thread, rows, start)


async def _rewrite_steps(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str, start: int
) -> None:
    """Rewrite all checkpoints, and the pending writes from before `start`."""

    async def rewrite_writes(prefix: str) -> None:
        await _replace_rows(begin, thread, await client.scan_prefix(thread, prefix), start)

    write_keys = await client.list_keys(thread, prefix=WRITES)
    write_prefixes = {f"{key.rsplit('/', 2)[0]}/" for key in write_keys}
    state: dict[GraphKeys, GraphState | None] = {}
    for key in await client.list_keys(thread, prefix=CHECKPOINTS):
        graph, checkpoint_id = GraphKeys.of_checkpoint(thread, key)
        state[graph] = await _rewrite_checkpoint(client, codec, begin, graph, key, state.get(graph))
        if (prefix := graph.writes(checkpoint_id)) in write_prefixes:
            write_prefixes.remove(prefix)
            await retry_conflicts(client, partial(rewrite_writes, prefix))
    # LangGraph commits in the background, so a task's writes may precede their checkpoint.
    for prefix in sorted(write_prefixes):
        await retry_conflicts(client, partial(rewrite_writes, prefix))


async def _replace_rows(begin: Begin, thread: str, rows: list[Any], start: int) -> None:
    """Of the rows from before `start`, delete the chunks and write the others again."""
    old = sorted((row for row in rows if row.commit_ts < start), key=lambda row: row.commit_ts)
    for batch in batches(old, _size_bytes, operations=2):
        tx = begin()
        # A run may have continued since, and expect to reuse these chunks in its next checkpoint.
        for key in sorted({_newest_of(row.key) for row in batch if row.key.startswith(CHANNELS)}):
            tx.delete(thread, key)
        for row in batch:
            if row.key.startswith(CHANNELS):
                tx.delete(thread, row.key, if_unchanged_since=row.served_at)
            else:
                tx.write(thread, row.key, row.value, if_unchanged_since=row.served_at)
        await tx.commit()


def _newest_of(chunk_key: str) -> str:
    """Return `GraphKeys.newest` of the graph that a chunk belongs to."""
    return NEWEST + chunk_key.removeprefix(CHANNELS).partition("/")[0]


def _size_bytes(row: Any) -> int:
    return len(row.key) + len(to_bytes(row.value))


async def _unreachable_entries(
    client: AsyncStatehouse, codec: Codec, thread: str, transcript_rows: list[Any]
) -> set[str]:
    unreachable: set[str] = set()
    namespaces = (
        name_or_segment(row.key.removeprefix(TRANSCRIPTS).partition("/")[0])
        for row in transcript_rows
    )
    for ns, _ in groupby(namespaces):
        graph, refs = GraphKeys(thread, ns), []
        for record in await client.scan_prefix(thread, graph.checkpoints):
            values = await _readable_values(client, codec, graph, record)
            refs += transcripts.pointers(values.values())
        unreachable |= transcripts.unreachable_entries(graph, refs, transcript_rows)
    return unreachable


async def _rewrite_checkpoint(
    client: AsyncStatehouse,
    metadata_codec: Codec,
    begin: Begin,
    graph: GraphKeys,
    key: str,
    state: GraphState | None,
) -> GraphState | None:
    """Commit a checkpoint again, unless it was deleted, and return the graph's new state."""
    codec = RawCodec()
    # After a conflict the state is out of date, so only the first attempt uses it.
    unused_state = [state]

    async def attempt() -> GraphState | None:
        known = unused_state.pop() if unused_state else None
        record: Any = await client.get_state(graph.thread, key)
        if not record.exists:
            return known
        content = dict(record.value)
        stored, parent_id = content.pop("values"), content.pop("parent")
        metadata = content.pop("metadata")
        values = await _readable_values(client, codec, graph, record)
        lost = tuple(name for name in stored if name not in values)
        content["channel_values"] = values
        decoded = metadata_codec.metadata(metadata)
        checkpoint = writer.Checkpoint(content, metadata, parent_id, values, lost, decoded)
        begin_guarded = partial(_begin_unchanged, begin, graph.thread, record)
        write = writer.CheckpointWrite(client, codec, graph, checkpoint, begin_guarded, known)
        with suppress(TooLargeError):
            return (await writer.put(write))[1]
        await _store_ahead(begin_guarded, graph, values)
        return (await writer.put(replace(write, state=None)))[1]

    return await retry_conflicts(client, attempt)


async def _store_ahead(
    begin: writer.BeginWithResults, graph: GraphKeys, values: dict[str, Serialized]
) -> None:
    """Store values that have outgrown one transaction in several, for their checkpoint to reuse."""
    chunks: list[tuple[str, bytes]] = []
    for name, value in values.items():
        layout, parts = split(*value, None)
        chunks += zip(layout.keys(graph.channel(name)), parts.values(), strict=True)
    for batch in batches(chunks, lambda chunk: len(chunk[1]), bytes_max=UPLOAD_BYTES_MAX):
        tx, _ = begin()
        tx.delete(graph.thread, graph.newest)
        for key, data in batch:
            tx.write(graph.thread, key, data)
        await tx.commit()


def _begin_unchanged(
    begin: Begin, thread: str, record: Any
) -> tuple[AsyncTransaction, dict[str, bytes]]:
    tx = begin()
    tx.require(thread, record.key, unchanged_since=record.served_at)
    return tx, {}


async def _readable_values(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> dict[str, Any]:
    """Load a checkpoint's channel values, skipping those that were erased or trimmed."""
    with suppress(LostValueError, TrimmedError):
        (rows,), _ = await read_chunks(client, [(graph, record)])
        return read_channels(codec, graph, record, rows)
    values = {}
    for name in record.value["values"]:
        with suppress(LostValueError):
            values[name] = await load_channel(client, codec, graph, record, name)
    return values
