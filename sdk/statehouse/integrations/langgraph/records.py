"""The key layout of a thread, and the encoding of serialized values of any size."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple, Self
from urllib.parse import quote, unquote

import msgspec

from statehouse import AsyncTransaction
from statehouse.integrations.batching import batches
from statehouse.integrations.errors import LostValueError
from statehouse.integrations.langgraph.chunks import CHUNK_BYTES_MAX

THREAD_KEYS: Final = "langgraph/"
CHECKPOINTS: Final = "langgraph/checkpoint/"
CHANNELS: Final = "langgraph/channel/"
WRITES: Final = "langgraph/write/"
NEWEST: Final = "langgraph/newest/"
TRANSCRIPTS: Final = "langgraph/transcript/"

WHOLE_CHECKPOINT: Final = "__statehouse_checkpoint__"
"""The only channel of an imported checkpoint that could not be split, such as an encrypted one."""

# Kinds of imported values that the source did not pass through the application's serializer.
_PLAIN_JSON: Final = "statehouse-json"
_SERIALIZED_LIST: Final = "statehouse-list"

# A transaction is limited to 3 MiB. Leave headroom for keys, headers and the checkpoint's record.
COMMIT_BYTES_MAX: Final = 2_900_000
INLINE_BYTES_MAX: Final = 1_000_000
"""The limit for channels, and separately for transcripts. More is written in earlier commits."""

Versions = dict[str, int]


@lru_cache(maxsize=4096)
def quoted(name: str) -> str:
    """Escape a name for use as one key segment."""
    return quote(name, safe=":|~ ")


@dataclass(frozen=True, slots=True)
class GraphKeys:
    """The keys of one graph in a thread; `ns` is "" for the outer graph, else names a subgraph."""

    thread: str
    ns: str

    @classmethod
    def of(cls, config: dict[str, Any]) -> Self:
        """Return the graph that a LangGraph config refers to."""
        names = config["configurable"]
        return cls(str(names["thread_id"]), names.get("checkpoint_ns") or "")

    @classmethod
    def of_checkpoint(cls, thread: str, key: str) -> tuple[Self, str]:
        """Parse a checkpoint's key into its graph and id."""
        ns, _, checkpoint_id = key.removeprefix(CHECKPOINTS).partition("/")
        return cls(thread, unquote(ns)), unquote(checkpoint_id)

    @property
    def checkpoints(self) -> str:
        """The key prefix of its checkpoints."""
        return f"{CHECKPOINTS}{quoted(self.ns)}/"

    @property
    def channels(self) -> str:
        """The key prefix of its channels."""
        return f"{CHANNELS}{quoted(self.ns)}/"

    @property
    def newest(self) -> str:
        """The key of the latest checkpoint's id. Every commit that changes a channel writes it."""
        return f"{NEWEST}{quoted(self.ns)}"

    def channel(self, name: str) -> str:
        """Return the key prefix of a channel's chunks, without the trailing slash."""
        return f"{self.channels}{quoted(name)}"

    def checkpoint(self, checkpoint_id: str) -> str:
        """Return the key of a checkpoint."""
        return f"{self.checkpoints}{quoted(checkpoint_id)}"

    def writes(self, checkpoint_id: str) -> str:
        """Return the key prefix of a checkpoint's pending writes."""
        return f"{WRITES}{quoted(self.ns)}/{quoted(checkpoint_id)}/"

    def transcript(self, transcript_id: str) -> str:
        """Return the key of a transcript."""
        return f"{TRANSCRIPTS}{quoted(self.ns)}/{quoted(transcript_id)}"

    def config(self, checkpoint_id: str) -> dict[str, Any]:
        """Return the LangGraph config for one of its checkpoints."""
        names = {"thread_id": self.thread, "checkpoint_ns": self.ns, "checkpoint_id": checkpoint_id}
        return {"configurable": names}


def delta_channels(metadata: Mapping[str, Any]) -> Iterable[str]:
    """Return the channels that LangGraph rebuilds from an earlier value and the writes since."""
    channels: Iterable[str] = metadata.get("counters_since_delta_snapshot", ())
    return channels


def as_json(value: Any) -> bytes:
    """Encode as JSON. msgspec is faster, but rejects subclasses of str."""
    try:
        return msgspec.json.encode(value)
    except (TypeError, ValueError):
        return json.dumps(value).encode()


class Serialized(NamedTuple):
    """A value as a serializer's `dumps_typed` returns it."""

    kind: str
    data: bytes

    @classmethod
    def of_json(cls, value: Any) -> Self:
        """A JSON value, readable whichever serializer the application uses."""
        return cls(_PLAIN_JSON, json.dumps(value).encode())

    @classmethod
    def of_list(cls, items: Iterable[Serialized]) -> Self:
        """A list of values, built without deserializing them."""
        return cls(_SERIALIZED_LIST, msgspec.msgpack.encode([tuple(item) for item in items]))


class _PassThrough:
    """A serializer that leaves values serialized, so copying them needs no class and no key."""

    def dumps_typed(self, value: Any) -> Serialized:
        return value if isinstance(value, Serialized) else Serialized.of_json(value)


@dataclass(frozen=True, slots=True)
class Packed:
    """A serialized value with its key and a JSON header."""

    key: str
    header: dict[str, Any]
    data: bytes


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
        if kind == _PLAIN_JSON:
            return json.loads(data)
        if kind == _SERIALIZED_LIST:
            return [self.loads(*item) for item in msgspec.msgpack.decode(data)]
        return self.serde.loads_typed((kind, data))

    def plain(self, metadata: Any) -> dict[str, Any]:
        """Encode metadata as readable JSON, or with the serializer if JSON would change it."""
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            if msgspec.json.decode(as_json(metadata)) == metadata:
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
) -> Versions:
    """Commit the parts that do not fit in the main transaction, and return their versions.

    Nothing references them yet, so another writer may delete them as orphans. The main transaction
    must therefore require these versions.
    """
    versions: Versions = {}
    for batch in batches(parts, lambda key: len(parts[key]), bytes_max=COMMIT_BYTES_MAX):
        tx = begin()
        for key in batch:
            tx.write(thread, key, parts[key])
        await tx.commit()
        versions |= zip(batch, tx.versions, strict=True)
    return versions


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
                key = f"{value.key}.{token}.{number:05}"
                parts[key] = data[start : start + CHUNK_BYTES_MAX]
            header, data = header | {"parts": [token, len(starts)]}, b""
        remaining_bytes -= len(data)
        records[value.key] = as_json(header) + b"\n" + data
    return records, parts


def unpack_records(thread: str, rows: Iterable[Any]) -> tuple[list[Packed], list[str]]:
    """Reassemble values from rows, in commit order. Also return the keys of orphaned parts."""
    records, parts = [], dict[str, bytes]()
    for row in sorted(rows, key=lambda row: row.commit_ts):
        if "." in row.key.rpartition("/")[2]:
            parts[row.key] = row.value
        else:
            records.append(row)
    packed = []
    for row in records:
        header_json, _, data = row.value.partition(b"\n")
        header = json.loads(header_json)
        if "parts" in header:
            token, count = header["parts"]
            keys = [f"{row.key}.{token}.{number:05}" for number in range(count)]
            if any(key not in parts for key in keys):
                raise LostValueError(f"thread {thread}: parts of {row.key} were erased or trimmed")
            data = b"".join(parts.pop(key) for key in keys)
        packed.append(Packed(row.key, header, data))
    return packed, list(parts)
