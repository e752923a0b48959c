"""What the client's setting `follower_reads` saves the busiest node, and what it costs a turn."""

from collections.abc import Iterator
from functools import partial
from statistics import mean
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.recorded_turns import PREPARED_TURNS_MAX, recorded_turns
from scripts.bench.loads.support_agent import TURNS_PER_SUMMARY, support_agents
from scripts.bench.machine import cpu_clock
from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers import start_statehouse
from scripts.bench.workers import Load

ROUNDS: Final = 4
"""An even number, so that each setting goes first equally often."""
CONVERSATIONS: Final = 48
OFF: Final = "Reads on the leader"
SETTINGS: Final = {"Reads on followers": True, OFF: False}


def _cpu_time(run: Run) -> Iterator[Row]:
    """Both settings continue the same conversations on one cluster, by the same number of turns."""
    cluster = start_statehouse(run)
    conversations, turns = (4, 2) if run.quick else (CONVERSATIONS, TURNS_PER_SUMMARY)
    needed_turns = run.rounds * len(SETTINGS) * (1 + turns)
    log("recording a conversation")
    recorded = PREPARED_TURNS_MAX + needed_turns
    # A node verifies a thread when it first reads it, which the followers then do while it fills.
    endpoint = cluster.endpoint() | {"follower_reads": True}
    load = Load(workers.start(run), recorded_turns, endpoint, conversations, recorded)
    log("filling the threads")
    load.call("prepare", needed_turns)
    clocks = [cpu_clock([pid]) for pid in cluster.pids]

    def sample(setting: str) -> dict[str, float]:
        log(setting.lower())
        # A turn that is not measured opens the connections, and warms the readers' caches.
        load.call("take_turns", 1, SETTINGS[setting])
        before_s = [clock() for clock in clocks]
        load.call("take_turns", turns, SETTINGS[setting])
        nodes_ms = [
            (clock() - start_s) * 1000 / (conversations * turns)
            for clock, start_s in zip(clocks, before_s, strict=True)
        ]
        return {"busiest": max(nodes_ms), "all": sum(nodes_ms)}

    samples = run.paired({name: partial(sample, name) for name in SETTINGS}, at_full_load=True)
    title = f"CPU time per turn, {conversations} at once"
    yield Row(f"{title}: busiest node", "ms", samples["busiest"], Target(0.7, OFF))
    yield Row(f"{title}: all three nodes", "ms", samples["all"], Target(1, OFF))
    rates = {name: [1000 / ms for ms in times_ms] for name, times_ms in samples["busiest"].items()}
    yield Row("Calculated limit on three machines", "turns/s", rates, higher_is_better=True)
    load.close()
    cluster.stop()


def _latency(run: Run) -> Iterator[Row]:
    """The real agent, on a cluster for each setting."""
    log("one turn at a time")
    threads = 1 if run.quick else TURNS_PER_SUMMARY
    loads = {}
    for name, follower_reads in SETTINGS.items():
        endpoint = start_statehouse(run).endpoint() | {"follower_reads": follower_reads}
        loads[name] = Load(workers.start(run), support_agents, endpoint, threads)
    workers.call_all(loads.values(), "prepare")

    def sample(setting: str) -> dict[str, float]:
        return {"turn_ms": mean(loads[setting].call_first("one_turn_each"))}

    samples = run.paired({name: partial(sample, name) for name in SETTINGS}, at_full_load=True)
    yield Row("A single turn, without the model's time", "ms", samples["turn_ms"])


def measure(run: Run) -> Iterator[Row]:
    yield from _cpu_time(run)
    yield from _latency(run)
