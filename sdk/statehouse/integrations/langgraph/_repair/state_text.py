"""Finds and replaces a text in a graph's state, which holds messages and other Python objects."""

import copy
import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, Final

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

_MESSAGE_FIELDS: Final = ("content", "tool_calls", "artifact", "additional_kwargs")
_SIGNED_BLOCKS: Final = ("thinking", "redacted_thinking", "reasoning")
"""A provider rejects its reasoning if that was edited."""
_MEDIA_BLOCKS: Final = ("image", "image_url", "audio", "input_audio", "video", "file", "base64")
_MEDIA_FIELDS: Final = ("url", "base64", "data", "image_url", "input_audio", "file")
_CALL_FIELDS: Final = frozenset({"args", "arguments", "input"})


def replaced(value: Any, correct: Callable[[str], str]) -> Any:
    """Return a value with `correct` applied to its strings, or itself if none changes."""
    if type(value) is str:
        text = correct(value)
        return value if text == value else text
    if isinstance(value, dict) and value.get("type") in _SIGNED_BLOCKS:
        return value
    parts = _parts(value)
    changes = {}
    for name, part in parts.items():
        if not _is_identifier(name, parts):
            replace = _replaced_json if name in ("arguments", "partial_json") else replaced
            if (new := replace(part, correct)) is not part:
                changes[name] = new
    return _with_parts(value, changes) if changes else value


def contains(value: Any, has_text: Callable[[Any], bool]) -> bool:
    """Return whether a value has the text, including where `replaced` must leave it."""
    return any(map(has_text, _leaves(value)))


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, str | int | float):
        yield value
    elif isinstance(value, bytes | bytearray):
        yield value.decode(errors="replace")
    elif isinstance(value, BaseMessage):
        yield str(value.text)  # The words may be in adjacent blocks.
    elif isinstance(value, dict | set | frozenset | deque):
        yield from _leaves(list(value))
    parts = _parts(value)
    for name, part in parts.items():
        if not (name == "id" or str(name).endswith("call_id")):
            yield from _leaves(part)


def _parts(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, dict):
        skipped = _MEDIA_FIELDS if value.get("type") in _MEDIA_BLOCKS else ()
        return {name: part for name, part in value.items() if name not in skipped}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, BaseMessage):
        return {name: getattr(value, name) for name in _MESSAGE_FIELDS if hasattr(value, name)}
    if isinstance(value, BaseModel):
        return dict(value)
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return {}


def _with_parts(value: Any, changes: dict[Any, Any]) -> Any:
    if isinstance(value, BaseModel):
        return value.model_copy(update=changes)
    if isinstance(value, list | tuple):
        items = [changes.get(index, item) for index, item in enumerate(value)]
        return getattr(value, "_make", type(value))(items)
    result = copy.copy(value)
    if isinstance(result, dict):
        result.update(changes)
        return result
    for name, part in changes.items():
        object.__setattr__(result, name, part)  # The dataclass may be frozen.
    return result


def _is_identifier(name: Any, parts: Mapping[Any, Any]) -> bool:
    """Whether a field ties messages, calls and tools together, rather than saying something."""
    is_tool_name = name == "name" and not _CALL_FIELDS.isdisjoint(parts)
    return is_tool_name or name in ("id", "type", "role", "tool_call_id", "tool_use_id", "call_id")


def _replaced_json(value: Any, correct: Callable[[str], str]) -> Any:
    """Replace in the arguments of a call, which providers keep as JSON in a string."""
    with suppress(TypeError, ValueError):
        parsed = json.loads(value)
        new = replaced(parsed, correct)
        return value if new is parsed else json.dumps(new, ensure_ascii=False)
    return replaced(value, correct)
