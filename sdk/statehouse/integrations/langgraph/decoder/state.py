"""Reads the state of a checkpoint, and finds the channel that holds its messages."""

from collections.abc import Iterable
from typing import Any, Final

from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph.decoder.functional import (
    END,
    PREVIOUS,
    RETURN,
    shown_values,
    split_messages,
)
from statehouse.integrations.langgraph.decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph.decoder.serialization import (
    MESSAGES,
    is_message,
    is_message_list,
)

_RECENT_CHECKPOINTS: Final = 16


async def read_state(
    reader: GraphReader, checkpoint: Checkpoint, channels: Iterable[str]
) -> dict[str, Any]:
    """Return the values of those of these channels that hold state."""
    deltas = checkpoint.deltas
    with_values = deltas.union(checkpoint.stored_channels)
    names = [name for name in channels if name in with_values and checkpoint.is_state(name)]
    values = await reader.values([(checkpoint, name) for name in names])
    placeholder = Placeholder.of("unsupported", "rebuilt by the application's reducer")
    return {
        name: placeholder if name in deltas else value
        for name, value in zip(names, values, strict=True)
    }


async def other_state(reader: GraphReader, checkpoint: Checkpoint, channel: str) -> dict[str, Any]:
    """Return the whole state of a checkpoint, except for the messages in a channel."""
    names = [name for name in _channels(checkpoint) if name != channel or name == PREVIOUS]
    return shown_values(await read_state(reader, checkpoint, names), channel)


async def message_channel(reader: GraphReader, checkpoint: Checkpoint) -> str:
    """Return `messages` unless it is empty, and otherwise the first channel that has messages."""
    channels = _channels(checkpoint)
    if MESSAGES in channels and not checkpoint.is_empty_list(MESSAGES):
        return MESSAGES
    for name, value in (await read_state(reader, checkpoint, channels)).items():
        if _has_messages(name, value):
            return name
    # A list may have been emptied or not be stored yet, and a `DeltaChannel` has only writes.
    recent = await reader.ancestry(checkpoint, _RECENT_CHECKPOINTS)
    names = (
        name
        for tasks in await reader.tasks(recent)
        for task in tasks
        for name, value in task.writes
        if checkpoint.is_state(name)
        and (name in checkpoint.deltas or name == PREVIOUS or checkpoint.is_empty_list(name))
        and _has_messages(name, [value] if is_message(value) else value)
    )
    return next(names, MESSAGES)


def _channels(checkpoint: Checkpoint) -> list[str]:
    return list(dict.fromkeys([*checkpoint.versions, *checkpoint.stored_channels]))


def _has_messages(channel: str, value: Any) -> bool:
    if channel == PREVIOUS:
        return bool(split_messages(value)[0])
    return channel not in (END, RETURN) and is_message_list(value)
