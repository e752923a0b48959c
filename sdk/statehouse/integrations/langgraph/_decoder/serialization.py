"""Decodes the output of LangGraph's serializer into plain data.

The serializer stores an object as the name of its class and the arguments of its constructor. Only
the arguments are used here; the name merely selects how they are shown.
"""

import json
from collections.abc import Iterator
from datetime import date, timedelta
from typing import Any, Final
from uuid import UUID

import msgspec

from statehouse.conversations._formats import originals
from statehouse.conversations._formats.billing import langchain_usage
from statehouse.conversations._formats.content import (
    MALFORMED_ERRORS,
    as_dict,
    as_list,
    as_text,
    plain,
    reasoning_of,
    role_of,
    shown_text_of,
    text_of,
    tool_call,
    unreadable,
)
from statehouse.conversations._formats.images import images_of
from statehouse.conversations.model import Message, Placeholder, Role
from statehouse.integrations.langgraph._decoder.blocks import blocks_of
from statehouse.integrations.langgraph._format.layout import PLAIN_JSON, SERIALIZED_LIST, Serialized

TRANSCRIPT: Final = "__transcript__"
"""A pointer into a transcript decodes to `{TRANSCRIPT: [id, head]}`."""

OVERWRITE: Final = "__overwrite__"

MESSAGES: Final = "messages"
"""The usual name of the channel or field that holds messages."""

# The serializer's msgpack extension types. Types 0 to 5 are constructor calls.
_NUMPY_ARRAY: Final = 6
_DELTA_SNAPSHOT: Final = 7
_TRANSCRIPT_REF: Final = 8

# Tables from the msgpack specification, keyed by a value's first byte.
# The total size of each fixed-size value:
_FIXED_SIZES: Final = dict(
    zip(range(0xCA, 0xD9), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9, 3, 4, 6, 10, 18), strict=True)
)
# For strings, binaries and extensions, the sizes of the length field and of the type field:
_LENGTH_FIELDS: Final = {
    first + index: (2**index, type_size)
    for first, type_size in ((0xC4, 0), (0xC7, 1), (0xD9, 0))
    for index in range(3)
}


def opaque(kind: str) -> Placeholder | None:
    """Return the placeholder for a kind of serialized value that cannot be decoded."""
    if kind in ("msgpack", "json", "null", "bytes", "bytearray", PLAIN_JSON, SERIALIZED_LIST):
        return None
    if kind == "lost":
        return Placeholder.of("erased")
    # The encrypting serializer appends the name of its cipher.
    return Placeholder.of("encrypted") if "+" in kind else Placeholder.of("unsupported", kind[:40])


def loads(kind: str, data: bytes) -> Any:
    """Decode a serialized value into JSON-compatible data. Never raises."""
    try:
        return plain(_parse(kind, data), _unwrap)
    except MALFORMED_ERRORS:
        return Placeholder.of("malformed")


def loads_item(kind: str, item: bytes) -> Any:
    """Decode one result of `split_items`, given the kind of its list. Never raises."""
    items = loads(kind, b"\x91" + item)  # The header of a list with one item.
    return items[0] if isinstance(items, list) else items


def _parse(kind: str, data: bytes) -> Any:
    if kind == "msgpack":
        return msgspec.msgpack.decode(data)
    if kind in ("json", PLAIN_JSON):
        return json.loads(data, object_hook=_from_json)
    if kind == SERIALIZED_LIST:
        return [_Nested(Serialized(*item)) for item in msgspec.msgpack.decode(data)]
    return opaque(kind) or (None if kind == "null" else data)


class _Nested:
    """A serialized value inside another. It is parsed lazily, so that the depth limit applies."""

    def __init__(self, value: Serialized) -> None:
        self.value = value


def _unwrap(value: Any) -> Any:
    try:
        if isinstance(value, _Nested):
            return _parse(*value.value)
        if not isinstance(value, msgspec.msgpack.Ext):
            return str(value)
        if value.code == _NUMPY_ARRAY:
            return Placeholder.of("unsupported", "NumPy array")
        content = msgspec.msgpack.decode(value.data)
        if value.code == _DELTA_SNAPSHOT:
            return content
        if value.code == _TRANSCRIPT_REF:
            return {TRANSCRIPT: content}
        return _object(content[1], content[2])
    except MALFORMED_ERRORS:
        return Placeholder.of("malformed")


def _object(class_name: str, arguments: Any) -> Any:
    """Return the plain form of an object."""
    match class_name, arguments:
        case "UUID", str():
            return str(UUID(arguments))
        case "date", [int(year), int(month), int(day)]:
            return date(year, month, day).isoformat()
        case "timedelta", [int(days), int(seconds), int(microseconds)]:
            return str(timedelta(days, seconds, microseconds))
        case "PosixPath" | "WindowsPath", list():
            return "/".join(arguments).replace("//", "/", 1)
        case "SecretStr" | "SecretBytes", _:
            return Placeholder.of("unsupported", "secret")
        case "Send", [node, argument, *_]:
            return {"node": node, "arg": argument}
        case "Overwrite", {"value": value}:
            return {OVERWRITE: value}
    return arguments


def _from_json(fields: dict[str, Any]) -> Any:
    """Unwrap an object in the JSON format of LangGraph.js, which Python used before msgpack."""
    match fields:
        case {"lc": 2, "type": "undefined"}:
            return None
        case {"lc": 2, "type": "delta_snapshot", "value": value}:
            return value
        case {"lc": 1 | 2, "type": "constructor", "id": [*_, str(class_name)]}:
            arguments = as_list(fields.get("args"))
            if arguments:
                return _object(class_name, arguments[0] if len(arguments) == 1 else arguments)
            named = as_dict(fields.get("kwargs"))
            if (name := class_name.removesuffix("Chunk")).endswith("Message"):
                # The blocks are moved, because a copy would double with each nested message.
                if "content_blocks" in named and "content" not in named:
                    named["content"] = named.pop("content_blocks")
                return {"type": name.removesuffix("Message").lower()} | named
            return _object(class_name, named)
    return fields


def split_items(data: bytes) -> Iterator[bytes]:
    """Split concatenated msgpack values, which msgspec cannot do. Raises IndexError if cut off."""
    offset = 0
    while offset < len(data):
        start, remaining = offset, 1
        while remaining:
            size, children = _header(data, offset)
            offset, remaining = offset + size, remaining + children - 1
        yield data[start:offset]


def _header(data: bytes, offset: int) -> tuple[int, int]:
    """Return the size of the value at an offset without its children, and their number."""
    first = data[offset]
    if 0x80 <= first < 0xA0:  # a short map or array
        return 1, (first & 0x0F) * (2 if first < 0x90 else 1)
    if 0xA0 <= first < 0xC0:  # a short string
        return 1 + (first & 0x1F), 0
    if 0xDC <= first < 0xE0:  # an array or map
        width = 4 if first & 1 else 2
        count = int.from_bytes(data[offset + 1 : offset + 1 + width])
        return 1 + width, count * (2 if first >= 0xDE else 1)
    if first in _LENGTH_FIELDS:
        width, type_size = _LENGTH_FIELDS[first]
        return 1 + width + type_size + int.from_bytes(data[offset + 1 : offset + 1 + width]), 0
    return _FIXED_SIZES.get(first, 1), 0


def message_of(value: Any) -> Message:
    """Convert a LangChain message, or any of the shorthands that `add_messages` accepts."""
    message = _decoded_message(value)
    return originals.with_original(message, value) if originals.are_kept() else message


def _decoded_message(value: Any) -> Message:
    match value:
        case Placeholder():
            return unreadable(value)
        case str():
            return Message("user", value)
        case [str(role), content] if role_of(role) != "unknown":
            return _message_of_fields({"role": role}, content)
        case {"content": content}:
            return _message_of_fields(value, content)
    return Message("unknown", as_text(value))


def _message_of_fields(fields: dict[str, Any], content: Any) -> Message:
    kind = as_text(fields.get("role") or fields.get("type"))
    calls = as_list(fields.get("tool_calls")) + as_list(fields.get("invalid_tool_calls"))
    response = as_dict(fields.get("response_metadata"))
    usage, billing = langchain_usage(fields)
    extras = as_dict(fields.get("additional_kwargs"))
    role = role_of(kind.removesuffix("MessageChunk").lower())
    tool_calls = tuple(_tool_call(call) for call in map(as_dict, calls))
    may_have_blocks = isinstance(content, list) or extras
    call_ids = [call.id for call in tool_calls]
    return Message(
        role=role,
        shown_text=_shown_text(role, content),
        text=text_of(content) or as_text(extras.get("refusal")),
        images=images_of(content),
        artifact=as_text(fields.get("artifact")),
        id=as_text(fields.get("id")),
        name=as_text(fields.get("name")),
        tool_calls=tool_calls,
        tool_call_id=as_text(fields.get("tool_call_id")),
        is_error=fields.get("status") == "error",
        # LangChain's SummarizationMiddleware writes its summary in the user's role.
        is_internal=extras.get("lc_source") == "summarization",
        reasoning=reasoning_of(content) or as_text(extras.get("reasoning_content")),
        model=as_text(response.get("model_name") or response.get("model")),
        usage=usage,
        billing=billing,
        blocks=blocks_of(content, extras, call_ids) if may_have_blocks else (),
    )


def _shown_text(role: Role, content: Any) -> str | None:
    """Return what `message.text` does, but nothing for LangChain's note on structured output."""
    if role == "user":
        return None
    if isinstance(content, str) and content.startswith("Returning structured response:"):
        return ""
    return shown_text_of(content)


def _tool_call(call: dict[str, Any]) -> Any:
    function = as_dict(call.get("function")) or call
    arguments = function.get("args", function.get("arguments"))
    return tool_call(call.get("id"), function.get("name"), arguments)


def error_text(error: Any) -> str:
    """Describe a task's error. Python stores its `repr`, and LangGraph.js its name and message."""
    match error:
        case {"name": str(name), "message": str(message)}:
            return f"{name}: {message}"
    return as_text(error) or "unknown error"


def written_items(value: Any) -> list[Any]:
    """Return the messages in a write to a message channel, still as plain data."""
    if (replacement := overwrite_of(value)) is not None:
        return replacement
    match value:
        case None:
            return []
        # A tuple is stored as a list, so ("ai", "text") looks like two messages.
        case [str(role), _] if role_of(role) != "unknown":
            return [value]
    return value if isinstance(value, list) else [value]


def overwrite_of(value: Any) -> list[Any] | None:
    """Return the new list if a write bypasses the channel's reducer."""
    match value:
        case {"__overwrite__": items} | {"type": "__overwrite__", "value": items}:
            return as_list(items)
    return None


def is_removal(item: Any) -> bool:
    """Return whether an item of a write is a `RemoveMessage`."""
    return as_dict(item).get("type") == "remove"


def is_message(value: Any) -> bool:
    """Return whether a value is a message by its shape alone. A document has content too."""
    match value:
        case {"content": _, "type": "chat", "role": str()}:
            return True
        case {"content": _} | [str(), str()]:
            return message_of(value).role != "unknown"
    return False


def is_message_list(value: Any) -> bool:
    """Return whether a value is a list of messages, and not empty."""
    items = as_list(value)
    return bool(items) and all(map(is_message, items))
