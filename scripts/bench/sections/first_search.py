"""A new worker's filters, searches and queries, as CPU time of the worker and of one server.

Each is measured with its rows in the node's pool of pages, on a node that has just started, and on
one without a pool. The targets that are relative to 0.16.0 need `--release` with its commit.
"""

import random
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from scripts.bench.loads.searches import application
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.sections import age
from scripts.bench.sections.age import System
from scripts.bench.servers import POSTGRESQL

ROUNDS: Final = 5
SLOW_ROUNDS: Final = 3
"""For the samples without the rows in the pool."""
LOOP: Final = "Statehouse, reading every claim"
NOT_SLOWER: Final = Target(1.3, f"{STATEHOUSE} 0.16.0")
RECORDS_PER_CALL: Final = 2000
CALLS_BEFORE_REPEAT: Final = 3
"""After the first. A client of 0.16.0 builds its index at its fourth semantic search."""
PAUSE_S: Final = 0.001
"""Lets the server finish a call."""
SIZES: Final = {
    "chunks": (20_000, 500),
    "memories": (1000, 100),
    "items": (10_000, 500),
    "users": (1000, 120),
    "files": (3000, 150),
    "notes": (10_000, 1000),
    "claims": (10_000, 500),
}
"""The number of records in each set of data, and in a quick run."""

Systems = Mapping[str, System]


class Call(NamedTuple):
    """A method of `Application`, and its targets as ratios to PostgreSQL."""

    data: str
    name: str
    method: str
    bound: float
    bound_after_write: float | None = None
    is_repeated: bool = False
    """Whether it also has a row for a worker that repeats it on a node without a pool."""


CALLS: Final = (
    Call("chunks", "a semantic search", "similar_chunks", 0.4, is_repeated=True),
    Call("chunks", "a semantic search with a filter", "similar_chunks_of_a_file", 0.8),
    Call("memories", "a semantic search", "similar_memories", 1.2, is_repeated=True),
    Call("memories", "a rare filter", "rare_memory", 2, 4, is_repeated=True),
    Call("items", "a rare filter", "items_of_a_file", 1.2, 1.8, is_repeated=True),
    Call("users", "a search of all", "newest_of_all_users", 2.5),
    Call("users", "`list_namespaces`", "list_namespaces", 4),
    Call("files", "deepagents' `ls`", "ls", 1.6),
    Call("notes", "a keyword search", "keywords", 4, is_repeated=True),
)
QUERIES: Final = (
    ("a page of `query`", "query", "loop"),
    ("a page of `query` in the past", "query_the_past", "loop_over_the_past"),
)
"""The name of each row, its method, and the method that finds the same without `query`."""


def _size(run: Run, data: str) -> int:
    full, quick = SIZES[data]
    return quick if run.quick else full


def _title(run: Run, call: Call) -> str:
    return f"{_size(run, call.data):,} {call.data}: {call.name}"


def _fill(run: Run, systems: Systems, data: str) -> None:
    size = _size(run, data)
    log(f"{size:,} {data}")
    age.call_all(systems, "connect", data)
    for start in range(0, size, RECORDS_PER_CALL):
        age.call_all(systems, "add", start, min(size, start + RECORDS_PER_CALL))


def _time_ms(system: System, method: str) -> float:
    """The worker times itself, because a message to it costs as much as the shortest calls."""
    clock = cpu_clock(system.server.pids)
    time.sleep(PAUSE_S)
    before_s = clock()
    (worker_s,) = system.load.call("timed", method)
    time.sleep(PAUSE_S)
    return (worker_s + clock() - before_s) * 1000


def _sample(system: System, data: str, method: str, repeat: bool = False) -> dict[str, float]:
    system.load.call("connect", data)
    sample = {"first": _time_ms(system, method)}
    if repeat:
        for _ in range(CALLS_BEFORE_REPEAT):
            system.load.call("timed", method)
        sample["repeated"] = _time_ms(system, method)
    return sample


def _sample_after_write(system: System, call: Call, size: int) -> dict[str, float]:
    number = random.randrange(size)
    system.load.call("connect", call.data)
    system.load.call("add", number, number + 1)
    return _sample(system, call.data, call.method)


def _restart(system: System) -> None:
    """Empty a node's pool. PostgreSQL keeps running, and keeps its buffers."""
    if system.server.endpoint()["system"] == "statehouse":
        system.server.restart()
        system.load.call("connect", "warm_up")
        system.load.call("timed", "warm_up")
        age.settle({STATEHOUSE: system})


def _sample_after_restart(system: System, calls: Iterable[Call]) -> dict[str, float]:
    _restart(system)
    return {call.method: _sample(system, call.data, call.method)["first"] for call in calls}


def _warm(systems: Systems, data: str, method: str) -> None:
    """Let each server answer a call, and finish the checks that a first read starts."""
    age.call_all(systems, "connect", data)
    age.call_all(systems, "timed", method)
    age.settle(systems)
    age.call_all(systems, "connect", data)
    age.call_all(systems, "timed", method)


def _in_the_pool(run: Run, systems: Systems) -> Iterator[Row]:
    for call in CALLS:
        log(title := _title(run, call))
        _warm(systems, call.data, call.method)
        samplers = {
            name: partial(_sample, system, call.data, call.method)
            for name, system in systems.items()
        }
        samples = run.paired(samplers, at_full_load=True)
        yield Row(title, "ms", samples["first"], Target(call.bound, POSTGRESQL))
        if call.bound_after_write:
            samplers = {
                name: partial(_sample_after_write, system, call, _size(run, call.data))
                for name, system in systems.items()
            }
            samples = run.paired(samplers, at_full_load=True)
            target = Target(call.bound_after_write, POSTGRESQL)
            yield Row(f"{title}, after a write", "ms", samples["first"], target)


def _with_an_empty_pool(run: Run, systems: Systems) -> Iterator[Row]:
    log("with an empty pool")
    samples = {}
    # A call fills the pool for the other call of the same data, so that one needs another restart.
    last_of_their_data = list({call.data: call for call in CALLS}.values())
    for calls in (last_of_their_data, [call for call in CALLS if call not in last_of_their_data]):
        samplers = {
            name: partial(_sample_after_restart, system, calls) for name, system in systems.items()
        }
        samples |= run.paired(samplers, at_full_load=True, rounds_max=SLOW_ROUNDS)
    for call in CALLS:
        yield Row(f"{_title(run, call)}, empty pool", "ms", samples[call.method], NOT_SLOWER)


def _without_a_pool(run: Run, systems: Systems) -> Iterator[Row]:
    log("without a pool")
    node = systems[STATEHOUSE].server
    node.variables = {**node.variables, "STATEHOUSE_PAGE_POOL_MIB": "0"}
    _restart(systems[STATEHOUSE])
    for call in CALLS:
        age.call_all(systems, "connect", call.data)
        age.call_all(systems, "timed", call.method)
        samplers = {
            name: partial(_sample, system, call.data, call.method, call.is_repeated)
            for name, system in systems.items()
        }
        samples = run.paired(samplers, at_full_load=True, rounds_max=SLOW_ROUNDS)
        title = f"{_title(run, call)}, no pool"
        yield Row(title, "ms", samples["first"], NOT_SLOWER)
        if call.is_repeated:
            yield Row(f"{title}, repeated", "ms", samples["repeated"])


def _queries(run: Run, system: System) -> Iterator[Row]:
    systems = {STATEHOUSE: system}
    _fill(run, systems, "claims")
    system.load.call("pay_claims")
    title = f"{_size(run, 'claims'):,} claims"

    def sample_after_restart(method: str) -> dict[str, float]:
        _restart(system)
        return _sample(system, "claims", method)

    for name, query, loop in QUERIES:
        _warm(systems, "claims", query)
        _warm(systems, "claims", loop)
        methods = {STATEHOUSE: query, LOOP: loop}
        samplers = {
            column: partial(_sample, system, "claims", method) for column, method in methods.items()
        }
        samples = run.paired(samplers, at_full_load=True)
        yield Row(f"{title}: {name}", "ms", samples["first"], Target(0.1, LOOP))
    name, query, loop = QUERIES[0]
    samplers = {
        STATEHOUSE: partial(sample_after_restart, query),
        LOOP: partial(sample_after_restart, loop),
    }
    samples = run.paired(samplers, at_full_load=True, rounds_max=SLOW_ROUNDS)
    yield Row(f"{title}: {name}, empty pool", "ms", samples["first"], Target(1.3, LOOP))


def measure(run: Run) -> Iterator[Row]:
    releases, postgres = age.find_systems(run)
    with age.started(run, releases, postgres, load=application) as systems:
        for data in dict.fromkeys(call.data for call in CALLS):
            _fill(run, systems, data)
        age.settle(systems)
        yield from _in_the_pool(run, systems)
        yield from _with_an_empty_pool(run, systems)
        yield from _without_a_pool(run, systems)
    with age.started(run, {STATEHOUSE: releases[STATEHOUSE]}, load=application) as systems:
        yield from _queries(run, systems[STATEHOUSE])
