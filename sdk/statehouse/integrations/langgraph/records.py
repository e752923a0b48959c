"""Serializes a thread's values, and splits those that are too large for one record."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

import msgspec
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

from statehouse import AsyncTransaction
from statehouse.integrations._base.batching import batches, to_bytes
from statehouse.integrations.langgraph.chunks import CHUNK_BYTES_MAX
from statehouse.integrations.langgraph.layout import (
    PLAIN_JSON,
    SERIALIZED_LIST,
    Packed,
    Serialized,
    part_key,
)

# A transaction is limited to 3 MiB. Leave headroom for keys, headers and the checkpoint's record.
COMMIT_BYTES_MAX: Final = 2_900_000
INLINE_BYTES_MAX: Final = 1_000_000
"""Bytes that one `pack_records` call stores inline. The rest is committed earlier, as parts."""


class _PassThrough:
    """Leaves values serialized, so copying needs neither their classes nor an encryption key."""

    def dumps_typed(self, value: Any) -> Serialized:
        return value if isinstance(value, Serialized) else Serialized.of_json(value)


@dataclass(frozen=True, slots=True)
class Codec:
    """Serializes values with a LangGraph serializer, and metadata as JSON where possible."""

    serde: Any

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

    def metadata(self, plain: dict[str, Any]) -> Any:
        """Reverse `plain`."""
        if plain.keys() != {"serialized"}:
            return plain
        kind, data = plain["serialized"]
        return self.loads(kind, base64.b64decode(data))


class RawCodec(Codec):
    """Reads and writes values as `Serialized`, byte for byte."""

    def __init__(self) -> None:
        super().__init__(_PassThrough())

    def loads(self, kind: str, data: bytes) -> Serialized:
        return Serialized(kind, data)


async def write_parts(
    begin: Callable[[], AsyncTransaction], thread: str, parts: dict[str, bytes]
) -> dict[str, int]:
    """Commit the parts that do not fit in the main transaction, and return each one's commit_ts.

    Nothing references them yet, so another writer may delete them as orphans. The main transaction
    must therefore require that they are unchanged.
    """
    commits: dict[str, int] = {}
    for batch in batches(parts, lambda key: len(parts[key]), bytes_max=COMMIT_BYTES_MAX):
        tx = begin()
        for key in batch:
            tx.write(thread, key, parts[key])
        commits |= dict.fromkeys(batch, await tx.commit())
    return commits


def pack_records(values: Iterable[Packed], token: str) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return the records of values, and separate parts for values that are too large to inline.

    `token` distinguishes the parts from those of other attempts.
    """
    records: dict[str, bytes] = {}
    parts: dict[str, bytes] = {}
    remaining_bytes = INLINE_BYTES_MAX
    for value in values:
        header, data = value.header, value.data
        if len(data) > remaining_bytes:
            starts = range(0, len(data), CHUNK_BYTES_MAX)
            for number, start in enumerate(starts):
                key = part_key(value.key, token, number)
                parts[key] = data[start : start + CHUNK_BYTES_MAX]
            header, data = header | {"parts": [token, len(starts)]}, b""
        remaining_bytes -= len(data)
        records[value.key] = to_bytes(header) + b"\n" + data
    return records, parts
