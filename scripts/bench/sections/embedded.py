"""Embedded mode compared with SQLite, for one caller. Both sync every commit to the same disk."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final
from uuid import uuid4

import psutil

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads import embedded_program
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.timing import Timer
from tests.helpers.embedded import is_open, node_pid
from tests.helpers.waiting import eventually

KINDS: Final = {STATEHOUSE: "statehouse", "SQLite": "sqlite"}
OPERATIONS: Final = (("commit", "commit", 500), ("get", "get", 1000), ("step", "LangGraph step", 8))
"""The operation, its title, and the repetitions per sample."""


class Program:
    """A process that runs embedded_program.py and has made its first commit."""

    def __init__(self, process: subprocess.Popen[str], path: Path) -> None:
        self._process = process
        self._read()
        self.pids = [process.pid, *([node_pid(path)] if path.is_dir() else [])]

    def sample(self, operation: str, repetitions: int) -> dict[str, float]:
        print(operation, repetitions, file=self._process.stdin, flush=True)
        return {"p50_ms": float(self._read())}

    def _read(self) -> str:
        if not (line := self._process.stdout.readline()):
            raise BenchmarkError(f"{self._process.args} failed; see its error above")
        return line


@contextmanager
def _program(kind: str, directory: Path) -> Iterator[Program]:
    path = directory / uuid4().hex[:8]
    with subprocess.Popen(
        [sys.executable, "-P", embedded_program.__file__, kind, path],
        env=checkout.environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        yield Program(process, path)
    eventually(lambda: not path.is_dir() or not is_open(path))


def _sample_startup(kind: str, directory: Path) -> dict[str, float]:
    with ExitStack() as stack:
        with Timer() as startup:
            program = stack.enter_context(_program(kind, directory))
        memory_bytes = sum(psutil.Process(pid).memory_info().rss for pid in program.pids)
    return {"startup_s": startup.seconds, "memory_mib": memory_bytes / 2**20}


def measure(run: Run) -> Iterator[Row]:
    programs = {name: run.enter(_program(kind, run.directory)) for name, kind in KINDS.items()}
    for operation, title, repetitions in OPERATIONS:
        samplers = {name: partial(programs[name].sample, operation, repetitions) for name in KINDS}
        yield Row(f"Embedded: {title} latency, p50", "ms", run.paired(samplers)["p50_ms"])
    samples = run.paired(
        {name: partial(_sample_startup, kind, run.directory) for name, kind in KINDS.items()}
    )
    yield Row("Embedded: from starting Python to the first commit", "s", samples["startup_s"])
    yield Row("Embedded: memory of all processes", "MiB", samples["memory_mib"])
