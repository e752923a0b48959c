"""Serves a Scan with `packed`: whole records with their TTLs, from pages, many in one `Record`."""

from collections.abc import Generator, Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import astuple
from statehouse_proto.v2 import state_pb2

from statehouse_server.core.model import Kind
from statehouse_server.core.pages import AgentScan, Page, Scope, Span, picked
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.services.lifetimes import Lifetimes
from statehouse_server.rpc.wire import state

_PACK_BYTES: Final = 128 * 1024
"""A pack ends once its values reach this. A page that has grown may not fit in a message."""
_COMMIT_BYTES: Final = 100
_COMMITS_WITH_ACTIONS: Final = "commits with actions"
_JSON, _LARGE = Kind.JSON.value, Kind.LARGE.value

Parts = Iterator[state_pb2.Record | Pause]


class PackedScan:
    """The records of one reply, which are evaluated lazily."""

    def __init__(self, view: StateView, request: state_pb2.ScanRequest, at: int) -> None:
        self._view = view
        self._at = at
        self._names = request.namespace, request.agent_id
        self._scan = AgentScan(Scope(*self._names, request.prefix), request.page.after)
        self._lifetimes = Lifetimes(view, *self._names, at)

    def records(self) -> Parts:
        for span in self._view.page_reader(self._at).spans(self._scan):
            yield from (None,) if span is None else self._records_of(span)

    def build(self, records: list[state_pb2.Record]) -> state_pb2.ScanResponse:
        return state_pb2.ScanResponse(records=records, served_at=self._at)

    def _records_of(self, span: Span) -> Parts:
        may_have_ttls = yield from self._commits_with_actions(span.page)
        pack: list[tuple[Any, ...]] = []
        size_bytes = 0
        for row in picked(span.page.rows, span.indexes):
            _, key, kind, value, attachment, version, commit_ts, time_us = astuple(row)
            if pack and (size_bytes >= _PACK_BYTES or kind == _LARGE):
                yield _packed(pack)
                pack, size_bytes = [], 0
            if kind == _LARGE:
                yield self._large(key)
                continue
            ttl_us = 0
            if commit_ts in may_have_ttls:
                ttl_us = self._lifetimes.own_ttl_us(row)
                yield None
            is_json = kind == _JSON
            pack.append((key, version, commit_ts, time_us, is_json, value, attachment, ttl_us))
            size_bytes += len(value) + len(attachment)
        yield _packed(pack) if pack else None

    def _commits_with_actions(self, page: Page) -> Generator[Pause, None, set[int]]:
        """Only these can have set a TTL. Finding that out takes a read of each event."""
        commits: set[int] | None = page.recall(_COMMITS_WITH_ACTIONS)
        if commits is None:
            commits = set()
            for commit_ts in {row.commit_ts for row in page.rows}:
                if self._lifetimes.has_actions(commit_ts):
                    commits.add(commit_ts)
                yield None
            page.remember(_COMMITS_WITH_ACTIONS, commits, _COMMIT_BYTES * len(commits))
        return commits

    def _large(self, key: str) -> state_pb2.Record | None:
        """The client looks for manifests in ordinary records."""
        record = self._view.get(*self._names, key, self._at)
        if record is None or record.kind == Kind.TOMBSTONE:
            return None  # It was erased meanwhile.
        message = state_pb2.Record(ttl_us=self._lifetimes.own_ttl_us(record))
        state.fill_record(message, key, record)
        return message


def _packed(pack: list[tuple[Any, ...]]) -> state_pb2.Record:
    return state_pb2.Record(key=pack[-1][0], packed=msgspec.msgpack.encode(pack))
