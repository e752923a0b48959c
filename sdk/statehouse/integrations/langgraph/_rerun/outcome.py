"""What a step did, in a form that two runs can share: without ids, token counts and metadata."""

import dataclasses
import math
import re
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from langchain_core.messages import BaseMessage, RemoveMessage, convert_to_messages
from langgraph.types import Send
from pydantic import BaseModel

from statehouse.integrations.langgraph._format import layout

Write = tuple[str, Any]
"""A channel and a value."""

Outcome = dict[str, list[Any]]
"""JSON data by the names in `KINDS`. An empty part is left out."""

KINDS: Final = ("error", "tool_calls", "interrupts", "memories", "next", "state", "text")
"""The parts of an outcome, the gravest first."""

_IGNORED: Final = (layout.RESUME, layout.HANDLED_ERROR, "__no_writes__")
_MIDDLEWARE_NODE: Final = re.compile(r".+\.(before|after)_(agent|model)|tool_dispatch")
"""The nodes that `create_agent` adds for middleware."""
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")
_MEDIA: Final = ("image", "audio", "video", "file", "text-plain")


def outcome_of(
    writes: Iterable[Write], memories: Mapping[str, Any], tool_nodes: Container[str]
) -> Outcome:
    """Sort the writes to a thread and to the store into `KINDS`."""
    parts: Outcome = {kind: [] for kind in KINDS}
    parts["memories"] = [{name: memories[name]} for name in sorted(memories)]
    for channel, value in writes:
        if channel == layout.ERROR:
            parts["error"].append(_ADDRESS.sub("", str(value)))
        elif channel == layout.INTERRUPT:
            parts["interrupts"] += [_plain(interrupt.value) for interrupt in value]
        elif channel == layout.SENDS:
            # What is sent to the tools repeats the tool calls.
            parts["next"].append(value.node if value.node in tool_nodes else _plain(value))
        elif channel.startswith(layout.BRANCH):
            parts["next"].append(channel.removeprefix(layout.BRANCH))
        elif join := layout.join_of(channel):
            parts["next"].append(join.node)
        elif (messages := messages_in(channel, value)) is not None:
            for message in map(_plain, messages):
                parts["tool_calls"] += message.pop("tool_calls", ())
                if message != {"ai": ""}:
                    parts["text"].append(message)
        elif channel not in _IGNORED:
            parts["state"].append({channel: _plain(value)})
    return {kind: part for kind, part in parts.items() if part}


def without_middleware_edges(*outcomes: Outcome) -> None:
    """Remove `next` from all outcomes if one leads to a middleware, which then chooses the way."""
    targets = [target for outcome in outcomes for target in outcome.get("next", ())]
    if any(isinstance(target, str) and is_middleware(target) for target in targets):
        for outcome in outcomes:
            outcome.pop("next", None)


def is_middleware(node: str) -> bool:
    """Return whether `create_agent` would give a middleware's node this name."""
    return _MIDDLEWARE_NODE.fullmatch(node) is not None


def messages_in(channel: str, value: Any) -> list[BaseMessage] | None:
    """Return the messages that a write or a channel's value consists of, or None."""
    items = value if isinstance(value, list) else [value]
    if items and all(isinstance(item, BaseMessage) for item in items):
        return items
    if channel == "messages":
        with suppress(ValueError, NotImplementedError, TypeError):
            return convert_to_messages(items)
    return None


def _plain_message(message: BaseMessage) -> dict[str, Any]:
    if isinstance(message, RemoveMessage):
        return {"remove": message.id}
    plain: dict[str, Any] = {message.type: str(message.text)}
    calls = [*getattr(message, "tool_calls", ()), *getattr(message, "invalid_tool_calls", ())]
    if calls:
        plain["tool_calls"] = _plain(calls)
    if not isinstance(message.content, str):
        # A model's reasoning differs each time, and a user does not see it.
        media = [each for each in message.content_blocks if each["type"] in _MEDIA]
        if media:
            plain["media"] = [_plain({**block, "id": None}) for block in media]
    return plain


def _plain(value: Any) -> Any:
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else repr(value)
    if isinstance(value, BaseMessage):
        return _plain_message(value)
    if isinstance(value, list | tuple):
        return list(map(_plain, value))
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=repr)
    if (fields := _fields_of(value)) is not None:
        return {str(name): _plain(part) for name, part in fields.items()}
    # The repr of a large array leaves out its middle.
    return _plain(value.tolist()) if hasattr(value, "tolist") else _ADDRESS.sub("", repr(value))


def _fields_of(value: Any) -> Mapping[Any, Any] | None:
    if isinstance(value, Mapping):
        is_call = value.get("type") in ("tool_call", "invalid_tool_call")
        return {name: value.get(name) for name in ("name", "args")} if is_call else value
    if isinstance(value, Send):
        return {value.node: value.arg}
    if isinstance(value, BaseModel):
        return dict(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return None
