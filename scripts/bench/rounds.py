"""Schedules the rounds of a run. In each round, every system gets the machine to itself.

The order rotates between rounds, so that no system always goes first.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from scripts.bench.client import Job
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import Results
from scripts.bench.servers.interface import Server
from scripts.bench.stats import Sample
from scripts.bench.workloads import Workload

ROOT = Path(__file__).resolve().parents[2]
TURN_TIMEOUT_S = 1800.0


@dataclass(frozen=True, slots=True)
class Plan:
    """The workloads of a run, and how long and how often they are measured."""

    rounds: int
    workloads: tuple[Workload, ...]
    warm_up_s: float
    measure_s: float
    history_events: int


def turns(systems: list[str], rounds: int) -> list[tuple[int, str]]:
    """Return (round, system) pairs in execution order."""
    return [
        (number, system)
        for number in range(rounds)
        for first in [number % len(systems)]
        for system in systems[first:] + systems[:first]
    ]


def run(
    servers: Mapping[str, Server], plan: Plan, results: Results, log: Callable[[str], None]
) -> None:
    """Run all rounds and add their samples to the results."""
    for number, system in turns(list(servers), plan.rounds):
        started_s = time.monotonic()
        samples = _turn(system, servers[system], plan, history_exists=number > 0)
        results.samples.setdefault(system, []).extend(samples)
        elapsed_s = time.monotonic() - started_s
        log(f"round {number + 1} of {plan.rounds}: {system}, {elapsed_s:.0f} s")


def _turn(system: str, server: Server, plan: Plan, *, history_exists: bool) -> list[Sample]:
    try:
        server.start()
        job = Job(
            system=system,
            address=server.address,
            server_pids=server.pids,
            workloads=list(plan.workloads),
            warm_up_s=plan.warm_up_s,
            measure_s=plan.measure_s,
            history_events=plan.history_events,
            history_exists=history_exists,
        )
        return _measure(job)
    finally:
        server.stop()


def _measure(job: Job) -> list[Sample]:
    result = subprocess.run(
        [sys.executable, "-m", "scripts.bench.client"],
        input=json.dumps(asdict(job)),
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=TURN_TIMEOUT_S,
        check=False,
    )
    if result.returncode != 0:
        raise BenchmarkError(f"the client of {job.system} failed:\n{result.stderr}")
    return [Sample.from_dict(json.loads(line)) for line in result.stdout.splitlines()]
