"""Answers several queries, of several agents, from one view. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeVar

from statehouse_server.core import limits, validation
from statehouse_server.core.errors import LimitExceeded, Reason, RequestError
from statehouse_server.rpc.backpressure.streaming import at_most
from statehouse_server.rpc.wire.previews import cut_record

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from statehouse_proto.v2 import state_pb2

    from statehouse_server.core.model import Record
    from statehouse_server.rpc.backend import StateView

Row = TypeVar("Row")


class FoundRecord(NamedTuple):
    """A record that one of the queries has found."""

    query: int
    """Its index."""
    key: str
    record: Record | None
    """None: the key was never written."""

    def cut(self, most: int) -> FoundRecord:
        """The record with `most` bytes of its value."""
        return self if self.record is None else self._replace(record=cut_record(self.record, most))

    def size_bytes(self) -> int:
        return len(self.key) + (0 if self.record is None else len(self.record.value))


def check(queries: Sequence[state_pb2.Query]) -> None:
    """Refuses too many queries, and invalid names."""
    count, most = len(queries), limits.GET_MANY_KEYS_MAX
    if count > most:
        raise RequestError(
            Reason.TOO_LARGE,
            f"{count} queries in one read; at most {most} are allowed: split it",
            limit=LimitExceeded("get_many_keys_max", most, count),
        )
    for query in queries:
        if query.WhichOneof("what") == "key":
            validation.check_names(query.namespace, query.agent_id, query.key)
        else:
            validation.check_scope(query.namespace, query.agent_id, query.prefix)
            validation.check_page(query.prefix, query.page.after)


def answers(
    view: StateView, queries: Sequence[state_pb2.Query], moments: Sequence[int]
) -> Iterator[FoundRecord | None]:
    """Yields the records of checked queries, in their order; None as the walks of the view do.

    moments: the commit_ts that each one reads.
    """
    for number, (query, at) in enumerate(zip(queries, moments, strict=True)):
        names, page = (query.namespace, query.agent_id), query.page
        if query.WhichOneof("what") == "key":
            yield FoundRecord(number, query.key, view.get(*names, query.key, at))
            continue
        found = view.scan(*names, query.prefix, at, page.after, page.reverse)
        for record in page_of(found, page):
            yield None if record is None else FoundRecord(number, record.key, record)


def page_of(rows: Iterator[Row | None], page: state_pb2.Page) -> Iterator[Row | None]:
    """As many rows as the page holds; each None passes, so that others get their turn."""
    if not page.HasField("limit"):
        return rows
    return at_most(rows, page.limit) if page.limit else iter(())
