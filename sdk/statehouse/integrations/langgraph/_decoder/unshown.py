"""Reads the parts of a graph's current state that its conversation leaves out."""

from dataclasses import replace
from typing import Any, Final

from statehouse.conversations._formats.content import as_dict, as_list, as_text
from statehouse.conversations.model import Message
from statehouse.integrations.langgraph._decoder.changes import MessageChannel
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._decoder.serialization import message_of
from statehouse.integrations.langgraph._decoder.state import message_channel
from statehouse.integrations.langgraph._format.layout import SENDS

_SEND: Final = "Send"
_UNREAD_FIELDS: Final = frozenset(
    {"id", "tool_use_id", "call_id", "type", "index", "signature", "base64", "image_url"}
)
"""The fields of a content block that identify or encode it, and say nothing."""


async def unshown_state(reader: GraphReader) -> dict[str, list[Any]]:
    """Return the values by channel. They are for searching, so their shape is arbitrary."""
    head = await reader.latest(1)
    if head is None or head.loss:
        return {}
    name = await message_channel(reader, head)
    messages = await MessageChannel(reader, name, _unshown_parts).messages(head)
    state: dict[str, list[Any]] = {name: [message.text for message in messages]}
    for channel in filter(head.is_state, head.deltas - {name}):
        state[channel] = await _delta_value(reader, head, channel)
    if SENDS in head.stored_channels:
        state[_SEND] = await reader.values([(head, SENDS)])
    (tasks,) = await reader.tasks([head])
    for channel, value in (write for task in tasks for write in task.writes):
        if channel == SENDS or (channel != name and head.is_state(channel)):
            state.setdefault(_SEND if channel == SENDS else channel, []).append(value)
    return state


def _unshown_parts(value: Any) -> Message:
    fields = as_dict(value)
    blocks = [
        part
        for block in map(as_dict, as_list(fields.get("content")))
        for name, part in block.items()
        if name not in _UNREAD_FIELDS
    ]
    parts = [*blocks, *filter(None, [fields.get("artifact")])]
    return replace(message_of(value), text=as_text(parts or None))


async def _delta_value(reader: GraphReader, head: Checkpoint, channel: str) -> list[Any]:
    """Return the writes that may be part of a delta channel, whose reducer is not known.

    A write counts until an `Overwrite`, or until one with the same key or `id` replaces it. Lists
    under one key are taken to accumulate.
    """
    seed, chain = await MessageChannel(reader, channel).since_snapshot(head)
    writes = await reader.values([(seed, channel)]) if seed else []
    writes += filter(None, [chain[0].loss])
    for tasks in await reader.tasks(chain[:-1]):
        writes += [value for task in tasks for value in task.values(channel)]
    parts: dict[Any, Any] = {}
    for write in writes:
        match write:
            case {"__overwrite__": value} | {"type": "__overwrite__", "value": value}:
                parts = _parts(value)
            case _:
                parts |= _parts(write)
    return list(parts.values())


def _parts(write: Any) -> dict[Any, Any]:
    if isinstance(write, dict):
        return {
            object() if isinstance(part, list) else name: None if part is None else {name: part}
            for name, part in write.items()
        }
    items = write if isinstance(write, list) else [write]
    return {as_text(as_dict(item).get("id")) or object(): item for item in items}
