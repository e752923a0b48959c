"""A new worker's filters, searches and queries, as CPU time of the worker and of one server.

Each is measured with its rows in the node's pool of pages, on a node that has just started, and on
one without a pool. Those of large agents are also measured once a new node has filled its pool in
the background. The targets that are relative to 0.16.0 need `--release` with its commit.
"""

import random
import time
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from statehouse_server.storage.integrity.large_agents import SMALL_AGENT_WRITES_MAX

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.searches import application
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import HEADLINE_ROUNDS, Run, log
from scripts.bench.sections import age
from scripts.bench.sections.age import System
from scripts.bench.servers import POSTGRESQL

ROUNDS: Final = HEADLINE_ROUNDS
"""Only for the first of `CALLS`, in the pool."""
POOLED_ROUNDS: Final = 5
SLOW_ROUNDS: Final = 3
"""For the samples without the rows in the pool."""
LOOP: Final = "Statehouse, reading every claim"
NOT_SLOWER: Final = Target(1.3, f"{STATEHOUSE} 0.16.0")
RECORDS_PER_CALL: Final = 2000
CALLS_BEFORE_REPEAT: Final = 3
"""After the first. A client of 0.16.0 builds its index at its fourth semantic search."""
PAUSE_S: Final = 0.001
"""Lets the server finish a call."""
VERIFIED: Final = "Large agent verified"
FILLED: Final = "Page pool filled"
"""A node logs the first for each large agent, and then this."""
FILL_TIMEOUT_S: Final = 300
SIZES: Final = {
    "chunks": (20_000, 500),
    "memories": (1000, 100),
    "items": (10_000, 500),
    "users": (1000, 120),
    "files": (3000, 150),
    "notes": (10_000, 5100),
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
    writes: int = 1
    """How many records are replaced before the call that `bound_after_write` is for."""


CALLS: Final = (
    Call("chunks", "a semantic search", "similar_chunks", 0.4, is_repeated=True),
    Call("chunks", "a semantic search with a filter", "similar_chunks_of_a_file", 0.8),
    Call("memories", "a semantic search", "similar_memories", 1.2, is_repeated=True),
    Call("memories", "a rare filter", "rare_memory", 2, 4, is_repeated=True),
    Call("items", "a rare filter", "items_of_a_file", 1.2, 1.8, is_repeated=True),
    Call("users", "a search of all", "newest_of_all_users", 2.5),
    Call("users", "`list_namespaces`", "list_namespaces", 4),
    Call("files", "deepagents' `ls`", "ls", 1.6),
    Call("notes", "a keyword search", "keywords", 4, 12, is_repeated=True, writes=10),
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
    system.load.call("connect", call.data)
    for number in random.sample(range(size), call.writes):
        system.load.call("add", number, number + 1)
    return _sample(system, call.data, call.method)


def _is_node(system: System) -> bool:
    return system.server.endpoint()["system"] == "statehouse"


def _restart(node: System) -> None:
    """Empty a node's pool, and let it load its code for searches."""
    node.server.restart()
    node.load.call("connect", "warm_up")
    node.load.call("timed", "warm_up")


def _restart_and_wait_for_the_fill(node: System) -> None:
    fills = node.server.count_in_logs(FILLED)
    _restart(node)
    node.server.wait_for_log(FILLED, fills + 1, FILL_TIMEOUT_S)
    age.settle({STATEHOUSE: node})


def _sample_after_the_fill(system: System, calls: Iterable[Call]) -> dict[str, float]:
    if _is_node(system):
        _restart_and_wait_for_the_fill(system)
    return {call.method: _sample(system, call.data, call.method)["first"] for call in calls}


def _sample_after_restart(system: System, data: str, method: str) -> dict[str, float]:
    """Call a new node before it can fill its pool. PostgreSQL keeps running, with its buffers."""
    if not _is_node(system):
        return _sample(system, data, method)
    verified = system.server.count_in_logs(VERIFIED)
    _restart(system)
    system.load.call("connect", data)
    if system.server.count_in_logs(VERIFIED) > verified:
        raise BenchmarkError("the node may have begun to fill its pool; use an idle machine")
    return {"first": _time_ms(system, method)}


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
        rounds_max = None if call == CALLS[0] else POOLED_ROUNDS
        samples = run.paired(samplers, at_full_load=True, rounds_max=rounds_max)
        yield Row(title, "ms", samples["first"], Target(call.bound, POSTGRESQL))
        if call.bound_after_write:
            samplers = {
                name: partial(_sample_after_write, system, call, _size(run, call.data))
                for name, system in systems.items()
            }
            samples = run.paired(samplers, at_full_load=True, rounds_max=POOLED_ROUNDS)
            target = Target(call.bound_after_write, POSTGRESQL)
            writes = "a write" if call.writes == 1 else f"{call.writes} writes"
            yield Row(f"{title}, after {writes}", "ms", samples["first"], target)


def _after_the_fill(run: Run, systems: Systems) -> Iterator[Row]:
    """The first calls that a follower gets when it becomes the leader."""
    log("after the fill in the background")
    # The fill leaves out small agents, and earlier releases have none.
    calls = [call for call in CALLS if _size(run, call.data) > SMALL_AGENT_WRITES_MAX]
    columns = [name for name in (STATEHOUSE, POSTGRESQL) if name in systems]
    # A call warms the pool for the other call of the same data, so that one needs another restart.
    last_of_their_data = list({call.data: call for call in calls}.values())
    others = [call for call in calls if call not in last_of_their_data]
    samples = {}
    for group in filter(None, (last_of_their_data, others)):
        samplers = {name: partial(_sample_after_the_fill, systems[name], group) for name in columns}
        samples |= run.paired(samplers, at_full_load=True, rounds_max=SLOW_ROUNDS)
    for call in calls:
        yield Row(f"{_title(run, call)}, after the fill", "ms", samples[call.method])


def _with_an_empty_pool(run: Run, systems: Systems) -> Iterator[Row]:
    log("with an empty pool")
    for call in CALLS:
        samplers = {
            name: partial(_sample_after_restart, system, call.data, call.method)
            for name, system in systems.items()
        }
        samples = run.paired(samplers, at_full_load=True, rounds_max=SLOW_ROUNDS)
        yield Row(f"{_title(run, call)}, empty pool", "ms", samples["first"], NOT_SLOWER)


def _without_a_pool(run: Run, systems: Systems) -> Iterator[Row]:
    log("without a pool")
    node = systems[STATEHOUSE].server
    node.variables = {**node.variables, "STATEHOUSE_PAGE_POOL_MIB": "0"}
    _restart_and_wait_for_the_fill(systems[STATEHOUSE])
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
    for name, query, loop in QUERIES:
        _warm(systems, "claims", query)
        _warm(systems, "claims", loop)
        methods = {STATEHOUSE: query, LOOP: loop}
        samplers = {
            column: partial(_sample, system, "claims", method) for column, method in methods.items()
        }
        samples = run.paired(samplers, at_full_load=True, rounds_max=POOLED_ROUNDS)
        yield Row(f"{title}: {name}", "ms", samples["first"], Target(0.1, LOOP))
    name, query, loop = QUERIES[0]
    samplers = {
        STATEHOUSE: partial(_sample_after_restart, system, "claims", query),
        LOOP: partial(_sample_after_restart, system, "claims", loop),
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
        age.settle(systems)  # Or PostgreSQL would still pay for those writes.
        yield from _after_the_fill(run, systems)
        yield from _with_an_empty_pool(run, systems)
        yield from _without_a_pool(run, systems)
    with age.started(run, {STATEHOUSE: releases[STATEHOUSE]}, load=application) as systems:
        yield from _queries(run, systems[STATEHOUSE])
