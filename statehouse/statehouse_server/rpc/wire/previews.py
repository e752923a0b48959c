"""Truncates long values for readers that want only a preview, and drops attachments."""

from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from msgspec import structs
from statehouse_proto.v2 import common_pb2

from statehouse_server.core import large_values, system_records
from statehouse_server.core.codec import ERASED, TRIMMED_VALUE, AttachedValue
from statehouse_server.core.model import Context, Event, Kind, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.core.query_results import DiffRow, VersionRow

Row = TypeVar("Row")
_JSON, _LARGE = Kind.JSON.value, Kind.LARGE.value


class Preview(bytes):
    """The first bytes of a value, which stand in for it in a row."""

    size_bytes: int
    """The size of the whole value."""


class _LargePreview(bytes):
    """The manifest of a large value, of which the client is to fetch only the first bytes."""

    max_bytes: int


def fill_large(message: common_pb2.Value, manifest: bytes) -> None:
    message.large.manifest = manifest
    if isinstance(manifest, _LargePreview):
        message.large.preview_bytes = manifest.max_bytes


def fill_preview(message: common_pb2.Value, kind: int, value: Preview) -> None:
    preview = message.preview
    preview.start, preview.size_bytes = value, value.size_bytes
    preview.json = kind == _JSON


def truncate_rows(
    rows: Iterator[Row | Pause], truncate: Callable[[Row, int], Row], request: Any
) -> Iterator[Row | Pause]:
    """Truncate the rows' values, if the request asks for previews."""
    if not request.HasField("preview_bytes"):
        return rows
    max_bytes = request.preview_bytes
    return (None if row is None else truncate(row, max_bytes) for row in rows)


def truncate_record(record: Record, max_bytes: int) -> Record:
    """The record with its value truncated to `max_bytes`."""
    value = _truncate(record.kind, record.value, max_bytes)
    return record if value is record.value else structs.replace(record, value=value)


def truncate_version(row: VersionRow, max_bytes: int) -> VersionRow:
    return structs.replace(row, record=truncate_record(row.record, max_bytes))


def truncate_difference(row: DiffRow, max_bytes: int) -> DiffRow:
    a, b = [None if side is None else truncate_record(side, max_bytes) for side in (row.a, row.b)]
    return structs.replace(row, a=a, b=b)


def truncate_event(event: Event, max_bytes: int, full_key: str = "") -> Event:
    """The event with each value truncated to `max_bytes`, except those of the key `full_key`."""
    values = [
        value
        if row.key == full_key or system_records.is_system_record(row.agent_id, row.key)
        else _truncate(row.kind, value, max_bytes)
        for row, value in zip(event.rows, event.values, strict=True)
    ]
    return structs.replace(event, values=values, context=event.context or Context())


def _truncate(kind: int, value: bytes, max_bytes: int) -> bytes:
    if type(value) is AttachedValue:
        value = bytes(value)
    if not value or value is ERASED or value is TRIMMED_VALUE:
        return value
    if kind == _LARGE:
        return _truncate_large(value, max_bytes)
    if len(value) <= max_bytes:
        return value
    start = value[:max_bytes]
    if kind == _JSON:
        start = start.decode(errors="ignore").encode()
    preview = Preview(start)
    preview.size_bytes = len(value)
    return preview


def _truncate_large(manifest: bytes, max_bytes: int) -> bytes:
    if large_values.decode_manifest(manifest).size_bytes <= max_bytes:
        return manifest
    preview = _LargePreview(manifest)
    preview.max_bytes = max_bytes
    return preview
