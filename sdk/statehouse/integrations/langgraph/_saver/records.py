"""Serializes a thread's values."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, ClassVar

import msgspec
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

from statehouse._toolkit.batching import to_bytes
from statehouse.integrations.langgraph._format.layout import (
    LANGUAGE,
    PLAIN_JSON,
    SERIALIZED_LIST,
    Packed,
    Serialized,
)


class _PassThrough:
    """Leaves values serialized, so copying needs neither their classes nor an encryption key."""

    def dumps_typed(self, value: Any) -> Serialized:
        return value if isinstance(value, Serialized) else Serialized.of_json(value)


@dataclass(frozen=True, slots=True)
class Codec:
    """Serializes values with a LangGraph serializer, and metadata as JSON where possible."""

    serde: Any
    builds_objects: ClassVar[bool] = True
    """Whether `loads` builds the application's objects, which may lack some of what is stored."""

    def pack(self, key: str, value: Any, **header: Any) -> Packed:
        """Serialize a value, with extra header fields."""
        kind, data = self.serde.dumps_typed(value)
        return Packed(key, {"kind": kind, **header}, data)

    def unpack(self, packed: Packed) -> Any:
        """Reverse `pack`."""
        return self.loads(packed.header["kind"], packed.data)

    def loads(self, kind: str, data: bytes) -> Any:
        """Deserialize a stored value."""
        if kind == PLAIN_JSON:
            return json.loads(data)
        if kind == SERIALIZED_LIST:
            return [self.loads(*item) for item in msgspec.msgpack.decode(data)]
        return self.serde.loads_typed((kind, data))

    def plaintext_digest(self, value: Any) -> bytes | None:
        """Identify a value whose ciphertext differs each time. None if nothing is encrypted.

        The digest stays in memory: it would reveal a value that can be guessed.
        """
        if not isinstance(self.serde, EncryptedSerializer):
            return None
        kind, data = self.serde.serde.dumps_typed(value)
        return blake2b(kind.encode() + b"\n" + data, digest_size=16).digest()

    def plain(self, metadata: Any) -> dict[str, Any]:
        """Encode metadata as readable JSON, or with the serializer if JSON would change it."""
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            if msgspec.json.decode(to_bytes(metadata)) == metadata:
                return dict(metadata)
        kind, data = self.serde.dumps_typed(metadata)
        return {"serialized": [kind, base64.b64encode(data).decode()]}

    def check_readable(self, record: dict[str, Any]) -> None:
        """Raise if this codec cannot read the values of a checkpoint. This one reads them all."""

    def can_continue(self, checkpoint: Mapping[str, Any]) -> bool:
        """Return whether the program that wrote a checkpoint could read this codec's values."""
        return LANGUAGE not in checkpoint

    def metadata(self, plain: dict[str, Any]) -> Any:
        """Reverse `plain`."""
        if plain.keys() != {"serialized"}:
            return plain
        kind, data = plain["serialized"]
        return self.loads(kind, base64.b64decode(data))


class RawCodec(Codec):
    """Reads and writes values as `Serialized`, byte for byte."""

    builds_objects = False

    def __init__(self) -> None:
        super().__init__(_PassThrough())

    def loads(self, kind: str, data: bytes) -> Serialized:
        return Serialized(kind, data)


def pack_records(values: Iterable[Packed]) -> dict[str, bytes]:
    """Return the record of each value, by key."""
    return {value.key: to_bytes(value.header) + b"\n" + value.data for value in values}
