"""Writes the tables of LangGraph's savers, and reads them through those savers.

The rows are written with SQL, because a saver's `put` serializes objects, renumbers pending writes
and commits each call. The savers create the tables, and are the judges of what the rows mean.
"""

import json
import math
import sqlite3
from abc import ABC, abstractmethod
from dataclasses import replace
from hashlib import sha256
from itertools import count
from typing import Any, Final

import msgspec
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.sqlite import SqliteSaver

from statehouse.integrations._base.database import Database
from statehouse.integrations.langgraph._format.chunks import is_delta_snapshot
from statehouse.integrations.langgraph._format.layout import (
    WHOLE_CHECKPOINT,
    Serialized,
    StoredWrite,
)
from statehouse.integrations.langgraph._transfer.exporter import values
from statehouse.integrations.langgraph._transfer.exporter.receipts import Receipts
from statehouse.integrations.langgraph._transfer.exporter.source import (
    SavedCheckpoint,
    SourceThread,
)
from statehouse.integrations.langgraph._transfer.importer.tables import (
    SaverTables,
    split_checkpoint,
)

_SOURCE_DIGEST: Final = "statehouse_digest"
"""In the metadata of a checkpoint that the application's serializer has converted."""


class _RawSerializer:
    """Makes a saver return what it would have deserialized."""

    def dumps_typed(self, obj: Any) -> Serialized:
        return values.joined(obj)  # Only for the pending sends of old formats.

    def loads_typed(self, data: tuple[str, bytes]) -> Serialized:
        return Serialized(data[0], bytes(data[1] or b""))


def open_saver(database: Database, serde: SerializerProtocol | None) -> "TargetSaver":
    """Return the saver of a database, and create its tables if necessary."""
    if isinstance(database.connection, sqlite3.Connection):
        return _SqliteTarget(database, serde)
    return _PostgresTarget(database)


class TargetSaver(ABC):
    """A saver's tables. Call `begin` for each thread, and `prepare` for each of its checkpoints."""

    _thread: SourceThread
    _writes_table: str
    _value_column: str

    def __init__(self, database: Database, saver: BaseCheckpointSaver[str]) -> None:
        self.database = database.reloaded()
        self.tables = SaverTables(self.database)
        self.receipts = Receipts(self.database, self.tables)
        self._saver = saver

    def begin(self, thread: SourceThread) -> None:
        """Select a thread. Raises ValueError if this saver cannot hold it."""
        self._thread = thread

    @abstractmethod
    def prepare(self, checkpoint: SavedCheckpoint) -> SavedCheckpoint:
        """Return what `read` must return after `write`. Raises ValueError if it does not fit."""

    @abstractmethod
    def _write_checkpoint(self, original: SavedCheckpoint, prepared: SavedCheckpoint) -> None: ...

    @abstractmethod
    def _content(self, checkpoint: Any) -> tuple[dict[str, Any], dict[str, Serialized]]:
        """Return the fields and the values of what the saver returned as a checkpoint."""

    def write(self, original: SavedCheckpoint, prepared: SavedCheckpoint) -> None:
        """Insert or replace a checkpoint and its pending writes."""
        self._write_checkpoint(original, prepared)
        for write in self._thread.writes(prepared.ns, prepared.id):
            self._write_pending(prepared, write)

    def delete(self, thread_id: str) -> None:
        """Delete all rows of a thread. Call this before `begin`."""
        self.receipts.delete(thread_id)
        for table in ("checkpoints", "checkpoint_blobs", self._writes_table):
            if table in self.database.tables:
                self.database.query(f"DELETE FROM {table} WHERE thread_id = ?", thread_id)

    def read(self, ns: str, checkpoint_id: str | None = None) -> SavedCheckpoint | None:
        """Read a checkpoint, by default the latest, as the application's saver will."""
        names = {"thread_id": self._thread.thread_id, "checkpoint_ns": ns}
        saved = self._saver.get_tuple({"configurable": names | {"checkpoint_id": checkpoint_id}})
        if saved is None:
            return None
        return SavedCheckpoint(
            ns,
            saved.config["configurable"]["checkpoint_id"],
            saved.parent_config["configurable"]["checkpoint_id"] if saved.parent_config else None,
            *self._content(saved.checkpoint),
            dict(saved.metadata),
            list(saved.pending_writes or ()),
        )

    def _key(self, checkpoint: SavedCheckpoint) -> dict[str, Any]:
        return {
            "thread_id": self._thread.thread_id,
            "checkpoint_ns": checkpoint.ns,
            "checkpoint_id": checkpoint.id,
        }

    def _write_pending(self, checkpoint: SavedCheckpoint, write: StoredWrite) -> None:
        key = self._key(checkpoint) | {"task_id": write.task, "idx": write.idx}
        row = {"task_path": write.path, "channel": write.channel, "type": write.value.kind}
        self.database.upsert(self._writes_table, key, row | {self._value_column: write.value.data})


class _SqliteTarget(TargetSaver):
    """SqliteSaver serializes, and so encrypts, a checkpoint as one value."""

    _writes_table, _value_column = "writes", "value"

    def __init__(self, database: Database, serde: SerializerProtocol | None) -> None:
        saver = SqliteSaver(database.connection, serde=_RawSerializer())
        saver.setup()
        super().__init__(database, saver)
        self._serde = serde
        self._cipher = values.cipher_of(serde)

    def begin(self, thread: SourceThread) -> None:
        if thread.is_javascript:
            raise ValueError("threads of LangGraph.js can be exported only to PostgreSQL")
        super().begin(thread)

    def prepare(self, checkpoint: SavedCheckpoint) -> SavedCheckpoint:
        if whole := checkpoint.values.get(WHOLE_CHECKPOINT):
            fields, parts = self._content(whole)
            return replace(checkpoint, fields=fields, values=parts)
        plain = {
            name: values.decrypted(value, self._cipher) for name, value in checkpoint.values.items()
        }
        kind = _kind_of(plain)
        try:
            parts = {
                name: Serialized(kind, bytes(values.as_part(value, kind)))
                for name, value in plain.items()
            }
        except ValueError as error:
            return self._serialized_again(checkpoint, reason=str(error))
        return replace(checkpoint, values=parts)

    def _serialized_again(self, checkpoint: SavedCheckpoint, reason: str) -> SavedCheckpoint:
        """Have the application's serializer join values that we cannot, such as pickles.

        Its bytes may differ each time, so the metadata says which values a copy was made from.
        """
        source = msgspec.msgpack.encode([checkpoint.fields, sorted(checkpoint.values.items())])
        metadata = checkpoint.metadata | {_SOURCE_DIGEST: sha256(source).hexdigest()}
        copy = self.read(checkpoint.ns, checkpoint.id)
        if copy is not None and copy.metadata == metadata:
            return replace(checkpoint, fields=copy.fields, values=copy.values, metadata=metadata)
        if self._serde is None:
            raise ValueError(f"{reason}; pass your serializer as --serde, which converts it")
        try:
            channels, lost_classes = {}, set()
            for name, value in checkpoint.values.items():
                channels[name] = self._serde.loads_typed(value)
                lost_classes |= values.lost_classes(value, channels[name], self._serde)
            whole = self._serde.dumps_typed(checkpoint.fields | {"channel_values": channels})
        except Exception as error:  # The serializer and the classes are the application's.
            raise ValueError(f"--serde cannot convert it: {error!r}") from error
        if lost_classes:
            raise ValueError(
                f"--serde cannot restore its objects of {', '.join(sorted(lost_classes))}; run the"
                " export where your classes can be imported, with a serializer that allows them"
            )
        fields, parts = self._content(Serialized(*whole))
        return replace(checkpoint, fields=fields, values=parts, metadata=metadata)

    def _write_checkpoint(self, original: SavedCheckpoint, prepared: SavedCheckpoint) -> None:
        whole = original.values.get(WHOLE_CHECKPOINT)
        if whole is None:
            whole = prepared.values.get(WHOLE_CHECKPOINT) or _joined_checkpoint(prepared)
            if self._cipher and any(map(values.is_encrypted, original.values.values())):
                whole = values.encrypted(whole, self._cipher)
        row = {"parent_checkpoint_id": prepared.parent_id, "type": whole.kind}
        metadata = json.dumps(prepared.metadata, ensure_ascii=False).encode()
        row_with_content = row | {"checkpoint": whole.data, "metadata": metadata}
        self.database.upsert("checkpoints", self._key(prepared), row_with_content)

    def _content(self, checkpoint: Any) -> tuple[dict[str, Any], dict[str, Serialized]]:
        plain = values.decrypted(checkpoint, self._cipher) if self._cipher else checkpoint
        fields = split_checkpoint(plain, "")
        return fields, fields.pop("channel_values")


class _PostgresTarget(TargetSaver):
    """PostgresSaver stores one value for each version of a channel, whichever checkpoints have it.

    Statehouse stores values by checkpoint, so two can differ in one version: in the branches of a
    LangGraph.js thread, after a change in place, or by being encrypted twice. The second then gets
    a version of its own, slightly higher, which leaves all of LangGraph's comparisons the same.
    """

    _writes_table, _value_column = "checkpoint_writes", "blob"

    def __init__(self, database: Database) -> None:
        saver = PostgresSaver(database.connection, serde=_RawSerializer())
        columns = database.tables.get("checkpoints")
        if columns and "checkpoint_id" not in columns:
            raise ValueError("the table checkpoints is not PostgresSaver's; use another database")
        # LangGraph.js has the same tables, but numbers its migrations differently.
        if "task_path" not in database.tables.get("checkpoint_writes", ()):
            saver.setup()
        super().__init__(database, saver)
        self._digests: dict[tuple[str, str, str], tuple[str, bytes] | None] = {}
        """The blob of each namespace, channel and version that is taken; None if it has none."""
        self._stored: set[tuple[str, str, str]] = set()

    def begin(self, thread: SourceThread) -> None:
        super().begin(thread)
        rows = self.database.query(
            "SELECT checkpoint_ns, channel, version, type, sha256(coalesce(blob, ''))"
            " FROM checkpoint_blobs WHERE thread_id = ?",
            thread.thread_id,
        )
        self._digests = {row[:3]: None if row[3] == "empty" else row[3:] for row in rows}
        self._stored = set(self._digests)

    def prepare(self, checkpoint: SavedCheckpoint) -> SavedCheckpoint:
        if WHOLE_CHECKPOINT in checkpoint.values:
            raise ValueError("it was imported from SQLite as one value; export it to SQLite")
        fields = checkpoint.fields
        if self._thread.is_javascript:
            # LangGraph.js passes the defaults of unwritten channels, which its saver never stores.
            versioned = checkpoint.values.keys() & fields["channel_versions"].keys()
            checkpoint = replace(checkpoint, values={n: checkpoint.values[n] for n in versioned})
        blobs = self._blobs(checkpoint)
        if unversioned := blobs.keys() - fields["channel_versions"].keys():
            raise ValueError(f"its channel {min(unversioned)} has no version")
        for channel, version in fields["channel_versions"].items():
            blob = blobs.get(channel)
            digest = (blob.kind, sha256(blob.data).digest()) if blob else None
            for variant in (_variant(version, number) for number in count()):
                key = checkpoint.ns, channel, str(variant)
                if self._digests.setdefault(key, digest) == digest:
                    break
            if variant != version:
                fields = _with_version(fields, channel, variant)
        return replace(checkpoint, fields=fields)

    def _write_checkpoint(self, original: SavedCheckpoint, prepared: SavedCheckpoint) -> None:
        blobs, content = self._blobs(prepared), prepared.fields
        for channel, blob in blobs.items():
            key = prepared.ns, channel, str(content["channel_versions"][channel])
            if key not in self._stored:
                names = dict(zip(("checkpoint_ns", "channel", "version"), key, strict=True))
                names["thread_id"] = self._thread.thread_id
                row = {"type": blob.kind, "blob": blob.data}
                self.database.upsert("checkpoint_blobs", names, row)
                self._stored.add(key)
        if not self._thread.is_javascript:
            # The saver's `prune` recognizes delta channels by these markers.
            markers = {name: True for name, blob in blobs.items() if is_delta_snapshot(*blob)}
            content = content | {"channel_values": values.primitives(prepared.values) | markers}
        texts = {"checkpoint": json.dumps(content), "metadata": json.dumps(prepared.metadata)}
        parent = {"parent_checkpoint_id": prepared.parent_id}
        self.database.upsert("checkpoints", self._key(prepared), parent | texts)

    def _content(self, checkpoint: Any) -> tuple[dict[str, Any], dict[str, Serialized]]:
        fields = dict(checkpoint)
        return fields, {
            name: value if isinstance(value, Serialized) else values.of_plain(value)
            for name, value in fields.pop("channel_values").items()
        }

    def _blobs(self, checkpoint: SavedCheckpoint) -> dict[str, Serialized]:
        inline = {} if self._thread.is_javascript else values.primitives(checkpoint.values)
        return {name: value for name, value in checkpoint.values.items() if name not in inline}


def _joined_checkpoint(checkpoint: SavedCheckpoint) -> Serialized:
    """Return a checkpoint as the one value that SqliteSaver stores."""
    kind = _kind_of(checkpoint.values)
    parts = {name: values.as_part(value, kind) for name, value in checkpoint.values.items()}
    content = checkpoint.fields | {"channel_values": parts}
    return Serialized(kind, values.CODECS[kind].encode(content))


def _kind_of(parts: dict[str, Serialized]) -> str:
    """Return the kind of a SQLite checkpoint. LangGraph's first releases wrote JSON."""
    return "json" if any(part.kind == "json" for part in parts.values()) else "msgpack"


def _variant(version: Any, number: int) -> Any:
    """Return the nth of distinct versions that are at least this one, and below the next."""
    if number == 0:
        return version
    if isinstance(version, str):
        return f"{version}.{number}"
    return version + (math.floor(version) + 1 - version) * number / (number + 1)


def _with_version(fields: dict[str, Any], channel: str, version: Any) -> dict[str, Any]:
    """Replace a channel's version, also for the nodes that have seen it."""
    old = fields["channel_versions"][channel]
    # LangGraph notes the versions that a snapshot advanced under "node|channel" and "node:channel".
    suffixes = f"|{channel}", f":{channel}"

    def replaced(versions: dict[str, Any], has_notes: bool) -> dict[str, Any]:
        names = [n for n in versions if (n.endswith(suffixes) if has_notes else n == channel)]
        return versions | {name: version for name in names if versions[name] == old}

    seen = {
        node: replaced(versions, has_notes=node == "__snapshot_bumps__")
        for node, versions in fields["versions_seen"].items()
    }
    versions = fields["channel_versions"] | {channel: version}
    return fields | {"channel_versions": versions, "versions_seen": seen}
