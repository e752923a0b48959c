"""Decides when an embedded node stops, and finishes its background work first.

A server does that work eventually. Here, there may be no later moment: the programs that use a
directory may each last a second.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from typing import Final

from statehouse_proto import frames

from statehouse_server.logs import Log
from statehouse_server.node.node import Node
from statehouse_server.rpc.local.server import FinishRequest, LocalServer

_log = Log("embedded")

_LINGER_S: Final = 1.0
"""How long the node keeps running after its last client has disconnected without `close()`."""
_FIRST_CLIENT_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.1
_UNATTENDED_TIMEOUT_S: Final = 300.0
"""How long to work on erasures while no client is waiting."""
_MAINTENANCE_TIMEOUT_S: Final = 3.0
"""Unlike an erasure, a long retention pass can wait: the next program continues it."""


class Lifetime:
    """Keeps a node running for as long as it has clients or unfinished work."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._requests: list[FinishRequest] = []
        self._is_stopping = False
        self._wakeup = asyncio.Event()

    def request(self, request: FinishRequest) -> None:
        if self._node.is_erasing(self._node.head().commit_ts):
            request.connection.send(frames.encode(0, frames.MESSAGE))
        self._requests.append(request)
        self._wakeup.set()

    def stop(self) -> None:
        """Stop without finishing the background work."""
        self._is_stopping = True
        self._wakeup.set()

    async def wait(self, server: LocalServer) -> None:
        """Return when the node should stop. Stop the server before the next await."""
        now_s = asyncio.get_running_loop().time
        idle_at_s, accepted_count = now_s() + _FIRST_CLIENT_TIMEOUT_S, 0
        while not self._is_stopping:
            if server.connections or server.accepted != accepted_count:
                idle_at_s, accepted_count = now_s() + _LINGER_S, server.accepted
            if self._requests:
                if await self._serve(self._requests.pop(0), server):
                    break
            elif now_s() >= idle_at_s:
                await self._finish(_UNATTENDED_TIMEOUT_S, lambda: bool(server.connections))
                if server.accepted == accepted_count:
                    break
            else:
                await self._pause()
        if self._node.is_erasing(self._node.head().commit_ts):
            _log.warning("Erased values are still on this disk; the next open continues erasing")

    async def _serve(self, request: FinishRequest, server: LocalServer) -> bool:
        """Finish the work that a client is waiting for. Return whether the node should stop."""
        connection, commit_ts = request.connection, self._node.head().commit_ts

        def is_taken_over() -> bool:
            """Whether another client has come, which will wait for the work when it leaves."""
            return request.is_leaving and bool(server.connections.keys() - {connection.name})

        await self._finish(request.timeout_s, is_taken_over)
        if is_taken_over() or not self._node.is_erasing(commit_ts):
            connection.send(frames.encode(0, frames.END))
        if is_taken_over() or not request.is_leaving:
            connection.close()
            return False
        if server.connections:
            # The client waits for this socket to close. A duplicate keeps it open until the exit.
            os.dup(connection.descriptor())
        return True

    async def _finish(self, timeout_s: float, is_interrupted: Callable[[], bool]) -> None:
        work = asyncio.create_task(self._work(timeout_s))
        work.add_done_callback(lambda _: self._wakeup.set())
        while not (work.done() or self._is_stopping or is_interrupted()):
            await self._pause()
        if work.done():
            work.result()
        work.cancel()

    async def _work(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._node.finish_erasures(self._node.head().commit_ts)
                async with asyncio.timeout(_MAINTENANCE_TIMEOUT_S):
                    await self._node.finish_maintenance()

    async def _pause(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await self._wakeup.wait()
        self._wakeup.clear()
