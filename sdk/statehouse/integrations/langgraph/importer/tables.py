"""Reads the tables of LangGraph's official savers, from release 1.0.0 on.

Values are never deserialized. That would need the application's classes and encryption key, and
would execute pickles.

- SQLite stores a checkpoint as one value. JSON and msgpack are split into their channels by byte
  range; anything else stays one value.
- PostgreSQL stores a checkpoint as JSON, with primitive values inline and the others in
  `checkpoint_blobs`. Its shallow saver keeps only the newest checkpoint and the newest blobs.
"""

import json
from base64 import b64decode
from contextlib import suppress
from typing import Any, Final

import msgspec
from langgraph.checkpoint.serde.types import TASKS

from statehouse.integrations._base.database import Database
from statehouse.integrations.langgraph.layout import (
    LANGUAGE,
    TYPESCRIPT,
    WHOLE_CHECKPOINT,
    GraphKeys,
    Serialized,
    StoredWrite,
)
from statehouse.integrations.langgraph.writer import Checkpoint

_SPLITTABLE_CODECS: Final[dict[str, Any]] = {"json": msgspec.json, "msgpack": msgspec.msgpack}
_SENDS_CHANNEL_FORMAT: Final = 4
"""The first checkpoint format that stores pending sends as a channel."""

_GRAPH_CONDITION: Final = "thread_id = ? AND checkpoint_ns = ?"


class SaverTables:
    """The checkpoints and pending writes in a database."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._has_blobs = "checkpoint_blobs" in database.tables
        self._writes_table = "checkpoint_writes" if self._has_blobs else "writes"
        self._is_shallow = "checkpoint_id" not in database.tables["checkpoints"]
        self._id_column = "checkpoint ->> 'id'" if self._is_shallow else "checkpoint_id"

    def threads(self) -> list[str]:
        """The ids of all threads."""
        query = (
            f"SELECT thread_id FROM checkpoints UNION SELECT thread_id FROM {self._writes_table}"
        )
        return sorted(row[0] for row in self._database.query(query))

    def checkpoint_ids(self, thread: str) -> list[tuple[str, str]]:
        """The namespace and id of each checkpoint that has a row or writes, oldest first."""
        rows = self._database.query(
            f"SELECT checkpoint_ns, {self._id_column} FROM checkpoints WHERE thread_id = ? UNION"
            f" SELECT checkpoint_ns, checkpoint_id FROM {self._writes_table} WHERE thread_id = ?",
            *(thread, thread),
        )
        return sorted(rows)

    def writes(self, graph: GraphKeys, checkpoint_id: str) -> list[StoredWrite]:
        """The pending writes of a checkpoint, in LangGraph's order."""
        return self._select_writes(graph, "checkpoint_id = ?", checkpoint_id)

    def checkpoint(self, graph: GraphKeys, checkpoint_id: str) -> Checkpoint | None:
        """A checkpoint whose channel values are `Serialized`; None if it has only writes.

        Raises:
            ValueError: The row is corrupt.
        """
        parent = self._database.column("checkpoints", "parent_checkpoint_id", "NULL")
        rows = self._database.query(
            f"SELECT {parent}, type, checkpoint, metadata FROM checkpoints"
            f" WHERE {_GRAPH_CONDITION} AND {self._id_column} = ?",
            *(graph.thread_id, graph.ns, checkpoint_id),
        )
        for parent_id, kind, content, metadata in rows:
            if self._has_blobs:
                fields = self._with_blobs(graph, content, parent_id)
            else:
                fields = split_checkpoint(_serialized(kind, content), checkpoint_id)
            decoded_metadata = (
                json.loads(metadata) if isinstance(metadata, bytes | str) else metadata or {}
            )
            if fields.get("id") != checkpoint_id or not isinstance(decoded_metadata, dict):
                raise ValueError("its row is corrupt")
            if _is_javascript(fields):
                fields[LANGUAGE] = TYPESCRIPT
            return Checkpoint(fields, decoded_metadata, parent_id or None, fields["channel_values"])
        return None

    def _select_writes(self, graph: GraphKeys, condition: str, parameter: str) -> list[StoredWrite]:
        path = self._database.column(self._writes_table, "task_path", "''")
        value = "blob" if self._has_blobs else "value"
        rows = self._database.query(
            f"SELECT {path}, task_id, idx, channel, type, {value} FROM {self._writes_table}"
            f" WHERE {_GRAPH_CONDITION} AND {condition}",
            *(graph.thread_id, graph.ns, parameter),
        )
        return sorted(
            StoredWrite(path, task, idx, channel, _serialized(kind, data))
            for path, task, idx, channel, kind, data in rows
        )

    def _with_blobs(self, graph: GraphKeys, fields: Any, parent_id: str | None) -> dict[str, Any]:
        """A PostgreSQL checkpoint with its values, assembled as the official saver does."""
        inline, versions = fields.get("channel_values") or {}, fields["channel_versions"]
        values = {name: Serialized.of_json(value) for name, value in inline.items()}
        version = "" if self._is_shallow else "AND b.version = v.value"
        blobs = self._database.query(
            "SELECT channel, type, blob FROM jsonb_each_text(?::jsonb) v JOIN checkpoint_blobs b"
            f" ON b.channel = v.key {version} WHERE {_GRAPH_CONDITION} AND type != 'empty'",
            *(json.dumps(versions), graph.thread_id, graph.ns),
        )
        values |= {name: _serialized(kind, data) for name, kind, data in blobs}
        if fields["v"] < _SENDS_CHANNEL_FORMAT:
            if sends := self._pending_sends(graph, fields.get("pending_sends"), parent_id):
                values[TASKS], versions[TASKS] = sends, max(versions.values(), default=1)
            if "pending_sends" in fields:
                fields["pending_sends"] = []
        return {**fields, "channel_values": values}

    def _pending_sends(
        self, graph: GraphKeys, field: Any, parent_id: str | None
    ) -> Serialized | None:
        if field:  # The first releases stored the serialized list there, in base64.
            sends = Serialized(field[0], b64decode(field[1]))
            return None if sends == ("json", b"[]") else sends
        if self._is_shallow:
            writes = self._select_writes(graph, "channel = ?", TASKS)
        else:
            writes = self.writes(graph, parent_id) if parent_id else []
        items = [write.value for write in writes if write.channel == TASKS]
        return Serialized.of_list(items) if items else None


def _is_javascript(fields: dict[str, Any]) -> bool:
    """Whether LangGraph.js wrote a checkpoint. Its savers have the same tables as Python's.

    In format 4, Python's savers have versions that are strings, and values in msgpack.
    """
    versions, version = fields.get("channel_versions"), fields.get("v")
    return (
        isinstance(version, int)
        and version >= _SENDS_CHANNEL_FORMAT
        and isinstance(versions, dict)
        and any(isinstance(number, int | float) for number in versions.values())
        and not any(value.kind == "msgpack" for value in fields["channel_values"].values())
    )


def _serialized(kind: str | None, data: bytes | str | None) -> Serialized:
    if not kind:
        raise ValueError("a value has no type")
    return Serialized(kind, data.encode() if isinstance(data, str) else bytes(data or b""))


def split_checkpoint(serialized: Serialized, checkpoint_id: str) -> dict[str, Any]:
    """The fields of a SQLite checkpoint, with each channel's bytes as they were."""
    if serialized.kind in _SPLITTABLE_CODECS:
        decode, raw_map = _SPLITTABLE_CODECS[serialized.kind].decode, dict[str, msgspec.Raw]
        if serialized.kind == "json":
            # Python's parser accepts NaN, which msgspec rejects; anything else is corruption.
            json.loads(serialized.data)
        else:
            decode(serialized.data, type=msgspec.Raw)
        with suppress(KeyError, TypeError, ValueError, RecursionError):
            raw = decode(serialized.data, type=raw_map)
            values = decode(raw.pop("channel_values"), type=raw_map)
            fields = {name: decode(part) for name, part in raw.items()}
            # Pending sends are objects, which only the application's serializer can restore.
            if not fields.get("pending_sends") and json.loads(json.dumps(fields)) == fields:
                split = {
                    name: Serialized(serialized.kind, bytes(part)) for name, part in values.items()
                }
                return {**fields, "channel_values": split}
    values = {WHOLE_CHECKPOINT: serialized}
    return {"id": checkpoint_id, "channel_versions": {}, "channel_values": values}
