"""Serves /livez, /readyz and /metrics from a node's in-memory state."""

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.node.disk import NodeFiles
from statehouse_server.node.monitoring.http import HttpServer, Page
from statehouse_server.node.monitoring.metrics import DiskUsage, ScrapeData, disk_usage, exposition
from statehouse_server.node.node import Node
from statehouse_server.supervisor import supervise

DISK_INTERVAL_S: Final = 10.0

_log = Log("monitor")


class Monitor:
    """A node's HTTP endpoints. None of them waits for a disk, the Raft thread or another node.

    Args:
        build: The release's version and Git commit.
        now_us: Returns Unix time in microseconds.
    """

    def __init__(
        self,
        http: HttpServer,
        node: Node,
        files: NodeFiles,
        *,
        disk_reserve_bytes: int,
        build: tuple[str, str],
        now_us: Callable[[], int],
    ) -> None:
        self._http = http
        self._node = node
        self._files = files
        self._disk_reserve_bytes = disk_reserve_bytes
        self._build = build
        self._start_time_s = now_us() / 1_000_000
        self._disk: DiskUsage | None = None

    async def start(self) -> None:
        """Start serving."""
        await self._http.start(
            {"/livez": _livez, "/readyz": self._readyz, "/metrics": self._metrics},
            # Probes reveal nothing confidential.
            public_paths=("/livez", "/readyz"),
        )
        self._measure_task = asyncio.create_task(supervise("disk usage", self._measure))

    def stop(self) -> None:
        """Stop serving."""
        self._measure_task.cancel()
        self._http.stop()

    async def _measure(self) -> None:
        """Measure disk usage periodically. A hanging disk delays only this task."""
        while True:
            try:
                self._disk = await call_in_thread(
                    lambda: disk_usage(self._files.directory), "disk-usage"
                )
            except OSError as error:
                self._disk = None
                _log.warning("Cannot measure disk usage", error=error)
            await asyncio.sleep(DISK_INTERVAL_S)

    def _readyz(self) -> Page:
        cause = self._node.why_not_ready()
        if not cause:
            return Page(HTTPStatus.OK, "ready\n")
        return Page(HTTPStatus.SERVICE_UNAVAILABLE, f"not ready: {cause}\n")

    def _metrics(self) -> Page:
        version, git_sha = self._build
        data = ScrapeData(
            status=self._node.status(),
            is_ready=not self._node.why_not_ready(),
            stalled_s=self._node.stalled_s(),
            counts=self._node.counts,
            commits_in_flight=self._node.in_flight.count,
            journal_syncs=self._files.journal_syncs,
            disk_reserve_bytes=self._disk_reserve_bytes,
            version=version,
            git_sha=git_sha,
            start_time_s=self._start_time_s,
            disk=self._disk,
            page_pool=self._files.store.page_pool,
        )
        return Page(HTTPStatus.OK, exposition(data))


def _livez() -> Page:
    """Always succeed: a failed node exits by itself, so one that responds must not be killed."""
    return Page(HTTPStatus.OK, "alive\n")
