"""What the client's setting `follower_reads` saves the busiest node, and what it costs a turn.

It also measures what that setting saves together with LangGraph's `durability="exit"`.
"""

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
"""One for each combination of the settings, so that each goes first equally often."""
CONVERSATIONS: Final = 48
ON: Final = "Reads on followers"
OFF: Final = "Reads on the leader"
SETTINGS: Final = {ON: True, OFF: False}
BOTH: Final = "Both settings"
EXIT: Final = 'Only durability="exit"'
NEITHER: Final = "Neither"


class _Replay:
    """A cluster, and conversations that repeat a recording of one durability.

    Both settings of `follower_reads` continue the same conversations, by the same number of turns.
    """

    def __init__(self, run: Run, durability: str) -> None:
        self._cluster = start_statehouse(run)
        self.conversations, self._turns = (
            (4, 2) if run.quick else (CONVERSATIONS, TURNS_PER_SUMMARY)
        )
        needed_turns = run.rounds * len(SETTINGS) * (1 + self._turns)
        log(f"recording a conversation with durability={durability}")
        recorded = PREPARED_TURNS_MAX + needed_turns
        # A node verifies a thread when it first reads it, which followers then do while it fills.
        endpoint = self._cluster.endpoint() | {"follower_reads": True}
        arguments = endpoint, self.conversations, recorded, durability
        self._load = Load(workers.start(run), recorded_turns, *arguments)
        log("filling the threads")
        self._load.call("prepare", needed_turns)
        self._durability = durability

    def sample(self, *, follower_reads: bool) -> dict[str, float]:
        """Return the CPU time per turn of the busiest node, and of all nodes."""
        log(f"durability={self._durability}, follower_reads={follower_reads}")
        # A turn that is not measured opens the connections, and warms the readers' caches.
        self._load.call("take_turns", 1, follower_reads)
        clocks = [cpu_clock([pid]) for pid in self._cluster.pids]
        before_s = [clock() for clock in clocks]
        self._load.call("take_turns", self._turns, follower_reads)
        nodes_ms = [
            (clock() - start_s) * 1000 / (self.conversations * self._turns)
            for clock, start_s in zip(clocks, before_s, strict=True)
        ]
        return {"busiest": max(nodes_ms), "all": sum(nodes_ms)}

    def close(self) -> None:
        self._load.close()
        self._cluster.stop()


def _cpu_time(run: Run) -> Iterator[Row]:
    """Each round samples all four combinations of the two settings."""
    default, at_exit = _Replay(run, "async"), _Replay(run, "exit")
    samplers = {
        ON: partial(default.sample, follower_reads=True),
        OFF: partial(default.sample, follower_reads=False),
        BOTH: partial(at_exit.sample, follower_reads=True),
        EXIT: partial(at_exit.sample, follower_reads=False),
    }
    samples = run.paired(samplers, at_full_load=True)
    default.close()
    at_exit.close()

    busiest = {name: samples["busiest"][name] for name in SETTINGS}
    all_nodes = {name: samples["all"][name] for name in SETTINGS}
    title = f"CPU time per turn, {default.conversations} at once"
    yield Row(f"{title}: busiest node", "ms", busiest, Target(0.7, OFF))
    yield Row(f"{title}: all three nodes", "ms", all_nodes, Target(1, OFF))

    combined = {name: samples["busiest"][name] for name in (BOTH, EXIT)} | {NEITHER: busiest[OFF]}
    yield Row(f"{title}, by setting: busiest node", "ms", combined)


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
