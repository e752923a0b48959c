"""Copies the threads of LangGraph's official savers, and compares each copy with its source."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError, StaleOwnerError
from statehouse.conversations.content import as_dict
from statehouse.conversations.model import IMPORT_REASON
from statehouse.conversations.tagging import FRAMEWORK, Labels
from statehouse.errors import LostValueError
from statehouse.integrations._base.migration import Counts
from statehouse.integrations.langgraph import writer
from statehouse.integrations.langgraph.assignment import assign, examine
from statehouse.integrations.langgraph.decoder.serialization import loads
from statehouse.integrations.langgraph.importer.tables import SaverTables
from statehouse.integrations.langgraph.importer.tasks import nodes_by_task
from statehouse.integrations.langgraph.layout import (
    CHECKPOINTS,
    ERROR,
    IMPORTED_NODE,
    INTERRUPT,
    RESTORED_SEEDS,
    WHOLE_CHECKPOINT,
    GraphKeys,
    StoredWrite,
    quoted,
    stored_writes,
    time_of_id,
    unpack_records,
)
from statehouse.integrations.langgraph.reader import read_channels
from statehouse.integrations.langgraph.records import RawCodec
from statehouse.integrations.langgraph.tagging import Tagger
from statehouse.integrations.langgraph.thread_ids import thread_agent
from statehouse.integrations.langgraph.user_field import UserField, user_id_of

_CODEC: Final = RawCodec()


async def copy_thread(
    client: AsyncStatehouse,
    source: SaverTables,
    thread: str,
    counts: Counts,
    user_field: UserField | None = None,
) -> None:
    """Copy the missing checkpoints of a thread, unless it was continued in Statehouse."""
    ids = [
        (GraphKeys(thread, ns), checkpoint_id)
        for ns, checkpoint_id in source.checkpoint_ids(thread)
    ]
    is_continued = await _was_continued(client, source, thread, ids)
    copier = _ThreadCopier(client, source, is_continued, user_field)
    skipped = 0
    for graph, checkpoint_id in ids:
        try:
            skipped += not (await copier.copy(graph, checkpoint_id, counts))
        except (ValueError, LostValueError) as error:
            counts.skipped.append(f"thread {thread}: checkpoint {checkpoint_id}: {error}")
    if skipped:
        counts.skipped.append(
            f"thread {thread}: it was continued in Statehouse, so {skipped} checkpoints were not"
            " copied"
        )
    # An earlier import may have copied checkpoints without the field.
    if user_field is not None and copier.has_found_checkpoints:
        await _assign_users(client, thread, user_field, counts)


async def _assign_users(
    client: AsyncStatehouse, thread: str, user_field: UserField, counts: Counts
) -> None:
    assignment = await examine(client, thread_agent(thread), user_field)
    try:
        await assign(client, assignment, user_field, actor="langgraph")
    except (ConflictError, StaleOwnerError):
        counts.skipped.append(f"thread {thread}: it is in use, so its user was not assigned")


async def lacks_user(client: AsyncStatehouse, thread: str) -> bool:
    """Return whether a thread is listed in Statehouse, and has no user there."""
    attributes = await client.get_attributes(thread_agent(thread))
    return FRAMEWORK in attributes and not Labels.of_attributes(attributes).users


async def _was_continued(
    client: AsyncStatehouse, source: SaverTables, thread: str, ids: list[tuple[GraphKeys, str]]
) -> bool:
    """Whether the thread in Statehouse has checkpoints or newer writes that the source lacks."""
    keys = await client.list_keys(thread_agent(thread), prefix=CHECKPOINTS)
    stored_ids = [GraphKeys.of_checkpoint(thread, key) for key in keys]
    if not set(ids).issuperset(stored_ids):
        return True
    for graph, newest_id in dict(stored_ids).items():
        writes = await _stored_writes(client, graph, newest_id)
        if _positions(writes) - _positions(source.writes(graph, newest_id)):
            return True
    return False


class _ThreadCopier:
    """Copies the checkpoints of one thread, oldest first.

    Attributes:
        has_found_checkpoints: Whether Statehouse already had any of them.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        source: SaverTables,
        is_continued: bool,
        user_field: UserField | None,
    ) -> None:
        self.has_found_checkpoints = False
        self._user_field = user_field
        self._client = client
        self._source = source
        self._is_continued = is_continued
        self._states: dict[GraphKeys, writer.GraphState] = {}
        self._tagger = Tagger(user_field)

    async def copy(self, graph: GraphKeys, checkpoint_id: str, counts: Counts) -> bool:
        """Copy a checkpoint and its writes. Return False if the thread must not be written.

        Raises:
            ValueError: The source is corrupt, exceeds a limit, or differs from its copy.
        """
        checkpoint = self._source.checkpoint(graph, checkpoint_id)
        writes = self._source.writes(graph, checkpoint_id)
        is_missing = checkpoint is not None and not (await self._is_stored(graph, checkpoint))
        if checkpoint is not None and not is_missing:
            self.has_found_checkpoints = True
        existing_writes = await _stored_writes(self._client, graph, checkpoint_id)
        if self._is_continued:
            # Resuming a thread replaces its interrupts and errors, so only positions are compared.
            is_complete = not is_missing and _positions(writes) <= _positions(existing_writes)
            counts.present += is_complete and checkpoint is not None
            return is_complete
        if checkpoint is not None and is_missing:
            await self._put(graph, checkpoint)
        if existing_writes != writes:
            lacks_paths = checkpoint is not None and not all(write.path for write in writes)
            nodes = nodes_by_task(graph.ns, checkpoint) if checkpoint and lacks_paths else {}
            await self._put_writes(graph, checkpoint_id, writes, nodes)
        if checkpoint is not None:
            counts.new += is_missing or existing_writes != writes
            counts.present += not is_missing and existing_writes == writes
        return True

    async def _is_stored(self, graph: GraphKeys, checkpoint: writer.Checkpoint) -> bool:
        """Whether Statehouse has the checkpoint; ValueError if it has it with other content."""
        key = graph.checkpoint(checkpoint.content["id"])
        record: Any = await self._client.get_state(graph.thread, key)
        if not record.exists:
            return False
        rows = await self._client.scan_prefix(graph.thread, graph.channels, at=record.commit_ts)
        channels = read_channels(_CODEC, graph, record, rows)
        values = {name: value for name, (_, value) in channels.items()}
        added = ("names", RESTORED_SEEDS)
        fields = {name: field for name, field in record.value.items() if name not in added}
        is_equal = fields | {"values": {}} == checkpoint.record(_CODEC, {})
        if not is_equal or values != checkpoint.content["channel_values"]:
            advice = "; to replace it, delete the thread there and import again"
            raise ValueError(
                f"Statehouse has it with different bytes{'' if self._is_continued else advice}"
            )
        return True

    async def _put(self, graph: GraphKeys, checkpoint: writer.Checkpoint) -> None:
        # `delete_for_runs` finds checkpoints by the run id of their commits.
        begin = partial(self._begin, run_id=str(checkpoint.metadata.get("run_id") or ""))
        while True:
            state = self._states.pop(graph, None)
            tag = await self._tagger.for_checkpoint(
                self._client,
                graph,
                checkpoint.content["id"],
                checkpoint.parent_id,
                Labels.of([checkpoint.metadata]),
                is_parent_latest=state is not None,
                state_user=self._state_user(checkpoint.content["channel_values"]),
            )
            with suppress(ConflictError):
                _, self._states[graph] = await writer.put(
                    self._client, _CODEC, begin, graph, state, checkpoint, tag=tag
                )
                break
        if not (await self._is_stored(graph, checkpoint)):
            raise ValueError("it was deleted during the import")

    def _state_user(self, values: Mapping[str, Any]) -> str | None:
        """Return the id in the user field. Only its channel is decoded, and only as plain data."""
        if self._user_field is None:
            return None
        channel = self._user_field.channel
        if WHOLE_CHECKPOINT in values:
            whole = as_dict(loads(*values[WHOLE_CHECKPOINT]))
            channel_value = as_dict(whole.get("channel_values")).get(channel)
        elif channel in values:
            channel_value = loads(*values[channel])
        else:
            return None
        return user_id_of(self._user_field.value_in(channel_value))

    async def _put_writes(
        self, graph: GraphKeys, checkpoint_id: str, writes: list[StoredWrite], nodes: dict[str, str]
    ) -> None:
        for (path, task, _), group in groupby(sorted(writes, key=_attempt_of), key=_attempt_of):
            prefix = f"{graph.writes(checkpoint_id)}{quoted(task)}/"
            numbered = [(write.idx, write.channel, write.value) for write in group]
            packed = [
                replace(record, header=record.header | {IMPORTED_NODE: nodes.get(task, "")})
                for record in writer.pack_writes(_CODEC, prefix, numbered, path)
            ]
            written = {write.channel: write.value for write in writes if write.task == task}
            tag = self._tagger.for_task(
                graph, set(written), time_of_id(checkpoint_id), state_user=self._state_user(written)
            )
            await writer.put_writes(self._begin, graph.thread, packed, tag=tag)
        if (await _stored_writes(self._client, graph, checkpoint_id)) != writes:
            raise ValueError("Statehouse has different pending writes for it")

    def _begin(self, **metadata: Any) -> AsyncTransaction:
        return self._client.begin_transaction(actor="langgraph", reason=IMPORT_REASON, **metadata)


async def _stored_writes(
    client: AsyncStatehouse, graph: GraphKeys, checkpoint_id: str
) -> list[StoredWrite]:
    rows = await client.scan_prefix(graph.thread, graph.writes(checkpoint_id))
    return sorted(stored_writes(unpack_records(rows)))


def _attempt_of(write: StoredWrite) -> tuple[str, str, bool]:
    """Order a task's errors and interrupts before its result, which a later attempt wrote."""
    return write.path, write.task, write.channel not in (ERROR, INTERRUPT)


def _positions(writes: list[StoredWrite]) -> set[tuple[str, int]]:
    return {(write.task, write.idx) for write in writes}
