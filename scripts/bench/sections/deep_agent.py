"""A deep agent's long thread, with LangGraph's default and with more frequent snapshots.

It is measured as in the section `age`, which runs it too. A call is cold unless its row says warm:
the worker has not seen the thread, but the server has. The targets that are relative to 0.16.0 need
`--release` with its commit. A node without a pool stands for one whose pool lacks the thread.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from statistics import mean
from typing import Final, TypeVar

from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run, Samples, log
from scripts.bench.sections import age
from scripts.bench.sections.age import System
from scripts.bench.servers import POSTGRESQL

ROUNDS: Final = 5
SETTING: Final = {"LANGGRAPH_DELTA_MAX_SUPERSTEPS_SINCE_SNAPSHOT": "100"}
"""What the LangGraph guide offers if the pool is small. PostgreSQL's application gets it too."""
SNAPSHOT_CYCLE_TURNS: Final = 15
"""With that setting, at seven steps a turn. A load is cheapest right after a snapshot."""
NAMES: Final = {
    "get_state": "`get_state`",
    "history": "ten states of history",
    "filtered_history": "history filtered by `step`",
    "turn": "a turn",
}
"""The name of each row, by the method that it measures."""
BASELINE: Final = f"{STATEHOUSE} 0.16.0"
UNPOOLED: Final = "without the pool"
COLD_TARGETS: Final = {
    "get_state": Target(1.5, POSTGRESQL),
    "filtered_history": Target(12, POSTGRESQL),
    "turn": Target(1.6, POSTGRESQL),
}
UNPOOLED_TARGET: Final = Target(2.4, POSTGRESQL)
WARM_TARGET: Final = Target(1.25, POSTGRESQL)
WARM_NODE_TARGET: Final = Target(1.05, BASELINE)
CHAT_TARGET: Final = Target(1.03, BASELINE)
WARM_TURNS: Final = 3
CHAT_TURNS: Final = 10
CHAT_ROUNDS_FACTOR: Final = 8
"""A chat's turn is so short that it takes this many times the rounds to resolve a few percent."""
TURNS_PER_CALL: Final = 50

Systems = Mapping[str, System]
T = TypeVar("T")


def _grow(systems: Systems, method: str, turns: int) -> None:
    log(f"{turns:,} turns")
    age.call_all(systems, "connect")
    for end in [*range(TURNS_PER_CALL, turns, TURNS_PER_CALL), turns]:
        age.call_all(systems, method, end)
    age.settle(systems)


def _sample_warm(system: System, method: str, count: int) -> dict[str, float]:
    server, load = system
    clock, server_clock = cpu_clock([*server.pids, *load.pids]), cpu_clock(server.pids)
    before_s, server_before_s = clock(), server_clock()
    for _ in range(count):
        load.call(method)
    times_s = {"ms": clock() - before_s, "server": server_clock() - server_before_s}
    return {name: time_s * 1000 / count for name, time_s in times_s.items()}


def _pooled(by_system: Mapping[str, T]) -> dict[str, T]:
    return {name: own for name, own in by_system.items() if name != UNPOOLED}


def _unpooled(samples: Samples) -> Samples:
    """Put the node without a pool in the first column."""
    return _pooled(samples) | {STATEHOUSE: samples[UNPOOLED]}


def _sample_chat(system: System) -> dict[str, float]:
    system.load.call("start_chat")
    return _sample_warm(system, "chat_turn", CHAT_TURNS)


def _sample_after_restart(system: System) -> dict[str, float]:
    system.server.restart()
    age.settle({STATEHOUSE: system})
    return age.sample_cold(system, "get_state", "default")


def _warm_chat(run: Run, systems: Systems) -> Row:
    age.call_all(systems, "connect")
    samplers = {name: partial(_sample_chat, system) for name, system in systems.items()}
    samples: Samples = defaultdict(list)
    for _ in range(1 if run.quick else CHAT_ROUNDS_FACTOR):
        for name, values in run.paired(samplers, at_full_load=True)["ms"].items():
            samples[name] += values
    return Row("A short chat without a deep agent: a warm turn", "ms", dict(samples), CHAT_TARGET)


def _after_restart(run: Run, systems: Systems, turns: int) -> Row:
    nodes = {name: system for name, system in systems.items() if name != POSTGRESQL}
    samplers = {name: partial(_sample_after_restart, system) for name, system in nodes.items()}
    samples = run.paired(samplers, at_full_load=True, rounds_max=3)["ms"]
    return Row(f"{turns:,} turns: the first `get_state` after a node's restart", "ms", samples)


def _cold(
    run: Run, systems: Systems, turns: int, methods: list[str], targets: Mapping[str, Target]
) -> Iterator[Row]:
    for method in methods:
        samples = age.cold_calls(run, systems, method)["ms"]
        title = f"{turns:,} turns: {NAMES[method]}"
        yield Row(title, "ms", _pooled(samples), targets.get(method))
        if method == "get_state" and targets:
            yield Row(f"{title}, {UNPOOLED}", "ms", _unpooled(samples), UNPOOLED_TARGET)


def _warm(run: Run, systems: Systems, turns: int) -> Iterator[Row]:
    age.call_all(systems, "turn")
    samplers = {
        name: partial(_sample_warm, system, "turn", WARM_TURNS) for name, system in systems.items()
    }
    samples, title = run.paired(samplers, at_full_load=True), f"{turns:,} turns: a warm turn"
    yield Row(title, "ms", _pooled(samples["ms"]), WARM_TARGET)
    yield Row(f"{title}, only the server", "ms", _pooled(samples["server"]), WARM_NODE_TARGET)
    yield Row(f"{title}, only the server, {UNPOOLED}", "ms", _unpooled(samples["server"]))


def _by_default(run: Run, systems: Systems) -> Iterator[Row]:
    short, long, longest = (3, 12, 24) if run.quick else (10, 150, 600)
    yield _warm_chat(run, _pooled(systems))
    _grow(systems, "add_turns_without_files", short)
    yield from _cold(run, systems, short, list(NAMES), {})
    _grow(systems, "add_turns_without_files", long)
    after_restart = _after_restart(run, _pooled(systems), long)
    age.call_all(systems, "connect")
    yield from _cold(run, systems, long, list(NAMES), COLD_TARGETS)
    yield from _warm(run, systems, long)
    _grow(systems, "add_turns_without_files", longest)
    yield from _cold(run, systems, longest, list(COLD_TARGETS), COLD_TARGETS)
    yield from _warm(run, systems, longest)
    yield after_restart


def _with_setting(run: Run, systems: Systems) -> Iterator[Row]:
    """Measure each call after every turn of a snapshot cycle, and yield the means."""
    turns, cycle_turns = (24, 2) if run.quick else (150, SNAPSHOT_CYCLE_TURNS)
    _grow(systems, "add_turns", turns)
    methods = ("get_state", "history", "turn")
    times_ms: dict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(cycle_turns):
        age.call_all(systems, "get_state")
        for method in methods:
            for name, system in systems.items():
                times_ms[method, name].append(age.sample_cold(system, method, "default")["ms"])
    for method in methods:
        means = {name: [mean(times_ms[method, name])] for name in systems}
        title = f"{turns:,} turns with the setting, mean of a snapshot cycle: {NAMES[method]}"
        yield Row(title, "ms", means, Target(2, POSTGRESQL))


def measure(run: Run) -> Iterator[Row]:
    releases, postgres = age.find_systems(run)
    no_pool = {UNPOOLED: {"STATEHOUSE_PAGE_POOL_MIB": "0"}}
    with age.started(
        run, {**releases, UNPOOLED: ROOT}, postgres, node_variables=no_pool
    ) as systems:
        yield from _by_default(run, systems)
    with age.started(run, {STATEHOUSE: ROOT}, postgres, variables=SETTING) as systems:
        yield from _with_setting(run, systems)
