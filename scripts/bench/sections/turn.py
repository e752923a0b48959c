"""The leader's CPU time per LangGraph turn, compared with an older commit and its SDK."""

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import checkout, workers
from scripts.bench.loads.langgraph import agents
from scripts.bench.machine import cpu_s
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run
from scripts.bench.servers import start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.workers import Load

TARGET_BASELINE: Final = "868b382c"
RATE: Final = 20
CONCURRENCY: Final = 64


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default=TARGET_BASELINE, help="turn: git commit to compare with"
    )


def _sample_busy(load: Load, server: Server, turns: int) -> dict[str, float]:
    groups = {"leader_ms": [server.leader_pid()], "servers_ms": server.pids}
    before = {metric: cpu_s(pids) for metric, pids in groups.items()}
    load.call("one_turn_each", CONCURRENCY)
    return {metric: (cpu_s(groups[metric]) - before[metric]) * 1000 / turns for metric in groups}


def measure(run: Run) -> Iterator[Row]:
    baseline = checkout.export(run.options.baseline, run.directory / "baseline")
    paced_samplers, busy_samplers = {}, {}
    for name, source in ((STATEHOUSE, ROOT), (f"commit {run.options.baseline}", baseline)):
        server = start_statehouse(run, source=source)
        count = CONCURRENCY * (1 if run.quick else 3)
        load = Load(workers.start(run, 1, source), agents, server.endpoint(), count)
        load.call("one_turn_each", CONCURRENCY)
        paced_samplers[name] = partial(load.sample, server, run.seconds(3), "at_rate", RATE, 1)
        busy_samplers[name] = partial(_sample_busy, load, server, count)
    target = Target(0.5, f"commit {TARGET_BASELINE}")
    for title, samplers in (
        (f"{RATE} turns/s", paced_samplers),
        (f"{CONCURRENCY} at once", busy_samplers),
    ):
        samples = run.paired(samplers)
        yield Row(f"Leader CPU per LangGraph turn, {title}", "ms", samples["leader_ms"], target)
        yield Row(f"CPU of all nodes per LangGraph turn, {title}", "ms", samples["servers_ms"])
