"""`put` and `put_writes`: prepare a commit once, and try until it succeeds. See README.md."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import WRITES_IDX_MAP, get_checkpoint_metadata

from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    ConflictError,
    InvalidRequestError,
    StaleOwnerError,
)
from statehouse._toolkit.views import run_blocking
from statehouse._values.http_errors import safe_repr
from statehouse.conversations._decoding.tagging import Labels
from statehouse.integrations._base.clients import HeadFile
from statehouse.integrations._base.fence import thread_deleted
from statehouse.integrations.langgraph._format.layout import (
    CONTEXT_USERS,
    ERROR,
    RUN_TAGS,
    UUID_USERS,
    GraphKeys,
    Packed,
)
from statehouse.integrations.langgraph._runtime.fences import (
    FencedRun,
    commit_for_run,
    read_fence,
    with_callers,
)
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint
from statehouse.integrations.langgraph._saver.parts import Parts
from statehouse.integrations.langgraph._saver.recording.recorder import CommitRecorder, RecordingRun
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.tagging import labels_of, no_tag
from statehouse.integrations.langgraph._saver.unstored import unstored_names
from statehouse.integrations.langgraph._saver.users import run_users
from statehouse.integrations.langgraph._saver.writing import reasons, writer
from statehouse.integrations.langgraph._saver.writing.attempt import Put
from statehouse.integrations.langgraph._saver.writing.draft import dump_changed
from statehouse.integrations.langgraph._saver.writing.group_commit import (
    CheckpointCommit,
    takes_results,
)
from statehouse.integrations.langgraph._saver.writing.next_step import (
    with_corrected_joins,
    without_later_edits,
)
from statehouse.integrations.langgraph._saver.writing.steps import PackedTask

_Result = TypeVar("_Result")


async def put_checkpoint(
    client: AsyncStatehouse,
    codec: Codec,
    parts: Parts,
    config: RunnableConfig,
    checkpoint: Any,
    metadata: Any,
    new_versions: Any,
    group: CheckpointCommit | None = None,
) -> RunnableConfig:
    """Store a checkpoint, with the task results that `group` takes along, and return its config."""
    graph, steps = GraphKeys.of(config), parts.steps
    full_metadata: dict[str, Any] = dict(get_checkpoint_metadata(config, metadata))
    parent_id = config["configurable"].get("checkpoint_id")
    _check_writable(parts, graph, parent_id)
    checkpoint = steps.with_final_id(checkpoint, parent_id)
    run = parts.run_fences.find(config)
    labels, run_fields = _labels_of_run(graph, config, full_metadata, run)
    content = checkpoint | run_fields if run_fields else checkpoint
    new = Checkpoint(content, full_metadata, parent_id, new_versions).with_small_metadata(codec)
    if run and (joins := run.true_joins.pop(graph, None)):
        new = with_corrected_joins(new, joins)
    new = without_later_edits(config, new)
    changed = dump_changed(codec, new, parts.cache.get(graph))
    recorder = _commit_recorder(client, codec, parts, graph, run)
    abandoned = await recorder.add_checkpoint(checkpoint["id"]) if recorder else ()
    inputs = steps.checkpoint_inputs(graph, new, abandoned)
    if not takes_results(full_metadata, checkpoint["channel_values"], inputs):
        group = None

    def begin() -> tuple[AsyncTransaction, dict[str, bytes]]:
        records, reason = steps.take_writes(graph, new, group)
        run_id = str(new.metadata.get("run_id") or "")
        tx = steps.begin(client, graph.thread, reason=reason, run_id=run_id, extra=inputs.extra)
        return tx, records

    put = Put(
        client=client,
        codec=codec,
        cache=parts.cache,
        tagger=parts.tagger,
        graph=graph,
        checkpoint=new,
        changed=changed,
        labels=labels,
        run=run,
        read_versions=partial(steps.required_versions, client, graph, parent_id),
        begin=begin,
        inputs=inputs,
        add_requests=partial(_add_group_requests, recorder, group) if recorder else no_tag,
    )
    tx, state = await _commit(client, parts, run, put.attempt, recorder)

    parts.cache.put(graph, state)
    if run:
        run.note_checkpoint(graph, checkpoint["id"], tx.commit_ts)
    if parts.head_file is not None:
        await _save_head(client, parts.head_file, tx)
    await parts.answer_tools.store_once(client)
    return graph.config(checkpoint["id"])


async def put_task_writes(
    client: AsyncStatehouse,
    codec: Codec,
    parts: Parts,
    config: RunnableConfig,
    writes: Any,
    task_id: str,
    task_path: str,
    may_wait: bool = False,
) -> None:
    """Store a task's writes. With `may_wait`, a concurrent checkpoint may commit them."""
    graph, steps = GraphKeys.of(config), parts.steps
    checkpoint_id = config["configurable"]["checkpoint_id"]
    _check_writable(parts, graph, checkpoint_id)
    inputs = steps.task_inputs(graph, checkpoint_id, task_id)
    prefix = graph.task_writes(checkpoint_id, task_id)
    packed = pack_writes(codec, prefix, writes, task_path, unstored_names(config))
    if not packed:
        return
    reason = reasons.of_writes(writes, task_path)
    task = PackedTask(graph, checkpoint_id, task_path, packed, inputs, reason)
    if await steps.defer_writes(task, may_wait):
        return
    written = dict(writes)
    run, metadata = parts.run_fences.find(config), get_checkpoint_metadata(config, {})
    unstored, users = None, None
    if run is None or not run.users.are_stored:
        unstored, _ = _labels_of_run(graph, config, metadata, run)
        users = run.users if run else None
    state_user = parts.tagger.user_in(written)
    tag = parts.tagger.for_task(
        graph, set(written), state_user=state_user, unstored=unstored, users=users
    )
    fence = run.fence if run else await read_fence(client, graph, checkpoint_id)
    if recorder := _commit_recorder(client, codec, parts, graph, run):
        recorder.add_task(task_id)
        if isinstance(written.get(ERROR), Exception):
            await recorder.add_traceback(task_id, written[ERROR])
    add_requests = recorder.add_to if recorder else no_tag

    # A rollback finds a run's writes by this id, also those that follow another's checkpoint.
    run_id = str(metadata.get("run_id") or "")

    def begin() -> AsyncTransaction:
        tx = steps.begin(client, graph.thread, reason=reason, run_id=run_id, extra=inputs.extra)
        with_callers(fence, run).add_to(tx)
        return tx

    async def attempt() -> Any:
        try:
            return await writer.put_writes(begin, graph, packed, inputs, tag, add_requests)
        except ConflictError as error:
            await with_callers(fence, run).check(client, error)
            raise

    tx = await _commit(client, parts, run, attempt, recorder)
    if parts.head_file is not None:
        await _save_head(client, parts.head_file, tx)


def pack_writes(
    codec: Codec, prefix: str, writes: Any, task_path: str, unstored: Sequence[str] = ()
) -> Sequence[Packed]:
    """Pack a task's pairs of channel and value, for the keys with a prefix."""
    numbered = [
        (WRITES_IDX_MAP.get(channel, idx), channel, _storable(channel, value))
        for idx, (channel, value) in enumerate(writes)
    ]
    return writer.pack_writes(codec, prefix, numbered, task_path, unstored)


def _check_writable(parts: Parts, graph: GraphKeys, checkpoint_id: str | None) -> None:
    if parts.read_only.get((graph, checkpoint_id)):
        raise InvalidRequestError(
            "this thread was written by LangGraph.js, so Python can only read it. Nothing was"
            " written; continue it in LangGraph.js, or use another thread id"
        )


def _commit_recorder(
    client: AsyncStatehouse, codec: Codec, parts: Parts, graph: GraphKeys, run: FencedRun | None
) -> CommitRecorder | None:
    """Return what collects the records for one commit, if its run records requests."""
    if parts.recorder is None or run is None or run.calls is None:
        return None
    recording = RecordingRun(client, codec, graph, run.calls, run.callers)
    return CommitRecorder(parts.recorder, recording)


async def _commit(
    client: AsyncStatehouse,
    parts: Parts,
    run: FencedRun | None,
    attempt: Callable[[], Awaitable[_Result]],
    recorder: CommitRecorder | None,
) -> _Result:
    """Repeat an attempt to commit until it succeeds, or fails for good."""
    try:
        if recorder is None:
            return await commit_for_run(client, run, attempt)
        return await recorder.commit(partial(commit_for_run, client, run, attempt))
    except StaleOwnerError:
        claim = parts.steps.claim
        if claim is not None and await claim.is_thread_removed(client):
            raise thread_deleted(claim.agent_id) from None
        raise


async def _save_head(client: AsyncStatehouse, head_file: HeadFile, tx: AsyncTransaction) -> None:
    head = await client.head(tx.commit_ts)
    await run_blocking(client, partial(head_file.advance, head))


def _add_group_requests(
    recorder: CommitRecorder, group: CheckpointCommit | None, tx: AsyncTransaction
) -> None:
    """Add a checkpoint's records to its commit, with those of the tasks that share the commit."""
    for result in group.results if group else ():
        recorder.add_task(result.task_id)
    recorder.add_to(tx)


def _labels_of_run(
    graph: GraphKeys, config: RunnableConfig, metadata: Mapping[str, Any], run: FencedRun | None
) -> tuple[Labels, dict[str, Any]]:
    """Return a run's labels, and the record's fields for those that LangGraph's metadata lacks."""
    uuid_users = run_users.uuid_users_in(config, metadata)
    metadata = {**metadata, **uuid_users}
    context_users = run_users.context_users_of(run, metadata)
    labels = labels_of(graph, config, {**metadata, **context_users})
    fields = {RUN_TAGS: list(labels.tags), UUID_USERS: uuid_users, CONTEXT_USERS: context_users}
    return labels, {name: part for name, part in fields.items() if part}


def _storable(channel: str, value: Any) -> Any:
    """Return a task's write. LangGraph stores an error as its `repr`, which may quote a key."""
    if channel != ERROR or not isinstance(value, BaseException):
        return value
    text = safe_repr(value)
    return value if text == repr(value) else text
