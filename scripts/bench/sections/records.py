"""What large values cost a node and its other callers, and what TTL renewal writes to disk."""

import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from statehouse.integrations.langgraph import StatehouseStore

from scripts.bench import machine, workers
from scripts.bench.loads.generators import Window
from scripts.bench.loads.key_value import callers, large_values
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.workers import PROCESSES, Load
from tests.helpers.embedded import is_open
from tests.helpers.waiting import eventually

VALUE_MIB: Final = 64
OTHER_CALLS_PER_S: Final = 50
SEARCHES: Final = 500
MEMORIES: Final = 50
DIMS: Final = 1536


def _sample_others(others: Load, server: Server, duration_s: float, large: Load | None) -> dict:
    if large:
        large.begin("write_and_read", Window.after_warm_up(duration_s))
    sample = others.sample(server, duration_s, "at_rate", OTHER_CALLS_PER_S)
    if large:
        large.results()
    return sample


def _large_values(run: Run) -> Iterator[Row]:
    server = start_statehouse(run)
    others = Load(workers.start(run), callers, server.endpoint(), 1)
    size_mib = 4 if run.quick else VALUE_MIB
    large = Load(workers.start(run, PROCESSES), large_values, server.endpoint(), size_mib * 2**20)
    sample = partial(_sample_others, others, server, run.seconds(8))
    samplers = {STATEHOUSE: partial(sample, large), "Without large values": partial(sample, None)}
    samples = run.paired(samplers, at_full_load=True)
    title = f"{PROCESSES} clients write and read {size_mib} MiB values"
    peak_mib = max(map(machine.peak_memory_mib, server.pids))
    yield Row.single(f"{title}: a node's peak memory", "MiB", peak_mib, Target(500))
    yield Row(f"{title}: another caller's p50", "ms", samples["p50_ms"])
    yield Row(f"{title}: another caller's p99", "ms", samples["p99_ms"])


def _embed(texts: list[str]) -> list[list[float]]:
    return [[rng.gauss(0, 1) for _ in range(DIMS)] for rng in map(random.Random, texts)]


def _closed_size_mb(directory: Path) -> float:
    eventually(lambda: not is_open(directory))
    return sum(file.stat().st_blocks * 512 for file in directory.rglob("*") if file.is_file()) / 1e6


def _renewal(run: Run) -> Row:
    directory = run.directory / "embedded"
    options = {"index": {"embed": _embed, "dims": DIMS}, "ttl": {"default_ttl": 7 * 24 * 60}}
    with StatehouseStore(str(directory), **options) as store:
        for number in range(MEMORIES):
            store.put(("memories", "ada"), f"m{number}", {"text": f"fact {number}"})
    before_mb = _closed_size_mb(directory)
    with StatehouseStore(str(directory), **options) as store:
        for number in range(SEARCHES):
            store.search(("memories", "ada"), query=f"question {number}")
    growth_mb = _closed_size_mb(directory) - before_mb
    return Row.single(
        f"{SEARCHES} searches that renew TTLs: disk growth", "MB", growth_mb, Target(1)
    )


def measure(run: Run) -> Iterator[Row]:
    yield _renewal(run)
    yield from _large_values(run)
