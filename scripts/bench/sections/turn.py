"""A LangGraph turn, a put and an idle cluster, compared with an older commit and its SDK."""

import argparse
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import checkout, workers
from scripts.bench.loads.key_value import callers
from scripts.bench.loads.langgraph import agents
from scripts.bench.machine import cpu_s
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run
from scripts.bench.servers import start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.timing import Timer
from scripts.bench.workers import Load

TARGET_BASELINE: Final = "a4d2d0b2"
RATE: Final = 20
CONCURRENCY: Final = 64
ROUNDS: Final = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default=TARGET_BASELINE, help="turn: git commit to compare with"
    )


def _sample_busy(load: Load, server: Server, turns: int) -> dict[str, float]:
    groups = {"leader_ms": [server.leader_pid()], "servers_ms": server.pids}
    before = {metric: cpu_s(pids) for metric, pids in groups.items()}
    load.call("one_turn_each", CONCURRENCY)
    return {metric: (cpu_s(groups[metric]) - before[metric]) * 1000 / turns for metric in groups}


def _sample_idle(server: Server, duration_s: float) -> dict[str, float]:
    before_s = cpu_s(server.pids)
    with Timer() as timer:
        time.sleep(duration_s)
    return {"percent": (cpu_s(server.pids) - before_s) * 100 / timer.seconds}


def _target(bound: float) -> Target:
    return Target(bound, f"commit {TARGET_BASELINE}")


def measure(run: Run) -> Iterator[Row]:
    baseline = checkout.export(run.options.baseline, run.directory / "baseline")
    samplers = defaultdict(dict)
    for name, source in ((STATEHOUSE, ROOT), (f"commit {run.options.baseline}", baseline)):
        server, process = start_statehouse(run, source=source), workers.start(run, 1, source)
        count = CONCURRENCY * (1 if run.quick else 3)
        turns = Load(process, agents, server.endpoint(), count)
        turns.call("one_turn_each", CONCURRENCY)
        puts = Load(process, callers, server.endpoint(), 1, 1)
        samplers["idle"][name] = partial(_sample_idle, server, run.seconds(2))
        samplers["put"][name] = partial(puts.sample, server, run.seconds(0.6), "repeat", "commit")
        samplers["paced"][name] = partial(turns.sample, server, run.seconds(3), "at_rate", RATE, 1)
        samplers["busy"][name] = partial(_sample_busy, turns, server, count)

    idle = run.paired(samplers["idle"])["percent"]
    yield Row("CPU of three idle nodes", "% of a core", idle, _target(0.6))
    put = run.paired(samplers["put"], at_full_load=True)["p50_ms"]
    yield Row("Put by one caller: latency, p50", "ms", put, _target(1))
    title, paced = f"LangGraph turn, {RATE} turns/s", run.paired(samplers["paced"])
    yield Row(f"{title}: latency, p50", "ms", paced["p50_ms"], _target(1.2))
    yield Row(f"Leader CPU per {title}", "ms", paced["leader_ms"])
    yield Row(f"CPU of all nodes per {title}", "ms", paced["servers_ms"], _target(0.85))
    title = f"LangGraph turn, {CONCURRENCY} at once"
    busy = run.paired(samplers["busy"], at_full_load=True)
    yield Row(f"Leader CPU per {title}", "ms", busy["leader_ms"])
    yield Row(f"CPU of all nodes per {title}", "ms", busy["servers_ms"])
