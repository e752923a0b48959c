"""One long LangGraph conversation, with our saver or the official PostgreSQL one."""

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pydoc_data.topics import topics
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
        if self._turns + 2 > length * (1 + LENGTH_TOLERANCE):
            self._start_thread()
        # At least one, so that the warm saver has seen the latest turn.
        while True:
            await self._turn(self._warm_graph)
            if self._turns + 1 >= length * (1 - LENGTH_TOLERANCE):
                return

    async def measure(self, length: int, pairs: int) -> dict[str, list[float]]:
        """Time turns by the saver that ran the previous turn, and by one that is new."""
        latencies_ms: dict[str, list[float]] = {"warm": [], "cold": []}
        for _ in range(pairs):
            await self.grow(length)
            latencies_ms["warm"].append(await self._turn(self._warm_graph))
            latencies_ms["cold"].append(await self._turn(self._graph_with_new_saver()))
        return latencies_ms

    def _graph_with_new_saver(self) -> Any:
        return self._graph.copy({"checkpointer": self._persistence.new_saver()})

    def _start_thread(self) -> None:
        self._config, self._turns = {"configurable": {"thread_id": str(uuid4())}}, 0

    async def _turn(self, graph: Any) -> float:
        question = HumanMessage(self._text(), id=str(uuid4()))
        with Timer() as timer:
            state = await graph.ainvoke({"messages": [question]}, self._config)
        self._turns += 1
        if len(state["messages"]) != 2 * self._turns:
            raise RuntimeError(f"{len(state['messages'])} messages after {self._turns} turns")
        return timer.ms

    async def _answer(self, _state: Any) -> dict[str, Any]:
        return {"messages": [AIMessage(self._text(), id=str(uuid4()))]}

    def _text(self) -> str:
        start = self._random.randrange(len(ENGLISH) - MESSAGE_BYTES)
        return ENGLISH[start : start + MESSAGE_BYTES]


@asynccontextmanager
async def conversation(
    _process: int, endpoint: dict[str, Any], delta: bool
) -> AsyncIterator[Conversation]:
    async with backend(endpoint) as persistence:
        yield Conversation(persistence, delta=delta)
