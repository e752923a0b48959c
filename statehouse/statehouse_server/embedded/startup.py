"""Checks and locks the directory, then runs its node.

The node's modules are imported only after that, so the losers of a race to start it exit quickly.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from statehouse_cluster.disk.identity import DataDirectory, DirectoryInUseError
from statehouse_proto import local_socket

from statehouse_server import build, process
from statehouse_server.embedded import checks
from statehouse_server.embedded.report import EmbeddedOpenError, Reporter

_RESERVE_MIB: Final = 128
"""Smaller than a server's disk reserve, because a laptop's disk is often nearly full."""
_LOCK_POLL_S: Final = 0.02


def main(
    directory: str, client_version: str, wait_s: float, environment: Mapping[str, str]
) -> NoReturn:
    """Serve the directory until it has no clients, then exit."""
    reporter, path = Reporter(), Path(directory)
    try:
        os.chdir("/")
        process.prepare()
        if client_version != build.version():
            raise EmbeddedOpenError(
                f"statehouse-client is {client_version}, but statehouse-server is"
                f" {build.version()}; install the same version of both"
            )
        reserve_bytes = _reserve_bytes(environment)
        checks.check(path, reserve_bytes)
        data_directory = _lock(path, time.monotonic() + wait_s, reporter)
        if data_directory is None:
            reporter.ready()
        else:
            reporter.log_to(path)
            from statehouse_server.embedded.node import run

            run(data_directory, reserve_bytes, reporter)
    except Exception as error:
        reporter.fail(error)
    # A client is waiting for this process to exit, and everything is closed.
    os._exit(0)


def _reserve_bytes(environment: Mapping[str, str]) -> int:
    text = environment.get("STATEHOUSE_DISK_RESERVE_MIB") or "0"
    if not (text.isascii() and text.isdigit()):
        raise EmbeddedOpenError(f"STATEHOUSE_DISK_RESERVE_MIB is {text!r}; use an integer")
    return (int(text) or _RESERVE_MIB) * 1024 * 1024


def _lock(path: Path, deadline_s: float, reporter: Reporter) -> DataDirectory | None:
    """Lock the directory, or return None once the lock's holder accepts connections."""
    holder = ""
    while True:
        try:
            return DataDirectory.open(path)
        except DirectoryInUseError as error:
            reason = (
                f"process {error.process} has it open, but does not accept local connections: it"
                " may still be starting, run in another container, or be a statehoused, which you"
                " can reach at its host:port"
            )
            if time.monotonic() >= deadline_s:
                raise EmbeddedOpenError(reason) from None
            if error.process != holder:
                holder = error.process
                reporter.waiting(reason)
        with suppress(OSError):
            local_socket.connect(path, max(deadline_s - time.monotonic(), 0.001))[0].close()
            return None
        time.sleep(_LOCK_POLL_S)
