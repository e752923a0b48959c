"""Transfers snapshots over blocking sockets, with one thread per connection.

Deliberately thin: the logic is in transfer.py, which the simulation also runs. Every exception in a
thread is passed to a callback, so a transfer cannot fail silently.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Final

from statehouse_cluster.network.tls import Stream
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots.download import Download
from statehouse_cluster.snapshots.messages import REQUEST_BYTES_MAX

_log = logging.getLogger("statehouse.cluster.snapshots")

SERVED_MAX: Final = 8
"""Maximum number of snapshot connections that a node serves concurrently."""

_TIMEOUT_S: Final = 10.0
_SEND_TIMEOUT_S: Final = 60.0
"""Longer than other timeouts, because the follower may be syncing a large file."""

_RECEIVE_BYTES: Final = 256 * 1024


class SnapshotConnections:
    """The production implementation of `transfer.Connections`.

    Args:
        connect: Opens a connection given the leader's name and a snapshot ID. Raises OSError.
        wake: Wakes the Raft thread when a download connection has closed.
        report: Receives log lines.
    """

    def __init__(
        self,
        connect: Callable[[str, str], Stream],
        wake: Callable[[], None],
        report: Callable[[str], None],
    ) -> None:
        self._connect = connect
        self._wake = wake
        self._report = report
        self._slots = threading.BoundedSemaphore(SERVED_MAX)

    def fetch(
        self, leader: str, download: Download, on_end: Callable[[Exception | None], None]
    ) -> None:
        def job() -> None:
            with closing(self._connect(leader, download.offer.snapshot_id)) as connection:
                connection.settimeout(_TIMEOUT_S)
                try:
                    connection.sendall(download.open())
                    while not download.is_done:
                        download.receive(_receive(connection))
                finally:
                    download.close()

        def end(error: Exception | None) -> None:
            on_end(error)
            self._wake()

        _start("snapshot-fetch", job, end)

    def serve(self, connection: Stream, respond: Callable[[bytes], Iterator[bytes]]) -> None:
        def job() -> None:
            connection.settimeout(_TIMEOUT_S)
            reader = FrameReader(REQUEST_BYTES_MAX)
            payloads: list[bytes] = []
            while not payloads:
                payloads = reader.feed(_receive(connection))
            connection.settimeout(_SEND_TIMEOUT_S)
            for data in respond(payloads[0]):
                connection.sendall(data)

        def end(error: Exception | None) -> None:
            connection.close()
            self._slots.release()
            # The follower logs a broken connection itself, and reconnects.
            if isinstance(error, ConnectionError | TimeoutError | WireError):
                _log.debug("snapshot connection closed: %s", error)
            else:
                self._report_error("failed to send a snapshot", error)

        if self._slots.acquire(blocking=False):
            _start("snapshot-serve", job, end)
        else:
            _log.debug("closing a snapshot connection: %d are already being served", SERVED_MAX)
            connection.close()

    def run(self, job: Callable[[], None]) -> None:
        _start("snapshot-job", job, partial(self._report_error, "failed to remove an old snapshot"))

    def _report_error(self, message: str, error: Exception | None) -> None:
        if error is not None:
            self._report(f"{message}: {error or type(error).__name__}")


def _start(name: str, job: Callable[[], None], end: Callable[[Exception | None], None]) -> None:
    """Run `job` on a new thread, then call `end` with its exception or None."""

    def run() -> None:
        try:
            job()
        except Exception as error:  # An uncaught exception would end the thread unnoticed.
            end(error)
        else:
            end(None)

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError as error:  # There are too many threads.
        end(error)


def _receive(connection: Stream) -> bytes:
    data = connection.recv(_RECEIVE_BYTES)
    if not data:
        raise ConnectionError("connection closed by the peer")
    return data
