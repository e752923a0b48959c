"""The leader's CPU time for a store search without a query, as a customer's memories grow."""

from collections.abc import Iterator
from functools import partial
from typing import Final
from uuid import uuid4

from langgraph.store.base import PutOp
from statehouse.integrations.langgraph import StatehouseStore

from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import start_statehouse
from scripts.bench.servers.base import Server

ROUNDS: Final = 6
LIMIT: Final = 4
AMONG_FEW: Final = "Statehouse among 10"
MEMORIES: Final = {STATEHOUSE: 1000, AMONG_FEW: 10}
"""Each column is a customer."""
LATER_COMMITS: Final = 2000
SEARCHES: Final = 200
"""Enough for a clock that ticks every 10 ms."""


def _memory(customer: str) -> PutOp:
    return PutOp(("memories", customer), uuid4().hex, {"text": "x" * 100})


def _sample(store: StatehouseStore, server: Server, customer: str) -> dict[str, float]:
    clock = cpu_clock([server.leader_pid()])
    before_s = clock()
    for _ in range(SEARCHES):
        if (found := len(store.search(("memories", customer), limit=LIMIT))) != LIMIT:
            raise RuntimeError(f"the search returned {found} memories instead of {LIMIT}")
    return {"leader_ms": (clock() - before_s) * 1000 / SEARCHES}


def measure(run: Run) -> Iterator[Row]:
    cluster = start_statehouse(run)
    store = run.enter(StatehouseStore(cluster.url))
    for customer, count in MEMORIES.items():
        for _ in range(count):
            store.batch([_memory(customer)])
    for number in range(LATER_COMMITS):
        store.batch([_memory(f"other-{number}")])
    store.search(("memories", AMONG_FEW))  # The first search after a start verifies the store.
    samplers = {customer: partial(_sample, store, cluster, customer) for customer in MEMORIES}
    samples = run.paired(samplers, at_full_load=True)["leader_ms"]
    title = f"Newest {LIMIT} of a customer's 1,000 memories: leader CPU"
    yield Row(title, "ms", samples, Target(2, AMONG_FEW))
