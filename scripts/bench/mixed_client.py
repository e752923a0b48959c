"""A client process of the mixed benchmark: repeats one kind of call and reports latencies.

    python -m scripts.bench.mixed_client JOB

It prints a line once connected and then reads its start time, so that several clients start
together. Any failed call ends the process.
"""

import asyncio
import json
import os
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import grpc
from statehouse_proto.v2 import state_pb2

from scripts.bench.load import Call, Window, run_in_tasks
from statehouse import AsyncStatehouse

FEW, MANY, OTHER = "few keys", "many keys", "other"
"""Agents with 10,000 keys, with 200,000 keys, and with the keys of commits and gets."""
KEYS = {FEW: 10_000, MANY: 200_000, OTHER: 64}
_REPLAY = "/statehouse.v2.StateService/Replay"


@dataclass(frozen=True, slots=True)
class Load:
    """`callers` tasks that repeat one kind of call."""

    kind: str
    callers: int = 1

    def __str__(self) -> str:
        return f"{self.callers} x {self.kind}"


@dataclass(frozen=True, slots=True)
class LoadResult:
    """Throughput and latencies of one load."""

    calls: int
    per_second: float
    median_ms: float
    p999_ms: float
    worst_ms: float


def report(latencies_s: list[float], duration_s: float) -> LoadResult:
    """Summarize a window; all zeros if no call completed in it."""
    ordered = sorted(latencies_s) or [0.0]

    def quantile_ms(share: float) -> float:
        return ordered[min(int(share * len(ordered)), len(ordered) - 1)] * 1000

    quantiles = [quantile_ms(share) for share in (0.5, 0.999, 1)]
    return LoadResult(len(latencies_s), len(latencies_s) / duration_s, *quantiles)


# -- The calls; `number` identifies the caller


async def _commit(client: AsyncStatehouse, number: int) -> None:
    tx = client.begin_transaction()
    tx.write(OTHER, f"k{number:06}", b"x" * 200)
    await tx.commit()


async def _large_commit(client: AsyncStatehouse, number: int) -> None:
    tx = client.begin_transaction()
    for part in range(3):
        tx.write("large", f"{number}-{part}", os.urandom(900_000))
    await tx.commit()


async def _get(client: AsyncStatehouse, number: int) -> None:
    await client.get_state(OTHER, f"k{number:06}")


async def _list(client: AsyncStatehouse, number: int) -> None:
    _check(FEW, len(await client.list_keys(FEW)))


async def _scan(client: AsyncStatehouse, number: int) -> None:
    _check(FEW, len(await client.scan_prefix(FEW, "")))


async def _long_scan(client: AsyncStatehouse, number: int) -> None:
    _check(MANY, len(await client.scan_prefix(MANY, "")))


async def _snapshot(client: AsyncStatehouse, number: int) -> None:
    await client.snapshot(FEW)


async def _blame(client: AsyncStatehouse, number: int) -> None:
    await client.blame(FEW)


async def _replay(client: AsyncStatehouse, number: int) -> None:
    async for _ in client.replay(MANY):
        pass


def _check(agent: str, count: int) -> None:
    if count != KEYS[agent]:
        raise RuntimeError(f"a read of {KEYS[agent]} keys returned {count}")


_CALLS = {
    "commit": _commit,
    "large commit": _large_commit,
    "get": _get,
    "list": _list,
    "scan": _scan,
    "long scan": _long_scan,
    "snapshot": _snapshot,
    "blame": _blame,
    "replay": _replay,
}
KINDS = (*_CALLS, "watch")


async def _repeat(address: str, load: Load, window: Window) -> None:
    async with AsyncStatehouse(address, timeout=60) as client:
        await _get(client, 0)
        await _start()
        calls: list[Call] = [
            partial(_CALLS[load.kind], client, number) for number in range(load.callers)
        ]
        await run_in_tasks(calls, window)


async def _watch(address: str, load: Load, window: Window) -> None:
    """Watch the namespace on one stream per caller and count all messages."""
    async with AsyncStatehouse(address) as client:
        status = await client.cluster.status()
    request = state_pb2.ReplayRequest(follow=True, namespace="default")
    request.start.commit_ts = status.commit_ts

    connected: set[Any] = set()
    all_connected = asyncio.Event()

    async def read(stream: Any) -> None:
        async for _ in stream:
            if len(connected) < load.callers:
                connected.add(stream)
                if len(connected) == load.callers:
                    all_connected.set()
            if window.is_open:
                window.latencies_s.append(0.0)

    async with grpc.aio.insecure_channel(status.leader_address) as channel:
        open_stream = channel.unary_stream(_REPLAY)
        streams = [open_stream(request.SerializeToString()) for _ in range(load.callers)]
        read_tasks = asyncio.gather(*map(read, streams))
        connect_task = asyncio.ensure_future(all_connected.wait())
        await asyncio.wait((read_tasks, connect_task), return_when=asyncio.FIRST_COMPLETED)
        if not read_tasks.done():
            await _start()
        for wait_s in window.run():
            await asyncio.wait((read_tasks,), timeout=wait_s)
            if read_tasks.done():
                read_tasks.result()
        read_tasks.cancel()
        with suppress(asyncio.CancelledError):
            await read_tasks


async def _start() -> None:
    """Wait for the common start time."""
    print("connected", flush=True)
    start_at_s = float(await asyncio.to_thread(sys.stdin.readline))
    await asyncio.sleep(max(0.0, start_at_s - time.time()))


async def run(job: dict[str, Any]) -> None:
    """Runs one load and prints its report."""
    load, window = Load(**job["load"]), Window(job["warm_up_s"], job["measure_s"])
    workload = _watch if load.kind == "watch" else _repeat
    await workload(job["address"], load, window)
    print(json.dumps(asdict(report(window.latencies_s, window.duration_s))), flush=True)


if __name__ == "__main__":
    asyncio.run(run(json.loads(sys.argv[1])))
