"""Names the keys of a thread, and stores serialized values of any size."""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self
from urllib.parse import quote, unquote

import msgspec

from statehouse.integrations.batching import batches
from statehouse.integrations.errors import LostValueError as LostValueError
from statehouse.integrations.langgraph.chunks import PIECE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from statehouse.integrations.clients import Plan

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

# A transaction may have 3 MiB; names, headers and the checkpoint need room, too.
COMMIT_BYTES_MAX: Final = 2_900_000
TOGETHER_BYTES_MAX: Final = 1_000_000
"""Of channels, and again of transcripts; what is more is written before the checkpoint."""

Versions = dict[str, int]


@lru_cache(maxsize=4096)
def quoted(name: str) -> str:
    """The name as one part of a key."""
    return quote(name, safe=":|~ ")


@dataclass(frozen=True, slots=True)
class Place:
    """The keys of one graph in a thread; `ns` is "" for the outer graph, else names a subgraph."""

    thread: str
    ns: str

    @classmethod
    def of(cls, config: dict[str, Any]) -> Self:
        """The place that a config of LangGraph names."""
        names = config["configurable"]
        return cls(str(names["thread_id"]), names.get("checkpoint_ns") or "")

    @classmethod
    def of_checkpoint(cls, thread: str, key: str) -> tuple[Self, str]:
        """The place and the id of the checkpoint with this key."""
        ns, _, checkpoint_id = key.removeprefix(CHECKPOINTS).partition("/")
        return cls(thread, unquote(ns)), unquote(checkpoint_id)

    @property
    def checkpoints(self) -> str:
        """What the keys of its checkpoints begin with."""
        return f"{CHECKPOINTS}{quoted(self.ns)}/"

    @property
    def channels(self) -> str:
        """What the keys of its channels begin with."""
        return f"{CHANNELS}{quoted(self.ns)}/"

    @property
    def newest(self) -> str:
        """Holds the id of the last checkpoint; each commit that changes a channel writes it."""
        return f"{NEWEST}{quoted(self.ns)}"

    def channel(self, name: str) -> str:
        """What the keys of a channel's pieces begin with, without the slash."""
        return f"{self.channels}{quoted(name)}"

    def checkpoint(self, checkpoint_id: str) -> str:
        """The key of a checkpoint."""
        return f"{self.checkpoints}{quoted(checkpoint_id)}"

    def writes(self, checkpoint_id: str) -> str:
        """What the keys of a checkpoint's pending writes begin with."""
        return f"{WRITES}{quoted(self.ns)}/{quoted(checkpoint_id)}/"

    def transcript(self, transcript_id: str) -> str:
        """The key of a transcript."""
        return f"{TRANSCRIPTS}{quoted(self.ns)}/{quoted(transcript_id)}"

    def config(self, checkpoint_id: str) -> dict[str, Any]:
        """The config of LangGraph that names a checkpoint here."""
        names = {"thread_id": self.thread, "checkpoint_ns": self.ns, "checkpoint_id": checkpoint_id}
        return {"configurable": names}


def delta_channels(metadata: Mapping[str, Any]) -> Iterable[str]:
    """The channels that LangGraph makes of an earlier checkpoint's value and the writes since."""
    channels: Iterable[str] = metadata.get("counters_since_delta_snapshot", ())
    return channels


def as_json(facts: Any) -> bytes:
    """The facts as JSON; msgspec is quicker, but refuses subclasses of str."""
    try:
        return msgspec.json.encode(facts)
    except (TypeError, ValueError):
        return json.dumps(facts).encode()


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
    """A serialized value for one key, and what else must be known of it, as JSON."""

    key: str
    about: dict[str, Any]
    data: bytes


@dataclass(frozen=True, slots=True)
class Codec:
    """Serializes values as a serializer of LangGraph does, and metadata as JSON if it can."""

    serde: Any

    def pack(self, key: str, value: Any, **about: Any) -> Packed:
        """The value for a key, with what else must be known of it."""
        kind, data = self.serde.dumps_typed(value)
        return Packed(key, {"kind": kind, **about}, data)

    def unpack(self, packed: Packed) -> Any:
        """The value."""
        return self.loads(packed.about["kind"], packed.data)

    def loads(self, kind: str, data: bytes) -> Any:
        """Deserializes a stored value."""
        if kind == _PLAIN_JSON:
            return json.loads(data)
        if kind == _SERIALIZED_LIST:
            return [self.loads(*item) for item in msgspec.msgpack.decode(data)]
        return self.serde.loads_typed((kind, data))

    def plain(self, metadata: Any) -> dict[str, Any]:
        """Metadata as JSON, for people and filters; what JSON cannot hold is serialized."""
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            if msgspec.json.decode(as_json(metadata)) == metadata:
                return dict(metadata)
        kind, data = self.serde.dumps_typed(metadata)
        return {"serialized": [kind, base64.b64encode(data).decode()]}

    def metadata(self, plain: dict[str, Any]) -> Any:
        """The metadata that `plain` made so."""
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


def write_first(begin: Callable[[], Any], thread: str, parts: dict[str, bytes]) -> Plan[Versions]:
    """Commits what is too large for one transaction; returns the version of each key.

    Nothing names these parts yet, so whoever finds them may delete them: the commit that names them
    must require these versions.
    """
    versions: Versions = {}
    for batch in batches(parts, lambda key: len(parts[key]), bytes_max=COMMIT_BYTES_MAX):
        tx = begin()
        for key in batch:
            tx.write(thread, key, parts[key])
        yield tx.commit()
        versions |= zip(batch, tx.versions, strict=True)
    return versions


def pack_records(values: Iterable[Packed], token: str) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """The records of values, and the parts of those that are too large to be written with them.

    token: tells the parts from those of other attempts.
    """
    records: dict[str, bytes] = {}
    parts: dict[str, bytes] = {}
    room = TOGETHER_BYTES_MAX
    for value in values:
        about, data = value.about, value.data
        if len(data) > room:
            starts = range(0, len(data), PIECE_BYTES_MAX)
            for number, start in enumerate(starts):
                key = f"{value.key}.{token}.{number:05}"
                parts[key] = data[start : start + PIECE_BYTES_MAX]
            about, data = about | {"parts": [token, len(starts)]}, b""
        room -= len(data)
        records[value.key] = as_json(about) + b"\n" + data
    return records, parts


def unpack_records(thread: str, rows: Iterable[Any]) -> tuple[list[Packed], list[str]]:
    """The values whose records and parts are among the rows, and the keys of parts without one.

    Those that were committed first come first.
    """
    records, parts = [], dict[str, bytes]()
    for row in sorted(rows, key=lambda row: row.commit_ts):
        if "." in row.key.rpartition("/")[2]:
            parts[row.key] = row.value
        else:
            records.append(row)
    packed = []
    for row in records:
        header, _, data = row.value.partition(b"\n")
        about = json.loads(header)
        if "parts" in about:
            token, count = about["parts"]
            keys = [f"{row.key}.{token}.{number:05}" for number in range(count)]
            if any(key not in parts for key in keys):
                raise LostValueError(f"thread {thread}: parts of {row.key} are no longer kept")
            data = b"".join(parts.pop(key) for key in keys)
        packed.append(Packed(row.key, about, data))
    return packed, list(parts)
