"""Cuts long values for readers that want only their beginning. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import structs

from statehouse_server.core import system_records
from statehouse_server.core.codec import ERASED, TRIMMED_VALUE
from statehouse_server.core.model import Context, Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from statehouse_proto.v2 import common_pb2

    from statehouse_server.core.model import Event, Record
    from statehouse_server.core.query_results import DiffRow, VersionRow

Row = TypeVar("Row")
_JSON = Kind.JSON.value


class Preview(bytes):
    """The beginning of a value; a part of a row in its place."""

    size_bytes: int
    """Of the whole value."""


def fill_preview(message: common_pb2.Value, kind: int, value: Preview) -> None:
    preview = message.preview
    preview.start, preview.size_bytes = value, value.size_bytes
    preview.json = kind == _JSON


def cut_rows(
    rows: Iterator[Row | None], cut: Callable[[Row, int], Row], request: Any
) -> Iterator[Row | None]:
    """The rows with their values cut, if the request asks for that."""
    if not request.HasField("preview_bytes"):
        return rows
    most = request.preview_bytes
    return (None if row is None else cut(row, most) for row in rows)


def cut_record(record: Record, most: int) -> Record:
    """The record with `most` bytes of its value."""
    value = _cut(record.kind, record.value, most)
    return record if value is record.value else structs.replace(record, value=value)


def cut_version(row: VersionRow, most: int) -> VersionRow:
    return structs.replace(row, record=cut_record(row.record, most))


def cut_difference(row: DiffRow, most: int) -> DiffRow:
    a, b = [None if side is None else cut_record(side, most) for side in (row.a, row.b)]
    return structs.replace(row, a=a, b=b)


def cut_event(event: Event, most: int, whole: str = "") -> Event:
    """The event with `most` bytes of each value; whole: a key whose values are not cut."""
    values = [
        value
        if row.key == whole or system_records.is_system_record(row.agent_id, row.key)
        else _cut(row.kind, value, most)
        for row, value in zip(event.rows, event.values, strict=True)
    ]
    context = event.context or Context()
    before = [None if one is None else cut_record(one, most) for one in context.before]
    return structs.replace(event, values=values, context=structs.replace(context, before=before))


def _cut(kind: int, value: bytes, most: int) -> bytes:
    if len(value) <= most or value is ERASED or value is TRIMMED_VALUE:
        return value
    start = value[:most]
    if kind == _JSON:
        start = start.decode(errors="ignore").encode()
    preview = Preview(start)
    preview.size_bytes = len(value)
    return preview
