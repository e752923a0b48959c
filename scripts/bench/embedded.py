"""Benchmarks embedded mode against one node over gRPC, and against SQLite.

usage: build/conformance-*/bin/python -m scripts.bench.embedded [--baseline CHECKOUT] [PART...]

The graph part requires the environment created by `scripts/conformance`. All systems sync every
commit to the same disk. Each has its own process, and they take turns in short rounds, so that
machine noise affects all of them; the ratios are medians over the rounds.
"""

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from statehouse import Statehouse
from tests.helpers.embedded import is_open, node_pid
from tests.helpers.waiting import eventually

ROOT = Path(__file__).resolve().parents[2]
WORKER = Path(__file__).with_name("embedded_worker.py")
PARTS = ("latency", "graph", "startup")
MIB = 1024 * 1024
VALUE_BYTES = 4096
VALUES_PER_COMMIT = 64


class Worker:
    """A process that has made its first commit."""

    def __init__(self, process: subprocess.Popen[str], started_s: float) -> None:
        self.process = process
        self._read()
        self.startup_s = time.perf_counter() - started_s

    def measure(self, operation: str, repetitions: int) -> float:
        """Return the median seconds per operation."""
        print(operation, repetitions, file=self.process.stdin, flush=True)
        return float(self._read())

    def _read(self) -> str:
        if not (line := self.process.stdout.readline()):
            raise RuntimeError(f"{self.process.args} failed")
        return line


def environment_of(checkout: Path) -> dict[str, str]:
    # Checkouts from before the packages were renamed also need `proto`, and not `statehouse`.
    is_current = (checkout / "statehouse" / "statehouse_server").exists()
    parts = ("sdk", "cluster", "statehouse") if is_current else (".", "sdk", "cluster", "proto")
    return {**os.environ, "PYTHONPATH": os.pathsep.join(str(checkout / part) for part in parts)}


@contextmanager
def worker(kind: str, target: object, checkout: Path = ROOT) -> Iterator[Worker]:
    started_s = time.perf_counter()
    with subprocess.Popen(
        [sys.executable, "-P", WORKER, kind, str(target)],
        env=environment_of(checkout),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        yield Worker(process, started_s)


@contextmanager
def server(checkout: Path, data: Path) -> Iterator[tuple[str, int]]:
    """Run one node of the checkout, and yield its address and process id."""
    package = "statehouse_server" if any(checkout.glob("*/statehouse_server")) else "statehouse"
    command = [sys.executable, "-P", "-m", f"{package}.daemon", "--data", data]
    log = data.with_suffix(".log")
    with (
        log.open("w") as output,
        subprocess.Popen(
            [*command, "--listen", "127.0.0.1:0"],
            env=environment_of(checkout),
            stdout=output,
            stderr=output,
        ) as process,
    ):
        try:
            eventually(lambda: "now=serving" in log.read_text() and "listen=" in log.read_text())
            yield log.read_text().partition("listen=")[2].split()[0], process.pid
        finally:
            process.terminate()


def memory_mib(*pids: int) -> float:
    return sum(psutil.Process(pid).memory_info().rss for pid in pids) / MIB


def compare(workers: dict[str, Worker], operation: str, repetitions: int, rounds: int) -> None:
    """Print the latency of each system, and that of embedded mode relative to it."""
    samples: dict[str, list[float]] = {name: [] for name in workers}
    for process in workers.values():
        process.measure(operation, repetitions)  # warm-up
    for number in range(rounds):
        for name in list(workers)[:: 1 if number % 2 else -1]:
            samples[name].append(workers[name].measure(operation, repetitions))
    print(f"{operation}:")
    for name, latencies_s in samples.items():
        line = f"  {name:<9} {statistics.median(latencies_s) * 1000:8.3f} ms"
        if name != "embedded":
            ratios = [a / b for a, b in zip(samples["embedded"], latencies_s, strict=True)]
            low, median, high = statistics.quantiles(ratios, n=4)
            line += f"   embedded takes {median:.2f}x (quartiles {low:.2f} to {high:.2f})"
        print(line, flush=True)


def run_paired(directory: Path, parts: list[str], baseline: Path, rounds: int) -> None:
    with ExitStack() as stack:
        address, server_pid = stack.enter_context(server(baseline, directory / "server"))
        workers = {
            "embedded": stack.enter_context(worker("statehouse", directory / "embedded")),
            "gRPC": stack.enter_context(worker("statehouse", address, baseline)),
            "SQLite": stack.enter_context(worker("sqlite", directory / "sqlite")),
        }
        if "latency" in parts:
            compare(workers, "commit", 100, rounds)
            compare(workers, "get", 200, rounds)
            nodes = {"embedded": [node_pid(directory / "embedded")], "gRPC": [server_pid]}
            print("resident memory of client and node:")
            for name, process in workers.items():
                print(
                    f"  {name:<9} {memory_mib(process.process.pid, *nodes.get(name, ())):8.0f} MiB"
                )
        if "graph" in parts:
            if baseline != ROOT:
                del workers["gRPC"]  # Its saver may have another module name.
            compare(workers, "step", 2, rounds)


def fill(path: Path, size_mib: int) -> None:
    """Write incompressible values until the directory has this size."""
    with Statehouse(path) as client:
        while size_of(path / "state") < size_mib * MIB:
            for _ in range(16):
                with client.begin_transaction() as tx:
                    for _ in range(VALUES_PER_COMMIT):
                        tx.write("filler", os.urandom(8).hex(), os.urandom(VALUE_BYTES))


def size_of(directory: Path) -> int:
    output = subprocess.run(["du", "-sk", directory], capture_output=True, text=True).stdout
    return int(output.split()[0]) * 1024 if output else 0


def run_startup(directory: Path, size_mib: int, rounds: int) -> None:
    """Print the time from the start of Python to the first commit."""
    large = directory / "large"
    fill(large, size_mib)
    samples: dict[str, list[tuple[float, float]]] = {}

    def start(name: str, kind: str, path: Path, *, kill: bool = False) -> None:
        with worker(kind, path) as process:
            pids = [process.process.pid, *([node_pid(path)] if path.is_dir() else [])]
            samples.setdefault(name, []).append((process.startup_s, memory_mib(*pids)))
            if kill:
                process.measure("commit", 1000)
                os.kill(node_pid(path), signal.SIGKILL)
                eventually(lambda: not is_open(path))

    for number in range(rounds):
        start("SQLite, new", "sqlite", directory / f"sqlite-{number}")
        start("embedded, new", "statehouse", directory / f"new-{number}")
        start(f"embedded, {size_mib} MiB", "statehouse", large, kill=True)
        start(f"embedded, {size_mib} MiB, after kill -9", "statehouse", large)
    print("from the start of Python to the first commit, and resident memory then:")
    for name, pairs in samples.items():
        times_s, sizes_mib = zip(*pairs, strict=True)
        print(
            f"  {name:<36} {statistics.median(times_s):5.2f} s ({min(times_s):.2f} to"
            f" {max(times_s):.2f}) {statistics.median(sizes_mib):5.0f} MiB"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}")
    parser.add_argument("--baseline", type=Path, default=ROOT, help="checkout of the gRPC node")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--size-mib", type=int, default=1024, help="size of the reopened directory")
    arguments = parser.parse_args()
    parts = arguments.parts or list(PARTS)
    if not set(parts) <= set(PARTS) or arguments.rounds < 2:
        parser.error(f"the parts are {', '.join(PARTS)}, and at least 2 rounds are needed")
    # Not /tmp, which may be in memory.
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "build") as directory:
        if {"latency", "graph"} & set(parts):
            run_paired(Path(directory), parts, arguments.baseline.resolve(), arguments.rounds)
        if "startup" in parts:
            run_startup(Path(directory), arguments.size_mib, min(arguments.rounds, 5))


if __name__ == "__main__":
    main()
