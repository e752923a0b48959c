"""Offers a cluster several times its capacity, in an open loop, and measures the goodput.

Capacity is the throughput of a closed loop. On Linux the nodes share half of the CPUs and the
clients the others, so that the clients can send more than the nodes can serve.
"""

import argparse
import asyncio
import itertools
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from typing import Final

import psutil
from statehouse.testing import LocalCluster

from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log
from statehouse import AsyncStatehouse, StatehouseError

Operation = Callable[[AsyncStatehouse, int], Awaitable[object]]

CAPACITY_S: Final = 2.0
CALLERS: Final = 64
KEYS_PER_COMMIT: Final = 16
RECOVERED_LATENCY_S: Final = 0.25
"""The cluster has recovered once a commit takes less than this."""


async def _commit(client: AsyncStatehouse, number: int) -> None:
    tx = client.begin_transaction()
    for key in range(KEYS_PER_COMMIT):
        tx.write(f"agent-{number % 1000}", f"key-{key}", number)
    await tx.commit()


async def _read(client: AsyncStatehouse, _: int) -> None:
    await client.list_keys("small")


async def _scan(client: AsyncStatehouse, _: int) -> None:
    await client.list_keys("large")


async def _replay(client: AsyncStatehouse, _: int) -> None:
    async for _event in client.replay("large", prefix="key-999"):
        pass


WORKLOADS: Final[dict[str, Operation]] = {
    "commits": _commit,
    "reads": _read,
    "scans": _scan,
    "replays": _replay,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    option("--factor", type=float, default=3, help="offered load, as a multiple of capacity")
    option("--clients", type=int, default=64, help="number of independent clients")
    option("--client-timeout", type=float, default=5, help="client timeout, in seconds")


def measure(run: Run) -> Iterator[Row]:
    cluster = run.enter(LocalCluster(run.directory / "cluster"))
    nodes = [psutil.Process(node.pid()) for node in cluster.nodes]
    with cluster.client() as client:
        for agent_id, count in (("small", 200), ("large", 1000)):
            with client.begin_transaction() as tx:
                for number in range(count):
                    tx.write(agent_id, f"key-{number}", number)
    _separate_cpus(run, nodes)
    for name in run.options.workloads:
        log(f"overload: {name}")
        yield from asyncio.run(_Trial(run, cluster.endpoints, nodes, name).rows())


def _separate_cpus(run: Run, nodes: list[psutil.Process]) -> None:
    if not hasattr(os, "sched_setaffinity") or len(cpus := sorted(os.sched_getaffinity(0))) < 2:
        return
    middle = len(cpus) // 2
    for thread in itertools.chain.from_iterable(node.threads() for node in nodes):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(thread.id, cpus[:middle])
    os.sched_setaffinity(0, cpus[middle:])
    run.enter(ExitStack()).callback(os.sched_setaffinity, 0, cpus)


class _Trial:
    """One workload: its capacity, the overload, and the recovery."""

    def __init__(self, run: Run, url: str, nodes: list[psutil.Process], name: str) -> None:
        self._options, self._duration_s = run.options, run.seconds(20)
        self._url, self._nodes, self._name = url, nodes, name
        self._operation = WORKLOADS[name]
        self._clients: list[AsyncStatehouse] = []
        self._completed = self._memory_bytes = 0
        self._errors: Counter[str] = Counter()

    async def rows(self) -> list[Row]:
        options, name = self._options, self._name
        async with AsyncExitStack() as stack:
            for _ in range(options.clients):
                client = AsyncStatehouse(self._url, timeout=options.client_timeout)
                self._clients.append(await stack.enter_async_context(client))
                await client.put("warm-up", "key", 1)
            term = (await client.cluster.status()).term
            capacity = await self._capacity()
            offered, goodput, recovery_s = await self._overload(capacity * options.factor)
            elections = (await client.cluster.status()).term - term
        log(f"overload: errors {dict(self._errors)}")
        return [
            Row(f"{name}: capacity", "/s", {"Statehouse": [capacity]}, higher_is_better=True),
            Row.single(f"{name}: offered load, to capacity", "x", offered / capacity),
            Row(
                f"{name}: goodput in the second half, to capacity",
                "x",
                {"Statehouse": [goodput / capacity]},
                Target(0.8),
                higher_is_better=True,
            ),
            Row.single(f"{name}: elections", "", elections, Target(0)),
            Row.single(
                f"{name}: connection errors", "", self._errors["ConnectionError"], Target(0)
            ),
            Row.single(f"{name}: memory of the largest node", "MiB", self._memory_bytes / 2**20),
            Row.single(f"{name}: recovery after the load ends", "s", recovery_s),
        ]

    async def _call(self, number: int) -> None:
        try:
            await self._operation(self._clients[number % len(self._clients)], number)
        except StatehouseError as error:
            cause = getattr(error, "cause", None) or error
            self._errors[type(cause).__name__] += 1
        else:
            self._completed += 1

    async def _capacity(self) -> float:
        numbers, started_s = itertools.count(), time.monotonic()

        async def caller() -> None:
            while time.monotonic() < started_s + CAPACITY_S:
                await self._call(next(numbers))

        await asyncio.gather(*[caller() for _ in range(CALLERS)])
        return self._completed / (time.monotonic() - started_s)

    async def _overload(self, rate: float) -> tuple[float, float, float]:
        """Return the offered rate, the goodput of the second half, and the time to recover."""
        sent, started_s = 0, time.monotonic()
        halfway = None
        async with asyncio.TaskGroup() as tasks:
            while (elapsed_s := time.monotonic() - started_s) < self._duration_s:
                # Cap each burst, so that the clients still run when the generator lags.
                for number in range(sent, min(int(elapsed_s * rate), sent + int(rate / 10) + 1)):
                    tasks.create_task(self._call(number))
                    sent += 1
                if halfway is None and elapsed_s >= self._duration_s / 2:
                    halfway = elapsed_s, self._completed
                sizes = [node.memory_info().rss for node in self._nodes]
                self._memory_bytes = max(self._memory_bytes, *sizes)
                await asyncio.sleep(0.02)
            goodput = (self._completed - halfway[1]) / (elapsed_s - halfway[0])
            recovery_s = await self._recovery_s()
        return sent / elapsed_s, goodput, recovery_s

    async def _recovery_s(self) -> float:
        ended_s = time.monotonic()
        while True:
            started_s = time.monotonic()
            with suppress(StatehouseError):
                await self._clients[0].put("probe", "key", 1)
                await self._operation(self._clients[0], 0)
                if time.monotonic() - started_s < RECOVERED_LATENCY_S:
                    return started_s - ended_s
