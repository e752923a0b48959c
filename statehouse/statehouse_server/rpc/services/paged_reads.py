"""Serves the reads that use pages, selections and skims, on the exchange stream."""

from collections import Counter
from itertools import chain
from typing import Any, Final

from google.protobuf.message import Message
from statehouse_proto.v2.state_pb2 import ReadManyRequest, ScanRequest

from statehouse_server.core import limits
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.services import range_reads
from statehouse_server.rpc.services.one_message import OneMessage
from statehouse_server.rpc.services.reads import Reads
from statehouse_server.rpc.services.selections.service import THROTTLE_AFTER_S, Selections

_SKIMMED_BYTES_MAX: Final = 2 * 1024 * 1024
"""A reply with skims ends itself long before, unless its last page or query is huge."""


def uses_pages(request: Any) -> bool:
    """Whether a read is a selection or has skims. It then needs a view of its own."""
    if type(request) is ReadManyRequest:
        return bool(request.skims)
    return type(request) is ScanRequest and request.HasField("selection")


class PagedReads:
    """Gives turns to the reads of pages whose replies may fit in one message."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._selections = Selections(reads)
        self._running_count = 0
        self._running_by_user = Counter[str]()

    async def single_message(
        self, view: StateView, request: ScanRequest | ReadManyRequest, caller: Caller
    ) -> Message | None:
        """Return the whole reply, or None if it needs a stream. Other calls run meanwhile."""
        if self._running_by_user[caller.user] >= limits.RUNNING_SEARCHES_MAX:
            return None
        self._running_count += 1
        self._running_by_user[caller.user] += 1
        try:
            pacer = self._reads.pacer
            if isinstance(request, ScanRequest):
                collector = await self._selections.one_message(view, request, caller)
                throttle_after_s = THROTTLE_AFTER_S / self._running_by_user[caller.user]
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
            self._running_by_user[caller.user] -= 1

    def _skimmed(self, view: StateView, request: ReadManyRequest) -> OneMessage:
        result = range_reads.read_many(self._reads, view, request)
        rows = chain(self._reads.verification_steps(view, request, request.queries), result.rows)
        return OneMessage(result._replace(rows=rows), self._reads.pacer.now_s, _SKIMMED_BYTES_MAX)
