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
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final, NamedTuple

import msgspec
from langgraph.checkpoint.serde.types import TASKS

from statehouse.integrations._base.database import Database, digest_of
from statehouse.integrations.langgraph._format.layout import (
    LANGUAGE,
    TYPESCRIPT,
    WHOLE_CHECKPOINT,
    GraphKeys,
    Serialized,
    StoredWrite,
)
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint

_SPLITTABLE_CODECS: Final[dict[str, Any]] = {"json": msgspec.json, "msgpack": msgspec.msgpack}
_SENDS_CHANNEL_FORMAT: Final = 4
"""The first checkpoint format that stores pending sends as a channel."""

_GRAPH_CONDITION: Final = "thread_id = ? AND checkpoint_ns = ?"

_DIGEST_CHARS: Final = 16
"""Short, because one is stored for every checkpoint."""

_PAGE_CHECKPOINTS_MAX: Final = 100
_PAGE_BYTES: Final = 2_000_000
"""What a page would take if each of its checkpoints had the thread's largest value."""

CheckpointIds = list[tuple[GraphKeys, str]]
_Blobs = dict[tuple[str, str | None], tuple[str, bytes]]
"""The type and the bytes of values, by channel and version. The shallow saver has no versions."""


class Summary(NamedTuple):
    """What can be known about a thread without reading its values."""

    fingerprint: str
    """Changes whenever one of its rows is inserted, updated or deleted."""
    checkpoints: int
    largest_value_bytes: int
    newest_id: str = ""
    """The id of its newest checkpoint."""


class _TableSummary(NamedTuple):
    """A thread's rows in one table. The stored fingerprints depend on exactly these fields."""

    digest: str
    rows: int
    largest_value_bytes: int


@dataclass(frozen=True, slots=True)
class Outline:
    """A thread's summary and its checkpoints, without their values.

    Attributes:
        digests: For each checkpoint that has a row or writes, by graph and age, a digest that
            changes with its row, its pending writes and its blobs.
    """

    thread_id: str
    agent_id: str
    summary: Summary
    digests: dict[tuple[GraphKeys, str], str]

    @property
    def ids(self) -> CheckpointIds:
        """The graph and the id of each checkpoint."""
        return list(self.digests)

    def changed_since(self, copied: set[str]) -> CheckpointIds:
        """Return the checkpoints to read, given the digests of those that were copied."""
        changed: CheckpointIds = []
        previous_graph, has_previous_changed = None, False
        for (graph, checkpoint_id), digest in self.digests.items():
            has_changed = digest not in copied
            # Before format 4, a checkpoint's pending sends are among the writes of the one before.
            follows_change = has_previous_changed and graph == previous_graph
            if has_changed or follows_change:
                changed.append((graph, checkpoint_id))
            previous_graph, has_previous_changed = graph, has_changed
        return changed

    def resumable(self) -> CheckpointIds:
        """Return the checkpoints that the thread's next run may load."""
        newest = dict(self.ids)
        outer_id = newest.get(GraphKeys(self.thread_id, ""), "")
        # A namespace with a task's id is one call of a subgraph. It ends with the outer step.
        return [
            (graph, checkpoint_id)
            for graph, checkpoint_id in newest.items()
            if ":" not in graph.ns or checkpoint_id > outer_id
        ]

    def pages(self, ids: CheckpointIds) -> Iterator[CheckpointIds]:
        """Split checkpoints, because the values of a long thread may not fit in memory."""
        size = min(_PAGE_BYTES // (self.summary.largest_value_bytes + 1) + 1, _PAGE_CHECKPOINTS_MAX)
        for start in range(0, len(ids), size):
            yield ids[start : start + size]


@dataclass(slots=True)
class Original:
    """A checkpoint in the source.

    Attributes:
        checkpoint: Its channel values are `Serialized`. It is None if there are only writes.
        writes: Its pending writes, in LangGraph's order.
        error: Why its rows cannot be read, if they are corrupt.
    """

    graph: GraphKeys
    id: str
    checkpoint: Checkpoint | None = None
    writes: list[StoredWrite] = field(default_factory=list)
    error: ValueError | None = None

    @property
    def begins_thread(self) -> bool:
        """Whether it continues no earlier state. The shallow saver stores no parents."""
        if self.checkpoint is None or self.graph.ns or self.checkpoint.parent_id:
            return False
        return self.checkpoint.metadata.get("step") in (-1, 0)


class SaverTables:
    """The checkpoints and pending writes in a database."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._has_blobs = "checkpoint_blobs" in database.tables
        self._writes_table = "checkpoint_writes" if self._has_blobs else "writes"
        self._is_shallow = "checkpoint_id" not in database.tables["checkpoints"]
        self._id_column = "checkpoint ->> 'id'" if self._is_shallow else "checkpoint_id"
        self._concatenate = "group_concat" if database.is_sqlite else "string_agg"

    def threads(self) -> list[str]:
        """The ids of all threads."""
        query = (
            f"SELECT thread_id FROM checkpoints UNION SELECT thread_id FROM {self._writes_table}"
        )
        return sorted(row[0] for row in self.database.query(query))

    def checkpoint_ids(self, thread: str) -> list[tuple[str, str]]:
        """The namespace and id of each checkpoint that has a row or writes, oldest first."""
        rows = self.database.query(
            f"SELECT checkpoint_ns, {self._id_column} FROM checkpoints WHERE thread_id = ? UNION"
            f" SELECT checkpoint_ns, checkpoint_id FROM {self._writes_table} WHERE thread_id = ?",
            *(thread, thread),
        )
        return sorted(rows)

    def summaries(self, page_size: int) -> Iterator[tuple[str, Summary]]:
        """Yield the id and the summary of every thread. Each page is one snapshot."""
        condition, bounds = "1 = 1", list[str]()
        while True:
            with self.database.snapshot():
                # Find the page's last id, to read the same range of each table.
                query = (
                    f"SELECT DISTINCT thread_id FROM checkpoints WHERE {condition}"
                    f" ORDER BY thread_id LIMIT 1 OFFSET {page_size - 1}"
                )
                last = [row[0] for row in self.database.query(query, *bounds)]
                if last:
                    condition += " AND thread_id <= ?"
                page = self._summaries(condition, *bounds, *last)
            yield from sorted(page.items())
            if not last:
                return
            condition, bounds = "thread_id > ?", last

    def summary(self, thread_id: str) -> Summary:
        """Return the summary of one thread. Its fingerprint is empty if it has no checkpoints."""
        return self._summaries("thread_id = ?", thread_id).get(thread_id, Summary("", 0, 0))

    def outline(self, thread_id: str, epoch: int) -> Outline:
        """Return the outline of one thread. Its digests are valid for one `Source.epoch`."""
        row_versions = " UNION ALL ".join(self._row_version_queries())
        rows = self.database.query(
            f"SELECT checkpoint_ns, id, {self._concatenate}(version, ',')"
            f" FROM ({row_versions}) AS versions GROUP BY checkpoint_ns, id",
            *[thread_id] * row_versions.count("?"),
        )
        digests = {}
        for ns, checkpoint_id, versions in sorted(rows):
            parts = [epoch, ns, checkpoint_id, *sorted(versions.split(","))]
            digests[GraphKeys(thread_id, ns), checkpoint_id] = digest_of(parts)[:_DIGEST_CHARS]
        return Outline(thread_id, thread_agent(thread_id), self.summary(thread_id), digests)

    def read(self, ids: CheckpointIds) -> list[Original]:
        """Read checkpoints with their values and pending writes."""
        originals = []
        for graph, pairs in groupby(ids, key=lambda pair: pair[0]):
            originals += self._read_graph(graph, [checkpoint_id for _, checkpoint_id in pairs])
        return originals

    def _summaries(self, condition: str, *parameters: str) -> dict[str, Summary]:
        newest_id_column = f"max({self._id_column})"
        queries = [
            f"SELECT thread_id, '{table}', count(*), max({size}),"
            f" {self._concatenate}({version}, ','),"
            f" {newest_id_column if table == 'checkpoints' else 'NULL'}"
            f" FROM {table} WHERE {condition} GROUP BY thread_id"
            for table, (version, size) in self._row_versions_and_sizes().items()
        ]
        tables_by_thread: dict[str, dict[str, Any]] = defaultdict(dict)
        rows = self.database.query(" UNION ALL ".join(queries), *parameters * len(queries))
        newest_ids = {}
        for thread_id, table, count, size, versions, newest_id in rows:
            digest = digest_of(sorted(versions.split(",")))
            tables_by_thread[thread_id][table] = _TableSummary(digest, count, size or 0)
            if newest_id:
                newest_ids[thread_id] = str(newest_id)
        summaries = {}
        for thread_id, tables in tables_by_thread.items():
            # Some applications clear a chat with only `DELETE FROM checkpoints`. The rows left in
            # the other tables still have its messages, but no saver reads them.
            if "checkpoints" in tables:
                summaries[thread_id] = Summary(
                    digest_of(sorted(tables.items())),
                    tables["checkpoints"].rows,
                    max(part.largest_value_bytes for part in tables.values()),
                    newest_ids.get(thread_id, ""),
                )
        return summaries

    def _row_version_queries(self) -> list[str]:
        """Return SQL for the version of each row of a thread, with the checkpoint that uses it."""
        versions = {table: pair[0] for table, pair in self._row_versions_and_sizes().items()}
        id_columns = {"checkpoints": self._id_column, self._writes_table: "checkpoint_id"}
        queries = [
            f"SELECT checkpoint_ns, {id_column} AS id, {versions[table]} AS version"
            f" FROM {table} WHERE thread_id = ?"
            for table, id_column in id_columns.items()
        ]
        if self._has_blobs:
            # A join would take quadratic time: the planner expects a thread of average length, and
            # reads its blobs again for each checkpoint. So look them up in one JSON object.
            blob_key, used_key = "checkpoint_ns, channel", "checkpoint_ns, used.key"
            if not self._is_shallow:
                blob_key, used_key = f"{blob_key}, version", f"{used_key}, used.value"
            blobs = (
                f"SELECT jsonb_object_agg(ARRAY[{blob_key}]::text, xmin::text)"
                " FROM checkpoint_blobs WHERE thread_id = ?"
            )
            queries.append(
                f"SELECT checkpoint_ns, {self._id_column}, ({blobs}) ->> ARRAY[{used_key}]::text"
                " FROM checkpoints, jsonb_each_text(checkpoint -> 'channel_versions') used"
                " WHERE thread_id = ?"
            )
        return queries

    def _row_versions_and_sizes(self) -> dict[str, tuple[str, str]]:
        """Return for each table the SQL of a text that changes with a row, and of its size."""
        if self._has_blobs:
            # xmin is the transaction that wrote a row. A length is stored apart from its value.
            return {
                "checkpoints": ("xmin::text", "pg_column_size(checkpoint)"),
                "checkpoint_blobs": ("xmin::text", "length(blob)"),
                "checkpoint_writes": ("xmin::text", "length(blob)"),
            }
        # SqliteSaver replaces rows, which gives them a new rowid. But VACUUM renumbers them, so the
        # writes that are regularly replaced, which are errors and interrupts, count by their value.
        row = "rowid || ':' || checkpoint_id || ':' || "
        write = "task_id || ':' || CASE WHEN idx < 0 THEN hex(value) ELSE quote(length(value)) END"
        return {
            "checkpoints": (f"{row}quote(length(checkpoint))", "length(checkpoint)"),
            "writes": (f"{row}{write}", "length(value)"),
        }

    def _read_graph(self, graph: GraphKeys, ids: list[str]) -> list[Original]:
        is_selected = f"IN ({', '.join('?' * len(ids))})"
        parent = self.database.column("checkpoints", "parent_checkpoint_id", "NULL")
        found = self.database.query(
            f"SELECT {self._id_column}, {parent}, type, checkpoint, metadata FROM checkpoints"
            f" WHERE {_GRAPH_CONDITION} AND {self._id_column} {is_selected}",
            *(graph.thread_id, graph.ns, *ids),
        )
        rows = {row[0]: row for row in found}
        write_rows = defaultdict(list)
        for row in self._select_writes(graph, f"checkpoint_id {is_selected}", *ids):
            write_rows[row[0]].append(row)
        blobs = self._select_blobs(graph, [row[3] for row in rows.values()])
        originals = [Original(graph, checkpoint_id) for checkpoint_id in ids]
        for original in originals:
            try:
                original.writes = _writes_of(write_rows[original.id])
                if original.id in rows:
                    original.checkpoint = self._checkpoint_of(graph, rows[original.id], blobs)
            except ValueError as error:
                original.error = error
        return originals

    def _checkpoint_of(self, graph: GraphKeys, row: Any, blobs: _Blobs) -> Checkpoint:
        checkpoint_id, parent_id, kind, content, metadata = row
        if self._has_blobs:
            fields = self._with_blobs(graph, content, parent_id, blobs)
        else:
            fields = split_checkpoint(_serialized(kind, content), checkpoint_id)
        metadata = json.loads(metadata) if isinstance(metadata, bytes | str) else metadata or {}
        if fields.get("id") != checkpoint_id or not isinstance(metadata, dict):
            raise ValueError("its row is corrupt")
        if _is_javascript(fields):
            fields[LANGUAGE] = TYPESCRIPT
        return Checkpoint(fields, metadata, parent_id or None, fields["channel_values"])

    def _select_writes(self, graph: GraphKeys, condition: str, *parameters: str) -> list[Any]:
        path = self.database.column(self._writes_table, "task_path", "''")
        value = "blob" if self._has_blobs else "value"
        rows = self.database.query(
            f"SELECT checkpoint_id, {path}, task_id, idx, channel, type, {value}"
            f" FROM {self._writes_table} WHERE {_GRAPH_CONDITION} AND {condition}",
            *(graph.thread_id, graph.ns, *parameters),
        )
        return list(rows)

    def _select_blobs(self, graph: GraphKeys, checkpoints: list[Any]) -> _Blobs:
        if not self._has_blobs:
            return {}
        version, condition, parameters = "NULL", "", []
        if not self._is_shallow:
            versions = {version for fields in checkpoints for _, version in self._blob_keys(fields)}
            version, condition, parameters = "version", "AND version = ANY(?)", [list(versions)]
        rows = self.database.query(
            f"SELECT channel, {version}, type, blob FROM checkpoint_blobs"
            f" WHERE {_GRAPH_CONDITION} AND type != 'empty' {condition}",
            *(graph.thread_id, graph.ns, *parameters),
        )
        return {row[:2]: row[2:] for row in rows}

    def _blob_keys(self, fields: Any) -> list[tuple[str, str | None]]:
        versions = fields["channel_versions"]
        return [(name, None if self._is_shallow else str(versions[name])) for name in versions]

    def _with_blobs(
        self, graph: GraphKeys, fields: Any, parent_id: str | None, blobs: _Blobs
    ) -> dict[str, Any]:
        """A PostgreSQL checkpoint with its values, assembled as the official saver does."""
        inline, versions = fields.get("channel_values") or {}, fields["channel_versions"]
        values = {name: Serialized.of_json(value) for name, value in inline.items()}
        for name, version in self._blob_keys(fields):
            if (name, version) in blobs:
                values[name] = _serialized(*blobs[name, version])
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
            rows = self._select_writes(graph, "channel = ?", TASKS)
        else:
            rows = self._select_writes(graph, "checkpoint_id = ?", parent_id) if parent_id else []
        items = [write.value for write in _writes_of(rows) if write.channel == TASKS]
        return Serialized.of_list(items) if items else None


def _writes_of(rows: list[Any]) -> list[StoredWrite]:
    return sorted(
        StoredWrite(path, task, idx, channel, _serialized(kind, data))
        for _, path, task, idx, channel, kind, data in rows
    )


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
