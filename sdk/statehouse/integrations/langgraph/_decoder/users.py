"""Reads the users that a `UserField` names in stored checkpoints."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from statehouse.conversations._decoding.source import Source
from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._format.user_field import UserField, user_id_of


@dataclass(frozen=True, slots=True, kw_only=True)
class StateUser:
    """What the user field holds in one checkpoint.

    Attributes:
        key: The key of the checkpoint's record.
        checkpoint_id: The checkpoint's id. Ids increase over time, also across subgraphs.
        user_id: The user's id, or None if the field has none or cannot be read.
        is_readable: False if the value is encrypted, erased, trimmed or malformed, or if only the
            application's reducer can rebuild it.
    """

    key: str
    checkpoint_id: str
    user_id: str | None
    is_readable: bool


async def read_state_users(
    source: Source,
    field: UserField,
    checkpoints: Iterable[tuple[str, int]],
    *,
    with_pending_writes: bool = False,
) -> list[StateUser]:
    """Return the field's user in each of some checkpoints, oldest first.

    Args:
        source: The thread.
        field: The field.
        checkpoints: The key of each checkpoint's record, and a commit at which it existed.
        with_pending_writes: Whether a checkpoint gets a further entry for each value that its tasks
            wrote to the field, if their step did not complete.
    """
    references_by_graph: dict[GraphKeys, list[tuple[str, int]]] = {}
    for key, commit_ts in checkpoints:
        graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, key)
        references_by_graph.setdefault(graph, []).append((checkpoint_id, commit_ts))

    found = []
    for graph, references in references_by_graph.items():
        reader = GraphReader(source, graph.ns)
        stored = await reader.checkpoints(references)
        values = await reader.values([(checkpoint, field.channel) for checkpoint in stored])
        for checkpoint, channel_value in zip(stored, values, strict=True):
            found.append(_state_user(graph, checkpoint, field, channel_value))
        if with_pending_writes:
            for checkpoint, written in await _pending_writes(reader, stored, field.channel):
                found.append(_state_user(graph, checkpoint, field, written))
    return sorted(found, key=lambda state_user: state_user.checkpoint_id)


async def _pending_writes(
    reader: GraphReader, checkpoints: list[Checkpoint], channel: str
) -> list[tuple[Checkpoint, Any]]:
    """Return the values that tasks wrote to a channel, and that no later checkpoint has taken."""
    completed = {child.parent_id for child in checkpoints if child.source == "loop"}
    unfinished = [item for item in checkpoints if item.id not in completed and item.loss is None]
    pending = []
    for checkpoint, tasks in zip(unfinished, await reader.tasks(unfinished), strict=True):
        for task in tasks:
            pending += [(checkpoint, value) for value in task.values(channel)]
    return pending


def _state_user(
    graph: GraphKeys, checkpoint: Checkpoint, field: UserField, channel_value: Any
) -> StateUser:
    value = field.value_in(channel_value)
    is_unreadable = (
        checkpoint.loss is not None
        or field.channel in checkpoint.deltas
        or isinstance(value, Placeholder)
    )
    return StateUser(
        key=graph.checkpoint(checkpoint.id),
        checkpoint_id=checkpoint.id,
        user_id=user_id_of(value),
        is_readable=not is_unreadable,
    )
