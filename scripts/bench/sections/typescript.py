"""A LangGraph.js chat through the gateway, compared with the official PostgreSQL saver."""

import json
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import uuid4

from psycopg.conninfo import conninfo_to_dict
from statehouse.testing import LocalCluster

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError, SkippedError
from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.machine import cpu_s
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run, log
from scripts.bench.sections.chat import TABLE_BYTES
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.timing import Timer, percentile
from statehouse import Statehouse

PACKAGE: Final = ROOT / "sdk" / "typescript"
MESSAGE_BYTES: Final = 500
SHORT_TURNS: Final = 10
SHORT_THREADS: Final = 10
LONG_TURNS: Final = 200
CPU_TARGETS: Final = {SHORT_TURNS: 3.0, LONG_TURNS: 1.2}
APPLICATION_TARGET: Final = Target(1.25, POSTGRESQL)
VALUES_TARGET_MB: Final = 1.5
ROUNDS: Final = 8
LONG_ROUNDS: Final = 3


class Application:
    """A process that runs the package's tools/bench-chat.mjs."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self._random = random.Random(0)
        self.pid = process.pid

    def chat(self, thread: str, turns: int) -> tuple[list[str], list[float]]:
        """Run a new thread. Returns its messages, and the latency of each turn."""
        messages, latencies_ms = [], []
        for _ in range(turns):
            messages += [self._text(), self._text()]
            with Timer() as timer:
                count = self._call("turn", thread, *messages[-2:])
            if count != len(messages):
                raise BenchmarkError(f"a turn returned {count} of {len(messages)} messages")
            latencies_ms.append(timer.ms)
        return messages, latencies_ms

    def verify(self, thread: str, messages: list[str]) -> None:
        """Check that a new saver reads exactly these messages."""
        if self._call("read", thread) != messages:
            raise BenchmarkError(f"thread {thread} does not hold the messages that were written")

    def _text(self) -> str:
        start = self._random.randrange(len(ENGLISH) - MESSAGE_BYTES)
        return ENGLISH[start : start + MESSAGE_BYTES]

    def _call(self, *request: str) -> Any:
        print(json.dumps(request), file=self._process.stdin, flush=True)
        return _receive(self._process)


@dataclass(frozen=True, slots=True)
class System:
    """An application, and the other processes that work for it."""

    application: Application
    servers: dict[str, list[int]]
    sizes_bytes: Callable[[list[str]], dict[str, int]]
    """Returns the sizes, by metric, of a part of the database that contains these threads."""

    def sample(self, threads: int, turns: int) -> dict[str, float]:
        parts = {"application": [self.application.pid]} | self.servers
        thread_ids = [str(uuid4()) for _ in range(threads)]
        before_bytes = self.sizes_bytes(thread_ids)
        before_s = {part: cpu_s(pids) for part, pids in parts.items()}
        chats = {thread: self.application.chat(thread, turns) for thread in thread_ids}
        cpu_ms = {
            part: (cpu_s(pids) - before_s[part]) * 1000 / (threads * turns)
            for part, pids in parts.items()
        }
        for thread, (messages, _) in chats.items():
            self.application.verify(thread, messages)
        latencies_ms = [ms for _, latencies in chats.values() for ms in latencies]
        growth_mb = {
            metric: (size_bytes - before_bytes[metric]) / 1e6
            for metric, size_bytes in self.sizes_bytes(thread_ids).items()
        }
        totals = {"total": sum(cpu_ms.values()), "p50_ms": percentile(latencies_ms, 0.5)}
        return cpu_ms | growth_mb | totals


@contextmanager
def _process(*command: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a program that exits when its input ends."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with subprocess.Popen(command, env=checkout.environment(), **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def _receive(process: subprocess.Popen[str]) -> Any:
    if not (line := process.stdout.readline()):
        raise BenchmarkError(f"{process.args[:2]} failed; see its error above")
    return json.loads(line)


def _build_package(run: Run) -> None:
    if not (shutil.which("node") and shutil.which("npm")):
        raise SkippedError("install Node.js 20.19 or later, with npm")
    npm = partial(subprocess.run, cwd=PACKAGE, stdout=sys.stderr, check=True)
    modules = PACKAGE / "node_modules"
    installed, locked = modules / ".package-lock.json", PACKAGE / "package-lock.json"
    if not installed.exists() or installed.stat().st_mtime < locked.stat().st_mtime:
        log("installing the dependencies of the TypeScript package")
        npm(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"])
    npm(["npm", "run", "--silent", "build"])
    run.versions["Node.js"] = subprocess.check_output(["node", "--version"], text=True).strip("v\n")
    manifest = modules / "@langchain" / "langgraph" / "package.json"
    run.versions["LangGraph.js"] = json.loads(manifest.read_text("utf-8"))["version"]


def _start_application(run: Run, **target: Any) -> Application:
    program = PACKAGE / "tools" / "bench-chat.mjs"
    return Application(run.enter(_process("node", program, json.dumps(target))))


def _thread_sizes(client: Statehouse, threads: list[str]) -> dict[str, int]:
    events = [event for thread in threads for event in client.replay(thread, with_proof=True)]
    values_bytes = sum(len(value or b"") for event in events for value in event.proof.stored)
    events_bytes = sum(len(event.proof.body) for event in events)
    return {"values_mb": values_bytes, "storage_mb": values_bytes + events_bytes}


def _start_statehouse(run: Run) -> System:
    cluster = run.enter(LocalCluster(run.directory / "statehouse", nodes=1))
    client = run.enter(cluster.client(namespace="default"))
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", cluster.endpoints]
    command += ["-o", "json", "serve", "--listen", "127.0.0.1:0", "--exit-with-parent"]
    gateway = run.enter(_process(*command))
    return System(
        _start_application(run, gateway=_receive(gateway)),
        {"gateway": [gateway.pid], "database": [cluster.node(1).pid()]},
        partial(_thread_sizes, client),
    )


def _start_postgresql(run: Run, server: Any) -> System:
    settings = conninfo_to_dict(server.address)
    settings["database"] = settings.pop("dbname")
    return System(
        _start_application(run, postgresql=settings),
        {"database": server.pids},
        lambda _: {"storage_mb": int(server.query(TABLE_BYTES))},
    )


def _rows(run: Run, systems: dict[str, System], threads: int, turns: int) -> Iterator[Row]:
    samplers = {name: partial(system.sample, threads, turns) for name, system in systems.items()}
    rounds_max = LONG_ROUNDS if threads == 1 else None
    samples = run.paired(samplers, at_full_load=True, rounds_max=rounds_max)
    for name in systems.keys() - {STATEHOUSE}:
        samples["gateway"][name] = [0.0] * len(samples["total"][name])
    title = f"LangGraph.js, {turns} turns"
    for part in ("application", "gateway", "database"):
        target = APPLICATION_TARGET if (part, turns) == ("application", SHORT_TURNS) else None
        yield Row(f"{title}: {part} CPU per turn", "ms", samples[part], target)
    bound = CPU_TARGETS.get(turns)
    target = bound and Target(bound, POSTGRESQL)
    yield Row(f"{title}: total CPU per turn", "ms", samples["total"], target)
    yield Row(f"{title}: turn latency, p50", "ms", samples["p50_ms"])
    if threads == 1:
        yield Row(f"{title}: storage", "MB", samples["storage_mb"])
        target = Target(VALUES_TARGET_MB) if turns == LONG_TURNS else None
        values_mb = {STATEHOUSE: samples["values_mb"][STATEHOUSE]}
        yield Row(f"{title}: stored values, without events", "MB", values_mb, target)


def measure(run: Run) -> Iterator[Row]:
    _build_package(run)
    systems = {STATEHOUSE: _start_statehouse(run)}
    for name, server in start_peers(run, ("postgresql",)).items():
        systems[name] = _start_postgresql(run, server)
    threads = 2 if run.quick else SHORT_THREADS
    for system in systems.values():  # Lets V8 compile, and the gateway import LangGraph.
        system.sample(threads, SHORT_TURNS)
    yield from _rows(run, systems, threads, SHORT_TURNS)
    yield from _rows(run, systems, 1, 20 if run.quick else LONG_TURNS)
