"""Finds the change that takes a thread back to the commit before its last runs.

Deleting a run's checkpoints is not enough. A run also adds pending writes to the checkpoint that it
starts from, and overwrites the question and the answers there. But checkpoints and pending writes
are all that LangGraph sees. So once both are as they were before the runs' first commit, the runs
never happened, whatever they did. Channels need no restoring, because a checkpoint reads them as of
its own commit. See docs/design/integrations.md#rolling-back-a-run.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from statehouse import AsyncStatehouse, ReplayEvent
from statehouse._shared.backup.erasure_export import AFTER_REWRITE
from statehouse.conversations._decoding.tagging import STATUS
from statehouse.conversations.model import IMPORT_REASON
from statehouse.errors import AgentNotFoundError, LostValueError, TrimmedError
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    THREAD_KEYS,
    UNDONE_FROM,
    WRITES,
    GraphKeys,
    checkpoint_key_of,
)
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.orphans import existing, orphans_among
from statehouse.integrations.langgraph._saver.loading.reader import ancestors, lost_value_error
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.models.events import Operation

DELETED_BY: Final = "deleted by "
"""Begins the reason of each commit of a prune or a rollback."""


@dataclass(frozen=True, slots=True)
class Change:
    """What a deletion does to a thread. Only a rewind has `undone_from` and `status`.

    Attributes:
        checkpoints: The keys of the checkpoints to delete, with their pending writes.
        writes: The pending writes of other checkpoints to put back, by key. None deletes one.
        undone_from: The first commit that it undoes.
        status: The thread's earlier status, if that is the only attribute that needs restoring.
    """

    checkpoints: set[str] = field(default_factory=set)
    writes: Mapping[str, bytes | None] = field(default_factory=dict)
    undone_from: int = 0
    status: list[str] | None = None


async def plan(
    client: AsyncStatehouse, codec: Codec, thread: str, runs: set[str], start: int
) -> Change:
    """Return the change that undoes these runs' commits, back to the last commit of another run.

    The change is empty if another run has followed them. `start` is their first commit in the
    thread.

    Raises:
        LostValueError: The state before them was pruned or erased.
        TrimmedError: Retention has trimmed it, or the commits that lead back to it.
    """
    events = await _events_since(client, codec, thread, runs, start)
    undone = await _last_commits(client, codec, thread, events, runs)
    if not undone:
        return Change()
    first = undone[0]
    first_writes = _first_writes(undone)
    created = {key for key, (_, operation) in first_writes.items() if _is_creation(operation)}
    live = await existing(client, thread, first_writes)

    graphs = {GraphKeys.of_checkpoint(thread, checkpoint_key_of(key))[0] for key in first_writes}
    await _check_not_pruned(client, codec, graphs, events[events.index(first) :], created)

    checkpoints = {key for key in created & live if key.startswith(CHECKPOINTS)}
    await _check_not_erased(client, thread, checkpoints, first.commit_ts)
    writes: dict[str, bytes | None] = {}
    for key, (commit_ts, _) in first_writes.items():
        if key.startswith(WRITES) and key in live and checkpoint_key_of(key) not in checkpoints:
            is_new = key in created
            writes[key] = None if is_new else await _value_before(client, thread, key, commit_ts)
    status = await _status_before(client, thread, first.commit_ts)
    return Change(checkpoints, writes, first.commit_ts, status)


# -- Which commits to undo


async def _events_since(
    client: AsyncStatehouse, codec: Codec, thread: str, runs: set[str], start: int
) -> list[ReplayEvent]:
    """Return the commits of checkpoints and pending writes from `start` on, in the turns' order.

    If retention has left gaps in them, this returns none, or raises if the runs are the last.
    """
    try:
        # A copy may have taken the id of the thread that the runs wrote.
        start = max(start, (await client.lineage(thread, forks=False)).removed_at + 1)
    except AgentNotFoundError:
        return []

    async def read(start_ts: int | None) -> list[ReplayEvent]:
        replay = client.replay(
            thread, start_ts, prefix=THREAD_KEYS, with_before=True, preview_bytes=0
        )
        events = [event async for event in replay if event.commit_ts >= start]
        return sorted(filter(visible_operations, events), key=_turn_order)

    try:
        return await read(start)
    except TrimmedError:
        if await _last_commits(client, codec, thread, await read(None), runs):
            raise
        return []


def visible_operations(event: ReplayEvent) -> list[Operation]:
    """Return the operations on what LangGraph sees."""
    return [each for each in event.operations if each.key.startswith((CHECKPOINTS, WRITES))]


def _turn_order(event: ReplayEvent) -> tuple[bool, str]:
    """Return a sort key that puts imported commits first, by checkpoint id, and keeps the others.

    An import copies one subgraph after another, so its commits are not in the order of the turns.
    """
    if event.metadata.reason != IMPORT_REASON:
        return True, ""
    checkpoints = [checkpoint_key_of(operation.key) for operation in visible_operations(event)]
    return False, max(key.rpartition("/")[2] for key in checkpoints)


async def _last_commits(
    client: AsyncStatehouse, codec: Codec, thread: str, events: list[ReplayEvent], runs: set[str]
) -> list[ReplayEvent]:
    """Return the runs' commits that no other turn has followed, oldest first."""
    undone: list[ReplayEvent] = []
    earlier = list(events)
    while earlier:
        event = earlier.pop()
        metadata = event.metadata
        if metadata.extra.get(UNDONE_FROM, "").isdecimal():
            # What an earlier rewind has undone never happened. So a repeat finds nothing to do.
            earlier = _events_before(earlier, int(metadata.extra[UNDONE_FROM]))
        elif metadata.reason.startswith((DELETED_BY, AFTER_REWRITE)):
            continue
        elif metadata.run_id in runs or _is_unnamed_write(event):
            undone.append(event)
        elif await _has_only_orphans(client, codec, thread, event):
            continue  # LangGraph cannot see this commit, so it has not continued the thread.
        else:
            break
    # Writes without a run id that precede the runs' first commit belong to the run before them.
    while undone and _is_unnamed_write(undone[-1]):
        undone.pop()
    return undone[::-1]


def _events_before(events: list[ReplayEvent], commit_ts: int) -> list[ReplayEvent]:
    """Return the events that precede a commit in the turns' order."""
    for index, event in enumerate(events):
        if event.commit_ts == commit_ts:
            return events[:index]
    # That commit is not among them, as after retention has trimmed it.
    return [event for event in events if event.commit_ts < commit_ts]


def _is_unnamed_write(event: ReplayEvent) -> bool:
    """Return whether a commit has only pending writes, and no run id.

    Clients up to 0.12.0 and LangGraph.js store all of them so. They count for the preceding run.
    """
    has_checkpoint = any(operation.key.startswith(CHECKPOINTS) for operation in event.operations)
    return not event.metadata.run_id and not has_checkpoint


async def _has_only_orphans(
    client: AsyncStatehouse, codec: Codec, thread: str, event: ReplayEvent
) -> bool:
    keys = {operation.key for operation in visible_operations(event)}
    # A key that was pruned is no orphan: its commit did continue the thread.
    stored = await existing(client, thread, keys)
    return stored == keys and await orphans_among(client, codec, thread, stored) == keys


# -- What was there before


def _first_writes(events: list[ReplayEvent]) -> dict[str, tuple[int, Operation]]:
    """Return the first commit_ts and operation of each checkpoint and pending write, by key."""
    first: dict[str, tuple[int, Operation]] = {}
    for event in events:
        for operation in visible_operations(event):
            first.setdefault(operation.key, (event.commit_ts, operation))
    return first


def _is_creation(operation: Operation) -> bool:
    """Return whether the key had no value before, not even one that is now unreadable."""
    before = operation.before
    return before is None or not (before.exists or before.erased or before.trimmed)


async def _check_not_pruned(
    client: AsyncStatehouse,
    codec: Codec,
    graphs: set[GraphKeys],
    events: list[ReplayEvent],
    created: set[str],
) -> None:
    """Raise LostValueError if `events` delete a graph's previous latest checkpoint, or its history.

    `created` has the keys that the runs have added.
    """
    older = {key for key, (_, first) in _first_writes(events).items() if not _is_creation(first)}
    deleted = {each.key for event in events for each in event.operations if each.deleted}
    for graph in graphs:
        pruned = [key for key in older & deleted if key.startswith(graph.checkpoints)]
        if not pruned:
            continue
        later = await client.list_keys(graph.thread, prefix=graph.checkpoints, after=max(pruned))
        if created.issuperset(later):
            raise LostValueError(f"thread {graph.thread}: {max(pruned)} was pruned")
        record = await client.get_state(graph.thread, max(set(later) - created))
        if record.exists:  # Otherwise the commit will conflict.
            # The prune kept only what a later checkpoint needs, and this one may need more.
            channels = await rebuilt.of_record(client, codec, graph, record, is_intact=False)
            if (await ancestors(client, codec, graph, record, channels)).lost:
                raise lost_value_error(graph, record, "the history of a channel")


async def _check_not_erased(
    client: AsyncStatehouse, thread: str, checkpoints: set[str], start: int
) -> None:
    """Raise LostValueError if these follow a checkpoint that was erased after commit `start`.

    An erasure's event does not list the keys that it deletes.
    """
    oldest: dict[GraphKeys, str] = {}
    for key in sorted(checkpoints):
        oldest.setdefault(GraphKeys.of_checkpoint(thread, key)[0], key)
    for graph, key in oldest.items():
        record: Any = await client.get_state(thread, key)
        if not record.exists or not record.value["parent"]:
            continue
        parent = graph.checkpoint(record.value["parent"])
        if await existing(client, thread, [parent]):
            continue
        if (await client.get_state(thread, parent, at=start, preview_bytes=0)).erased:
            raise LostValueError(f"thread {thread}: {parent} was erased")


async def _value_before(client: AsyncStatehouse, thread: str, key: str, commit_ts: int) -> bytes:
    # Once it is written again, nothing would show that the old version had been tampered with.
    row = await client.get_state(thread, key, at=commit_ts - 1, verified=True)
    if not row.exists:
        raise LostValueError(f"thread {thread}: the earlier value of {key} was erased")
    value: bytes = row.value
    return value


async def _status_before(client: AsyncStatehouse, thread: str, commit_ts: int) -> list[str] | None:
    """Return `Change.status`. It spares the usual rollback a read of all checkpoints."""
    with suppress(TrimmedError):
        earlier = await client.get_attributes(thread, at=commit_ts - 1)
        present = await client.get_attributes(thread)
        status = earlier.pop(STATUS, [])
        present.pop(STATUS, None)
        if earlier == present:
            return status
    return None
