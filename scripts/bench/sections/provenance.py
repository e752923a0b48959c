"""What recording store reads adds to a LangGraph step that only searches the store.

That is the worst case: a model call would make the overhead invisible.
"""

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any, Final, TypedDict
from unittest.mock import patch
from uuid import uuid4

from langgraph.graph import END, START, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph import store as store_module
from statehouse.integrations.langgraph.provenance import CallingStep

from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import start_statehouse
from scripts.bench.timing import p50_ms

RUNS_PER_SAMPLE: Final = 7
STEPS: Final = 10
ITEMS: Final = 10


class State(TypedDict):
    """The number of steps so far."""

    steps: int


def _graph(saver: StatehouseSaver, store: StatehouseStore) -> Any:
    def step(state: State) -> State:
        store.search(("memory",), limit=ITEMS)
        return {"steps": state["steps"] + 1}

    builder = StateGraph(State).add_node(step).add_edge(START, "step")
    builder.add_conditional_edges("step", lambda state: END if state["steps"] == STEPS else "step")
    return builder.compile(checkpointer=saver, store=store)


def _sample(graph: Any, *, records: bool) -> dict[str, float]:
    def invoke() -> None:
        graph.invoke({"steps": 0}, {"configurable": {"thread_id": uuid4().hex}})

    disabled = patch.object(store_module, "calling_step", lambda _: CallingStep())
    with nullcontext() if records else disabled:
        return {"step_ms": p50_ms(invoke, RUNS_PER_SAMPLE) / STEPS}


def measure(run: Run) -> Iterator[Row]:
    url = start_statehouse(run).url
    saver, store = run.enter(StatehouseSaver(url)), run.enter(StatehouseStore(url))
    for number in range(ITEMS):
        store.put(("memory",), str(number), {"text": "x" * 200})
    sample = partial(_sample, _graph(saver, store))
    samples = run.paired(
        {
            STATEHOUSE: partial(sample, records=True),
            "Without provenance": partial(sample, records=False),
        }
    )
    yield Row(f"Step with a search of {ITEMS} hits: latency", "ms", samples["step_ms"])
