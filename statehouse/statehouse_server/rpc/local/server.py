"""Accepts local connections for a data directory. Any client that connects has full access."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from statehouse_proto import frames, local_socket

from statehouse_server.rpc.api import Api
from statehouse_server.rpc.backend import Backend
from statehouse_server.rpc.handlers import Handlers
from statehouse_server.rpc.local import listener
from statehouse_server.rpc.local.connection import Connection, Route
from statehouse_server.ticks import next_tick

_SOCKET_CHECK_S: Final = 1.0
_STARTUP_POLL_S: Final = 0.01


class FinishRequest(NamedTuple):
    """A client that waits until the node's background work is done."""

    connection: Connection
    timeout_s: float
    is_leaving: bool
    """Whether it also waits for the node to exit, unless there are other clients."""


class LocalServer:
    """The local server of a node.

    Args:
        directory: The data directory, as an absolute path.
        on_finish: Takes over the connection of a client that is done. None just disconnects it.
    """

    _listening: asyncio.Server | None = None

    _backend: Backend

    def __init__(
        self, directory: Path, on_finish: Callable[[FinishRequest], None] | None = None
    ) -> None:
        self.connections: dict[str, Connection] = {}
        self.accepted = 0
        """The number of connections so far."""
        self._directory = directory
        self._on_finish = on_finish or (lambda request: request.connection.close())
        self._routes: dict[bytes, Route] = {}
        self._path = ""

    async def serve(self, api: Api, version: str) -> None:
        """Call `start` once the node leads, then `keep_socket`."""
        while api.backend.leader() is None:
            await asyncio.sleep(_STARTUP_POLL_S)
        self.stop_listening()
        await self.start(api, version)
        await self.keep_socket()

    async def start(self, api: Api, version: str) -> None:
        """Start serving, once the node knows its cluster id. Raises OSError."""
        self._backend = api.backend
        factory = Handlers(
            None,
            api.response_budget,
            api.backend.counts,
            on_unexpected=api.backend.diagnose,
        )
        for spec in api.methods:
            self._routes[spec.method.path.encode()] = Route(spec.method, factory.serving(spec))
        cluster_id = api.backend.status().cluster_id
        self._hello = frames.Hello(version, str(self._directory), cluster_id, os.getpid())
        await self._listen()

    async def keep_socket(self) -> None:
        """Recreate the socket if a cleaner of temporary files removes it. Runs until cancelled."""
        while True:
            await next_tick(_SOCKET_CHECK_S)
            if not os.path.exists(self._path):
                self.stop_listening()
                await self._listen()

    def head(self) -> frames.Head:
        head = self._backend.head()
        return frames.Head(head.commit_ts, head.chain_hash)

    def contains(self, head: frames.Head) -> bool:
        with self._backend.applied() as view:
            if head.commit_ts > view.commit_ts:
                return False
            # Retention keeps only the last hash of a run of trimmed events.
            is_trimmed = view.hashed_commit(head.commit_ts) != head.commit_ts
            return is_trimmed or view.chain_hash_at(head.commit_ts) == head.chain_hash

    def on_finish(self, connection: Connection, timeout_s: float, *, is_leaving: bool) -> None:
        if is_leaving and len(self.connections) > 1:
            connection.close()
        else:
            self._on_finish(FinishRequest(connection, timeout_s, is_leaving))

    def disconnect(self, client: str) -> None:
        if (connection := self.connections.get(client)) is not None:
            connection.close()

    def stop_listening(self) -> None:
        if self._listening is not None:
            self._listening.close()
            self._listening = None
            listener.remove(self._path)

    def stop(self) -> None:
        """Stop listening, and close all connections. Calls in flight are cancelled."""
        if self._path:
            with suppress(OSError):
                (self._directory / local_socket.ADDRESS_FILE).unlink()
        self.stop_listening()
        for connection in list(self.connections.values()):
            connection.close()

    async def _listen(self) -> None:
        listening_socket = listener.bind(self._directory)
        self._path = listening_socket.getsockname()
        self._listening = await asyncio.get_running_loop().create_unix_server(
            self._accept, sock=listening_socket, backlog=1024
        )

    def _accept(self) -> Connection:
        self.accepted += 1
        name = f"local:{self.accepted}"
        return Connection(name, self._hello, self._routes, self)
