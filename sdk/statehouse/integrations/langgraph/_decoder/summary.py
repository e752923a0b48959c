"""Reads what `find_threads` needs to know about a thread beyond its attributes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from statehouse._values.names import is_shortened
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import Labels, Pair, ThreadStatus, attribute_value
from statehouse.conversations._formats.content import as_dict
from statehouse.conversations._threads.generations import readable_versions
from statehouse.conversations.model import ConversationRun, Placeholder, Step
from statehouse.conversations.users import TENANT_NAMES
from statehouse.integrations.langgraph._decoder.graph import (
    Checkpoint,
    GraphReader,
    Task,
    checkpoint_of,
)
from statehouse.integrations.langgraph._decoder.steps import has_work, read_tasks, task_steps
from statehouse.integrations.langgraph._format.labels import thread_metadata
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    CONTEXT_USERS,
    LARGE_METADATA,
    RESUME,
    GraphKeys,
    stop_of,
)
from statehouse.models.state import Get, Scan, StateResult

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_THREADS_PER_REQUEST: Final = 500
_RECENT_CHECKPOINTS: Final = 8
_STEP_METADATA: Final = ("source", "step")
"""LangGraph's own entries, which describe one checkpoint and not its run."""


async def thread_id(source: Source) -> str:
    """Return the id that the application gave the thread."""
    if is_shortened(source.agent_id):
        (rows,) = await source.read(source.prefix(CHECKPOINTS, limit=1))
        match rows and rows[0].value:
            case {"names": [str(name), _]}:
                return GraphKeys(source.agent_id, "").named([name, ""]).thread_id
    return source.agent_id


async def labels(source: Source) -> Labels:
    """Return the metadata and tags of all checkpoints."""
    metadata, tags = [], []
    (rows,) = await source.read(source.prefix(CHECKPOINTS))
    for row in rows:
        graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, row.key)
        checkpoint = checkpoint_of(checkpoint_id, row)
        metadata.append(await _labelled_metadata(source, graph.ns, checkpoint))
        tags += checkpoint.tags
    return Labels.of(metadata, tags)


async def past_labels(
    client: AsyncStatehouse, agent_id: str
) -> list[tuple[Labels, dict[str, Any]]]:
    """Return the labels and `CONTEXT_USERS` of every checkpoint that the history has, oldest first.

    The labels are empty for a checkpoint whose metadata cannot be read.
    """
    rows = await readable_versions(client, agent_id, CHECKPOINTS)
    return await _labels_and_contexts(client, agent_id, rows)


async def clerks_tenants(source: Source) -> set[Pair]:
    """Return the tenants that may be a clerk's, as the first and the latest checkpoint show.

    Those two suffice for a label, because only a clerk who opens a thread gives it a tenant.
    """
    prefix = GraphKeys(source.agent_id, "").checkpoints
    ends = await source.scan([source.prefix(prefix, limit=1, reverse=end) for end in (False, True)])
    rows = [row for end in ends if not isinstance(end, Placeholder) for row in end]
    checkpoints = await _labels_and_contexts(source.client, source.agent_id, rows)
    of_context, proven = tenants_of_contexts(checkpoints)
    return of_context - proven


def tenants_of_contexts(
    checkpoints: Iterable[tuple[Labels, Mapping[str, Any]]],
) -> tuple[set[Pair], set[Pair]]:
    """Return the tenants that first came from a context, and those that one shows to be the user's.

    A later config shows nothing: the code that continues a thread repeats all its metadata there.
    """
    seen: set[Pair] = set()
    of_context: set[Pair] = set()
    proven: set[Pair] = set()
    for labels, context in checkpoints:
        tenants = {
            (name, attribute_value(str(context[name]))) for name in context if name in TENANT_NAMES
        }
        of_context |= tenants - seen
        if len(context) > len(tenants):  # See `CONTEXT_USERS`.
            proven |= tenants
        seen.update(labels.pairs())
    return of_context, proven


async def _labels_and_contexts(
    client: AsyncStatehouse, agent_id: str, rows: Iterable[StateResult]
) -> list[tuple[Labels, dict[str, Any]]]:
    found = []
    for row in rows:
        graph, checkpoint_id = GraphKeys.of_checkpoint(agent_id, row.key)
        checkpoint = checkpoint_of(checkpoint_id, row)
        metadata = await _labelled_metadata(
            Source(client, agent_id, row.commit_ts), graph.ns, checkpoint
        )
        of_context = as_dict(as_dict(row.value).get(CONTEXT_USERS))
        found.append((checkpoint_id, (Labels.of([metadata], checkpoint.tags), of_context)))
    return [run for _, run in sorted(found, key=lambda item: item[0])]


async def labels_of_checkpoints(source: Source, versions: list[tuple[str, int]]) -> Labels:
    """Return the metadata of the readable ones of some checkpoints, by key and commit_ts."""
    metadata = []
    for row in await source.versions([source.key(*version) for version in versions]):
        if not isinstance(row, Placeholder) and row.exists:
            graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, row.key)
            metadata.append(
                await _labelled_metadata(source, graph.ns, checkpoint_of(checkpoint_id, row))
            )
    return Labels.of(metadata)


async def run_labels(source: Source, runs: Sequence[ConversationRun]) -> list[Labels | None]:
    """Return the metadata and tags of each run, which only its checkpoints have.

    A run that resumes a task and stops again has written none, so its labels are unknown.
    """
    points = [_step_with_own_checkpoint(run).resume for run in runs]
    ids = list(dict.fromkeys(point.checkpoint_id for point in points if point))
    found = await GraphReader(source, "").checkpoints([(name, source.commit_ts) for name in ids])
    checkpoints = dict(zip(ids, found, strict=True))
    labels: list[Labels | None] = []
    for run, point in zip(runs, points, strict=True):
        checkpoint = checkpoints[point.checkpoint_id] if point else None
        if checkpoint is None or not _has_labels_of(run, checkpoint):
            labels.append(None)
            continue
        metadata = await _labelled_metadata(source, "", checkpoint)
        own = {name: value for name, value in metadata.items() if name not in _STEP_METADATA}
        labels.append(Labels.of([own], checkpoint.tags))
    return labels


def _step_with_own_checkpoint(run: ConversationRun) -> Step:
    """Return the step whose `resume` is a checkpoint that the run wrote, if it wrote any.

    A task that completed beside one that stopped is applied by a checkpoint of the next run.
    """
    first = run.steps[0]
    if first.has_input or first.is_checkpoint:
        return first
    stopped = [step for step in run.steps if step.status != "completed"]
    return (stopped or run.steps)[-1]


def _has_labels_of(run: ConversationRun, checkpoint: Checkpoint) -> bool:
    if checkpoint.loss or checkpoint.metadata_loss:
        return False
    if run.steps[0].has_input:
        return True
    applied_by = {
        (step.resume.checkpoint_id, step.resume.commit_ts)
        for step in run.steps
        if step.resume and step.status == "completed"
    }
    if (checkpoint.id, checkpoint.commit_ts) not in applied_by:
        return False
    # The checkpoint that a run began at has a later commit too, if it was stored again.
    created_at, started_at = checkpoint.created_at, run.started_at
    return created_at is not None and started_at is not None and created_at >= started_at


async def _labelled_metadata(source: Source, path: str, checkpoint: Checkpoint) -> dict[str, Any]:
    """Return a checkpoint's `thread_metadata`, and the users that LangGraph left out of it."""
    users = {name: str(user_id) for name, user_id in checkpoint.uuid_users.items()}
    return {**thread_metadata(path, await metadata_of(source, path, checkpoint)), **users}


async def metadata_of(source: Source, path: str, checkpoint: Checkpoint) -> dict[str, Any]:
    """Return a checkpoint's metadata, including what is too large for its record."""
    if LARGE_METADATA not in checkpoint.descriptors:
        return checkpoint.metadata
    (large,) = await GraphReader(source, path).values([(checkpoint, LARGE_METADATA)])
    return checkpoint.metadata | as_dict(large)


async def status(source: Source) -> ThreadStatus | None:
    """Return how the tasks of the latest checkpoint stopped. A failure takes precedence.

    A subgraph's error or interrupt is also that of the task that called it.
    """
    reader = GraphReader(source, "")
    head = await reader.latest(1)
    if head is None or head.loss:
        return None
    (attempts,) = await reader.tasks([head])
    stops = _last_stops(attempts)
    if not stops and head.source == "update" and await _still_waits(reader, head):
        return "waiting"
    return min(filter(None, stops.values()), default=None)


async def _still_waits(reader: GraphReader, head: Checkpoint) -> bool:
    """Return whether `update_state` has left a thread before a node that had been interrupted."""
    asked = head
    while asked.source == "update":
        (attempts,) = await reader.tasks([asked])  # The next update is stored as one of them.
        if any(_last_stops(attempts).values()):
            break
        *earlier, _ = await reader.ancestry(asked, 2)
        if not earlier or earlier[0].id >= asked.id:
            return False
        asked = earlier[0]
    await reader.load_next_nodes([asked, head])
    before, now = await read_tasks(reader, asked), await read_tasks(reader, head)
    stops = _last_stops(before.tasks)
    nodes = {step.name for step in task_steps(before) if stops.get(step.task_id) == "waiting"}
    return not nodes.isdisjoint([*head.next_nodes, *now.send_nodes])


def _last_stops(attempts: Sequence[Task]) -> dict[str, ThreadStatus | None]:
    """Return how the last attempt of each task stopped."""
    return {
        task.id: stop_of(channels)
        for task in sorted(attempts, key=lambda task: task.commit_ts)
        if (channels := {name for name, _ in task.writes} - {RESUME})
    }


async def finished_threads(client: AsyncStatehouse, agent_ids: Sequence[str]) -> set[str]:
    """Return those of up to 512 threads that certainly have nothing left to run, in two calls.

    Their latest checkpoint starts no task, and has no pending write. The others may be finished
    too, but only decoding them can tell.
    """
    graphs = [GraphKeys(agent_id, "") for agent_id in agent_ids]
    queries: list[Get | Scan] = []
    for graph in graphs:
        queries.append(Get(graph.thread, graph.newest))
        queries.append(Scan(graph.thread, graph.checkpoints, limit=1, reverse=True))
    results = await client.read(*queries)

    pending_writes = []
    for graph, newest, rows in zip(graphs, results[::2], results[1::2], strict=True):
        is_latest = bool(rows) and rows[0].key == graph.checkpoint(str(newest.value))
        if is_latest and not checkpoint_of(newest.value, rows[0]).may_start_tasks:
            pending_writes.append(Scan(graph.thread, graph.writes(newest.value), limit=1))
    results = await client.read(*pending_writes, preview_bytes=0)
    return {query.agent_id for query, rows in zip(pending_writes, results, strict=True) if not rows}


async def unfinished_threads(sources: Sequence[Source]) -> set[str]:
    """Return the agents of the threads whose last run has more to do."""
    unfinished = set()
    for start in range(0, len(sources), _THREADS_PER_REQUEST):
        batch = sources[start : start + _THREADS_PER_REQUEST]
        finished = await finished_threads(batch[0].client, [source.agent_id for source in batch])
        for source in batch:
            if source.agent_id not in finished and await _is_unfinished(source):
                unfinished.add(source.agent_id)
    return unfinished


async def _is_unfinished(source: Source) -> bool:
    reader = GraphReader(source, "")
    head = await reader.latest(_RECENT_CHECKPOINTS)
    chain = await reader.ancestry(head, _RECENT_CHECKPOINTS) if head else []
    await reader.load_next_nodes(chain)
    while chain:
        child = chain.pop()
        if not await has_work(reader, chain[-1] if chain else None, child):
            return False
        # `update_state` can give a finished thread a next node, but it starts no run.
        if child.source != "update":
            return True
    return False
