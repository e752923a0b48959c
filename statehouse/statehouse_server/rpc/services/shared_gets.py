"""Gives the gets that arrive together, on any streams, one task, one barrier and one view.

A client that waits for each reply has nothing to batch itself, and those would be most of its cost.
A batch is closed before its barrier is requested, so no get uses a barrier that is older than it.
"""

import asyncio
import time
from collections.abc import Callable, Hashable

from statehouse_proto.v2.state_pb2 import GetRequest

from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.backpressure.scheduler import TURN_S
from statehouse_server.rpc.services.reads import Reads, view_key

GetCallback = Callable[[StateView | Exception], None]
"""Serves a get from the view, or reports why there is none. It must neither raise nor keep it."""


def may_share(request: GetRequest) -> bool:
    """Whether a get needs nothing but a view: no point to wait for, and no verification."""
    return not (request.HasField("at") or request.HasField("verified"))


class SharedGets:
    """The batches of a node. A batch's task belongs to no client, and outlives any that leaves."""

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._open_batches: dict[Hashable, list[GetCallback]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, request: GetRequest, callback: GetCallback) -> None:
        """Add a get to the batch of this iteration of the event loop. Raises RequestError."""
        key = view_key(request)
        if key not in self._open_batches:
            self._open_batches[key] = []
            task = asyncio.create_task(self._serve(key, request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._open_batches[key].append(callback)

    def cancel(self) -> None:
        """Drop all gets, without calling their callbacks."""
        self._open_batches.clear()
        for task in self._tasks:
            task.cancel()

    async def _serve(self, key: Hashable, first: GetRequest) -> None:
        callbacks = self._open_batches.pop(key)
        try:
            view = await self._reads.open(first)
        except Exception as error:
            for callback in callbacks:
                callback(error)
            return
        with view:
            pause_at_s = time.monotonic() + TURN_S
            for callback in callbacks:
                if time.monotonic() >= pause_at_s:
                    await asyncio.sleep(0)
                    pause_at_s = time.monotonic() + TURN_S
                callback(view)
