"""A single Redis server that fsyncs its append-only file before responding."""

import shutil
import signal
from pathlib import Path

from scripts.bench.servers.interface import (
    HOST,
    Child,
    first_line,
    free_ports,
    missing_library,
    wait_for,
)


class Server:
    """See interface.Server."""

    setup = "1 server, appendonly yes, appendfsync always, no snapshots; no replica"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        (self._port,) = free_ports(1)
        self._child: Child | None = None

    @staticmethod
    def missing() -> str:
        if shutil.which("redis-server") is None:
            return "redis-server not found: apt-get install redis-server"
        return missing_library("redis")

    def version(self) -> str:
        words = first_line(["redis-server", "--version"]).split()
        return next(word.removeprefix("v=") for word in words if word.startswith("v="))

    def start(self) -> None:
        self._directory.mkdir(exist_ok=True)
        self._child = Child(
            [
                "redis-server",
                *("--bind", HOST, "--port", str(self._port), "--dir", str(self._directory)),
                *("--appendonly", "yes", "--appendfsync", "always", "--save", ""),
            ],
            self._directory / "log",
            stop_signal=signal.SIGTERM,
        )
        wait_for(self._ready, "Redis to load its data", [self._child])

    def stop(self) -> None:
        if self._child is not None:
            self._child.stop()
            self._child = None

    def _ready(self) -> bool:
        from redis import Redis, RedisError

        # Redis listens immediately but rejects commands until it has loaded its data.
        try:
            with Redis.from_url(self.address) as client:
                return bool(client.ping())
        except RedisError:
            return False

    @property
    def address(self) -> str:
        return f"redis://{HOST}:{self._port}"

    @property
    def pids(self) -> list[int]:
        return [self._child.pid] if self._child is not None else []
