"""Erases deleted threads and checkpoints from history, and keeps all others, also in copies.

Checkpoints share the chunks of their channels, and an erasure selects versions by age, not
individually. So, like a copying garbage collector, this rewrites everything that is still needed,
byte for byte, and then erases all that is older. Every intermediate state reads correctly, the
thread may run concurrently, and an interrupted call is safe to retry.

The new commits become the thread's steps, and a fork from one inherits only what precedes it. So
they keep the order of a run: the attributes, then each checkpoint followed by its pending writes.

A copy of the thread reads the same versions. So the same rewrite first *detaches* each copy, and
the erasure commits only if the thread has not been copied since. Nothing is erased in a copy.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    NotFoundError,
    StatehouseError,
)
from statehouse._shared.erasure_export import AFTER_REWRITE
from statehouse._values.names import name_or_segment
from statehouse.conversations.model import THREAD_DELETED
from statehouse.errors import IncompleteDeletionError, LostValueError, TooLargeError, TrimmedError
from statehouse.integrations._base.batching import batches, to_bytes
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.deletion import erase_values
from statehouse.integrations.langgraph._format.chunks import split
from statehouse.integrations.langgraph._format.layout import (
    CHANNELS,
    CHECKPOINTS,
    DETACHED,
    NEWEST,
    THREAD_KEYS,
    TRANSCRIPTS,
    WRITES,
    GraphKeys,
    Serialized,
)
from statehouse.integrations.langgraph._saver import transcripts, writer
from statehouse.integrations.langgraph._saver.copies import (
    Copy,
    examine,
    live_copies,
    warn_of_copies,
)
from statehouse.integrations.langgraph._saver.reader import load_channel, read_channels, read_chunks
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec
from statehouse.integrations.langgraph._saver.retagging import (
    hand_down_users,
    retag,
    store_attributes_again,
)
from statehouse.integrations.langgraph._saver.writer import GraphState
from statehouse.limits import UPLOAD_BYTES_MAX
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.retention import ErasureStatus

Begin = Callable[..., AsyncTransaction]

_METADATA: Final[dict[str, Any]] = {"actor": "langgraph", "reason": AFTER_REWRITE}


async def erase_thread(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str, deleted_at: int
) -> set[str]:
    """Erase the saver's keys in a deleted thread. A conversation that has begun since stays.

    Returns the thread's copies, for `warn_of_copies`.

    Raises:
        IncompleteDeletionError: A copy could not be detached.
    """
    outcome = f"thread {thread!r} was deleted"

    async def attempt() -> set[str]:
        since = await _now(client, thread)
        with _explaining_failure(outcome):
            copies = await _detach_copies(client, codec, begin, thread)
            await hand_down_users(client, partial(_begin_rewrite, begin, client), thread, copies)
            has_begun_again = bool(await client.list_keys(thread, prefix=CHECKPOINTS, limit=1))
            # The next conversation may be a copy too, and the erasure hides what that inherits.
            successor = await examine(client, thread, original=None) if has_begun_again else None
            if successor and not successor.is_detached:
                await _detach(client, codec, begin, successor)
        # In an earlier backup, the copies still need this thread's values. So AFTER_REWRITE makes a
        # restore name the thread for the operator to delete, instead of erasing it.
        metadata = _METADATA | {"reason": AFTER_REWRITE if copies else THREAD_DELETED}
        # Always erasing with `before` would be simpler. But such an erasure does not stop a run of
        # the ended conversation from storing memories; see `_base/fence.py`.
        before = deleted_at + 1 if has_begun_again else 0
        with suppress(NotFoundError):
            erased = await _erase_unless_changed(client, thread, before, since, metadata)
            before = before or erased.commit_ts
            await erase_values(client, thread, keys=[ATTRIBUTES_KEY], before=before, **metadata)
        return copies

    try:
        return await retry_conflicts(client, attempt)
    except ConflictError as error:
        raise _unfinished(outcome, "it or its copies kept changing") from error


async def erase_deleted(client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str) -> None:
    """Erase every value of the saver that no live checkpoint of the thread needs.

    Raises:
        IncompleteDeletionError: A copy could not be detached.
    """
    marker = await client.get_state(thread, DETACHED)
    start, begin_own = marker.served_at, partial(_begin_rewrite, begin, client, thread)
    retagged_at = await retag(client, codec, begin_own, thread, before_erasure=True)
    await _rewrite(client, codec, begin_own, thread, start)
    if marker.exists:  # The thread is itself a copy, and must not be detached again.
        await _mark_detached(begin_own, thread, start)

    async def attempt() -> set[str]:
        since = await _now(client, thread)
        with _explaining_failure(f"the checkpoints of thread {thread!r} were deleted"):
            copies = await _detach_copies(client, codec, begin, thread)
        with suppress(NotFoundError):
            await _erase_unless_changed(client, thread, start, since, _METADATA)
        return copies

    copies = await retry_conflicts(client, attempt)
    await erase_values(client, thread, keys=[ATTRIBUTES_KEY], before=retagged_at, **_METADATA)
    warn_of_copies(thread, copies)


async def _now(client: AsyncStatehouse, thread: str) -> int:
    return (await client.get_state(thread, NEWEST)).served_at


async def _erase_unless_changed(
    client: AsyncStatehouse, thread: str, before: int, since: int, metadata: dict[str, Any]
) -> ErasureStatus:
    """Erase the saver's keys. Raises ConflictError if the thread was written or copied since."""
    return await client.erase(
        thread, prefix=THREAD_KEYS, before=before, if_unchanged_since=since, timeout=0, **metadata
    )


# -- Detaching copies


async def _detach_copies(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str
) -> set[str]:
    """Make each copy of a thread store what it inherits, and return the copies.

    Raises:
        ConflictError: A copy was made or replaced meanwhile, and is not detached yet.
    """
    copies = await live_copies(client, thread)
    attached = [copy for copy in copies if not copy.is_detached]
    for copy in attached:
        await _detach(client, codec, begin, copy)
    if attached:
        # Until its last commit, a copy can pass on what it has inherited to a copy of its own.
        copies = await live_copies(client, thread)
        if not all(copy.is_detached for copy in copies):
            raise ConflictError(f"thread {thread!r} has a new copy")
    return {copy.thread for copy in copies}


async def _detach(client: AsyncStatehouse, codec: Codec, begin: Begin, copy: Copy) -> None:
    begin_own = partial(_begin_rewrite, begin, client, copy.thread)
    try:
        await store_attributes_again(client, begin_own, copy.thread)
        await _rewrite(client, codec, begin_own, copy.thread, copy.examined_at)
        await _mark_detached(begin_own, copy.thread, copy.examined_at)
    except StatehouseError as error:
        raise IncompleteDeletionError(
            f"its copy {copy.thread!r} could not store the values that it inherits ({error})"
        ) from error
    except Exception as error:  # A serializer may raise anything, as for a missing key.
        raise IncompleteDeletionError(
            f"its copy {copy.thread!r} could not be read ({error!r}); this saver may need the"
            " `serde` that wrote it"
        ) from error


async def _mark_detached(begin: Begin, thread: str, start: int) -> None:
    """Record that a rewrite is complete, unless the thread was removed since its `start`."""
    tx = begin()
    tx.write(thread, DETACHED, True, if_unchanged_since=start)
    with suppress(ConflictError):  # Or another erasure has recorded it already.
        await tx.commit()


@contextmanager
def _explaining_failure(outcome: str) -> Iterator[None]:
    """Add to an error of the detaching what the call had done by then, which is `outcome`."""
    try:
        yield
    except ConflictError:
        raise  # The caller tries again.
    except StatehouseError as error:
        raise _unfinished(outcome, str(error)) from error.__cause__ or error


def _unfinished(outcome: str, problem: str) -> IncompleteDeletionError:
    return IncompleteDeletionError(
        f"{outcome}, but nothing was erased: {problem}. Its copies are intact. Once the cause is"
        " gone, repeat the call to finish the erasure"
    )


# -- Rewriting a thread


def _begin_rewrite(begin: Begin, client: AsyncStatehouse, thread: str) -> AsyncTransaction:
    return begin(client, thread, reason=AFTER_REWRITE)


async def _rewrite(
    client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str, start: int
) -> None:
    """Write a thread's checkpoints again, so that they need no value from before `start`."""
    await retry_conflicts(client, partial(_delete_newest_keys, client, begin, thread))
    await retry_conflicts(client, partial(_rewrite_rows, client, codec, begin, thread, start))
    await _rewrite_steps(client, codec, begin, thread, start)


async def _delete_newest_keys(client: AsyncStatehouse, begin: Begin, thread: str) -> None:
    """Make writers distrust the chunks that they know."""
    rows = await client.scan_prefix(thread, NEWEST)
    for batch in batches(rows, _size_bytes):
        tx = begin()
        # Even a deletion would bring back the agent of a thread that was removed meanwhile.
        tx.require_not_erased(thread, since=batch[0].served_at)
        for row in batch:
            tx.delete(thread, row.key)
        await tx.commit()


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
