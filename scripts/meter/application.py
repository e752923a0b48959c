"""The application whose turns are counted. Its argument is the cluster's URL.

It has the shape of the benchmarks' support agent, but is kept apart from it: any change here makes
the counts of earlier commits incomparable.
"""

import asyncio
import os
import random
import sys
import uuid
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, Final

from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelRequest,
    SummarizationMiddleware,
    dynamic_prompt,
)
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.config import get_config, get_store
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.meter.plain_calls import run_plain_calls
from scripts.meter.shared import TURNS, Shared
from statehouse import AsyncStatehouse, StatehouseError

_MODEL_S: Final = 0.035
_TURN_PERIOD_S: Final = 0.125
_WINDOW_S: Final = 2.0
"""Has one turn of each thread, and one extraction of text in each node."""
_QUIET_S: Final = 0.17
"""The end of a window, in which the followers catch up and the nodes extract text."""
_ENGLISH: Final = " ".join(" ".join(topics.values()).split())
_rng: Final = random.Random(0)


def _text(size_bytes: int) -> str:
    start = _rng.randrange(len(_ENGLISH) - size_bytes)
    return _ENGLISH[start : start + size_bytes]


def _user() -> str:
    return get_config()["configurable"]["user_id"]


def _tool_call() -> AIMessage:
    call = {"name": "remember", "args": {"fact": _text(100)}, "id": uuid.uuid4().hex}
    return AIMessage("", tool_calls=[call])


class _Model(BaseChatModel):
    """Calls a tool for each question, and then answers. Also writes the summaries."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> "_Model":
        return self

    def _generate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        is_question = messages[0].type == "system" and messages[-1].type == "human"
        reply = _tool_call() if is_question else AIMessage(_text(1000))
        return ChatResult(generations=[ChatGeneration(message=reply)])

    async def _agenerate(self, messages: Any, *_: Any, **options: Any) -> ChatResult:
        await asyncio.sleep(_MODEL_S)
        return self._generate(messages)


async def remember(fact: str) -> str:
    """Store a fact about the customer."""
    await get_store().aput(("memories", _user()), uuid.uuid4().hex, {"text": fact})
    return "Noted."


@dynamic_prompt
async def with_memories(_request: ModelRequest) -> str:
    items = [await get_store().aget(("profiles",), _user())]
    for namespace in (("faq",), ("memories", _user())):
        items += await get_store().asearch(namespace, limit=4)
    if len(items) != 9:
        raise RuntimeError(f"the prompt has {len(items)} items instead of 9")
    return "\n".join(item.value["text"] for item in items)


class _Agent:
    def __init__(self, client: AsyncStatehouse) -> None:
        model, self._store = _Model(), StatehouseStore(client)
        summaries = SummarizationMiddleware(model, trigger=("messages", 49), keep=("messages", 21))
        self._graph = create_agent(
            model,
            [remember],
            middleware=[with_memories, summaries, HumanInTheLoopMiddleware({"refund": True})],
            store=self._store,
            checkpointer=StatehouseSaver(client),
        )

    async def write_faq(self) -> None:
        await asyncio.gather(
            *(self._store.aput(("faq",), str(n), {"text": _text(200)}) for n in range(20))
        )

    async def start_thread(self, number: int) -> None:
        """Threads differ in length, so that every seventh turn summarizes."""
        user, put = f"customer-{number}", self._store.aput
        await put(("profiles",), user, {"text": _text(200)})
        await asyncio.gather(
            *(put(("memories", user), f"m{n}", {"text": _text(100)}) for n in range(9))
        )
        history: list[BaseMessage] = []
        for _ in range(10 - number % 7):
            call = _tool_call()
            result = ToolMessage("Noted.", tool_call_id=call.tool_calls[0]["id"])
            history += [HumanMessage(_text(200)), call, result, AIMessage(_text(1000))]
        await self.turn(number, *history)

    async def turn(self, number: int, *history: BaseMessage) -> None:
        ids = {"thread_id": f"support-{number}", "user_id": f"customer-{number}"}
        await self._graph.ainvoke({"messages": [*history, _text(200)]}, {"configurable": ids})


async def _form_cluster(client: AsyncStatehouse, first_node: str) -> None:
    for attempts_left in reversed(range(100)):
        try:
            if (await client.cluster.status(first_node)).lifecycle != "forming":
                return
            await client.cluster.initialize()
        except StatehouseError:
            if not attempts_left:
                raise
        await asyncio.sleep(0.2)


async def _run_window(agent: _Agent, shared: Shared, start_s: float, *, is_counted: bool) -> None:
    await asyncio.sleep(start_s - shared.now_s)
    shared.counted_load = b"turn" if is_counted else b""
    for number in range(TURNS):
        await asyncio.sleep(start_s + 0.001 + number * _TURN_PERIOD_S - shared.now_s)
        await agent.turn(number)
    if is_counted and shared.now_s > start_s + _WINDOW_S - _QUIET_S:
        raise RuntimeError("the turns do not fit in the window")


async def main(url: str) -> None:
    shared = Shared.open(Path())
    async with AsyncStatehouse(url, credentials="", timeout=120) as client:
        await _form_cluster(client, url.partition(",")[0])
        agent = _Agent(client)
        await agent.write_faq()
        await asyncio.sleep(0.5)
        shared.is_booting = False
        await asyncio.gather(*map(agent.start_thread, range(TURNS)))
        start_s = (shared.now_s // _WINDOW_S + 1) * _WINDOW_S + 0.05
        await _run_window(agent, shared, start_s, is_counted=False)
        await _run_window(agent, shared, start_s + _WINDOW_S, is_counted=True)
        await asyncio.sleep(start_s + 2 * _WINDOW_S - shared.now_s)
        shared.counted_load = b""
        await asyncio.sleep(0.001)  # This process counts until it waits.
        await run_plain_calls(url, shared)
        await asyncio.sleep(0.3)  # Each process saves its counts when it next runs.
        os._exit(0)  # Closing the client would wait for threads that the scheduler does not run.


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
