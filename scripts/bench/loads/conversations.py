"""Long LangGraph conversations, with our saver or the official PostgreSQL one."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pydoc_data.topics import topics
from statistics import mean
from typing import Annotated, Any, Final, TypedDict
from uuid import uuid4

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage
from langgraph.channels import DeltaChannel
from langgraph.graph import START, MessagesState, StateGraph, add_messages

from scripts.bench.loads.langgraph import Backend, backend
from scripts.bench.timing import Timer

MESSAGE_BYTES: Final = 1500
LENGTH_TOLERANCE: Final = 0.1
"""A measured turn's number is within this fraction of the length that it is reported under."""
ENGLISH: Final = " ".join(" ".join(topics.values()).split())
"""Python's reference manual. Random text would be unfair to PostgreSQL's compression."""


def _add_batches(messages: list[AnyMessage], batches: Sequence[Any]) -> Any:
    return add_messages(messages, [message for batch in batches for message in batch])


class DeltaState(TypedDict):
    """`MessagesState`, stored as its changes."""

    messages: Annotated[list[AnyMessage], DeltaChannel(_add_batches)]


class Conversation:
    """A turn adds a question and an answer. The model responds at once."""

    def __init__(self, persistence: Backend, *, delta: bool) -> None:
        graph = StateGraph(DeltaState if delta else MessagesState).add_node("answer", self._answer)
        self._graph = graph.add_edge(START, "answer").compile()
        self._persistence = persistence
        self._random = random.Random(0)
        self._warm_graph = self._graph_with_new_saver()
        self._start_thread()

    async def grow(self, length: int) -> None:
        """Run the turns that make the next two count as turns at this length."""
        if self._turns + 3 > length * (1 + LENGTH_TOLERANCE):
            self._start_thread()
        # At least one, so that the warm saver has seen the latest turn.
        while True:
            await self._turn(self._warm_graph)
            if self._turns + 1 >= length * (1 - LENGTH_TOLERANCE):
                return

    async def measure(self, length: int) -> dict[str, float]:
        """Time a turn by the saver that ran the previous turn, and one by a new saver, in ms."""
        await self.grow(length)
        warm_ms = await self._turn(self._warm_graph)
        return {"warm": warm_ms, "cold": await self._turn(self._graph_with_new_saver())}

    async def load_ms(self, saver: Any) -> float:
        """Time one load of the latest checkpoint."""
        with Timer() as timer:
            latest = await saver.aget_tuple(self._config)
        self._check(latest.checkpoint["channel_values"])
        return timer.ms

    def _graph_with_new_saver(self) -> Any:
        return self._graph.copy({"checkpointer": self._persistence.new_saver()})

    def _start_thread(self) -> None:
        self._config, self._turns = {"configurable": {"thread_id": str(uuid4())}}, 0

    async def _turn(self, graph: Any) -> float:
        question = HumanMessage(self._text(), id=str(uuid4()))
        with Timer() as timer:
            state = await graph.ainvoke({"messages": [question]}, self._config)
        self._turns += 1
        self._check(state)
        return timer.ms

    def _check(self, state: dict[str, Any]) -> None:
        if len(state["messages"]) != 2 * self._turns:
            raise RuntimeError(f"{len(state['messages'])} messages after {self._turns} turns")

    async def _answer(self, _state: Any) -> dict[str, Any]:
        return {"messages": [AIMessage(self._text(), id=str(uuid4()))]}

    def _text(self) -> str:
        start = self._random.randrange(len(ENGLISH) - MESSAGE_BYTES)
        return ENGLISH[start : start + MESSAGE_BYTES]


class Conversations:
    """Several conversations of the same length. Results are their means, in milliseconds."""

    def __init__(self, endpoint: dict[str, Any], threads: list[Conversation]) -> None:
        self._endpoint = endpoint
        self._threads = threads

    async def grow(self, length: int) -> None:
        for thread in self._threads:
            await thread.grow(length)

    async def measure(self, length: int) -> dict[str, float]:
        samples = [await thread.measure(length) for thread in self._threads]
        return {saver: mean(sample[saver] for sample in samples) for saver in samples[0]}

    async def load_twice(self) -> dict[str, float]:
        """Load each thread twice, by a new saver each time, on a new connection that is open."""
        async with backend(self._endpoint, pool_size=1) as reader:
            await reader.new_saver().aget_tuple({"configurable": {"thread_id": "none"}})
            return {
                which: mean([await thread.load_ms(reader.new_saver()) for thread in self._threads])
                for which in ("first", "second")
            }


@asynccontextmanager
async def conversations(
    _process: int, endpoint: dict[str, Any], count: int, delta: bool
) -> AsyncIterator[Conversations]:
    async with backend(endpoint) as persistence:
        threads = [Conversation(persistence, delta=delta) for _ in range(count)]
        yield Conversations(endpoint, threads)
