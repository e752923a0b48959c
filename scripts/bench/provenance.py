"""Benchmarks what recording store reads adds to a LangGraph step.

usage: build/conformance-*/bin/python -m scripts.bench.provenance

Requires the environment created by `scripts/conformance`. Each step does nothing but use the store,
which is the worst case: a model call would make the overhead invisible. Runs with and without
provenance alternate on the same node, so that machine noise affects both.
"""

import statistics
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, Final, NamedTuple, TypedDict
from unittest.mock import patch
from uuid import uuid4

from langgraph.graph import END, START, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph import store as store_module
from statehouse.integrations.langgraph.provenance import CallingStep
from statehouse.testing import LocalCluster

PAIRS: Final = 40
STEPS: Final = 10
ITEMS: Final = 10

WORKLOADS: Final[dict[str, Callable[[StatehouseStore], object]]] = {
    "one get": lambda store: store.get(("memory",), "0"),
    f"a search with {ITEMS} hits": lambda store: store.search(("memory",), limit=ITEMS),
    "a get and a put": lambda store: store.put(("notes",), "0", {"old": bool(_get(store))}),
}


class State(TypedDict):
    """The number of steps so far."""

    steps: int


class Times(NamedTuple):
    """The latency of a step, and the CPU time of the application's process."""

    latency_ms: float
    cpu_ms: float


def _get(store: StatehouseStore) -> object:
    return store.get(("memory",), "0")


def _graph(saver: StatehouseSaver, store: StatehouseStore, work: Callable[..., object]) -> Any:
    def step(state: State) -> State:
        work(store)
        return {"steps": state["steps"] + 1}

    builder = StateGraph(State).add_node(step).add_edge(START, "step")
    builder.add_conditional_edges("step", lambda state: END if state["steps"] == STEPS else "step")
    return builder.compile(checkpointer=saver, store=store)


def _step_ms(graph: Any, *, records: bool) -> Times:
    """Return the mean times of a step in one run."""
    disabled = patch.object(store_module, "calling_step", lambda _: CallingStep())
    with nullcontext() if records else disabled:
        started_s, cpu_s = time.perf_counter(), time.process_time()
        graph.invoke({"steps": 0}, {"configurable": {"thread_id": uuid4().hex}})
        elapsed_s, cpu_s = time.perf_counter() - started_s, time.process_time() - cpu_s
    return Times(elapsed_s * 1000 / STEPS, cpu_s * 1000 / STEPS)


def _pair(graph: Any, number: int) -> tuple[Times, Times]:
    """Return the times with and without provenance. Each goes first in every other pair."""
    order = (True, False) if number % 2 else (False, True)
    times_ms = {records: _step_ms(graph, records=records) for records in order}
    return times_ms[True], times_ms[False]


def _ratio(pairs: list[tuple[float, float]]) -> str:
    """Format the median ratio, with its quartiles."""
    low, median, high = statistics.quantiles([first / second for first, second in pairs])
    return f"{median:.2f}x ({low:.2f} to {high:.2f})"


def main() -> None:
    with (
        LocalCluster(nodes=1) as cluster,
        StatehouseSaver(cluster.endpoints) as saver,
        StatehouseStore(cluster.endpoints) as store,
    ):
        for number in range(ITEMS):
            store.put(("memory",), str(number), {"text": "x" * 200})
        print("| A step with | Latency | To no provenance | Client CPU ratio |\n|---|---|---|---|")
        for name, work in WORKLOADS.items():
            graph = _graph(saver, store, work)
            _pair(graph, 0)  # Warm up.
            pairs = [_pair(graph, number) for number in range(PAIRS)]
            latency_ms = statistics.median(first.latency_ms for first, _ in pairs)
            latency = _ratio([(first.latency_ms, second.latency_ms) for first, second in pairs])
            cpu = _ratio([(first.cpu_ms, second.cpu_ms) for first, second in pairs])
            print(f"| {name} | {latency_ms:.2f} ms | {latency} | {cpu} |")


if __name__ == "__main__":
    main()
