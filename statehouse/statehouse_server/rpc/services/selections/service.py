"""Serves a Scan with a selection, as a stream or as one message, and the Nearest of older clients.

Pages decide which records are sent, but each of those is then read as by a Get.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing
from functools import partial
from importlib import import_module
from itertools import chain
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message
from statehouse._shared.selection import conditions, ordering, words
from statehouse_proto.v2.state_pb2 import (
    NearestRequest,
    NearestResponse,
    Query,
    ReadManyRequest,
    ScanRequest,
    ScanResponse,
    Selected,
    Selection,
)

from statehouse_server.core import limits, validation
from statehouse_server.core.errors import invalid_argument
from statehouse_server.core.keys import names
from statehouse_server.core.model import Kind, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.backpressure.admission import Admission
from statehouse_server.rpc.services import range_reads
from statehouse_server.rpc.services.lifetimes import Lifetimes
from statehouse_server.rpc.services.point_resolution import LabelScope
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.selections import nearest, orders
from statehouse_server.rpc.services.selections.source import Hit, Part, Source
from statehouse_server.rpc.wire import state
from statehouse_server.rpc.wire.previews import truncate_record

_THROTTLE_AFTER_S: Final = 0.05
"""Earlier than other reads, because many new workers search at once, as after a deployment.
Those that run at the same time share it."""
_SHORT_S: Final = 0.5
_SHORT_BYTES: Final = 512 * 1024
_SHORT_UNKEPT_ROWS: Final = 64
"""A selection that exceeds one of these starts again as a stream, which has keepalives. Only
the pages in the pool are not lost then."""
_SKIMMED_BYTES_MAX: Final = 2 * 1024 * 1024
"""A reply with skims ends itself long before, unless its last page or query is huge."""
_PART_OVERHEAD_BYTES: Final = 256
_POSITION_BYTES_MAX: Final = 4 * limits.NAME_BYTES_MAX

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


def uses_pages(request: Any) -> bool:
    """Whether a read is a selection or has skims. It then needs a view of its own."""
    if type(request) is ReadManyRequest:
        return bool(request.skims)
    return type(request) is ScanRequest and request.HasField("selection")


def check_selection(request: ScanRequest) -> None:
    selection, order = request.selection, request.selection.WhichOneof("order")
    agent_id = request.agent_id or ("any" if selection.is_agent_prefix else "")
    validation.check_scope(request.namespace, agent_id, request.prefix)
    if selection.is_whole_key:
        validation.check_name(request.prefix, "key")
    if selection.offset + selection.limit > limits.SELECTED_RECORDS_MAX:
        raise invalid_argument(
            f"offset and limit may add up to {limits.SELECTED_RECORDS_MAX}; continue with after"
        )
    if order == "nearest":
        nearest.check_ranking(selection.nearest)
    if order == "delimiter":
        validation.check_name(selection.delimiter, "delimiter")
        if selection.conditions or selection.is_whole_key:
            raise invalid_argument("paths take neither conditions nor a whole key")
    if order in ("nearest", "keywords") and (selection.offset or selection.HasField("after")):
        raise invalid_argument("a ranking takes neither offset nor after")
    if len(selection.keywords.encode()) > words.QUERY_BYTES_MAX:
        raise invalid_argument(f"keywords may have at most {words.QUERY_BYTES_MAX} bytes")
    _check_order(ordering.order_of(selection))
    try:
        conditions.decode_in_node(selection.conditions)
        if selection.HasField("after"):
            _check_position(selection, order)
    except ValueError as error:
        raise invalid_argument(str(error)) from None


def _check_order(order: ordering.Order) -> None:
    if len(order) > ordering.FIELDS_MAX:
        raise invalid_argument(f"an order may have at most {ordering.FIELDS_MAX} fields")
    if any(len(field.name.encode()) > limits.NAME_BYTES_MAX for field in order):
        raise invalid_argument(f"a field to order by may have {limits.NAME_BYTES_MAX} bytes")


def _check_position(selection: Selection, order: str | None) -> None:
    after = selection.after
    if len((after.agent_id + after.key).encode()) > _POSITION_BYTES_MAX:
        raise ValueError("after has names that are too long")
    if order == "by_field":
        ordering.decode_position(ordering.order_of(selection), after.value)
    if order == "newest" and type(orders.position_value(after)) is not int:
        raise ValueError("after.value is no time in microseconds")


def check_nearest(request: NearestRequest) -> None:
    check_selection(_as_scan(request))


def _as_scan(request: NearestRequest) -> ScanRequest:
    shared = {
        field.name: value
        for field, value in request.ListFields()
        if field.name in ScanRequest.DESCRIPTOR.fields_by_name
    }
    selection = Selection(conditions=request.conditions, nearest=request)
    return ScanRequest(**shared, selection=selection)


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
        response = ScanResponse(served_at=self._at, has_ttls=self._request.with_ttl)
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

    def build_nearest(self, rows: list[_Found | Selected]) -> NearestResponse:
        response = self.build(rows).selected.ranking
        response.served_at = self._at
        return response


def _size_bytes(row: _Found | Selected) -> int:
    if isinstance(row, _Found):
        return len(row.agent_id) + state.record_bytes(row.record)
    return row.ByteSize()


class _OneMessage:
    """Collects a reply in turns, for as long as it is short."""

    def __init__(
        self,
        reply: range_reads.Rows,
        now_s: Callable[[], float],
        bytes_max: int,
        is_long: Callable[[], bool] = lambda: False,
    ) -> None:
        self._reply = reply
        self._now_s = now_s
        self._bytes_left = bytes_max
        self._is_long = is_long
        self._stop_at_s = now_s() + _SHORT_S
        self._collected: list[Any] = []
        self.message: Message | None = None

    def run_turn(self) -> bool:
        """Returns whether it needs another."""
        now_s, (rows, size_bytes, build) = self._now_s, self._reply
        pause_at_s = now_s() + scheduler.TURN_S
        for row in rows:
            if row is not None:
                self._collected.append(row)
                self._bytes_left -= size_bytes(row) + _PART_OVERHEAD_BYTES
                if self._bytes_left < 0:
                    return False
            if now_s() >= pause_at_s:
                return not self._is_long() and pause_at_s < self._stop_at_s
        self.message = build(self._collected)
        return False


class Selections:
    """Runs the selections of a node."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._admission = Admission(limits.RUNNING_SEARCHES_MAX)
        self._running_count = 0
        self._imported: set[str | None] = set(_ORDERS) - set(_MODULES)

    def scan(self, request: ScanRequest, caller: Caller) -> AsyncGenerator[bytes, None]:
        messages = self._messages(request, caller, _Reply.build)
        return self._admission.stream(caller.user, messages, ScanResponse().SerializeToString())

    def nearest(
        self, request: NearestRequest, caller: Caller = UNRESTRICTED
    ) -> AsyncGenerator[bytes, None]:
        messages = self._messages(_as_scan(request), caller, _Reply.build_nearest)
        return self._admission.stream(caller.user, messages, NearestResponse().SerializeToString())

    async def single_message(
        self, view: StateView, request: ScanRequest | ReadManyRequest, caller: Caller
    ) -> Message | None:
        """Return the whole reply, or None if it needs a stream. Other calls run meanwhile."""
        if self._running_count >= limits.RUNNING_SEARCHES_MAX:
            return None
        self._running_count += 1
        try:
            pacer = self._reads.pacer
            if isinstance(request, ScanRequest):
                await self._import_for(request)
                collector = self._selected(view, request, caller)
                throttle_after_s = _THROTTLE_AFTER_S / self._running_count
            else:
                collector = self._skimmed(view, request)
                throttle_after_s = scheduler.THROTTLE_AFTER_S
            # Several that began at once would delay other calls by a turn each.
            is_unfinished = self._running_count > 1 or await pacer.run_short(collector.run_turn)
            read = pacer.start(throttle_after_s=throttle_after_s)
            while is_unfinished and await read.resume():
                try:
                    is_unfinished = collector.run_turn()
                finally:
                    read.pause()
            return collector.message
        finally:
            self._running_count -= 1

    def _selected(self, view: StateView, request: ScanRequest, caller: Caller) -> _OneMessage:
        reply = _Reply(self._reads, view, request, caller)
        rows = chain(self._reads.verification_steps(view, request, reply.queries), reply.rows())
        result = range_reads.Rows(rows, _size_bytes, reply.build)
        return _OneMessage(result, self._reads.pacer.now_s, _SHORT_BYTES, reply.is_long)

    def _skimmed(self, view: StateView, request: ReadManyRequest) -> _OneMessage:
        result = range_reads.read_many(self._reads, view, request)
        rows = chain(self._reads.verification_steps(view, request, request.queries), result.rows)
        return _OneMessage(result._replace(rows=rows), self._reads.pacer.now_s, _SKIMMED_BYTES_MAX)

    async def _messages(
        self, request: ScanRequest, caller: Caller, build: Callable[[_Reply, list[Any]], Message]
    ) -> AsyncGenerator[bytes, None]:
        await self._import_for(request)
        async with self._reads.view(request, request.at) as view:
            reply = _Reply(self._reads, view, request, caller)
            self._running_count += 1
            messages = self._reads.stream_verified(
                *(view, request, reply.queries, reply.rows(), _size_bytes, partial(build, reply)),
                throttle_after_s=_THROTTLE_AFTER_S / self._running_count,
            )
            try:
                async with aclosing(messages):
                    async for message in messages:
                        yield message
            finally:
                self._running_count -= 1

    async def _import_for(self, request: ScanRequest) -> None:
        order = request.selection.WhichOneof("order")
        if order is not None and order not in self._imported:
            await asyncio.to_thread(import_module, _MODULES[order])
            self._imported.add(order)
