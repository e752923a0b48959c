"""Serves a Scan with a selection, as a stream or as one message.

Pages decide which records are sent, but each of those is then read as by a Get.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from importlib import import_module
from itertools import chain
from typing import Final, NamedTuple

from statehouse_proto.v2.state_pb2 import (
    Query,
    ScanRequest,
    ScanResponse,
    Selected,
)

from statehouse_server.core import limits
from statehouse_server.core.keys import names
from statehouse_server.core.model import Kind, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.admission import Admission
from statehouse_server.rpc.services import range_reads
from statehouse_server.rpc.services.lifetimes import Lifetimes
from statehouse_server.rpc.services.one_message import OneMessage
from statehouse_server.rpc.services.point_resolution import LabelScope
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.selections import nearest, orders
from statehouse_server.rpc.services.selections.source import Hit, Part, Source
from statehouse_server.rpc.wire import state
from statehouse_server.rpc.wire.previews import truncate_record

THROTTLE_AFTER_S: Final = 0.05
"""Earlier than other reads, because many new workers search at once, as after a deployment.
Those that one user runs at the same time share it."""
_SHORT_BYTES: Final = 512 * 1024
_SHORT_UNKEPT_ROWS: Final = 64
"""A selection that exceeds one of these starts again as a stream, which has keepalives. Only
the pages in the pool are not lost then."""

_MODULES: Final = {
    "nearest": "statehouse._shared.selection.cosines",
    "keywords": "statehouse_server.rpc.services.selections.keywords",
}
"""numpy and SQLite take memory that most nodes never need, and too long to import for the loop."""


def _keywords(source: Source) -> Iterator[Part]:
    parts: Iterator[Part] = sys.modules[_MODULES["keywords"]].keywords(source)
    return parts


_ORDERS: Final[dict[str | None, Callable[[Source], Iterator[Part]]]] = {
    None: orders.by_name,
    "newest": orders.newest,
    "by_field": orders.by_field,
    "nearest": nearest.nearest,
    "keywords": _keywords,
    "delimiter": orders.paths,
    "count": orders.count,
}


class _Found(NamedTuple):
    agent_id: str
    record: Record
    is_untested: bool
    ttl_us: int


class _Reply:
    """The rows of one reply, which are evaluated lazily."""

    def __init__(self, reads: Reads, view: StateView, request: ScanRequest, caller: Caller) -> None:
        self._reads = reads
        self._view = view
        self._request = request
        self._caller = caller
        self._is_agent_prefix = request.selection.is_agent_prefix
        scope = LabelScope(request.namespace, "" if self._is_agent_prefix else request.agent_id)
        self._at = reads.resolve(view, request, "at", scope)
        self._source = Source(view, request, self._at, caller)
        self.queries = [] if self._is_agent_prefix else [request]
        """What to verify before the rows are read."""

    def is_long(self) -> bool:
        """Whether it has read much that a second attempt would read again."""
        source = self._source
        has_many_windows = source.window_rows > limits.GET_MANY_KEYS_MAX
        return has_many_windows or source.reader.unkept_rows > _SHORT_UNKEPT_ROWS

    def rows(self) -> Iterator[_Found | Selected | Pause]:
        last_agent_id = None
        for part in _ORDERS[self._request.selection.WhichOneof("order")](self._source):
            if not isinstance(part, Hit):
                yield part
                continue
            namespace, agent_id, key = names(part.row_key)
            if self._is_agent_prefix and agent_id != last_agent_id:
                if not self._caller.may_read(namespace, agent_id):
                    continue  # The permission was revoked meanwhile.
                last_agent_id = agent_id
                if self._request.verified.commit_ts:
                    query = Query(namespace=namespace, agent_id=agent_id)
                    yield from self._reads.verification_steps(self._view, self._request, [query])
                yield from self._source.reader.check_agent_of(part.row_key)
            yield self._read(agent_id, key, part.is_untested)

    def _read(self, agent_id: str, key: str, is_untested: bool) -> _Found | None:
        request = self._request
        record = self._view.get(request.namespace, agent_id, key, self._at)
        if record is None or record.kind == Kind.TOMBSTONE:
            return None  # It was erased meanwhile.
        ttl_us = 0
        if request.with_ttl:
            ttl_us = Lifetimes(self._view, request.namespace, agent_id, self._at).own_ttl_us(record)
        if request.HasField("preview_bytes"):
            record = truncate_record(record, request.preview_bytes)
        return _Found(agent_id, record, is_untested, ttl_us)

    def build(self, rows: list[_Found | Selected]) -> ScanResponse:
        response = ScanResponse(served_at=self._at)
        response.selected.SetInParent()
        response.selected.compares_by_kind = self._request.selection.compares_by_kind
        for row in rows:
            if isinstance(row, _Found):
                state.fill_record(message := response.records.add(), row.record.key, row.record)
                if self._is_agent_prefix:
                    message.agent_id = row.agent_id
                if row.is_untested or row.ttl_us:
                    message.is_untested, message.ttl_us = row.is_untested, row.ttl_us
            else:
                response.selected.MergeFrom(row)
        return response


def _size_bytes(row: _Found | Selected) -> int:
    if isinstance(row, _Found):
        return len(row.agent_id) + state.record_bytes(row.record)
    return row.ByteSize()


class Selections:
    """Runs the selections of a node."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._admission = Admission(limits.RUNNING_SEARCHES_MAX)
        self._running = Counter[str]()
        """The number of streams, by user."""
        self._imported: set[str | None] = set(_ORDERS) - set(_MODULES)

    def scan(self, request: ScanRequest, caller: Caller) -> AsyncGenerator[bytes, None]:
        messages = self._messages(request, caller)
        return self._admission.stream(caller.user, messages, ScanResponse().SerializeToString())

    async def one_message(
        self, view: StateView, request: ScanRequest, caller: Caller
    ) -> OneMessage:
        """Return the collector of a short reply. The caller gives it its turns."""
        await self._import_for(request)
        reply = _Reply(self._reads, view, request, caller)
        rows = chain(self._reads.verification_steps(view, request, reply.queries), reply.rows())
        result = range_reads.Rows(rows, _size_bytes, reply.build)
        return OneMessage(result, self._reads.pacer.now_s, _SHORT_BYTES, reply.is_long)

    async def _messages(self, request: ScanRequest, caller: Caller) -> AsyncGenerator[bytes, None]:
        await self._import_for(request)
        async with self._reads.view(request, request.at) as view:
            reply = _Reply(self._reads, view, request, caller)
            self._running[caller.user] += 1
            messages = self._reads.stream_verified(
                *(view, request, reply.queries, reply.rows(), _size_bytes, reply.build),
                throttle_after_s=THROTTLE_AFTER_S / self._running[caller.user],
            )
            try:
                async with aclosing(messages):
                    async for message in messages:
                        yield message
            finally:
                self._running[caller.user] -= 1

    async def _import_for(self, request: ScanRequest) -> None:
        order = request.selection.WhichOneof("order")
        if order is not None and order not in self._imported:
            await asyncio.to_thread(import_module, _MODULES[order])
            self._imported.add(order)
