"""Reads the checkpoints, channel values and task results of one graph in a thread."""

import base64
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import groupby
from typing import Any, Final
from urllib.parse import unquote
from uuid import UUID

import msgspec

from statehouse._values.layouts import check_layout_field
from statehouse.conversations._decoding.source import Rows, Source
from statehouse.conversations._formats.content import (
    MALFORMED_ERRORS,
    as_dict,
    as_list,
    as_text,
    as_time,
)
from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph._decoder.serialization import loads, opaque, written_items
from statehouse.integrations.langgraph._decoder.unfinished_copies import (
    is_unfinished_copy,
)
from statehouse.integrations.langgraph._format.chunks import NO_VALUE, Descriptor, chunk_keys
from statehouse.integrations.langgraph._format.layout import (
    BRANCH,
    IMPORTED_NODE,
    LARGE_METADATA,
    MSGPACK_KINDS,
    RESUME,
    SENDS,
    START,
    TYPESCRIPT,
    UNDONE_FROM,
    UNFINISHED_COPY,
    WHOLE_CHECKPOINT,
    GraphKeys,
    delta_channels,
    is_stop_key,
    join_of,
    outline_of_writes,
    stored_writes,
    time_of_id,
    unpack_records,
    without_inherited,
    without_value,
)
from statehouse.integrations.langgraph._format.seeds import seed_commits
from statehouse.models.history import KeyVersion
from statehouse.models.state import Preview, StateResult

_CHUNKS_MAX: Final = 50_000
"""The most chunks per checkpoint. A record that declares more is malformed."""

_ANCESTOR_BATCH_SIZE: Final = 200

_OUTLINE_BYTES: Final = 1024
"""Enough for the header and the index of a task that writes about 20 channels."""

_CHUNK_PREVIEW_BYTES: Final = 8192
"""Enough for the chunk of a typical step, which then needs no second request."""

_ARRAY_HEADER_PREFIXES: Final = ("9", "dc", "dd")
"""How the header of a msgpack array begins, in hex."""

_RESUME_KEY_SUFFIX: Final = "/-4"

_RESERVED_CHANNELS: Final = frozenset(
    {
        *(START, "__input__", "__no_writes__", "__snapshot_bumps__"),
        *("__interrupt__", "__resume__", "__scheduled__", "__error__", "__error_source_node__"),
        *(WHOLE_CHECKPOINT, LARGE_METADATA),
    }
)

_BRANCH_CHANNELS_FORMAT: Final = 3
"""The first checkpoint format without a channel for each node and for each conditional edge."""


class _CheckpointRecord(msgspec.Struct):
    """The fields of a checkpoint's record that decoding relies on."""

    values: dict[str, Descriptor]
    parent: str | None = None
    v: Any = None
    ts: Any = None
    metadata: Any = None
    channel_versions: Any = None
    versions_seen: Any = None
    run_tags: Any = None
    uuid_users: Any = None
    context_users: Any = None
    language: Any = None
    restored_seeds: Any = None


@dataclass(slots=True)
class Checkpoint:
    """A checkpoint without its values. If it cannot be read, only `id` and `loss` are set."""

    id: str
    commit_ts: int = 0
    created_at: datetime | None = None
    """By the application's clock."""
    committed_at: datetime | None = None
    """By the node's clock."""
    parent_id: str | None = None
    descriptors: dict[str, Descriptor] = field(default_factory=dict)
    """How each channel's value is stored."""
    versions: dict[str, Any] = field(default_factory=dict)
    versions_seen: dict[str, Any] = field(default_factory=dict)
    metadata: dict[str, Any] = field(default_factory=dict)
    """LangGraph's metadata, and the users that the thread has from the run's `context=`."""
    loss: Placeholder | None = None
    """Why the checkpoint cannot be read: it is erased, trimmed or malformed."""
    whole: dict[str, Any] | Placeholder | None = None
    """The values of an imported checkpoint that is stored as one value, once they are read."""
    format: Any = None
    """LangGraph's version of the checkpoint format."""
    next_nodes: list[str] = field(default_factory=list)
    """The nodes that its edges start, once `GraphReader.load_next_nodes` has read them."""
    tags: list[Any] = field(default_factory=list)
    uuid_users: dict[str, UUID] = field(default_factory=dict)
    """The users that its run's config named by a UUID, which `metadata` lacks."""
    is_typescript: bool = False
    """Whether LangGraph.js wrote it."""
    restored_seeds: list[Any] = field(default_factory=list)
    """The delta channels whose last snapshot its commit stored again."""
    metadata_loss: Placeholder | None = None
    """Why its metadata cannot be read, as when it is encrypted. `deltas` is then unknown."""

    @property
    def stored_channels(self) -> list[str]:
        """The channels that have a stored value, which may be None."""
        return [*self.descriptors, *as_dict(self.whole)]

    @property
    def has_node_channels(self) -> bool:
        """Whether each node has a channel of its name. LangGraph then forbade such state keys."""
        return isinstance(self.format, int) and self.format < _BRANCH_CHANNELS_FORMAT

    def is_state(self, channel: str) -> bool:
        """Return whether a channel holds the application's state, not LangGraph's bookkeeping."""
        if channel in _RESERVED_CHANNELS or channel.startswith(("__pregel_", BRANCH)):
            return False
        if self.is_typescript and channel == "jumpTo":  # How `createAgent` routes.
            return False
        is_old_trigger = channel in self.versions_seen or channel.startswith(("branch:", "start:"))
        return not (join_of(channel) or (self.has_node_channels and is_old_trigger))

    def is_array(self, channel: str) -> bool:
        """Return whether a channel's value is stored as a list, whose items can be read singly."""
        stored = self.descriptors.get(channel, NO_VALUE)
        return stored.kind in MSGPACK_KINDS and stored.header.startswith(_ARRAY_HEADER_PREFIXES)

    def is_empty_list(self, channel: str) -> bool:
        """Return whether a channel's value is known to be `[]` without reading it."""
        # The header is in hex, and 0x90 is an empty array in msgpack.
        return self.descriptors.get(channel, NO_VALUE).header == "90"

    @property
    def may_start_tasks(self) -> bool:
        """False if its record alone shows that no node follows it."""
        if self.loss or self.has_node_channels or WHOLE_CHECKPOINT in self.descriptors:
            return True
        if SENDS in self.descriptors and not self.is_empty_list(SENDS):
            return True
        return any(_unseen_trigger_of(self, channel) for channel in self.descriptors)

    @property
    def source(self) -> Any:
        """What created it: `input`, `loop`, `update` or `fork`."""
        return self.metadata.get("source")

    @property
    def caller(self) -> tuple[str, str] | None:
        """In a subgraph, the path of the graph that called it and the checkpoint of that call."""
        callers = as_dict(self.metadata.get("parents"))
        path = max(callers, key=len, default=None)
        return None if path is None else (path, as_text(callers[path]))

    @property
    def step(self) -> int:
        """The number of its superstep."""
        step = self.metadata.get("step")
        return step if isinstance(step, int) else 0

    @property
    def deltas(self) -> set[str]:
        """The channels whose value must be rebuilt from writes."""
        return set(as_dict(delta_channels(self.metadata))) - self.descriptors.keys()

    @property
    def unlisted(self) -> set[str]:
        """The application's channels that have a version and no value, and are not in `deltas`."""
        return without_value(self.versions, self.stored_channels) - self.deltas

    @property
    def may_omit_deltas(self) -> bool:
        """Whether `update_state` may have written it, which listed none before LangGraph 1.2.13."""
        return self.source in ("update", "fork", "input")

    def rebuilds(self, channel: str) -> bool:
        """Return whether the conversation's channel must be rebuilt from writes.

        Any other channel without a value may just be empty, as an `EphemeralValue` is.
        """
        return channel in self.deltas or (self.may_omit_deltas and channel in self.unlisted)


@dataclass(slots=True)
class Task:
    """The result of one attempt to run a task."""

    id: str
    path: str
    commit_ts: int
    ended_at: datetime | None
    """By the node's clock. None if it was imported: LangGraph stores no time with a result."""
    writes: list[tuple[str, Any]]
    """Channels and decoded values, including errors and interrupts."""
    node: str = ""
    """Its node, if the importer identified it."""
    answers: tuple[Any, ...] = ()
    """The answers to its interrupts that it received since the previous attempt."""

    def values(self, channel: str) -> list[Any]:
        """Return what it wrote to a channel."""
        return [value for name, value in self.writes if name == channel]

    def messages(self, channel: str) -> list[Any]:
        """Return the messages that it wrote to a channel, as plain data."""
        return [item for value in self.values(channel) for item in written_items(value)]


class GraphReader:
    """Reads one graph, and caches what it has read."""

    def __init__(self, source: Source, path: str, outer: Source | None = None) -> None:
        self.source = source
        self._outer = outer or source
        """Where the whole thread is read, if this subgraph is read at an earlier point."""
        self.keys = GraphKeys(source.agent_id, path)
        self._checkpoints: dict[str, Checkpoint] = {}
        self._tasks: dict[str, list[Task]] = {}
        self._chunks: dict[tuple[str, int], StateResult | Placeholder] = {}
        self._chunk_previews: dict[tuple[str, int], StateResult] = {}

    def of_graph(self, path: str) -> "GraphReader":
        """Return a reader of another graph. Its checkpoints may be committed after this one's."""
        return GraphReader(self._outer, path)

    # -- Checkpoints

    async def latest(self, count: int) -> Checkpoint | None:
        """Return the latest checkpoint, and prefetch `count` checkpoints in all."""
        rows, newest = await self.source.read(
            self.source.prefix(self.keys.checkpoints, limit=count, reverse=True),
            self.source.key(self.keys.newest),
        )
        self._cache_checkpoints(rows)
        latest = (await self.checkpoints([(self._id_of(rows[0].key), 0)]))[0] if rows else None
        if newest.value == UNFINISHED_COPY:
            # Once the copy is finished, its earlier points are ordinary steps.
            client, thread = self.source.client, self.source.agent_id
            now = await client.get_state(thread, self.keys.newest)
            if not await is_unfinished_copy(client, thread, now):
                return latest
            loss = Placeholder.of("unsupported", "unfinished copy")
            return Checkpoint("", newest.commit_ts, loss=loss)
        if isinstance(newest.value, str) and (latest is None or newest.value > latest.id):
            (erased,) = await self.checkpoints([(newest.value, self.source.commit_ts)])
            return replace(
                erased, commit_ts=newest.commit_ts, parent_id=latest.id if latest else None
            )
        if latest is None and await self.source.erased([newest]):
            return Checkpoint("", newest.commit_ts, loss=Placeholder.of("erased"))
        return latest

    async def earliest(self, count: int) -> list[Checkpoint]:
        """Return the first checkpoints that are still stored."""
        (rows,) = await self.source.read(self.source.prefix(self.keys.checkpoints, limit=count))
        self._cache_checkpoints(rows)
        return await self.checkpoints([(self._id_of(row.key), 0) for row in rows])

    async def checkpoint_ids(
        self, *, after: str, before: str | None, expected_count: int
    ) -> list[str]:
        """Return the ids of all branches between two ids, newest first. `before` may be None."""
        ids: list[str] = []
        cursor = "" if before is None else self.keys.checkpoint(before)
        # One more than expected, so that the first request usually reaches `after`.
        limit = expected_count + 1
        while True:
            keys = await self.source.keys(
                self.keys.checkpoints, limit=limit, reverse=True, after=cursor
            )
            for key in keys:
                if self._id_of(key) <= after:
                    return ids
                ids.append(self._id_of(key))
            if len(keys) < limit:
                return ids
            cursor = keys[-1]
            limit = max(limit, _ANCESTOR_BATCH_SIZE)

    async def checkpoints(self, references: Sequence[tuple[str, int]]) -> list[Checkpoint]:
        """Return checkpoints, given the id of each and a commit at which it existed."""
        missing = [
            item for item in dict(reversed(references)).items() if item[0] not in self._checkpoints
        ]
        queries = [self.source.key(self.keys.checkpoint(name), at) for name, at in missing]
        for (name, _), row in zip(missing, await self.source.get(queries), strict=True):
            self._checkpoints[name] = checkpoint_of(name, row)
        return await self._expand_imported([self._checkpoints[name] for name, _ in references])

    async def _expand_imported(self, checkpoints: list[Checkpoint]) -> list[Checkpoint]:
        """Fill in the fields of imported checkpoints that are stored as one value."""
        for checkpoint in checkpoints:
            if WHOLE_CHECKPOINT in checkpoint.descriptors and checkpoint.whole is None:
                (whole,) = await self.values([(checkpoint, WHOLE_CHECKPOINT)])
                fields = as_dict(whole)
                checkpoint.format = fields.get("v")
                checkpoint.versions = as_dict(fields.get("channel_versions"))
                checkpoint.versions_seen = as_dict(fields.get("versions_seen"))
                checkpoint.created_at = as_time(fields.get("ts")) or checkpoint.created_at
                values = {SENDS: fields.get("pending_sends")} | as_dict(
                    fields.get("channel_values")
                )
                checkpoint.whole = whole if isinstance(whole, Placeholder) else values
        return checkpoints

    async def ancestry(
        self, head: Checkpoint, count: int | None, since: int = 0
    ) -> list[Checkpoint]:
        """Return a checkpoint and its ancestors, oldest first.

        The walk ends after `count` checkpoints, or at the first one committed at or before `since`.
        """
        chain = {head.id: head}
        while head.parent_id and head.parent_id not in chain and len(chain) != count:
            if since and head.commit_ts <= since:
                break
            if head.parent_id not in self._checkpoints:
                # Ids increase over time, so most ancestors sort just before their child.
                size = min(count or _ANCESTOR_BATCH_SIZE, _ANCESTOR_BATCH_SIZE)
                page: dict[str, Any] = {
                    "limit": size,
                    "reverse": True,
                    "after": self.keys.checkpoint(head.id),
                }
                (rows,) = await self.source.scan(
                    [self.source.prefix(self.keys.checkpoints, **page)]
                )
                self._cache_checkpoints([] if isinstance(rows, Placeholder) else rows)
            (head,) = await self.checkpoints([(head.parent_id, self.source.commit_ts)])
            chain[head.id] = head
        return list(reversed(chain.values()))

    async def load_next_nodes(self, checkpoints: Sequence[Checkpoint]) -> None:
        """Fill in `next_nodes`."""
        triggers = [
            (checkpoint, name, node)
            for checkpoint in checkpoints
            for name in checkpoint.stored_channels
            if (node := _unseen_trigger_of(checkpoint, name))
        ]
        # Only joins and deferred nodes have a value that decides whether they start.
        with_values = [
            (checkpoint, name)
            for checkpoint, name, _ in triggers
            if name != START and checkpoint.descriptors.get(name, NO_VALUE).kind != "null"
        ]
        waiting = {
            (checkpoint.id, name)
            for (checkpoint, name), value in zip(
                with_values, await self.values(with_values), strict=True
            )
            if _is_waiting(name, value)
        }
        nodes: dict[str, dict[str, None]] = {checkpoint.id: {} for checkpoint in checkpoints}
        for checkpoint, name, node in triggers:
            if (checkpoint.id, name) not in waiting:
                nodes[checkpoint.id][node] = None
        for checkpoint in checkpoints:
            checkpoint.next_nodes = list(nodes[checkpoint.id])

    def _cache_checkpoints(self, rows: Rows) -> None:
        for row in rows:
            checkpoint_id = self._id_of(row.key)
            self._checkpoints[checkpoint_id] = checkpoint_of(checkpoint_id, row)

    def _id_of(self, key: str) -> str:
        return unquote(key.removeprefix(self.keys.checkpoints))

    # -- Values

    def chunk_keys(self, checkpoint: Checkpoint, channel: str, start: int = 0) -> list[str]:
        """Return the keys of a value's chunks, from an index on."""
        return chunk_keys(self.keys.channel(channel), checkpoint.descriptors[channel], start)

    async def chunks(self, keys: Sequence[tuple[str, int]]) -> list[StateResult | Placeholder]:
        """Return chunks, given the key of each and the commit of its checkpoint."""
        missing = [item for item in dict.fromkeys(keys) if item not in self._chunks]
        rows = await self.source.get([self.source.key(*item) for item in missing])
        for item, row in zip(missing, rows, strict=True):
            self._chunks[item] = _checked_chunk(row)
        return [self._chunks[item] for item in keys]

    async def chunk_previews(
        self, keys: Sequence[tuple[str, int]]
    ) -> list[StateResult | Placeholder]:
        """Like `chunks`, but the value of a large chunk may be a `Preview`."""
        missing = [
            item
            for item in dict.fromkeys(keys)
            if item not in self._chunks and item not in self._chunk_previews
        ]
        queries = [self.source.key(*item) for item in missing]
        rows = await self.source.get(queries, preview_bytes=_CHUNK_PREVIEW_BYTES)
        for item, row in zip(missing, rows, strict=True):
            if isinstance(row, StateResult) and isinstance(row.value, Preview):
                self._chunk_previews[item] = row
            else:
                self._chunks[item] = _checked_chunk(row)
        return [
            self._chunks[item] if item in self._chunks else self._chunk_previews[item]
            for item in keys
        ]

    async def values(self, references: Sequence[tuple[Checkpoint, str]]) -> list[Any]:
        """Return the decoded values of channels, or None for those that have no value."""
        await self.chunks([item for pair in references for item in self._chunks_of(*pair)])
        return [await self._value(*pair) for pair in references]

    async def locate_seed(
        self, seed: Checkpoint, channel: str, descendants: Sequence[Checkpoint]
    ) -> Checkpoint:
        """Return the checkpoint of a delta channel's snapshot, with the commit to read that at."""
        restored_at = [item.commit_ts for item in descendants if channel in item.restored_seeds]
        for commit_ts in seed_commits(seed.commit_ts, restored_at):
            located = replace(seed, commit_ts=commit_ts)
            chunks = await self.chunks(self._chunks_of(located, channel))
            if not any(isinstance(chunk, Placeholder) for chunk in chunks):
                return located
        return seed

    def _chunks_of(self, checkpoint: Checkpoint, channel: str) -> list[tuple[str, int]]:
        if channel not in checkpoint.descriptors or opaque(checkpoint.descriptors[channel].kind):
            return []
        return [(key, checkpoint.commit_ts) for key in self.chunk_keys(checkpoint, channel)]

    async def _value(self, checkpoint: Checkpoint, channel: str) -> Any:
        if channel not in checkpoint.descriptors:
            whole = checkpoint.whole
            return whole if isinstance(whole, Placeholder) else as_dict(whole).get(channel)
        descriptor = checkpoint.descriptors[channel]
        parts = [bytes.fromhex(descriptor.header)]
        for chunk in await self.chunks(self._chunks_of(checkpoint, channel)):
            if isinstance(chunk, Placeholder):
                return chunk
            parts.append(chunk.value)
        return loads(descriptor.kind, b"".join(parts))

    # -- Tasks

    async def tasks(self, checkpoints: Sequence[Checkpoint]) -> list[list[Task]]:
        """Return the attempts that followed each checkpoint, in the order in which they apply."""
        missing = [item.id for item in checkpoints if item.id not in self._tasks]
        await self.load_tasks([(name, self.source.commit_ts) for name in missing])
        return [self._tasks[checkpoint.id] for checkpoint in checkpoints]

    async def outline_sole_tasks(self, checkpoints: Sequence[Checkpoint]) -> None:
        """Read who wrote which channels after each checkpoint, if that was one large result.

        `tasks` then returns an empty list in place of each value of that result. Interrupts, errors
        and answers have records of their own, which are always read in full.
        """
        missing = [item.id for item in checkpoints if item.id not in self._tasks]
        queries = [self.source.prefix(self.keys.writes(name)) for name in missing]
        results = await self.source.scan(queries, preview_bytes=_OUTLINE_BYTES)
        for name, rows in zip(missing, results, strict=True):
            if isinstance(rows, Placeholder):
                continue
            task_results = [row for row in rows if _is_result(row)]
            if len(task_results) != 1 or not (outline := _outline_of(task_results[0])):
                continue
            others = [self.source.key(row.key) for row in rows if not _is_result(row)]
            records = await self.source.records(others) if others else []
            await self._cache_tasks(name, [outline, *records])

    async def load_tasks(self, references: Sequence[tuple[str, int]]) -> None:
        """Read the tasks of checkpoints, given by id and commit. Later commits take precedence."""
        queries = [self.source.prefix(self.keys.writes(name), at) for name, at in references]
        rows_by_name: dict[str, dict[str, StateResult]] = {name: {} for name, _ in references}
        for (name, _), rows in zip(references, await self.source.scan(queries), strict=True):
            rows_by_name[name] |= (
                {} if isinstance(rows, Placeholder) else {row.key: row for row in rows}
            )
        for name, by_key in rows_by_name.items():
            await self._cache_tasks(name, list(by_key.values()))

    async def _cache_tasks(self, checkpoint_id: str, rows: Rows) -> None:
        prefix, tasks = self.keys.writes(checkpoint_id), []
        for task_id, task_rows in groupby(
            sorted(rows, key=lambda row: row.key),
            lambda row: row.key.removeprefix(prefix).partition("/")[0],
        ):
            tasks += await self._attempts(unquote(task_id), list(task_rows))
        self._tasks[checkpoint_id] = sorted(
            tasks, key=lambda task: (task.path, task.id, task.commit_ts)
        )

    async def _attempts(self, task_id: str, rows: list[Any]) -> list[Task]:
        """Split a task's records by commit. Each attempt overwrites the control writes."""
        records = []
        for row in rows:
            versions: list[Any] = []
            if may_hide_attempts(row):
                versions = without_rolled_back(await self.source.versions_up_to(row))
            records += versions or [row]
        records.sort(key=lambda row: row.commit_ts)
        by_commit = groupby(records, lambda row: row.commit_ts)
        return _with_answers([_task_of(task_id, list(group)) for _, group in by_commit])


def _checked_chunk(row: StateResult | Placeholder) -> StateResult | Placeholder:
    is_valid = isinstance(row, Placeholder) or isinstance(row.value, bytes)
    return row if is_valid else Placeholder.of("malformed")


def may_hide_attempts(row: StateResult) -> bool:
    """Return whether a record of writes is one that each attempt overwrites, and was."""
    return row.version > 1 and (is_stop_key(row.key) or row.key.endswith(_RESUME_KEY_SUFFIX))


def without_rolled_back(versions: list[KeyVersion]) -> list[KeyVersion]:
    """Return the versions of a control write that have a value, and that no rollback has undone."""
    kept: list[KeyVersion] = []
    for version in versions:
        undone_from = version.metadata.extra.get(UNDONE_FROM, "")
        if undone_from.isdecimal():
            kept = [earlier for earlier in kept if earlier.commit_ts < int(undone_from)]
        if not (version.exists or version.erased or version.trimmed):
            kept = []  # It was deleted, as from a fork that had inherited it.
        # A rollback writes the earlier version again, which is not another attempt.
        is_repetition = bool(undone_from and kept)
        if version.exists and not is_repetition:
            kept.append(version)
    return kept


def _with_answers(attempts: list[Task]) -> list[Task]:
    """Fill in `answers`. Each attempt stores all the answers that the task has used so far."""
    earlier: list[Any] = []
    for attempt in attempts:
        for value in attempt.values(RESUME):
            answers = value if isinstance(value, list) else [value]
            is_continued = answers[: len(earlier)] == earlier
            attempt.answers = tuple(answers[len(earlier) :] if is_continued else answers)
            earlier = answers
    return attempts


def _unseen_trigger_of(checkpoint: Checkpoint, channel: str) -> str:
    """Return the node that a channel triggers, unless that node has seen its current version."""
    if join := join_of(channel):
        node = join.node
    elif channel == START or channel.startswith(BRANCH):
        node = channel.removeprefix(BRANCH)
    else:
        return ""
    seen = as_dict(checkpoint.versions_seen.get(node)).get(channel)
    return node if seen is None or seen != checkpoint.versions.get(channel) else ""


def _is_waiting(channel: str, value: Any) -> bool:
    """Return whether a trigger waits for more nodes, or, if deferred, for the end of the run."""
    match value:
        case [_, False]:
            return True
        case [inner, True]:
            value = inner
    join = join_of(channel)
    return join is not None and not (
        isinstance(value, list) and all(source in value for source in join.sources)
    )


def _task_of(task_id: str, records: list[Any]) -> Task:
    path, values, imported_node = "", list[tuple[str, Any]](), None
    try:
        packed = unpack_records(records)
        imported_node = packed[0].header.get(IMPORTED_NODE)
        for write in stored_writes(packed):
            path = str(write.path)
            values.append((str(write.channel), loads(*write.value)))
    except MALFORMED_ERRORS:
        values = [("writes", Placeholder.of("malformed"))]
    ended_at = records[0].committed_at if imported_node is None else None
    return Task(task_id, path, records[0].commit_ts, ended_at, values, as_text(imported_node))


def _is_result(row: StateResult) -> bool:
    """Return whether a record has all the ordinary writes of a task."""
    return row.key.rpartition("/")[2].startswith("+")


def _outline_of(result: StateResult) -> StateResult | None:
    """Return a result without its values, or None unless only its start was read."""
    if not (isinstance(result.value, Preview) and isinstance(result.value.start, bytes)):
        return None
    try:
        return replace(result, value=outline_of_writes(result.value.start))
    except MALFORMED_ERRORS:
        return None


def checkpoint_of(checkpoint_id: str, row: StateResult | Placeholder) -> Checkpoint:
    """Decode a checkpoint's record."""
    if isinstance(row, Placeholder):
        return Checkpoint(checkpoint_id, loss=row)
    if not row.exists:
        return Checkpoint(checkpoint_id, loss=Placeholder.of("trimmed", "deleted checkpoints"))
    try:
        record = msgspec.convert(row.value, _CheckpointRecord)
        check_layout_field(row.key, row.value)
        _check_descriptors(record)
        metadata = _metadata_of(record.metadata)
        return Checkpoint(
            id=checkpoint_id,
            commit_ts=row.commit_ts,
            created_at=as_time(record.ts) or time_of_id(checkpoint_id),
            committed_at=row.committed_at,
            parent_id=record.parent,
            descriptors=record.values,
            versions=as_dict(record.channel_versions),
            versions_seen=as_dict(record.versions_seen),
            metadata=without_inherited(as_dict(metadata)) | as_dict(record.context_users),
            metadata_loss=metadata if isinstance(metadata, Placeholder) else None,
            format=record.v,
            tags=as_list(record.run_tags),
            uuid_users={
                name: UUID(as_text(text)) for name, text in as_dict(record.uuid_users).items()
            },
            is_typescript=record.language == TYPESCRIPT,
            restored_seeds=as_list(record.restored_seeds),
        )
    except MALFORMED_ERRORS:
        return Checkpoint(checkpoint_id, row.commit_ts, loss=Placeholder.of("malformed"))


def _check_descriptors(record: _CheckpointRecord) -> None:
    counts: list[int] = []
    for descriptor in record.values.values():
        bytes.fromhex(descriptor.header)
        counts += [count for _, count in descriptor.runs]
    if min(counts, default=0) < 0 or sum(counts) > _CHUNKS_MAX:
        raise ValueError("invalid number of chunks")


def _metadata_of(stored: Any) -> Any:
    match stored:
        case {"serialized": [str(kind), str(data)]} if len(stored) == 1:
            return loads(kind, base64.b64decode(data))
    return stored
