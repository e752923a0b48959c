"""How many turns of a support agent a cluster serves, and which process is the limit."""

import os
import time
from collections.abc import Iterator
from functools import partial
from itertools import chain
from statistics import mean, median
from typing import Any, Final

import psutil

from scripts.bench import workers
from scripts.bench.loads.generators import Window
from scripts.bench.loads.langgraph import MODEL_S
from scripts.bench.loads.recorded_turns import recorded_turns
from scripts.bench.loads.support_agent import TURNS_PER_SUMMARY, support_agents
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import DEFAULT_ROUNDS, HEADLINE_ROUNDS, Run, Samples, log
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.timing import percentile
from scripts.bench.workers import Load

ROUNDS: Final = HEADLINE_ROUNDS
"""Only for the whole application's rate with the default durability."""
SAMPLE_S: Final = 4.0
CONVERSATIONS: Final = 96
RECORDED_TURNS: Final = 64
TURNS_PER_SAMPLE_MAX: Final = 24
"""For each conversation."""
LOADS: Final = (0.25, 0.5, 0.75, 0.9)
"""The rates at which latency is measured, as fractions of the saturated one."""
DURABILITIES: Final = {"async": "", "exit": ', durability="exit"'}
"""LangGraph's modes, and how a row's name mentions each. The first is its default."""
CPU_USE: Final = {
    "leader": "leader or primary",
    "replicas": "both other replicas",
    "client": "busiest client process",
    "machine": "machine, of all its cores",
}


def _sample(
    load: Load, server: Server, duration_s: float, method: str, *arguments: Any
) -> dict[str, float]:
    """Like `Load.sample`, but with the percentage of a core that each process uses."""
    leader_pid = server.leader_pid()
    leader, replicas = cpu_clock([leader_pid]), cpu_clock(set(server.pids) - {leader_pid})
    clocks = [leader, replicas, *(cpu_clock([pid]) for pid in load.pids)]
    window = Window.after_warm_up(duration_s)
    load.begin(method, window, *arguments)
    time.sleep(max(0, window.start_s - time.monotonic()))
    before_s = [clock() for clock in clocks]
    machine_percent = psutil.cpu_percent(duration_s)
    leader_percent, replicas_percent, *clients_percent = (
        (clock() - start_s) * 100 / duration_s
        for clock, start_s in zip(clocks, before_s, strict=True)
    )
    latencies_s = list(chain.from_iterable(load.results()))
    return {
        "mean_s": mean(latencies_s),
        "p50_ms": (percentile(latencies_s, 0.5) - 2 * MODEL_S) * 1000,
        "p95_ms": (percentile(latencies_s, 0.95) - 2 * MODEL_S) * 1000,
        "leader": leader_percent,
        "replicas": replicas_percent,
        "client": max(clients_percent),
        "machine": machine_percent,
    }


def _throughput(saturated: dict[str, Samples], conversations: int) -> Samples:
    """Return turns per second, by Little's law.

    Conversations that start together end their turns in waves, so a count would depend on where a
    short sample ends.
    """
    return {
        system: [conversations / mean_s for mean_s in means_s]
        for system, means_s in saturated["mean_s"].items()
    }


def _cpu_rows(title: str, samples: dict[str, Samples], system: str) -> Iterator[Row]:
    for metric, process in CPU_USE.items():
        yield Row(f"{title}: {process}", "%", {"CPU use": samples[metric][system]})


def _recorded(run: Run) -> Iterator[Row]:
    """The leader's capacity, under a load that costs little to generate."""
    cluster = start_statehouse(run)
    log("recording a conversation")
    conversations, turns, reserve = (
        (4, 24, 10) if run.quick else (CONVERSATIONS, RECORDED_TURNS, TURNS_PER_SAMPLE_MAX)
    )
    load = Load(workers.start(run), recorded_turns, cluster.endpoint(), conversations, turns)

    def measure_with(*arguments: Any) -> dict[str, Samples]:
        def sample() -> dict[str, float]:
            load.call("prepare", reserve)
            return _sample(load, cluster, run.seconds(SAMPLE_S), *arguments)

        return run.paired({STATEHOUSE: sample}, at_full_load=True, rounds_max=DEFAULT_ROUNDS)

    log("saturating the cluster")
    saturated = measure_with("saturate")
    throughput = _throughput(saturated, conversations)
    capacity = median(throughput[STATEHOUSE])
    for rate in sorted({max(1, round(capacity * fraction)) for fraction in LOADS}):
        log(f"{rate} turns/s")
        samples, title = measure_with("at_rate", rate), f"Recorded turns, {rate} turns/s"
        yield Row(f"{title}: latency, p50", "ms", samples["p50_ms"])
        yield Row(f"{title}: latency, p95", "ms", samples["p95_ms"])
        yield Row(f"{title}: leader CPU", "%", samples["leader"])
    title = "Recorded turns, saturated"
    yield Row(f"{title}: latency, p50", "ms", saturated["p50_ms"])
    yield Row(f"{title}: throughput", "turns/s", throughput, higher_is_better=True)
    yield from _cpu_rows(title, saturated, STATEHOUSE)
    load.close()
    cluster.stop()


def _sample_alone(load: Load, durability: str) -> dict[str, float]:
    latencies_ms = load.call_first("one_turn_each", durability)
    return {"turn_ms": mean(latencies_ms)}


def _application(run: Run) -> Iterator[Row]:
    """The real agent, in one process per core."""
    servers = {STATEHOUSE: start_statehouse(run)} | start_peers(run, ("postgresql-quorum",))
    processes, threads = (1, 2) if run.quick else (os.cpu_count() or 1, TURNS_PER_SUMMARY)
    loads = {
        name: Load(workers.start(run, processes), support_agents, server.endpoint(), threads)
        for name, server in servers.items()
    }
    log("filling the threads")
    workers.call_all(loads.values(), "prepare")
    cpu_rows: list[Row] = []
    for durability, mention in DURABILITIES.items():
        log(f"the whole application{mention}")
        title = f"Whole application{mention}"
        samplers = {name: partial(_sample_alone, loads[name], durability) for name in servers}
        alone = run.paired(samplers, at_full_load=True, rounds_max=DEFAULT_ROUNDS)
        yield Row(f"{title}: a turn, one at a time", "ms", alone["turn_ms"])
        arguments = run.seconds(SAMPLE_S), "saturate", durability
        samplers = {
            name: partial(_sample, loads[name], servers[name], *arguments) for name in loads
        }
        rounds_max = None if durability == "async" else DEFAULT_ROUNDS
        saturated = run.paired(samplers, at_full_load=True, rounds_max=rounds_max)
        throughput = _throughput(saturated, processes * threads)
        yield Row(f"{title}: saturated", "turns/s", throughput, higher_is_better=True)
        for name in servers:
            cpu_rows += _cpu_rows(f"{title}, on {name}", saturated, name)
    yield from cpu_rows


def measure(run: Run) -> Iterator[Row]:
    yield from _recorded(run)
    yield from _application(run)
