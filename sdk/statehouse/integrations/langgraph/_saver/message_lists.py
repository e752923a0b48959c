"""Serializes and deserializes a list of messages, without repeating the work for known messages.

A message is recognized by its content, never by its identity or id, because applications change
messages in place. Its fingerprint has the msgpack form of its fields, which costs a fraction of
Pydantic's serialization and, unlike `==`, distinguishes 1, 1.0 and True, and the order of a dict.
Each pass over a list is a single loop, which calls no Python function for a known message.
The results are those of the serializer itself, whatever is stored or has been erased meanwhile.
"""

import sys
from collections.abc import Mapping, Sequence
from functools import cache, partial
from itertools import islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import ormsgpack
from langchain_core import messages
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._saver.records import Codec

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

_NO_CONTENT: Final = {"content": None}
_MESSAGE_OVERHEAD_BYTES: Final = 300

_MODEL_SLOTS: Final = frozenset(
    {"__dict__", "__pydantic_extra__", "__pydantic_fields_set__", "__pydantic_private__"}
)
"""The documented attributes of a Pydantic model, which `_rebuild` sets."""

_EMPTY_SNAPSHOT: Final = b"\xd4\x07\x90"
"""A delta channel's snapshot of an empty list: a msgpack extension of type 7."""

_EXTENSION_TYPE_OFFSETS: Final = {b"\xc7": 2, b"\xc8": 3, b"\xc9": 5}
"""Where the type of a msgpack extension of any length is, by first byte."""

_split_array: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


Fingerprint = tuple[Any, str | None, bytes]
"""A message's class, its content if that is a string, and its other fields, packed.

A string cannot change, so the text is shared with the message instead of being copied and hashed.
"""


class KnownMessage(NamedTuple):
    """A message that was serialized or deserialized before."""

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
    # LangGraph saves in the background, while the next node may be changing the list or a message.
    value = value.copy()
    fingerprints = _fingerprints(value)
    if fingerprints == list(known):  # Most steps leave the messages alone.
        return "msgpack", _join_array(list(map(attrgetter("data"), known.values()))), known
    entries = list(map(known.get, fingerprints))
    items = [b"" if entry is None else entry.data for entry in entries]
    if indexes := [index for index, entry in enumerate(entries) if entry is None]:
        new = [value[index] for index in indexes]
        kind, data = serde.dumps_typed(new)
        if kind != "msgpack":
            kind, data = serde.dumps_typed(value)
            return kind, data, {}
        for index, raw, after in zip(indexes, _split_array(data), _fingerprints(new), strict=True):
            items[index] = bytes(raw)
            if after is not None and after == fingerprints[index]:
                entries[index] = _entry(after, items[index])
    return "msgpack", _join_array(items), _by_fingerprint(entries)


def loads(codec: Codec, kind: str, data: bytes, known: Known) -> tuple[Any, Known]:
    """Deserialize any value into new objects. Also return what is now known of its messages."""
    serde, items = codec.serde, None
    if kind == "msgpack" and type(serde) is JsonPlusSerializer:
        items = _items_of(data, [entry.data for entry in known.values()])
    if items is None:
        return codec.loads(kind, data), {}
    return _load_items(codec, items, known)


def loads_all(codec: Codec, values: Sequence[Serialized], known: Known) -> tuple[list[Any], Known]:
    """Like `loads`, for the writes and snapshots of delta channels, in one pass."""
    loaded: list[Any] = []
    items: list[bytes] = []
    unfilled: list[tuple[list[Any], int]] = []
    for kind, data in values:
        parts = None
        if kind == "msgpack" and type(codec.serde) is JsonPlusSerializer:
            value, empty_list, packed_list = _unwrap(codec, data)
            parts = _items_of(packed_list, [])
        if parts is None:
            value = codec.loads(kind, data)
        else:
            items += parts
            unfilled.append((empty_list, len(parts)))
        loaded.append(value)
    all_items, known = _load_items(codec, items, known)
    remaining = iter(all_items)
    for empty_list, count in unfilled:
        empty_list.extend(islice(remaining, count))
    return loaded, known


def _unwrap(codec: Codec, data: bytes) -> tuple[Any, list[Any], bytes]:
    """Return a value with an empty list, that list, and the bytes that may hold its items.

    The value is the list itself, unless `data` is a delta channel's snapshot in the known format.
    """
    offset = _EXTENSION_TYPE_OFFSETS.get(data[:1])
    if offset is not None and data[offset : offset + 1] == _EMPTY_SNAPSHOT[1:2]:
        snapshot = codec.loads("msgpack", _EMPTY_SNAPSHOT)
        if isinstance(snapshot, tuple) and snapshot == ([],):
            return snapshot, snapshot[0], data[offset + 1 :]
    empty_list: list[Any] = []
    return empty_list, empty_list, data


def _load_items(codec: Codec, items: list[bytes], known: Known) -> tuple[list[Any], Known]:
    serde = codec.serde
    restorable = {entry.data: entry for entry in known.values() if entry.restored_by is serde}
    entries = list(map(restorable.get, items))
    value = _rebuild([entry and entry.fingerprint for entry in entries])
    if indexes := [index for index, entry in enumerate(entries) if entry is None]:
        new = codec.loads("msgpack", _join_array([items[index] for index in indexes]))
        for index, message, fingerprint in zip(indexes, new, _fingerprints(new), strict=True):
            value[index] = message
            if fingerprint is not None and _is_stored_as(message, items[index]):
                restored_by = serde if _can_rebuild(message) else None
                entries[index] = _entry(fingerprint, items[index], restored_by)
    return value, _by_fingerprint(entries)


def size_bytes(known: Known) -> int:
    """Return the memory that the known messages hold."""
    return sum(map(attrgetter("size_bytes"), known.values()))


def _by_fingerprint(entries: list[KnownMessage | None]) -> Known:
    return {entry.fingerprint: entry for entry in entries if entry is not None}


def _entry(fingerprint: Fingerprint, data: bytes, restored_by: Any = None) -> KnownMessage:
    # One emoji makes every character of a string take four bytes.
    _, text, packed = fingerprint
    size_bytes = sys.getsizeof(text) + len(packed) + len(data) + _MESSAGE_OVERHEAD_BYTES
    return KnownMessage(fingerprint, data, size_bytes, restored_by)


def _fingerprints(values: list[Any]) -> list[Fingerprint | None]:
    """Return None for each value that is not a standard message with only plain data."""
    fingerprints: list[Fingerprint | None] = []
    add, pack = fingerprints.append, partial(ormsgpack.packb, option=_PLAIN_ONLY)
    for message in values:
        try:
            if type(message) not in _CLASSES or message.__pydantic_extra__:
                add(None)
            elif type(text := message.content) is str:
                add((type(message), text, pack(message.__dict__ | _NO_CONTENT)))
            else:
                add((type(message), None, pack(message.__dict__)))
        except (TypeError, AttributeError):
            add(None)
    return fingerprints


def _is_stored_as(message: Any, item: bytes) -> bool:
    """Return whether serializing a loaded message would give the bytes that it was loaded from.

    Validators may have changed it. If LangGraph changes its format, this is false, and messages
    are deserialized at every load.
    """
    message_class = type(message)
    form = [message_class.__module__, message_class.__name__, vars(message), "model_validate_json"]
    try:
        return item.endswith(ormsgpack.packb(form))
    except TypeError:  # It is nested too deeply.
        return False


def _can_rebuild(message: Any) -> bool:
    """Return whether `_rebuild` would give exactly this message, which has a fingerprint."""
    message_class: Any = type(message)
    return _has_known_state(message_class) and message.model_fields_set == vars(message).keys()


@cache
def _has_known_state(message_class: Any) -> bool:
    """Return whether `_rebuild` sets all that Pydantic does, in the installed versions."""
    slots = {name for base in message_class.__mro__ for name in vars(base).get("__slots__", ())}
    if slots - {"__weakref__"} != _MODEL_SLOTS:
        return False
    sample = message_class.model_construct(**dict.fromkeys(message_class.model_fields))
    (rebuilt,) = _rebuild(_fingerprints([sample]))
    return rebuilt is not None and rebuilt.__getstate__() == sample.__getstate__()


def _rebuild(fingerprints: list[Any]) -> list[Any]:
    """Create a message for each fingerprint that is not None, without validation."""
    values: list[Any] = []
    create, assign, unpack = object.__new__, object.__setattr__, ormsgpack.unpackb
    for fingerprint in fingerprints:
        if fingerprint is None:
            values.append(None)
            continue
        message_class, text, packed = fingerprint
        message, fields = create(message_class), unpack(packed)
        if text is not None:
            fields["content"] = text
        assign(message, "__dict__", fields)
        assign(message, "__pydantic_extra__", {})
        assign(message, "__pydantic_fields_set__", set(fields))
        assign(message, "__pydantic_private__", None)
        values.append(message)
    return values


def _items_of(data: bytes, expected: list[bytes]) -> list[bytes] | None:
    """Split a msgpack array, which usually has the expected items.

    None for any other value, and for an array that can be seen to have no message.
    """
    if expected and _join_array(expected) == data:
        return expected
    if not expected and b"langchain_core.messages" not in data:
        return None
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
