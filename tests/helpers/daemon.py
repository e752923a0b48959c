"""Starts a single `statehoused` process from a command line."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.helpers import forking
from tests.helpers.waiting import TIMEOUT_S, eventually

DAEMON = (sys.executable, "-m", "statehouse_server.daemon")


@contextmanager
def running(
    command: list[str], log: Path, phase: str = "serving"
) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Yield the process and its client address once it reaches `phase`; stop it on exit."""
    with log.open("wb") as out:
        process = forking.start(command, stdout=out, stderr=out)
    try:
        markers = (f"now={phase}", "listen=")
        eventually(lambda: all(word in log.read_text() for word in markers))
        yield process, log.read_text().partition("listen=")[2].split()[0]
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)
