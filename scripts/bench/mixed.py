"""Measures how much loads of different kinds slow each other down."""

import json
import signal
import subprocess
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from statistics import median
from typing import IO, NamedTuple

from scripts.bench.errors import BenchmarkError
from scripts.bench.mixed_client import KEYS, MANY, Load, LoadResult
from scripts.bench.servers.interface import Replicated
from statehouse import Statehouse

_KEYS_PER_COMMIT = 1000
_START_S = 0.2
"""Time allowed for sending the start time to all clients."""


def fill(address: str, *, long: bool = True) -> None:
    """Load the data; with `long=False`, skip the keys for long scans and replays."""
    with Statehouse(address) as client:
        for agent, count in KEYS.items():
            for first in range(0, count if long or agent != MANY else 0, _KEYS_PER_COMMIT):
                with client.begin_transaction() as tx:
                    for key in range(first, min(first + _KEYS_PER_COMMIT, count)):
                        tx.write(agent, f"k{key:06}", {"n": key})


def run_concurrently(
    address: str, *loads: Load, measure_s: float, warm_up_s: float = 1.0
) -> tuple[LoadResult, ...]:
    """Run the loads concurrently, each in its own process.

    Raises BenchmarkError if any call fails.
    """
    job = {"address": address, "warm_up_s": warm_up_s, "measure_s": measure_s}
    command = [sys.executable, "-m", "scripts.bench.mixed_client"]
    processes = [
        subprocess.Popen(
            [*command, json.dumps({**job, "load": asdict(load)})],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for load in loads
    ]
    try:
        # Wait until all have connected. For a failed client, this reads end of file.
        for process in processes:
            _pipe(process.stdout).readline()
        start_at_s = time.time() + _START_S
        for process in processes:
            with suppress(BrokenPipeError):
                print(start_at_s, file=_pipe(process.stdin), flush=True)
        reports = [process.communicate(timeout=measure_s + 120)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    for load, report in zip(loads, reports, strict=True):
        if not report:
            raise BenchmarkError(f"{load} failed; see its error above")
    return tuple(LoadResult(**json.loads(report)) for report in reports)


def _pipe(pipe: IO[str] | None) -> IO[str]:
    if pipe is None:
        raise BenchmarkError("a client was started without a pipe")
    return pipe


class BoundCheck(NamedTuple):
    """A measured value and its upper or lower bound."""

    description: str
    value: float
    bound: float
    unit: str
    at_least: bool = False

    @property
    def is_met(self) -> bool:
        return self.value >= self.bound if self.at_least else self.value <= self.bound

    def __str__(self) -> str:
        sign, verdict = "≥" if self.at_least else "≤", "yes" if self.is_met else "**no**"
        target, measured = f"{sign} {self.bound:g}{self.unit}", f"{self.value:.3g}{self.unit}"
        return f"| {self.description} | {target} | {measured} | {verdict} |"


HEADER = "| mixed load | target | measured | |\n|---|---|---|---|"
_GET, _WRITER, _WRITERS = Load("get"), Load("commit"), Load("commit", 16)
_INTERFERING_KINDS = ("list", "scan", "snapshot", "blame", "long scan", "replay", "large commit")


def measure(address: str, *, measure_s: float, watchers: int = 1000) -> Iterator[BoundCheck]:
    """Measure every bound on a loaded cluster; raise BenchmarkError if a call fails."""
    yield from _lists_with_a_writer(address, measure_s)
    yield from _writers_with(address, Load("long scan", 2), 0.7, measure_s)
    yield from _writers_with(address, Load("replay", 2), 0.7, measure_s)
    yield from _writers_with(address, Load("watch", watchers), 0.5, measure_s)
    run_concurrently(address, _WRITER, Load("list", 150), measure_s=measure_s)
    yield BoundCheck("errors of 150 readers and a writer", 0, 0, "")
    for kind in _INTERFERING_KINDS:
        (baseline,) = run_concurrently(address, _GET, measure_s=measure_s)
        concurrent, _ = run_concurrently(address, _GET, Load(kind), measure_s=measure_s)
        description = f"get, p99.9, with one {kind} (alone: {baseline.p999_ms:.1f} ms)"
        yield BoundCheck(description, concurrent.p999_ms, 100, " ms")


def watch_delivery(address: str) -> BoundCheck:
    """Measure the time from starting a commit until a waiting watcher has its event."""
    with Statehouse(address) as writer, Statehouse(address) as watcher:
        events = watcher.watch("watched", after=writer.cluster.status().commit_ts)

        def commit_and_receive() -> None:
            writer.put("watched", "key", 0)
            next(events)

        commit_and_receive()  # Opens the stream.
        latency_ms = _median_ms(commit_and_receive, 200)
    return BoundCheck("commit and its delivery to a watcher, median", latency_ms, 1000, " ms")


def commits_with_a_paused_leader(server: Replicated) -> BoundCheck:
    """Measure commits while the old leader hangs. Only the first may wait for the election."""
    with Statehouse(server.addresses) as client:
        commit = partial(client.put, "paused", "key", 0)
        commit()
        number = server.lose_leader(signal.SIGSTOP)
        try:
            latency_ms = _median_ms(commit, 20)
        finally:
            server.revive(number)
    return BoundCheck("20 commits after the leader hangs, median", latency_ms, 500, " ms")


def _median_ms(call: Callable[[], object], times: int) -> float:
    return median(timeit.repeat(call, number=1, repeat=times)) * 1000


def _lists_with_a_writer(address: str, measure_s: float) -> Iterator[BoundCheck]:
    readers = Load("list", 16)
    (writer_alone,) = run_concurrently(address, _WRITER, measure_s=measure_s)
    (lists_alone,) = run_concurrently(address, readers, measure_s=measure_s)
    writer, lists = run_concurrently(address, _WRITER, readers, measure_s=measure_s)
    ratio = writer.per_second / writer_alone.per_second
    yield BoundCheck(f"throughput of a writer with {readers}", ratio, 0.5, "x", at_least=True)
    slowdown = lists_alone.per_second / lists.per_second
    yield BoundCheck(f"time of {readers} with the writer", slowdown, 1.5, "x")


def _writers_with(
    address: str, other: Load, bound: float, measure_s: float
) -> Iterator[BoundCheck]:
    (baseline,) = run_concurrently(address, _WRITERS, measure_s=measure_s)
    concurrent, _ = run_concurrently(address, _WRITERS, other, measure_s=measure_s)
    ratio = concurrent.per_second / baseline.per_second
    yield BoundCheck(f"throughput of 16 writers with {other}", ratio, bound, "x", at_least=True)
