"""Converts stored values to what the application's serializer would have written.

As in the importer, nothing is turned into objects, which would need the application's classes.
"""

import json
from collections import Counter
from typing import Any, Final

import msgspec
from langgraph.checkpoint.serde.base import CipherProtocol, SerializerProtocol

from statehouse.integrations.langgraph._format.layout import (
    JAVASCRIPT_KINDS,
    PLAIN_JSON,
    SERIALIZED_LIST,
    Serialized,
)

CODECS: Final[dict[str, Any]] = {"msgpack": msgspec.msgpack, "json": msgspec.json}

_NULL: Final = Serialized("null", b"")
_MSGPACK_SCALARS: Final = frozenset(
    [*range(0x80), *range(0xA0, 0xC4), *range(0xCA, 0xD4), *range(0xD9, 0xDC), *range(0xE0, 0x100)]
)
"""The first bytes of numbers, strings and booleans."""
_OBJECT_TYPES: Final = range(6)
"""LangGraph's msgpack extension types whose data begins with a module and a class."""
_ARRAY_TYPE: Final = 6


def official(value: Serialized, is_javascript: bool) -> Serialized:
    """Replace the kinds that only Statehouse knows."""
    if value.kind == SERIALIZED_LIST:
        items = [Serialized(*item) for item in msgspec.msgpack.decode(value.data)]
        return joined([official(item, is_javascript) for item in items], is_javascript)
    if value.kind == PLAIN_JSON:
        return Serialized("json", value.data) if is_javascript else of_plain(json.loads(value.data))
    if is_javascript and value == _NULL:
        return Serialized("json", b"null")
    if is_javascript and value.kind == "bytearray":  # A Buffer, as PostgresSaver returns all bytes.
        return Serialized("bytes", value.data)
    return Serialized(value.kind.removeprefix(JAVASCRIPT_KINDS), value.data)


def joined(items: list[Serialized], is_javascript: bool = False) -> Serialized:
    """Return the list of these values."""
    kind = "json" if is_javascript or any(item.kind == "json" for item in items) else "msgpack"
    return Serialized(kind, CODECS[kind].encode([as_part(item, kind) for item in items]))


def as_part(value: Serialized, kind: str) -> msgspec.Raw:
    """Return a value as a part of a larger one of this kind. Raises ValueError if it cannot be."""
    if value.kind == kind:
        return msgspec.Raw(value.data)
    if value == _NULL:
        return msgspec.Raw(CODECS[kind].encode(None))
    if kind == "msgpack" and value.kind in ("bytes", "bytearray"):
        return msgspec.Raw(msgspec.msgpack.encode(value.data))
    raise ValueError(
        f"a value of the type {value.kind!r} cannot be a part of one of the type {kind!r}"
    )


def of_plain(value: Any) -> Serialized:
    """Serialize JSON data as LangGraph's default serializer does."""
    try:
        return _NULL if value is None else Serialized("msgpack", msgspec.msgpack.encode(value))
    except OverflowError:
        raise ValueError("it has an integer of more than 64 bits") from None


def primitives(values: dict[str, Serialized]) -> dict[str, Any]:
    """Return the values that PostgresSaver keeps in a checkpoint's JSON, if that preserves them."""
    found: dict[str, Any] = {}
    for name, value in values.items():
        if value == _NULL:
            found[name] = None
        elif value.kind == "msgpack" and value.data[0] in _MSGPACK_SCALARS:
            plain = msgspec.msgpack.decode(value.data)
            if _fits_jsonb(plain) and of_plain(plain) == value:
                found[name] = plain
    return found


def _fits_jsonb(value: Any) -> bool:
    if isinstance(value, float):
        # That excludes NaN and infinity, -0.0, and 1e+20, which would come back as an integer.
        return repr(value) != "-0.0" and repr(value).lstrip("-").replace(".", "").isdecimal()
    return not isinstance(value, str) or "\0" not in value


def lost_classes(stored: Serialized, loaded: Any, serde: SerializerProtocol) -> set[str]:
    """Return the classes of the objects that a serializer failed to restore from a value.

    LangGraph's serializer raises no error for an object whose class it cannot import or may not
    load. It returns the object's fields or None instead, which would then be exported.
    """
    cipher = cipher_of(serde)
    before = _classes_in(decrypted(stored, cipher))
    if not before:
        return set()
    again = decrypted(Serialized(*serde.dumps_typed(loaded)), cipher)
    return set(before - _classes_in(again))


def _classes_in(value: Serialized) -> Counter[str]:
    """Count the objects in a msgpack value by class. A class may have moved to another module."""
    counts = Counter[str]()

    def count(code: int, data: memoryview) -> None:
        content = msgspec.msgpack.decode(data, ext_hook=count)
        if code in _OBJECT_TYPES:
            counts[content[1]] += 1
        elif code == _ARRAY_TYPE:
            counts["ndarray"] += 1

    if value.kind == "msgpack":
        msgspec.msgpack.decode(value.data, ext_hook=count)
    return counts


def cipher_of(serde: SerializerProtocol | None) -> CipherProtocol | None:
    """Return the cipher of an `EncryptedSerializer`, or None for any other serializer."""
    return getattr(serde, "cipher", None)


def is_encrypted(value: Serialized) -> bool:
    """Return whether LangGraph's `EncryptedSerializer` wrote a value."""
    return "+" in value.kind


def decrypted(value: Serialized, cipher: CipherProtocol | None) -> Serialized:
    """Return the plaintext of any value. Raises ValueError if that needs another cipher."""
    if not is_encrypted(value):
        return value
    if cipher is None:
        raise ValueError("it is encrypted, and must be converted; pass your serializer as --serde")
    kind, _, cipher_name = value.kind.partition("+")
    try:
        return Serialized(kind, cipher.decrypt(cipher_name, value.data))
    except Exception as error:  # The cipher is the application's.
        raise ValueError(f"--serde cannot decrypt it: {error!r}") from error


def encrypted(value: Serialized, cipher: CipherProtocol) -> Serialized:
    """Reverse `decrypted`."""
    cipher_name, data = cipher.encrypt(value.data)
    return Serialized(f"{value.kind}+{cipher_name}", data)
