"""Serializes and deserializes a list of messages, without repeating the work for known messages.

A message is recognized by its content, never by its identity or id, because applications change
messages in place. Its fingerprint has the msgpack form of its fields, which costs a fraction of
Pydantic's serialization and, unlike `==`, distinguishes 1, 1.0 and True, and the order of a dict.
The results are those of the serializer itself, whatever is stored or has been erased meanwhile.
"""

import sys
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec
import ormsgpack
from langchain_core import messages
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from statehouse.integrations.langgraph.records import Codec

_CLASSES: Final = frozenset(
    {
        messages.AIMessage,
        messages.AIMessageChunk,
        messages.ChatMessage,
        messages.HumanMessage,
        messages.SystemMessage,
        messages.ToolMessage,
    }
)
"""Their fields are their whole state. A subclass may have private attributes or serializers."""

_PLAIN_ONLY: Final = (
    ormsgpack.OPT_PASSTHROUGH_DATACLASS
    | ormsgpack.OPT_PASSTHROUGH_DATETIME
    | ormsgpack.OPT_PASSTHROUGH_ENUM
    | ormsgpack.OPT_PASSTHROUGH_SUBCLASS
    | ormsgpack.OPT_PASSTHROUGH_TUPLE
    | ormsgpack.OPT_PASSTHROUGH_UUID
)
"""Rejects every type that would be packed like another."""

_MESSAGE_OVERHEAD_BYTES: Final = 300

_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


Fingerprint = tuple[Any, str | None, bytes]
"""A message's class, its content if that is a string, and its other fields, packed.

A string cannot change, so the text is shared with the message instead of being copied and hashed.
"""


class KnownMessage(NamedTuple):
    """A message that was serialized before."""

    fingerprint: Fingerprint
    data: bytes
    """Its serialized form, as an item of a list."""
    size_bytes: int
    """The memory that this entry holds."""
    restored_by: Any = None
    """A serializer that has turned `data` back into exactly this message."""


Known = Mapping[Fingerprint | None, KnownMessage]
"""The messages of one list, by fingerprint. None is never a key."""


def dumps(codec: Codec, value: Any, known: Known) -> tuple[str, bytes, Known]:
    """Serialize any value like `dumps_typed`. Also return what is now known of its messages."""
    serde = codec.serde
    is_list = type(serde) is JsonPlusSerializer and type(value) is list
    if not is_list or _CLASSES.isdisjoint(map(type, value)):
        kind, data = serde.dumps_typed(value)
        return kind, data, {}
    items: list[bytes] = []
    current: dict[Fingerprint | None, KnownMessage] = {}
    new: list[tuple[int, Any, Fingerprint | None]] = []
    for index, message in enumerate(value):
        fingerprint = _fingerprint(message)
        entry = known.get(fingerprint)
        if entry is not None:
            current[entry.fingerprint] = entry
            items.append(entry.data)
        else:
            new.append((index, message, fingerprint))
            items.append(b"")
    kind, data = serde.dumps_typed([message for _, message, _ in new])
    if kind != "msgpack":
        kind, data = serde.dumps_typed(value)
        return kind, data, {}
    for (index, message, fingerprint), raw in zip(new, _split_array(data), strict=True):
        items[index] = item = bytes(raw)
        # LangGraph saves in the background, while the next node may be changing the message.
        if fingerprint and fingerprint == _fingerprint(message):
            current[fingerprint] = KnownMessage(fingerprint, item, _size_bytes(fingerprint, item))
    return kind, _join_array(items), current


def loads(codec: Codec, kind: str, data: bytes, known: Known) -> tuple[Any, Known]:
    """Deserialize any value into new objects. Also return the known messages that it contains."""
    serde, items = codec.serde, None
    if known and kind == "msgpack" and type(serde) is JsonPlusSerializer:
        items = _items_of(data, [entry.data for entry in known.values()])
    if items is None:
        return codec.loads(kind, data), {}
    by_data = {entry.data: entry for entry in known.values()}
    value: list[Any] = []
    current: dict[Fingerprint | None, KnownMessage] = {}
    new: list[tuple[int, KnownMessage | None]] = []
    for index, entry in enumerate(map(by_data.get, items)):
        if entry is not None and entry.restored_by is serde:
            current[entry.fingerprint] = entry
            value.append(_rebuild(entry.fingerprint))
        else:
            new.append((index, entry))
            value.append(None)
    loaded = codec.loads(kind, _join_array([items[index] for index, _ in new]))
    for (index, entry), message in zip(new, loaded, strict=True):
        value[index] = message
        if entry is not None:
            # Validators may change a message that was edited after its construction.
            restored_by = serde if _equals_rebuilt(message, entry.fingerprint) else None
            current[entry.fingerprint] = entry._replace(restored_by=restored_by)
    return value, current


def _fingerprint(message: Any) -> Fingerprint | None:
    """Return None unless this is a standard message that holds only plain data."""
    if type(message) not in _CLASSES or message.model_extra:
        return None
    fields, text = vars(message).copy(), None
    if type(fields.get("content")) is str:
        text, fields["content"] = fields["content"], None
    try:
        return type(message), text, ormsgpack.packb(fields, option=_PLAIN_ONLY)
    except TypeError:
        return None


def _size_bytes(fingerprint: Fingerprint, data: bytes) -> int:
    # One emoji makes every character of a string take four bytes.
    _, text, packed = fingerprint
    return sys.getsizeof(text) + len(packed) + len(data) + _MESSAGE_OVERHEAD_BYTES


def _equals_rebuilt(message: Any, fingerprint: Fingerprint) -> bool:
    blank = _blank(fingerprint[0])
    return (
        _fingerprint(message) == fingerprint
        and message.model_fields_set == blank.model_fields_set
        and list(vars(message)) == list(vars(blank))
    )


def _rebuild(fingerprint: Fingerprint) -> Any:
    message_class, text, packed = fingerprint
    message = _blank(message_class).model_copy()
    fields = vars(message)
    fields.update(ormsgpack.unpackb(packed))
    if text is not None:
        fields["content"] = text
    return message


@cache
def _blank(message_class: Any) -> Any:
    """Return a message whose fields are all set to None. Copying it is faster than constructing."""
    return message_class.model_construct(**dict.fromkeys(message_class.model_fields))


def _items_of(data: bytes, expected: list[bytes]) -> list[bytes] | None:
    """Split a msgpack array, which usually has the expected items. None for any other value."""
    if _join_array(expected) == data:
        return expected
    try:
        return list(map(bytes, _split_array(data)))
    except (msgspec.DecodeError, RecursionError):
        return None


def _join_array(items: list[bytes]) -> bytes:
    """Build a msgpack array from packed items."""
    count = len(items)
    if count < 16:
        header = bytes([0x90 | count])
    else:
        header = b"\xdc" + count.to_bytes(2) if count < 2**16 else b"\xdd" + count.to_bytes(4)
    return b"".join([header, *items])
