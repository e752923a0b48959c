"""Reads the state of a checkpoint, and finds the channel that holds its messages."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Any, Final

from statehouse.conversations._files import FILES
from statehouse.conversations.model import Message
from statehouse.integrations.langgraph._decoder.changes import MessageChannel
from statehouse.integrations.langgraph._decoder.files import (
    UNKNOWN_REDUCER,
    is_deep_agent,
    read_files,
)
from statehouse.integrations.langgraph._decoder.functional import (
    END,
    PREVIOUS,
    RETURN,
    shown_values,
    split_messages,
)
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._decoder.serialization import (
    MESSAGES,
    is_message,
    is_message_list,
    message_of,
)
from statehouse.integrations.langgraph._format.layout import START

_RECENT_CHECKPOINTS: Final = 16
_RUN_CHECKPOINTS_MAX: Final = 256


async def read_state(
    reader: GraphReader, checkpoint: Checkpoint, channels: Iterable[str]
) -> dict[str, Any]:
    """Return the values of those of these channels that hold state."""
    deltas = checkpoint.deltas
    with_values = deltas.union(checkpoint.stored_channels)
    names = [name for name in channels if name in with_values and checkpoint.is_state(name)]
    values = await reader.values([(checkpoint, name) for name in names])
    return {
        name: UNKNOWN_REDUCER if name in deltas else value
        for name, value in zip(names, values, strict=True)
    }


async def other_state(reader: GraphReader, checkpoint: Checkpoint, channel: str) -> dict[str, Any]:
    """Return the whole state of a checkpoint, except for the messages in a channel."""
    names = [name for name in _channels(checkpoint) if name != channel or name == PREVIOUS]
    state = await read_state(reader, checkpoint, names)
    if FILES in state and FILES in checkpoint.deltas and is_deep_agent(checkpoint):
        state[FILES] = await read_files(reader, checkpoint)
    return shown_values(state, channel)


async def message_channel(reader: GraphReader, checkpoint: Checkpoint) -> str:
    """Return the channel with the conversation. Of several lists, it is the one that gets input."""
    deltas = checkpoint.deltas | await omitted_deltas(reader, checkpoint)
    usual = await _usual_channel(reader, checkpoint, deltas)
    if reader.keys.ns or usual == PREVIOUS:
        return usual
    others = [name for name in _channels(checkpoint) if _may_be_list(checkpoint, name, deltas)]
    others = [name for name in others if name != usual]
    if not others or (others == [FILES] and is_deep_agent(checkpoint)):
        return usual
    return await _input_channel(reader, checkpoint, [usual, *others]) or usual


async def omitted_deltas(reader: GraphReader, checkpoint: Checkpoint) -> set[str]:
    """Return the channels that may be delta channels, although an update does not list them.

    A run lists them all, so one that the last run left unlisted is just empty.
    """
    names = set(filter(checkpoint.is_state, checkpoint.unlisted))
    if not (checkpoint.may_omit_deltas and names):
        return set()
    for earlier in reversed(await reader.ancestry(checkpoint, _RECENT_CHECKPOINTS)):
        if earlier.source == "loop":
            return names - earlier.unlisted
    return names


def _may_be_list(checkpoint: Checkpoint, channel: str, deltas: set[str]) -> bool:
    is_list = checkpoint.is_array(channel) and not checkpoint.is_empty_list(channel)
    return checkpoint.is_state(channel) and (is_list or channel in deltas)


async def _input_channel(reader: GraphReader, checkpoint: Checkpoint, names: list[str]) -> str:
    """Return the first of some channels to which the latest input added messages, or ""."""
    edge = await _latest_input(reader, checkpoint)
    if edge is not None:
        parent, child = edge
        names = [name for name in names if child.versions.get(name) != parent.versions.get(name)]
        (tasks,) = await reader.tasks([parent])
        for name in names:
            for task in tasks:
                items = task.messages(name)
                if items and (name == MESSAGES or is_message_list(items)):
                    return name
    # With `durability="exit"` no input is stored, and a mere string may or may not be a message.
    for name in names:
        if checkpoint.rebuilds(name):
            break  # It would have to be rebuilt.
        opening = await MessageChannel(reader, name, _strict_message).opening(checkpoint)
        if any(message.role == "user" for message in opening):
            return name
    return ""


async def _latest_input(
    reader: GraphReader, checkpoint: Checkpoint
) -> tuple[Checkpoint, Checkpoint] | None:
    """Return the checkpoints before and after the latest input, if it was a step of its own."""
    for count in (_RECENT_CHECKPOINTS, _RUN_CHECKPOINTS_MAX):
        for parent, child in reversed(list(pairwise(await reader.ancestry(checkpoint, count)))):
            if child.versions_seen.get(START) != parent.versions_seen.get(START):
                return (parent, child) if parent.source == "input" else None
    return None


def _strict_message(value: Any) -> Message:
    return message_of(value) if is_message(value) else Message("unknown")


async def _usual_channel(reader: GraphReader, checkpoint: Checkpoint, deltas: set[str]) -> str:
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
        and (name in deltas or name == PREVIOUS or checkpoint.is_empty_list(name))
        and _has_messages(name, [value] if is_message(value) else value)
    )
    return next(names, MESSAGES)


def _channels(checkpoint: Checkpoint) -> list[str]:
    return list(dict.fromkeys([*checkpoint.versions, *checkpoint.stored_channels]))


def _has_messages(channel: str, value: Any) -> bool:
    if channel == PREVIOUS:
        return bool(split_messages(value)[0])
    return channel not in (END, RETURN) and is_message_list(value)
