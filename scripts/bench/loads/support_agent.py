"""A support bot as applications write it: `create_agent` with a tool, summaries and memories."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
from scripts.bench.loads.langgraph import MESSAGES_PER_TURN, MODEL_S, Backend, backend
from scripts.bench.timing import Timer

FAQ_ITEMS: Final = 20
MEMORIES_PER_SEARCH: Final = 4
KEPT_MESSAGES: Final = 21
TURNS_PER_SUMMARY: Final = 7
TRIGGER_MESSAGES: Final = KEPT_MESSAGES + TURNS_PER_SUMMARY * MESSAGES_PER_TURN
"""A question reaches this number, so a summary always precedes a turn's first model call."""


def _text(size_bytes: int) -> str:
    start = random.randrange(len(ENGLISH) - size_bytes)
    return ENGLISH[start : start + size_bytes]


class _Model(BaseChatModel):
    """Calls a tool for each question, and then answers. Also writes the summaries."""

    delay_s: float = 0.0
    waited_ms: float = 0.0
    """The time that all calls have waited so far."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> "_Model":
        return self

    def _generate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        call = {"name": "remember", "args": {"fact": _text(100)}, "id": uuid4().hex}
        # The request for a summary has no system prompt.
        is_question = messages[0].type == "system" and messages[-1].type == "human"
        reply = AIMessage("", tool_calls=[call]) if is_question else AIMessage(_text(1000))
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        with Timer() as timer:
            await asyncio.sleep(self.delay_s)
        self.waited_ms += timer.ms
        return self._generate(messages)


def _user() -> str:
    return get_config()["configurable"]["user_id"]


async def remember(fact: str) -> str:
    """Store a fact about the customer."""
    await get_store().aput(("memories", _user()), uuid4().hex, {"text": fact})
    return "Noted."


@dynamic_prompt
async def _with_memories(_request: ModelRequest) -> str:
    store = get_store()
    items = [await store.aget(("profiles",), _user())]
    for namespace in (("faq",), ("memories", _user())):
        items += await store.asearch(namespace, limit=MEMORIES_PER_SEARCH)
    return "\n".join(item.value["text"] for item in items)


class SupportAgents:
    """Each turn has two model calls. Each of those reads a profile and searches two namespaces."""

    def __init__(self, persistence: Backend, count: int) -> None:
        self._model = _Model()
        summaries = SummarizationMiddleware(
            self._model, trigger=("messages", TRIGGER_MESSAGES), keep=("messages", KEPT_MESSAGES)
        )
        self._store = persistence.store
        self._graph = create_agent(
            self._model,
            [remember],
            middleware=[_with_memories, summaries, HumanInTheLoopMiddleware({"refund": True})],
            checkpointer=persistence.saver(),
            store=self._store,
        )
        self._lengths = {f"customer-{number}": 0 for number in range(count)}
        """The number of messages in each customer's thread."""

    async def prepare(self) -> None:
        """Write the FAQ and the profiles, and fill the threads so that they summarize in turn."""
        for number in range(FAQ_ITEMS):
            await self._store.aput(("faq",), str(number), {"text": _text(200)})
        for number, user in enumerate(self._lengths):
            await self._store.aput(("profiles",), user, {"text": _text(200)})
            turns = TRIGGER_MESSAGES // MESSAGES_PER_TURN - number % TURNS_PER_SUMMARY
            for _ in range(turns):
                await self._turn(user)
        self._model.delay_s = MODEL_S

    async def one_turn_each(self) -> list[float]:
        """Run a turn of each thread, one at a time. Returns their times without the model's."""
        return [await self._turn(user) for user in self._lengths]

    async def _turn(self, user: str) -> float:
        config = {"configurable": {"thread_id": f"support-{user}", "user_id": user}}
        waited_ms = self._model.waited_ms
        with Timer() as timer:
            state = await self._graph.ainvoke({"messages": [_text(200)]}, config)
        # The question is there when the middleware counts, and the other messages are not.
        length = self._lengths[user] + 1
        length = 1 + KEPT_MESSAGES if length >= TRIGGER_MESSAGES else length
        self._lengths[user] = length + MESSAGES_PER_TURN - 1
        if (found := len(state["messages"])) != self._lengths[user]:
            raise RuntimeError(f"{user} has {found} messages instead of {self._lengths[user]}")
        return timer.ms - (self._model.waited_ms - waited_ms)


@asynccontextmanager
async def support_agents(
    _process: int, endpoint: dict[str, Any], count: int
) -> AsyncIterator[SupportAgents]:
    async with backend(endpoint) as persistence:
        yield SupportAgents(persistence, count)
