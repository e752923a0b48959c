"""Random graphs whose nodes ask questions, fail or hang when a run's script says so."""

import asyncio
import operator
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import chain
from typing import Annotated, TypedDict

from langchain_core.messages import BaseMessage, HumanMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, StateGraph
from langgraph.graph.message import add_messages
from langgraph.types import Interrupt, interrupt

try:
    from langgraph.channels.transcript import TranscriptChannel
except ImportError:  # An older LangGraph.
    TranscriptChannel = None

KINDS = ["list", "list", "delta", "snapshots", "transcript", "functional"]
STAGES = ["step", "ask", "ask twice", "parallel", "subgraph", "subgraph with memory"]
QUESTIONS = {"step": 0, "ask twice": 2}
"""How many a stage asks, if that is not one."""


class NodeError(Exception):
    """The planned failure of a node."""


@dataclass
class Script:
    """What the nodes of one run do, and what they have done."""

    marker: str
    """Is in everything that the run produces."""
    ending: str | None
    """How it stops before its end: "fail" or "cancel"."""
    ends_at: str
    """The node at which it does so. Counting nodes instead would depend on a saver's speed."""
    settle: Callable[[], Awaitable[None]]
    """Waits until the rest of the run has nothing more to store."""
    effects: list[tuple[str, str]] = field(default_factory=list)
    is_hanging: asyncio.Event = field(default_factory=asyncio.Event)


SCRIPT: ContextVar[Script] = ContextVar("script")


def plain(value):
    """Return a value without the ids that differ between two savers."""
    match value:
        case dict():
            return {key: plain(part) for key, part in value.items()}
        case list() | tuple():
            return [plain(part) for part in value]
        case BaseMessage():
            return value.content
        case Interrupt():
            return value.value
    return value


async def work(name, log, questions):
    """Ask, perhaps fail or hang, and then have a side effect."""
    script = SCRIPT.get()
    answers = [interrupt(f"{name}?{number} {script.marker}") for number in range(questions)]
    if name == script.ends_at:
        await script.settle()
        if script.ending == "fail":
            raise NodeError(script.marker)
        script.is_hanging.set()
        await asyncio.Event().wait()
    script.effects.append((name, repr((answers, plain(log)))))
    return f"{name}{answers} {script.marker}"


class RandomGraph:
    """A graph of up to three stages, each of which appends to the channel `log`."""

    def __init__(self, rng):
        self.kind = rng.choice(KINDS)
        if self.kind == "transcript" and TranscriptChannel is None:
            self.kind = "list"
        self.stages = rng.choices(STAGES, k=rng.randint(1, 3))
        self.is_functional = self.kind == "functional"
        self.compiled = self._entrypoint() if self.is_functional else self._state_graph(rng)

    def __str__(self):
        return f"{self.kind} graph of {self.stages}"

    def update(self, text):
        """Return the input or the update that appends a text."""
        return {"log": [HumanMessage(text, id=text) if self.kind == "transcript" else text]}

    def _entrypoint(self):
        job = task(work)

        @entrypoint(checkpointer=InMemorySaver())
        async def flow(given, *, previous=None):
            log = [*(previous or ()), *given["log"]]
            for number, stage in enumerate(self.stages):
                if stage == "parallel":
                    jobs = [job(f"n{number}a", log, 0), job(f"n{number}b", log, 1)]
                    # If the first one stops the run, asyncio would report the other's interrupt.
                    jobs[1].add_done_callback(lambda done: done.cancelled() or done.exception())
                else:
                    # One kind of stage asks in the entrypoint itself.
                    call = work if stage == "subgraph with memory" else job
                    jobs = [call(f"n{number}", log, QUESTIONS.get(stage, 1))]
                log = log + [await each for each in jobs]
            return log

        return flow

    def _state_graph(self, rng):
        graph = StateGraph(self._state()).add_node("first", self._node("first", 0))
        graph.add_edge(START, "first")
        previous = ["first"]
        for number, stage in enumerate(self.stages):
            nodes = self._nodes_of(stage, f"n{number}", rng)
            for name, node in nodes.items():
                graph.add_node(name, node)
                graph.add_edge(previous if len(previous) > 1 else previous[0], name)
            previous = list(nodes)
        return graph.compile()

    def _nodes_of(self, stage, name, rng):
        if stage == "parallel":
            branches = {f"{name}a": 0, f"{name}b": 1, f"{name}c": 1}
            return {each: self._node(each, questions) for each, questions in branches.items()}
        if stage.startswith("subgraph"):
            questions = rng.choice([(0, 1), (1, 1), (2, 0), (0,)])
            return {name: self._subgraph(name, questions, has_memory=stage != "subgraph")}
        return {name: self._node(name, QUESTIONS.get(stage, 1))}

    def _node(self, name, questions):
        async def node(state):
            return self.update(await work(name, state["log"], questions))

        return node

    def _subgraph(self, name, questions, *, has_memory):
        steps = [(f"{name}{n}", self._node(f"{name}{n}", q)) for n, q in enumerate(questions)]
        builder = StateGraph(self._state()).add_sequence(steps).add_edge(START, steps[0][0])
        subgraph = builder.compile(checkpointer=has_memory or None)

        async def node(state):
            result = await subgraph.ainvoke({"log": state["log"][-1:]})
            return {"log": result["log"][-1:]}

        return node

    def _state(self):
        if self.kind == "list":
            channel = operator.add
        elif self.kind == "transcript":
            channel = TranscriptChannel(add_messages)
        else:
            channel = DeltaChannel(_extend, snapshot_frequency=50 if self.kind == "delta" else 3)

        class State(TypedDict):
            log: Annotated[list, channel]

        return State


def _extend(log, writes):
    return [*(log or ()), *chain.from_iterable(writes)]
