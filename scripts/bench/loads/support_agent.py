"""A support bot as applications write it: `create_agent` with a tool, summaries and memories."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final
from uuid import uuid4

from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelRequest,
    SummarizationMiddleware,
    dynamic_prompt,
)
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.config import get_config, get_store

from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.loads.generators import Window, closed_loop
from scripts.bench.loads.langgraph import MESSAGES_PER_TURN, MODEL_S, Backend, backend
from scripts.bench.timing import Timer

FAQ_ITEMS: Final = 20
MEMORIES_PER_SEARCH: Final = 4
KEPT_MESSAGES: Final = 21
TURNS_PER_SUMMARY: Final = 7
TRIGGER_MESSAGES: Final = KEPT_MESSAGES + TURNS_PER_SUMMARY * MESSAGES_PER_TURN
"""A question reaches this number, so a summary always precedes a turn's first model call."""


def text(size_bytes: int) -> str:
    start = random.randrange(len(ENGLISH) - size_bytes)
    return ENGLISH[start : start + size_bytes]


def customer(number: int) -> str:
    return f"customer-{number}"


class _Model(BaseChatModel):
    """Calls a tool for each question, and then answers. Also writes the summaries."""

    delay_s: float = MODEL_S
    waited_ms: float = 0.0
    """The time that all calls have waited so far."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> "_Model":
        return self

    def _generate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        call = {"name": "remember", "args": {"fact": text(100)}, "id": uuid4().hex}
        # The request for a summary has no system prompt.
        is_question = messages[0].type == "system" and messages[-1].type == "human"
        reply = AIMessage("", tool_calls=[call]) if is_question else AIMessage(text(1000))
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        await self.wait()
        return self._generate(messages)

    async def wait(self) -> None:
        with Timer() as timer:
            await asyncio.sleep(self.delay_s)
        self.waited_ms += timer.ms


def _config(user: str) -> dict[str, Any]:
    return {"configurable": {"thread_id": f"support-{user}", "user_id": user}}


def _user() -> str:
    return get_config()["configurable"]["user_id"]


async def remember(fact: str) -> str:
    """Store a fact about the customer."""
    await get_store().aput(("memories", _user()), uuid4().hex, {"text": fact})
    return "Noted."


class SupportAgents:
    """Each turn has two model calls. Each of those reads a profile and searches two namespaces."""

    def __init__(self, persistence: Backend, count: int, first: int = 0) -> None:
        """Serves `count` customers, numbered from `first`."""
        self.model = _Model()
        summaries = SummarizationMiddleware(
            self.model, trigger=("messages", TRIGGER_MESSAGES), keep=("messages", KEPT_MESSAGES)
        )
        self._store = persistence.store
        memories = dynamic_prompt(self._with_memories)
        graph = create_agent(
            self.model,
            [remember],
            middleware=[memories, summaries, HumanInTheLoopMiddleware({"refund": True})],
            store=self._store,
        )
        self.lengths = {customer(number): 0 for number in range(first, first + count)}
        """The number of messages in each customer's thread."""
        self._graphs = {
            user: graph.copy({"checkpointer": persistence.saver()}) for user in self.lengths
        }
        self.searches_ms: list[float] = []
        """The time of each search of a customer's memories."""

    async def _with_memories(self, _request: ModelRequest) -> str:
        store = get_store()
        items = [await store.aget(("profiles",), _user())]
        items += await store.asearch(("faq",), limit=MEMORIES_PER_SEARCH)
        with Timer() as timer:
            items += await store.asearch(("memories", _user()), limit=MEMORIES_PER_SEARCH)
        self.searches_ms.append(timer.ms)
        return "\n".join(item.value["text"] for item in items)

    async def write_faq(self) -> None:
        for number in range(FAQ_ITEMS):
            await self._store.aput(("faq",), str(number), {"text": text(200)})

    async def write_profiles(self) -> None:
        for user in self.lengths:
            await self._store.aput(("profiles",), user, {"text": text(200)})

    async def prepare(self) -> None:
        """Write the FAQ and the profiles, and fill the threads so that they summarize in turn."""
        await self.write_faq()
        await self.write_profiles()
        self.model.delay_s = 0.0
        for number, user in enumerate(self.lengths):
            turns = TRIGGER_MESSAGES // MESSAGES_PER_TURN - number % TURNS_PER_SUMMARY
            for _ in range(turns):
                await self.turn(user)
        self.model.delay_s = MODEL_S

    async def read_lengths(self) -> None:
        """Continue the threads that another process has prepared."""
        for user, graph in self._graphs.items():
            state = await graph.aget_state(_config(user))
            self.lengths[user] = len(state.values["messages"])

    async def one_turn_each(self, durability: str = "async") -> list[float]:
        """Run a turn of each thread, one at a time. Returns their times without the model's."""
        return [await self.turn(user, durability) for user in self.lengths]

    async def saturate(self, window: Window, durability: str) -> list[float]:
        """Run all threads without a pause. Returns the turns' whole times, in seconds."""
        turns = (partial(self.turn, user, durability) for user in self.lengths)
        return await closed_loop(turns, window)

    async def turn(self, user: str, durability: str = "async") -> float:
        """Run a turn. If no other one runs meanwhile, returns its time without the model's."""
        waited_ms = self.model.waited_ms
        with Timer() as timer:
            state = await self._graphs[user].ainvoke(
                {"messages": [text(200)]}, _config(user), durability=durability
            )
        # The question is there when the middleware counts, and the other messages are not.
        length = self.lengths[user] + 1
        length = 1 + KEPT_MESSAGES if length >= TRIGGER_MESSAGES else length
        self.lengths[user] = length + MESSAGES_PER_TURN - 1
        if (found := len(state["messages"])) != self.lengths[user]:
            raise RuntimeError(f"{user} has {found} messages instead of {self.lengths[user]}")
        return timer.ms - (self.model.waited_ms - waited_ms)


@asynccontextmanager
async def support_agents(
    process: int, endpoint: dict[str, Any], count: int
) -> AsyncIterator[SupportAgents]:
    async with backend(endpoint) as persistence:
        yield SupportAgents(persistence, count, first=process * count)
