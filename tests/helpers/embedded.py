"""Helpers for tests of embedded mode."""

import hashlib
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from statehouse_platform import files

from statehouse import Statehouse
from tests.helpers.waiting import TIMEOUT_S

_PRELUDE = """import os, sys
from statehouse import *
from statehouse.errors import *
client = Statehouse(sys.argv[1])
"""


class SharedDirectory:
    """An embedded data directory with the client interface of the shared test cluster."""

    def __init__(self, path: Path) -> None:
        self.endpoints = str(path)

    def client(self, namespace: str | None = None, timeout: float | None = None) -> Statehouse:
        return Statehouse(self.endpoints, namespace, timeout)


def node_pid(directory: Path) -> int:
    """The process that has the directory open, or had it open last."""
    return int((directory / "LOCK").read_text())


def is_open(directory: Path) -> bool:
    with (directory / "LOCK").open() as lock:
        try:
            files.lock(lock.fileno())
        except BlockingIOError:
            return True
    return False


def contents(directory: Path) -> dict[str, str]:
    """A digest of everything in the directory, by relative path."""
    return {
        str(path.relative_to(directory)): (
            hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else ""
        )
        for path in directory.rglob("*")
    }


@contextmanager
def program(directory: Path, code: str, *wrapper: str) -> Iterator[subprocess.Popen[str]]:
    """Start a program that has a `client` for the directory, in its own process group."""
    command = [*wrapper, sys.executable, "-c", _PRELUDE + textwrap.dedent(code), str(directory)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, process_group=0, env=os.environ, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process: subprocess.Popen[str]) -> str:
    """Wait for a program that must succeed without any warning, and return its output."""
    output, errors = process.communicate(timeout=TIMEOUT_S)
    if process.returncode or errors:
        raise AssertionError(f"exit code {process.returncode}: {output}{errors}")
    return output.strip()


def run(directory: Path, code: str, *wrapper: str) -> str:
    with program(directory, code, *wrapper) as process:
        return output_of(process)
