"""The CPU time of the nodes while watches wait for events and another agent commits."""

import argparse
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.watches import watches
from scripts.bench.machine import cpu_s
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import start_statehouse
from scripts.bench.workers import PROCESSES, Load
from statehouse import Statehouse

COMMITS_PER_S: Final = 10


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--watches", type=int, help="number of idle watches (default: 5,000)")


def _sample(writer: Statehouse, pids: list[int], duration_s: float) -> dict[str, float]:
    started_s, before_s = time.monotonic(), [cpu_s([pid]) for pid in pids]
    for number in range(1, round(duration_s * COMMITS_PER_S) + 1):
        writer.put("unwatched", "key", number)
        time.sleep(max(0, started_s + number / COMMITS_PER_S - time.monotonic()))
    used_s = [cpu_s([pid]) - start_s for pid, start_s in zip(pids, before_s, strict=True)]
    percent = 100 / (time.monotonic() - started_s)
    return {"all": sum(used_s) * percent, "busiest": max(used_s) * percent}


def measure(run: Run) -> Iterator[Row]:
    count = (run.options.watches or (400 if run.quick else 5000)) // PROCESSES
    cluster = start_statehouse(run)
    writer = run.enter(Statehouse(cluster.url, credentials=""))
    unwatched = _sample(writer, cluster.pids, run.seconds(3))
    load = Load(workers.start(run, PROCESSES), watches, cluster.url, count)
    # Delivering an event to every watch, before and after, shows that all of them were open.
    load.call("deliver")
    samples = run.paired({STATEHOUSE: partial(_sample, writer, cluster.pids, run.seconds(5))})
    load.call("deliver")
    title = f"{count * PROCESSES:,} idle watches"
    yield Row(f"{title}: CPU of all nodes", "% of a core", samples["all"], Target(100 / 3))
    yield Row(f"{title}: CPU of the busiest node", "% of a core", samples["busiest"])
    yield Row.single("No watches: CPU of all nodes", "% of a core", unwatched["all"])
