"""Deletes threads or individual checkpoints.

A turn, a copy or a crash may come between any two calls. So every deletion follows two rules:

- Its commits are conditional on the whole thread being unchanged since it was read. After a
  conflict it reads and decides again, so the result is that of the other call followed by this one.
- If it needs several commits, children go before their parents. Whichever checkpoint is the latest
  after one of them can therefore be read.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from statehouse import (
    AlreadyCommittedError,
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    Scan,
)
from statehouse._shared.replicated import markers
from statehouse._toolkit.batching import OPERATIONS_MAX, batches, query_bytes
from statehouse.conversations._decoding.tagging import FRAMEWORK, STATUS
from statehouse.conversations.model import THREAD_DELETED
from statehouse.errors import LostValueError, TrimmedError
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations.langgraph._format.chunks import Descriptor, chunk_keys
from statehouse.integrations.langgraph._format.layout import (
    CHANNELS,
    CHECKPOINTS,
    DELETIONS,
    KEPT_CHUNKS,
    LATEST_LABELS,
    NEWEST,
    REQUESTS,
    THREAD_KEYS,
    UNDONE_FROM,
    WRITES,
    GraphKeys,
    checkpoint_key_of,
)
from statehouse.integrations.langgraph._saver.deleting import rewind
from statehouse.integrations.langgraph._saver.deleting.retagging import retag
from statehouse.integrations.langgraph._saver.deleting.rewind import DELETED_BY, Change
from statehouse.integrations.langgraph._saver.loading import rebuilt
from statehouse.integrations.langgraph._saver.loading.origins import origins_of
from statehouse.integrations.langgraph._saver.loading.orphans import (
    caller_of,
    existing,
    orphans_among,
)
from statehouse.integrations.langgraph._saver.loading.reader import ancestors, lost_value_error
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.tagging import NAME

Begin = Callable[..., AsyncTransaction]
_Choose = Callable[[], Awaitable[Change]]

_REQUIRED_CHUNKS_MAX: Final = 4000
"""Per commit, out of its 4,096 preconditions."""


class _Chunk(NamedTuple):
    """One version of a chunk of a channel."""

    commit_ts: int
    key: str


# -- Whole threads


async def delete_thread(client: AsyncStatehouse, begin: Begin, thread: str) -> int:
    """Delete the saver's keys, and remove the agent if it has no others.

    Returns the commit_ts of the thread's end. Later checkpoints belong to the next conversation.
    """

    async def attempt() -> int | None:
        tx = begin(client, thread, reason=THREAD_DELETED, extra=markers.keep("reason"))
        # A gateway's repeat must find this commit, even an empty one: it bounds an erasure.
        has_idempotency_key = tx._mark_step("remove", thread)  # noqa: SLF001  # not public
        since = await _now(client, thread)
        first = await tx.list_keys(thread, limit=1)
        last = await tx.list_keys(thread, limit=1, reverse=True)
        if not all(key.startswith(THREAD_KEYS) for key in first + last):
            return None
        if first or await _is_emptied_thread(client, thread):
            tx.remove_agent(thread)
            return await tx.commit()
        return await tx.commit() if has_idempotency_key else since

    try:
        deleted_at = await retry_conflicts(client, attempt)
        return await delete_thread_keys(client, begin, thread) if deleted_at is None else deleted_at
    except AlreadyCommittedError as repeat:
        return repeat.commit_ts


async def _is_emptied_thread(client: AsyncStatehouse, agent_id: str) -> bool:
    """Return whether an empty agent exists and used to be a thread."""
    if (await client.list_agents(prefix=agent_id, limit=1)) != [agent_id]:
        return False
    versions = client.history(agent_id, GraphKeys(agent_id, "").newest, reverse=True, limit=1)
    return bool([version async for version in versions if version.version])


async def delete_thread_keys(client: AsyncStatehouse, begin: Begin, thread: str) -> int:
    """Like `delete_thread`, but keep the agent.

    The conversation ends with the commit that deletes its last checkpoint. Values that do not fit
    in that commit are deleted afterwards, without those that the next conversation has written.
    """
    begin = partial(begin, client, thread, reason=THREAD_DELETED, extra=markers.keep("reason"))

    async def end_thread() -> int:
        since = await _now(client, thread)
        keys = await client.list_keys(thread, prefix=THREAD_KEYS, reverse=True)
        is_listed = NAME in (await client.get_attributes(thread)).get(FRAMEWORK, ())
        # Values go last, so that an interruption leaves intact checkpoints.
        markers = [key for key in keys if key.startswith(NEWEST)]
        checkpoints = [key for key in keys if key.startswith(CHECKPOINTS)]
        values = [key for key in keys if not key.startswith((NEWEST, CHECKPOINTS))]
        commits = _batches_of(markers + checkpoints + values) or [[]]
        while len(commits) > 1 and commits[1][0].startswith((NEWEST, CHECKPOINTS)):
            since = await _deleting(begin(), thread, commits.pop(0), since).commit()
        # This commit deletes the last checkpoint.
        tx = _deleting(begin(), thread, commits[0], since)
        # With an idempotency key, even an empty commit is made, for a repeat to find.
        has_idempotency_key = tx._mark_step("remove", thread)  # noqa: SLF001  # not public
        if is_listed:
            tx.set_attributes(thread, {FRAMEWORK: []})
        return await tx.commit() if keys or is_listed or has_idempotency_key else since

    async def delete_remaining_values() -> None:
        rows = await client.scan_prefix(thread, THREAD_KEYS, preview_bytes=0)
        old = {row.key: row for row in rows if row.commit_ts < deleted_at}
        for batch in _batches_of(list(old)):
            tx = begin()
            for key in batch:
                tx.delete(thread, key, if_unchanged_since=old[key].served_at)
            await tx.commit()

    deleted_at = await retry_conflicts(client, end_thread)
    await retry_conflicts(client, delete_remaining_values)
    for label in await client.labels.list(thread):
        if label.name.startswith(LATEST_LABELS):
            with suppress(NotFoundError):
                await client.labels.delete(thread, label.name, actor="langgraph")
    return deleted_at


# -- Some checkpoints of a thread


async def delete_for_runs(
    client: AsyncStatehouse, codec: Codec, begin: Begin, run_ids: Iterable[str]
) -> None:
    """Undo these runs in each thread where they are the last, and prune what remains of them."""
    # A thread's runs go together. One by one, a run would be kept for the sake of the next one.
    for thread, runs in (await _find_runs(client, run_ids)).items():
        choices = [
            partial(rewind.plan, client, codec, thread, runs.ids, runs.start),
            partial(_unneeded_of_runs, client, codec, thread, runs.keys),
        ]
        first, *others = sorted(runs.ids)
        cause = f"run {first} and {len(others)} more" if others else f"run {first}"
        await _delete(client, codec, begin, thread, choices, cause, keep_users=False)


@dataclass(slots=True)
class _Runs:
    """Some runs of one thread: their first commit_ts, and their ids."""

    start: int
    ids: set[str] = field(default_factory=set)
    keys: set[str] = field(default_factory=set)
    """Those of their checkpoints and pending writes."""


async def _find_runs(client: AsyncStatehouse, run_ids: Iterable[str]) -> dict[str, _Runs]:
    """Return what these runs have committed, by thread."""
    found: dict[str, _Runs] = {}
    # An empty run id would match all runs.
    for run_id in filter(None, map(str, run_ids)):
        async for event in client.replay(run_id=run_id, prefix=THREAD_KEYS, preview_bytes=0):
            for operation in rewind.visible_operations(event):
                runs = found.setdefault(operation.agent_id, _Runs(event.commit_ts))
                runs.start = min(runs.start, event.commit_ts)
                runs.ids.add(run_id)
                runs.keys.add(operation.key)
    return found


async def _unneeded_of_runs(
    client: AsyncStatehouse, codec: Codec, thread: str, run_keys: set[str]
) -> Change:
    """Choose what remains of some runs after a rewind: unneeded checkpoints, and orphans."""
    # This verified read also covers the thread's events, which the replay did not verify.
    stored = await existing(client, thread, run_keys)
    orphans = await orphans_among(client, codec, thread, stored)
    checkpoints = {key for key in stored if key.startswith(CHECKPOINTS)}
    to_delete = checkpoints & orphans
    to_delete |= await _unneeded_among(client, codec, thread, checkpoints - orphans)
    writes = [key for key in sorted(orphans) if checkpoint_key_of(key) not in to_delete]
    return Change(to_delete, dict.fromkeys(writes))


async def _unneeded_among(
    client: AsyncStatehouse, codec: Codec, thread: str, checkpoints: set[str]
) -> set[str]:
    """Return those of these checkpoints that a prune would delete, and no other one needs."""
    if not checkpoints:
        return set()
    to_delete = checkpoints & (await _unneeded_by_latest(client, codec, thread)).checkpoints
    records: list[Any] = await client.scan_prefix(thread, CHECKPOINTS)
    retained = set[str]()
    for record in records:
        graph, _ = GraphKeys.of_checkpoint(thread, record.key)
        parent = graph.checkpoint(record.value["parent"] or "-")
        if parent in to_delete and record.key not in to_delete:
            retained |= await _dependencies(client, codec, graph, record)
    return to_delete - retained


async def prune(client: AsyncStatehouse, codec: Codec, begin: Begin, thread: str) -> None:
    """Delete all checkpoints except each graph's latest and those that it depends on.

    A subgraph call is deleted with the checkpoint that it started from. Unlike in the PostgreSQL
    saver, it stays if a delta channel keeps that checkpoint: without it, a resume from there would
    run the subgraph's nodes again.
    """
    choose = partial(_unneeded_by_latest, client, codec, thread)
    await _delete(client, codec, begin, thread, [choose], "pruning", keep_users=True)


async def _unneeded_by_latest(client: AsyncStatehouse, codec: Codec, thread: str) -> Change:
    """Choose the checkpoints that `prune` deletes."""
    keys = dict.fromkeys(await client.list_keys(thread, prefix=CHECKPOINTS))
    # The keys are sorted, so each graph's latest checkpoint wins.
    newest = {GraphKeys.of_checkpoint(thread, key)[0]: key for key in keys}
    root, retained = GraphKeys(thread, ""), set[str]()
    for graph in sorted(newest, key=lambda graph: graph != root):
        record: Any = await client.get_state(thread, newest[graph])
        if not record.exists:
            continue
        caller = caller_of(codec, thread, record)
        # LangGraph commits in the background, so a running call's caller may not be stored yet.
        if caller in keys and caller not in retained:
            continue
        retained |= {record.key, *await _dependencies(client, codec, graph, record)}
    return Change(set(keys) - retained)


async def _dependencies(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, record: Any
) -> set[str]:
    """Return the other checkpoints that LangGraph needs to rebuild this one's delta channels.

    LangGraph replays the writes since the last ancestor that has a value for the channel.
    """
    channels = await rebuilt.of_record(client, codec, graph, record)
    walk = await ancestors(client, codec, graph, record, channels)
    return {row.key for row in walk.records}


async def _delete(
    client: AsyncStatehouse,
    codec: Codec,
    begin: Begin,
    thread: str,
    choices: Sequence[_Choose],
    cause: str,
    *,
    keep_users: bool,
) -> None:
    """Make the change that each of `choices` returns. After a conflict, it is called again."""
    begin_deletion = partial(
        begin, client, thread, reason=DELETED_BY + cause, extra=markers.keep("reason")
    )
    commits, needs_retagging = 0, False

    async def attempt(choose: _Choose) -> None:
        nonlocal commits, needs_retagging
        since = await _now(client, thread)
        try:
            change = await choose()
            steps = await _plan(client, codec, thread, change)
        except (LostValueError, TrimmedError) as error:
            done = "Some of them were deleted" if commits else "Nothing of it was deleted"
            raise InvalidRequestError(
                f"without these checkpoints, thread {thread!r} would go back to one that was"
                f" trimmed, pruned or erased, and could no longer be read. {done}. To remove"
                " messages, use update_state, or delete the whole thread"
            ) from error
        for step in steps:
            tx = _transaction_of(begin_deletion, thread, change, step, since)
            since = await tx.commit()
            commits += 1
            needs_retagging |= change.status is None

    try:
        for choose in choices:
            await retry_conflicts(client, partial(attempt, choose))
        if needs_retagging:
            await retag(client, codec, begin_deletion, thread, keep_users=keep_users)
    except ConflictError as error:
        done = "was left unfinished" if commits else "deleted nothing"
        raise ConflictError(
            f"thread {thread!r} kept changing, so the deletion of its checkpoints {done}."
            " The thread is intact; repeat the call",
            error.conflicts,
        ) from error


class _Step(NamedTuple):
    """One commit of a deletion.

    Attributes:
        keys: The keys that it deletes, or puts back.
        needed_chunks: The chunks of the checkpoints that it makes the latest of their graphs.
        is_last: Whether it completes the change.
    """

    keys: list[str]
    needed_chunks: list[_Chunk]
    is_last: bool


def _transaction_of(
    begin: Begin, thread: str, change: Change, step: _Step, since: int
) -> AsyncTransaction:
    """Return a step's transaction, which fails if the thread has changed after `since`."""
    completes_rewind = step.is_last and change.undone_from
    entries = {UNDONE_FROM: str(change.undone_from)} if completes_rewind else {}
    tx = begin(extra=markers.keep("reason", *entries, extra=entries))
    restored = {key: value for key in step.keys if (value := change.writes.get(key))}
    _deleting(tx, thread, [key for key in step.keys if key not in restored], since)
    for key, value in restored.items():
        tx.write(thread, key, value)
    if completes_rewind and change.status is not None:
        tx.update_attributes(thread, set={STATUS: change.status})
    # Trimming does not change the thread, so it needs conditions of its own. If there are too many
    # chunks, the oldest stand for all, because retention trims those first.
    for commit_ts, key in sorted(step.needed_chunks)[:_REQUIRED_CHUNKS_MAX]:
        _require_not_trimmed(tx, thread, key, commit_ts)
    return tx


def _require_not_trimmed(tx: AsyncTransaction, thread: str, chunk_key: str, commit_ts: int) -> None:
    """Commit only if retention has not trimmed the version that a chunk had at `commit_ts`.

    The key of this precondition never exists: its prefix tells the node which check is meant.
    """
    tx.require(thread, KEPT_CHUNKS + chunk_key.removeprefix(CHANNELS), unchanged_since=commit_ts)


async def _plan(client: AsyncStatehouse, codec: Codec, thread: str, change: Change) -> list[_Step]:
    """Return the commits that make a change, and delete all that belongs to its checkpoints.

    Raises:
        LostValueError: After one of them, a graph's latest checkpoint could not be read.
    """
    checkpoints = change.checkpoints
    if not checkpoints and not change.writes:
        return []
    stored = await _last_checkpoints(client, thread, checkpoints)
    keys = await _current_values_of(client, thread, stored, checkpoints)
    # Recorded requests repeat the checkpoints' messages, and build on each other, so all go.
    keys += await client.list_keys(thread, prefix=REQUESTS)
    groups = [[key] for key in keys] + await _with_pending_writes(client, thread, checkpoints)
    # Restore the pending writes in the commit that deletes the oldest checkpoint. Otherwise a crash
    # could leave its parent as the latest checkpoint, still with the runs' answers.
    oldest = groups.pop() if groups else []
    commits = _pack([*groups, [*oldest, *change.writes]])
    steps, deleted = [], set[str]()
    for batch in commits:
        deleted.update(batch)
        needed = []
        for graph, graph_keys in stored.items():
            has_new_latest = bool(graph_keys) and graph_keys[-1] in deleted
            while graph_keys and graph_keys[-1] in deleted:
                graph_keys.pop()
            # A graph that loses all its checkpoints is no longer read.
            if has_new_latest and not checkpoints.issuperset(graph_keys):
                needed += await _chunks_to_keep(client, codec, graph, graph_keys[-1])
        steps.append(_Step(batch, needed, is_last=batch is commits[-1]))
    return steps


async def _last_checkpoints(
    client: AsyncStatehouse, thread: str, checkpoints: set[str]
) -> dict[GraphKeys, list[str]]:
    """Return the last keys of each graph of these checkpoints, back to one that remains, if any."""
    counts = Counter(GraphKeys.of_checkpoint(thread, key)[0] for key in sorted(checkpoints))
    scans = [Scan(thread, graph.checkpoints, n + 1, reverse=True) for graph, n in counts.items()]
    return dict(zip(counts, await _keys_of(client, scans), strict=True))


async def _keys_of(client: AsyncStatehouse, scans: list[Scan]) -> list[list[str]]:
    """Return the sorted keys that each scan finds, in as few calls as possible."""
    keys = []
    for batch in batches(scans, query_bytes):
        for rows in await client.read(*batch, preview_bytes=0):
            keys.append(sorted(row.key for row in rows))
    return keys


async def _current_values_of(
    client: AsyncStatehouse, thread: str, stored: dict[GraphKeys, list[str]], checkpoints: set[str]
) -> list[str]:
    """Return the keys to delete in each graph whose last written checkpoint is one of these.

    Those are its `NEWEST` key, and the chunks written after the checkpoint that becomes its latest.
    That checkpoint reads its values from history. Older chunks stay, because the next turn may need
    to reuse them: the values may be too large to be stored again.
    """
    markers, chunks = [], []
    for graph, graph_keys in stored.items():
        newest: Any = await client.get_state(thread, graph.newest)
        if not newest.exists or graph.checkpoint(newest.value) not in checkpoints:
            continue
        remaining_at = 0
        if remaining := set(graph_keys) - checkpoints:
            record = await client.get_state(thread, max(remaining), preview_bytes=0)
            remaining_at = record.commit_ts
        rows = await client.scan_prefix(thread, graph.channels, preview_bytes=0)
        markers.append(graph.newest)
        chunks += [row.key for row in rows if row.commit_ts > remaining_at]
    # Readers trust a graph's current chunks for as long as its `NEWEST` key exists.
    return markers + chunks


async def _with_pending_writes(
    client: AsyncStatehouse, thread: str, checkpoints: set[str]
) -> list[list[str]]:
    """Return the keys of each checkpoint's pending writes and of its record, children first."""
    # Ids increase over time, also from a checkpoint to those of the subgraphs that it calls.
    children_first = sorted(checkpoints, key=lambda key: key.rpartition("/")[2], reverse=True)
    scans = [Scan(thread, f"{WRITES}{key.removeprefix(CHECKPOINTS)}/") for key in children_first]
    writes = await _keys_of(client, scans)
    # The record goes last, because a retry finds the remaining work through it.
    return [[*keys, key] for key, keys in zip(children_first, writes, strict=True)]


async def _chunks_to_keep(
    client: AsyncStatehouse, codec: Codec, graph: GraphKeys, key: str
) -> list[_Chunk]:
    """Return the chunks that a checkpoint is read from. Raises LostValueError if it cannot be."""
    record: Any = await client.get_state(graph.thread, key)
    if not record.exists:  # It was deleted meanwhile, so the commit will conflict.
        return []
    at = record.commit_ts
    (origin,) = await origins_of(client, [(graph, at)])
    try:
        rows = await client.scan_prefix(origin.thread, graph.channels, at=at, preview_bytes=0)
    except TrimmedError as error:
        raise lost_value_error(graph, record, "a value") from error
    present = {row.key for row in rows}
    for name in record.value["values"]:
        descriptor = Descriptor.of(record.value, name)
        if not present.issuperset(chunk_keys(graph.channel(name), descriptor)):
            raise lost_value_error(graph, record, f"channel {name}")
    deltas = await rebuilt.of_record(client, codec, graph, record)
    walk = await ancestors(client, codec, graph, record, deltas)
    if walk.lost:
        raise lost_value_error(graph, record, "the history of a channel")
    # In a copy that has the id of a deleted thread, chunks from before that deletion are
    # inherited, so retention keeps them. A condition on one would fail because of the deletion.
    removed_at = (await client.lineage(graph.thread, forks=False)).removed_at
    return [_Chunk(row.commit_ts, row.key) for row in rows if row.commit_ts > removed_at]


# -- Conditional commits


async def _now(client: AsyncStatehouse, thread: str) -> int:
    """Return a commit_ts that all later reads of a thread reflect."""
    return (await client.get_state(thread, NEWEST)).served_at


def _deleting(
    tx: AsyncTransaction, thread: str, keys: Sequence[str], since: int
) -> AsyncTransaction:
    """Make a transaction delete keys, unless the thread was written or copied after a commit."""
    tx.require(thread, unchanged_since=since)
    for key in keys:
        tx.delete(thread, key)
    if any(key.startswith(CHECKPOINTS) for key in keys):
        tx.delete(thread, DELETIONS)
    return tx


def _pack(groups: Iterable[list[str]]) -> list[list[str]]:
    """Divide groups of keys among commits, in order. A group is split only if it exceeds one."""
    commits: list[list[str]] = []
    for group in groups:
        for part in _batches_of(group):
            if commits and len(commits[-1]) + len(part) <= OPERATIONS_MAX:
                commits[-1] += part
            else:
                commits.append(part)
    return commits


def _batches_of(keys: list[str]) -> list[list[str]]:
    return [keys[start : start + OPERATIONS_MAX] for start in range(0, len(keys), OPERATIONS_MAX)]
