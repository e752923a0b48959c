"""Serves ReadMany: several queries, across agents, from one view."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeVar

from statehouse_proto.v2 import state_pb2

from statehouse_server.core.model import Record
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.streaming import limit_rows
from statehouse_server.rpc.wire.previews import truncate_record
from statehouse_server.rpc.wire.state import value_bytes

Row = TypeVar("Row")


class FoundRecord(NamedTuple):
    """A record that one of the queries has found."""

    query: int
    """The index of that query."""
    key: str
    record: Record | None
    """None: the key was never written."""

    def truncated(self, max_bytes: int) -> FoundRecord:
        """The record with its value truncated to `max_bytes`."""
        return (
            self
            if self.record is None
            else self._replace(record=truncate_record(self.record, max_bytes))
        )

    def size_bytes(self) -> int:
        return len(self.key) + (0 if self.record is None else value_bytes(self.record.value))


def results(
    view: StateView, queries: Sequence[state_pb2.Query], timestamps: Sequence[int]
) -> Iterator[FoundRecord | None]:
    """Yield the records of validated queries in order, and None whenever the scan pauses.

    `timestamps` holds the commit_ts that each query reads at.
    """
    for number, (query, at) in enumerate(zip(queries, timestamps, strict=True)):
        names, page = (query.namespace, query.agent_id), query.page
        if query.WhichOneof("what") == "key":
            yield FoundRecord(number, query.key, view.get(*names, query.key, at))
            continue
        records = view.scan(*names, query.prefix, at, page.after, page.reverse)
        for record in page_of(records, page):
            yield None if record is None else FoundRecord(number, record.key, record)


def page_of(rows: Iterator[Row | None], page: state_pb2.Page) -> Iterator[Row | None]:
    """Limit the rows to one page. Each None is passed on, so that other calls can run."""
    if not page.HasField("limit"):
        return rows
    return limit_rows(rows, page.limit) if page.limit else iter(())
