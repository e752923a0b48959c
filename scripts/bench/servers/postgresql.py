"""A single PostgreSQL server with default settings."""

import os
import pwd
import shutil
import signal
import subprocess
from pathlib import Path

from scripts.bench.servers.interface import (
    HOST,
    Child,
    first_line,
    free_ports,
    missing_library,
    wait_for,
)

INSTALLED = Path("/usr/lib/postgresql")
OWNER = "postgres"
"""The user that Debian's package creates; PostgreSQL refuses to run as root."""

INIT_TIMEOUT_S = 120


class Server:
    """See interface.Server."""

    setup = "1 server, defaults: fsync and synchronous_commit on; no replica"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._data = directory / "data"
        self._user = OWNER if os.geteuid() == 0 else None
        (self._port,) = free_ports(1)
        self._child: Child | None = None

    @staticmethod
    def missing() -> str:
        if _bin_directory() is None:
            return f"no server below {INSTALLED}: apt-get install postgresql"
        if os.geteuid() == 0 and not _is_user(OWNER):
            return f"no user {OWNER}, and PostgreSQL refuses to run as root"
        return missing_library("psycopg") or missing_library("psycopg_pool")

    def version(self) -> str:
        return first_line([str(_require_bin_directory() / "postgres"), "--version"]).split()[2]

    def start(self) -> None:
        if not self._data.exists():
            self._initialize()
        self._child = Child(
            [
                str(_require_bin_directory() / "postgres"),
                *("-D", str(self._data), "-p", str(self._port), "-h", HOST),
                *("-k", "", "-c", "fsync=on", "-c", "synchronous_commit=on"),
            ],
            self._directory / "log",
            stop_signal=signal.SIGINT,
            user=self._user,
        )
        wait_for(self._ready, "PostgreSQL to accept connections", [self._child])

    def stop(self) -> None:
        if self._child is not None:
            self._child.stop()
            self._child = None

    @property
    def address(self) -> str:
        return f"host={HOST} port={self._port} user=bench dbname=postgres"

    @property
    def pids(self) -> list[int]:
        return [self._child.pid] if self._child is not None else []

    def _initialize(self) -> None:
        self._directory.mkdir(exist_ok=True)
        if self._user is not None:
            shutil.chown(self._directory, self._user, self._user)
        subprocess.run(
            [
                str(_require_bin_directory() / "initdb"),
                *("-D", str(self._data), "-U", "bench", "--auth=trust", "-E", "UTF8"),
                *("--locale=C", "--no-instructions"),
            ],
            stdout=subprocess.DEVNULL,
            user=self._user,
            group=self._user,
            cwd=self._directory,
            check=True,
            timeout=INIT_TIMEOUT_S,
        )

    def _ready(self) -> bool:
        result = subprocess.run(
            [str(_require_bin_directory() / "pg_isready"), "-q", "-h", HOST, "-p", str(self._port)],
            check=False,
            timeout=10,
        )
        return result.returncode == 0


def _is_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _bin_directory() -> Path | None:
    """Return the bin directory of the newest installed version."""
    candidates = [path.parent for path in INSTALLED.glob("*/bin/postgres")]
    return max(candidates, key=lambda path: float(path.parent.name), default=None)


def _require_bin_directory() -> Path:
    directory = _bin_directory()
    if directory is None:
        raise FileNotFoundError(f"no PostgreSQL server below {INSTALLED}")
    return directory
