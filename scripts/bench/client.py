"""The benchmark's client process: runs the workloads against one system and prints samples.

    python -m scripts.bench.client < job

The job is read as JSON from standard input, and each sample is printed as one line of JSON. Any
failed call ends the process, because results that include errors are meaningless.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import random
import sys
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from scripts.bench import processes
from scripts.bench.clients.interface import BlockingClient, Client
from scripts.bench.load import Call, Window, run_in_tasks, run_in_threads
from scripts.bench.stats import Sample, sample_of
from scripts.bench.workloads import COMMIT, GET_AT, MIXED, REPLAY, SMALL_BYTES, Workload

KEYS = 1000
PRELOAD_CONCURRENCY = 64
"""Concurrent callers that load the initial data."""

HISTORY_BATCH = 100
"""History events written per call."""


@dataclass(frozen=True, slots=True)
class Job:
    """What one client process runs against one system in one round."""

    system: str
    address: str
    server_pids: list[int]
    workloads: list[Workload]
    warm_up_s: float
    measure_s: float
    history_events: int
    history_exists: bool

    @classmethod
    def from_json(cls, text: str) -> Job:
        job = json.loads(text)
        return cls(**{**job, "workloads": [Workload(**workload) for workload in job["workloads"]]})


def value_of(size_bytes: int) -> bytes:
    """Return deterministic, incompressible bytes."""
    return random.Random(size_bytes).randbytes(size_bytes)


def keys_of(value_bytes: int) -> list[str]:
    """The keys that hold values of that size."""
    return [f"{value_bytes}/{number:04}" for number in range(KEYS)]


class Bench:
    """Runs one job on an open client."""

    def __init__(self, client: Client, job: Job) -> None:
        self._client = client
        self._job = job
        self._point: Any = None

    async def prepare(self) -> None:
        """Write every key, record the point for as-of reads, then write every key again."""
        sizes = {
            workload.value_bytes for workload in self._job.workloads if workload.kind != REPLAY
        }
        for is_second_pass in (False, True):
            if is_second_pass:
                self._point = await self._client.now()
            for size_bytes in sorted(sizes):
                value = value_of(size_bytes)
                await _run_concurrently(
                    partial(self._client.commit, key, value) for key in keys_of(size_bytes)
                )
        if not self._job.history_exists and any(w.kind == REPLAY for w in self._job.workloads):
            value = value_of(SMALL_BYTES)
            events = range(self._job.history_events)
            batches = [events[first : first + HISTORY_BATCH] for first in events[::HISTORY_BATCH]]
            await _run_concurrently(
                partial(self._client.add_history, batch, value) for batch in batches
            )

    async def measure(self, workload: Workload) -> Sample:
        """Run one workload and return its sample."""
        if workload.kind == REPLAY:
            return await self._replay(workload)
        usage = processes.Usage(self._job.server_pids)
        window = Window(self._job.warm_up_s, self._job.measure_s, on_edge=usage.read)
        if workload.threads:
            module = _module(self._job.system)
            with module.BlockingClient(self._job.address) as client:
                calls = [
                    _blocking_commit(client, workload, seed) for seed in range(workload.callers)
                ]
                # Blocking the event loop is fine: nothing else runs on it.
                run_in_threads(calls, window)
        else:
            await run_in_tasks(
                [self._call(workload, seed) for seed in range(workload.callers)], window
            )
        return sample_of(workload, window.latencies_s, window.duration_s, usage.cpu_usage())

    def _call(self, workload: Workload, seed: int) -> Call:
        choose = random.Random(seed).choice
        keys, value = keys_of(workload.value_bytes), value_of(workload.value_bytes)
        client, point = self._client, self._point
        writes = workload.kind == COMMIT or (workload.kind == MIXED and seed % 2 == 0)
        if writes:
            return lambda: client.commit(choose(keys), value)
        if workload.kind == GET_AT:
            return lambda: client.get_at(choose(keys), point)
        return lambda: client.get(choose(keys))

    async def _replay(self, workload: Workload) -> Sample:
        events = self._job.history_events
        usage = processes.Usage(self._job.server_pids)
        usage.read()
        started_s = time.perf_counter()
        read_bytes = await self._client.replay(events)
        duration_s = time.perf_counter() - started_s
        usage.read()
        if read_bytes != events * SMALL_BYTES:
            raise RuntimeError(
                f"the replay of {events} events returned {read_bytes} bytes of values"
            )
        return sample_of(workload, [], duration_s, usage.cpu_usage(), count=events)


def _blocking_commit(client: BlockingClient, workload: Workload, seed: int) -> Any:
    choose = random.Random(seed).choice
    keys, value = keys_of(workload.value_bytes), value_of(workload.value_bytes)
    return lambda: client.commit(choose(keys), value)


async def _run_concurrently(calls: Any) -> None:
    """Make all calls with bounded concurrency."""
    pending = iter(calls)

    async def fill() -> None:
        for call in pending:
            await call()

    async with asyncio.TaskGroup() as group:
        for _ in range(PRELOAD_CONCURRENCY):
            group.create_task(fill())


def _module(system: str) -> Any:
    return importlib.import_module(f"scripts.bench.clients.{system}")


async def run(job: Job) -> None:
    """Load the data, run the workloads that the system supports, and print the samples."""
    async with _module(job.system).Client(job.address) as client:
        bench = Bench(client, job)
        await bench.prepare()
        for workload in job.workloads:
            if workload.kind in client.kinds:
                sample = await bench.measure(workload)
                print(json.dumps(sample.to_dict()), flush=True)


if __name__ == "__main__":
    asyncio.run(run(Job.from_json(sys.stdin.read())))
