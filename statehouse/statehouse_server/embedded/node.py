"""Runs a single-node cluster without network ports, for as long as it has clients."""

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from typing import Final

from statehouse_cluster.consensus import Consensus
from statehouse_cluster.disk.identity import LOCK_FILE, DataDirectory
from statehouse_cluster.settings import ClusterSettings

from statehouse_server import build, process
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.embedded import checks, git
from statehouse_server.embedded.report import EmbeddedOpenError, Reporter
from statehouse_server.node.disk import NodeFiles
from statehouse_server.node.node import Node, bounds
from statehouse_server.rpc.api import Api
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.local.connection import Connection
from statehouse_server.rpc.local.server import LocalServer
from statehouse_server.supervisor import supervise

_DEFAULT_NAME: Final = "n1"
_JOURNAL_BYTES_MAX: Final = 8 * 1024 * 1024
"""There are no followers to keep entries for, and every start reads the whole journal."""

_LINGER_S: Final = 1.0
"""How long the node keeps running after its last client has disconnected without `close()`."""
_FIRST_CLIENT_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.1
_STARTUP_POLL_S: Final = 0.002
_SHUTDOWN_TIMEOUT_S: Final = 3600.0
"""The store must not be closed while the Raft thread is running, however slow the disk is."""


def run(directory: DataDirectory, reserve_bytes: int, reporter: Reporter) -> None:
    """Serve a locked directory, and close it once no client is left."""
    process.prepare()
    identity = directory.load()
    if identity is not None:
        checks.check_standalone(identity)
    git.write_rules(directory)
    name = _DEFAULT_NAME if identity is None else identity.name
    clock = process.Clock()
    files = NodeFiles(directory, name, now_us=clock, reserve_bytes=reserve_bytes)
    settings = ClusterSettings(
        name=name,
        directory=directory,
        level=FEATURE_LEVEL,
        bounds=bounds(reserve_bytes, journal_bytes_retained_max=_JOURNAL_BYTES_MAX),
    )
    asyncio.run(_serve(settings, files, clock, reporter))
    files.close()


async def _serve(
    settings: ClusterSettings, files: NodeFiles, clock: process.Clock, reporter: Reporter
) -> None:
    path, stop = settings.directory.path, asyncio.Event()
    lock_stat = os.stat(path / LOCK_FILE)

    def on_last_leave(connection: Connection) -> None:
        # The client waits for this socket to close. A duplicate keeps it open until the exit.
        os.dup(connection.descriptor())
        server.stop_listening()
        stop.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    node = Node(settings, files.store, consensus=Consensus, on_fatal=reporter.fail)
    node.start()
    await _catch_up(node, files, clock, reporter)
    server = LocalServer(path, on_last_leave)
    api = Api(node, ResponseBudget(server.disconnect), build.version(), build.git_sha(), clock)
    await server.start(api, build.version())
    jobs = {**api.jobs(), "local socket": server.keep_socket}
    tasks = [asyncio.create_task(supervise(*job)) for job in jobs.items()]
    reporter.ready()

    now_s = asyncio.get_running_loop().time
    idle_until_s, accepted_count = now_s() + _FIRST_CLIENT_TIMEOUT_S, 0
    while not stop.is_set() and now_s() < idle_until_s:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), _POLL_S)
        if not _is_same_file(path / LOCK_FILE, lock_stat):
            # RocksDB opens files by path, so it would write into the directory's replacement.
            server.stop_listening()
            reporter.fail(EmbeddedOpenError("it was moved or deleted"))
        if server.connections or server.accepted != accepted_count:
            idle_until_s, accepted_count = now_s() + _LINGER_S, server.accepted

    for task in tasks:
        task.cancel()
    server.stop()
    await node.drain()
    await node.shutdown(_SHUTDOWN_TIMEOUT_S)


async def _catch_up(node: Node, files: NodeFiles, clock: process.Clock, reporter: Reporter) -> None:
    """Wait until the node is the leader and has deleted the values that expired while closed."""
    while not node.is_leader():
        await asyncio.sleep(_STARTUP_POLL_S)
    if files.store.access().changed_at:
        reporter.fail(
            EmbeddedOpenError(
                "it has users and permissions, which embedded mode cannot enforce; start"
                " statehoused and connect to its host:port"
            )
        )
    opened_at_us = clock()
    while True:
        with files.store.view() as view:
            next_expiry = next(view.timers.expiries(), None)
        # `number` is the expiry time in microseconds.
        if next_expiry is None or next_expiry.number > min(opened_at_us, clock()):
            return
        await asyncio.sleep(_STARTUP_POLL_S)


def _is_same_file(path: Path, status: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), status)
    except (FileNotFoundError, NotADirectoryError):
        return False
