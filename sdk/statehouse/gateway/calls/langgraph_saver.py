"""`langgraph/checkpoints/*` and `langgraph/threads/*`: the saver of LangGraph.js."""

import json
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn, Self

import msgspec
from msgspec import UNSET, UnsetType

from statehouse import InvalidRequestError
from statehouse._shared.extras import requires_extra
from statehouse._toolkit.cluster import location_of
from statehouse.gateway.call import Body, Call, Caller, Count, Name
from statehouse.gateway.calls.langgraph_inputs import RunSources, SaverLocation, StepInputs
from statehouse.gateway.fields import Limit
from statehouse.gateway.receipts import ThreadPosition
from statehouse.integrations.langgraph._format.layout import (
    JAVASCRIPT_KINDS,
    RECORD_FIELDS,
    GraphKeys,
    Serialized,
)
from statehouse.integrations.langgraph._remote.values import (
    Appended,
    Changes,
    Cursor,
    RawCheckpoint,
    RawValue,
    RawValues,
    TaskWrites,
    changes_of,
)

if TYPE_CHECKING:
    from langchain_core.runnables import RunnableConfig

    from statehouse.integrations.langgraph._remote.saver import RawSaver

JsonText = Annotated[str, msgspec.Meta(description="A JSON object, as text.")]

_NULL: Final = Serialized("null", b"")
"""Stored as in Python, which needs no chunk. Every edge writes this value."""

_BUFFER: Final = "bytearray"
"""The stored kind of a `Buffer`. Python reads it as bytes too."""


class SerializedValue(Body):
    """What the application's serializer produced. The gateway never parses it.

    It has one of: `text`, which is JSON; `items`, the JSON of each item of a list; or `data` with
    the serializer's `kind`. Send a list that grows as `items`, so that it is stored incrementally.
    `is_buffer` marks data of the kind `bytes` that was a `Buffer` of Node.js.
    """

    text: str | UnsetType = UNSET
    items: list[str] | UnsetType = UNSET
    data: bytes | UnsetType = UNSET
    kind: Annotated[str, msgspec.Meta(max_length=100)] | UnsetType = UNSET
    is_buffer: bool | UnsetType = UNSET

    def raw(self) -> RawValue:
        if self.is_buffer is True and self.kind != "bytes":
            raise InvalidRequestError("`is_buffer` needs the `kind` 'bytes'")
        match self.text, self.items, self.data, self.kind:
            case str(text), UnsetType(), UnsetType(), UnsetType():
                return _NULL if text == "null" else Serialized("json", text.encode())
            case UnsetType(), list(items), UnsetType(), UnsetType():
                return _raw_items(items)
            case UnsetType(), UnsetType(), bytes(data), "bytes" if self.is_buffer is True:
                return Serialized(_BUFFER, data)
            case UnsetType(), UnsetType(), bytes(data), str(kind):
                return Serialized(kind if kind == "bytes" else JAVASCRIPT_KINDS + kind, data)
        raise InvalidRequestError("a value needs either `text`, or `items`, or `data` and `kind`")

    @classmethod
    def of(cls, value: RawValue) -> Self:
        if isinstance(value, list):
            return cls(items=[item.data.decode() for item in value])
        if value.kind in ("json", _NULL.kind):
            return cls(text=value.data.decode() or "null")
        if value.kind == _BUFFER:
            return cls(data=value.data, kind="bytes", is_buffer=True)
        return cls(data=value.data, kind=value.kind.removeprefix(JAVASCRIPT_KINDS))


class ListChange(Body):
    """A list that has the first `kept` items of the parent's list, and then `items`."""

    kept: Count
    items: list[str]


class CheckpointAddress(Body, kw_only=True):
    """A checkpoint of a thread's outer graph, or of the subgraph `checkpoint_ns`."""

    thread_id: Name
    checkpoint_ns: str = ""
    checkpoint_id: str | None = None

    def config(self) -> "RunnableConfig":
        names = {"thread_id": self.thread_id, "checkpoint_ns": self.checkpoint_ns}
        return {"configurable": names | {"checkpoint_id": self.checkpoint_id or None}}


class PendingWrite(msgspec.Struct):
    """A value that a task wrote to a channel."""

    task_id: str
    channel: str
    value: SerializedValue


class StoredCheckpoint(msgspec.Struct):
    """A checkpoint. `fields` is LangGraph's checkpoint without `channel_values`."""

    thread_id: str
    checkpoint_ns: str
    parent_id: str | None
    fields: dict[str, Any]
    values: dict[str, SerializedValue]
    metadata: JsonText
    pending_writes: list[PendingWrite]

    @classmethod
    def of(cls, saved: RawCheckpoint) -> Self:
        return cls(
            saved.graph.thread_id,
            saved.graph.ns,
            saved.parent_id,
            saved.fields,
            {name: SerializedValue.of(value) for name, value in saved.values.items()},
            json.dumps(saved.metadata),
            _pending_writes(saved.writes),
        )


class CheckpointGetResponse(msgspec.Struct):
    """`checkpoint` and `etag` are null if there is none. `langgraph/store/batch` needs `saver`.

    A run begins at the `position` of its first call. It must not begin if the requested checkpoint
    `was_deleted`, erased or expired, because its input may come from that checkpoint.
    """

    checkpoint: StoredCheckpoint | None
    etag: str | None
    saver: SaverLocation
    position: ThreadPosition | None
    was_deleted: bool = False


async def get(caller: Caller, request: CheckpointAddress) -> CheckpointGetResponse:
    """Read a LangGraph.js checkpoint, by default the latest."""
    saver = _saver(caller).for_run(None)
    loaded = await saver.load(request.config())
    location = SaverLocation(*location_of(caller.client))
    position = ThreadPosition.of(saver.position)
    if loaded is None:
        was_deleted = await saver.was_deleted(request.config())
        return CheckpointGetResponse(None, None, location, position, was_deleted)
    return CheckpointGetResponse(StoredCheckpoint.of(loaded[0]), loaded[1], location, position)


class CheckpointListRequest(Body):
    """Without `thread_id`, all threads. Without `checkpoint_ns`, all graphs of a thread.

    With `as_changes`, a checkpoint leaves out what it shares with the one before it in the page.
    """

    thread_id: Name | None = None
    checkpoint_ns: str | None = None
    checkpoint_id: str | None = None
    filter: JsonText = "{}"
    before: str | None = None
    limit: Limit = 100
    cursor: str | None = None
    as_changes: bool = False


class SharedList(msgspec.Struct):
    """A list that has the first `kept` items of the previous checkpoint's, and then `items`."""

    kept: int
    items: list[str]


class ListedCheckpoint(StoredCheckpoint):
    """Each channel is in one of `values`, `appended` and `unchanged`.

    The last two refer to the previous checkpoint of the page, and are empty without `as_changes`.
    """

    appended: dict[str, SharedList] = msgspec.field(default_factory=dict)
    unchanged: list[str] = msgspec.field(default_factory=list)

    @classmethod
    def after(cls, previous: RawValues, saved: RawCheckpoint) -> Self:
        listed = cls.of(saved._replace(values={}))
        for name, change in changes_of(saved.values, previous).items():
            if change is None:
                listed.unchanged.append(name)
            elif isinstance(change, Appended):
                items = [item.data.decode() for item in change.items]
                listed.appended[name] = SharedList(change.kept, items)
            else:
                listed.values[name] = SerializedValue.of(change)
        return listed


class CheckpointPage(msgspec.Struct):
    """Pass `cursor` in the next request until it is null. Any page may be short or empty."""

    checkpoints: list[ListedCheckpoint]
    cursor: str | None


async def list_checkpoints(caller: Caller, request: CheckpointListRequest) -> CheckpointPage:
    """List LangGraph.js checkpoints, newest first.

    `filter` has metadata fields that must match, and `before` is a checkpoint id. Checkpoints with
    an erased or trimmed value are left out.
    """
    names = ("thread_id", "checkpoint_ns", "checkpoint_id")
    config: RunnableConfig = {"configurable": {name: getattr(request, name) for name in names}}
    cursor = None if request.cursor is None else _parse(request.cursor, Cursor, "cursor")
    filter = _parse(request.filter, dict[str, Any], "filter")
    saved, cursor = await _saver(caller).page(
        config, filter, request.before, request.limit, cursor, as_changes=request.as_changes
    )
    listed, previous = [], RawValues()
    for checkpoint in saved:
        listed.append(ListedCheckpoint.after(previous, checkpoint))
        previous = checkpoint.values if request.as_changes else {}
    return CheckpointPage(listed, cursor and json.dumps(cursor))


class ChannelWrite(Body):
    """A value for a channel."""

    channel: str
    value: SerializedValue


class TaskResult(Body):
    """What one task wrote."""

    task_id: Name
    writes: list[ChannelWrite]
    task_path: str = ""

    def raw(self) -> TaskWrites:
        writes = [(write.channel, write.value.raw()) for write in self.writes]
        return TaskWrites(self.task_id, self.task_path, writes)


class CheckpointPutRequest(CheckpointAddress):
    """A new checkpoint. `checkpoint_id` names its parent.

    Each channel is in one of `values`, `appended` and `unchanged`. The last two refer to the
    parent, and need the `parent_etag` that `get` or `put` returned for it. `tasks` are writes that
    follow the parent. The thread can be found by `run_metadata` and `run_tags`.
    """

    fields: dict[str, Any]
    metadata: JsonText
    values: dict[str, SerializedValue]
    appended: dict[str, ListChange] = msgspec.field(default_factory=dict)
    unchanged: list[str] = msgspec.field(default_factory=list)
    parent_etag: str | None = None
    tasks: list[TaskResult] = msgspec.field(default_factory=list)
    run_metadata: dict[str, str | int | float | bool] = msgspec.field(default_factory=dict)
    run_tags: list[str] = msgspec.field(default_factory=list)
    inputs: StepInputs = msgspec.field(default_factory=StepInputs)
    position: ThreadPosition | None = None
    sources: RunSources = msgspec.field(default_factory=RunSources)

    def changes(self) -> Changes:
        changes: dict[str, RawValue | Appended | None] = dict.fromkeys(self.unchanged)
        changes |= {name: value.raw() for name, value in self.values.items()}
        for name, change in self.appended.items():
            changes[name] = Appended(change.kept, _raw_items(change.items))
        if len(changes) != len(self.unchanged) + len(self.values) + len(self.appended):
            raise InvalidRequestError("a channel is given twice")
        if reserved := [name for name in changes if name.startswith("__statehouse_")]:
            raise InvalidRequestError(f"the channel name {reserved[0]!r:.60} is reserved")
        return changes


class CheckpointPutResponse(msgspec.Struct):
    """Unless `has_stored_tasks`, send each task to `put_writes`, which reports what is wrong.

    If the request had a `position`, and was for the run's outermost graph, this one replaces it.
    """

    etag: str
    has_stored_tasks: bool
    position: ThreadPosition | None


class _Fields(msgspec.Struct):
    """The fields of a checkpoint that the saver reads. Others are stored as they are."""

    id: Name
    channel_versions: dict[str, str | int | float] = msgspec.field(default_factory=dict)
    versions_seen: dict[str, Any] = msgspec.field(default_factory=dict)


class _Metadata(msgspec.Struct):
    """Likewise, for its metadata."""

    parents: dict[str, str] | None = None
    counters_since_delta_snapshot: dict[str, Any] = msgspec.field(default_factory=dict)


async def put(caller: Caller, request: CheckpointPutRequest) -> CheckpointPutResponse:
    """Store a LangGraph.js checkpoint, in one commit with `tasks` if possible.

    If the parent no longer has the values of `parent_etag`, the status is 409: repeat the call with
    all channels in `values`. The reason `ThreadDeleted` means that the thread was deleted after
    `position`: end the run. A repeat whose parent is gone by now gets `AlreadyCommitted`. After any
    other error, send `tasks` to `put_writes`.
    """
    metadata = _parse(request.metadata, dict[str, Any], "metadata")
    _convert(metadata, _Metadata, "metadata")
    _convert(request.fields, _Fields, "fields")
    if reserved := RECORD_FIELDS.intersection(request.fields):
        raise InvalidRequestError(f"the checkpoint field {min(reserved)!r} is reserved")
    if metadata.keys() == {"serialized"}:
        raise InvalidRequestError("metadata whose only field is 'serialized' is reserved")
    if not request.checkpoint_id and (request.tasks or request.parent_etag):
        raise InvalidRequestError("`tasks` and `parent_etag` need the parent's `checkpoint_id`")
    config = request.config()
    config["metadata"], config["tags"] = request.run_metadata, request.run_tags
    saver = _saver_of_run(caller, request)
    tasks = [task.raw() for task in request.tasks]
    inputs = await request.inputs.in_thread(caller.client, request.thread_id)
    key, changes = caller.idempotency_key, request.changes()
    etag, has_stored_tasks = await saver.store(
        config, request.fields, metadata, changes, tasks, inputs, key, request.parent_etag
    )
    return CheckpointPutResponse(etag, has_stored_tasks, ThreadPosition.of(saver.position))


class PutWritesRequest(CheckpointAddress, kw_only=True):
    """The writes of a task that the checkpoint started.

    Send `run_metadata` and `run_tags` until the thread is known to have a checkpoint. Otherwise a
    thread whose first checkpoint fails has no user.
    """

    checkpoint_id: Name
    task: TaskResult
    run_metadata: dict[str, str | int | float | bool] = msgspec.field(default_factory=dict)
    run_tags: list[str] = msgspec.field(default_factory=list)
    inputs: StepInputs = msgspec.field(default_factory=StepInputs)
    position: ThreadPosition | None = None
    sources: RunSources = msgspec.field(default_factory=RunSources)


class Done(msgspec.Struct):
    """The call has taken effect."""


async def put_writes(caller: Caller, request: PutWritesRequest) -> Done:
    """Store the pending writes of a LangGraph.js task.

    The first result of a task wins. Each error or interrupt, and each call with `inputs`, counts as
    another attempt of the task, unless it repeats an `Idempotency-Key`.
    """
    task = request.task.raw()
    inputs = await request.inputs.in_thread(caller.client, request.thread_id)
    saver = _saver_of_run(caller, request)
    config = request.config()
    config["metadata"], config["tags"] = request.run_metadata, request.run_tags
    await saver.store_writes(config, task, inputs, caller.idempotency_key)
    return Done()


class DeltaHistoryRequest(CheckpointAddress):
    """The delta channels of a checkpoint, by default the latest."""

    channels: list[str]


class DeltaHistory(msgspec.Struct):
    """A channel's last stored value, if it has one, and the writes since, oldest first."""

    seed: SerializedValue | None
    writes: list[PendingWrite]


class DeltaHistoryResponse(msgspec.Struct):
    """The history of each channel."""

    channels: dict[str, DeltaHistory]


async def delta_history(caller: Caller, request: DeltaHistoryRequest) -> DeltaHistoryResponse:
    """Read what LangGraph.js needs to rebuild delta channels."""
    histories = await _saver(caller).aget_delta_channel_history(
        config=request.config(), channels=request.channels
    )
    channels = {}
    for name, history in histories.items():
        seed = SerializedValue.of(history["seed"]) if "seed" in history else None
        channels[name] = DeltaHistory(seed, _pending_writes(history["writes"]))
    return DeltaHistoryResponse(channels)


class ThreadDeleteRequest(Body):
    """With `erase`, the thread's history is erased too. Its copies keep their data."""

    thread_id: Name
    erase: bool = False


async def delete_thread(caller: Caller, request: ThreadDeleteRequest) -> Done:
    """Delete a LangGraph thread, and remove its agent unless that has other keys."""
    await _saver(caller).delete(request.thread_id, erase=request.erase)
    return Done()


@cache
def _saver_class() -> "type[RawSaver]":
    with requires_extra("langgraph"):
        from statehouse.integrations.langgraph._remote.saver import RawSaver
    return RawSaver


def _saver(caller: Caller) -> "RawSaver":
    return caller.cached(_saver_class())


def _saver_of_run(caller: Caller, request: CheckpointPutRequest | PutWritesRequest) -> "RawSaver":
    saver = _saver(caller)
    if request.position is None:
        return saver
    from statehouse.integrations.langgraph._runtime.fences import FencedRun

    graph, sources = GraphKeys.of(request.config()), request.sources
    fence = request.position.fence(caller.client.namespace, graph.thread)
    return saver.for_run(FencedRun(fence, graph, sources.caller_fences()))


def _raw_items(items: list[str]) -> list[Serialized]:
    return [Serialized("json", item.encode()) for item in items]


def _pending_writes(writes: Iterable[tuple[str, str, RawValue]]) -> list[PendingWrite]:
    return [PendingWrite(task, name, SerializedValue.of(value)) for task, name, value in writes]


def _parse(text: str, kind: Any, name: str) -> Any:
    """Parse JSON with the standard library, which accepts half a surrogate pair."""

    def reject(constant: str) -> NoReturn:
        raise ValueError(f"{constant} is not JSON")

    try:
        return _convert(json.loads(text, parse_constant=reject), kind, name)
    except (ValueError, RecursionError) as error:
        raise InvalidRequestError(f"invalid `{name}`: {error!s:.200}") from None


def _convert(value: Any, kind: Any, name: str) -> Any:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise InvalidRequestError(f"invalid `{name}`: {error!s:.200}") from None


CALLS: Final = [
    Call("langgraph/checkpoints/get", get),
    Call("langgraph/checkpoints/list", list_checkpoints),
    Call("langgraph/checkpoints/put", put, writes=True),
    Call("langgraph/checkpoints/put_writes", put_writes, writes=True),
    Call("langgraph/checkpoints/delta_history", delta_history),
    Call("langgraph/threads/delete", delete_thread, writes=True),
]
