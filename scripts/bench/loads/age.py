"""The applications of the section `age`.

They use only the public API, so that they also run on an earlier release.
"""

import asyncio
import logging
import os
import random
import socket
import struct
import uuid
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import timedelta
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import psutil
import psycopg
from deepagents import create_deep_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.config import get_config, get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from psycopg.rows import dict_row
from statehouse.errors import TrimmedError
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.conversations import ENGLISH
from statehouse import AsyncStatehouse, Statehouse, provenance

DIMS: Final = 1536
MEMORIES_PER_CUSTOMER: Final = 20
MESSAGES_PER_CUSTOMER: Final = 20
LIVE_THREADS: Final = 20
KEPT_HISTORY: Final = timedelta(hours=1)
_TIMEOUT_S: Final = 300
_WRITES_PER_BATCH: Final = 50
_REMOVALS_AT_ONCE: Final = 500
_THREAD: Final = {"configurable": {"thread_id": "deep"}}
_WRONG_TEXT: Final = "without a receipt"
_BYTES_RECEIVED: Final = struct.Struct("128xQ")
"""The field `tcpi_bytes_received` of Linux's `struct tcp_info`."""


def text(chars: int) -> str:
    start = random.randrange(len(ENGLISH) - chars)
    return ENGLISH[start : start + chars]


def _embed(texts: list[str]) -> list[list[float]]:
    generators = (np.random.default_rng(zlib.crc32(text.encode())) for text in texts)
    return [generator.standard_normal(DIMS).round(4).tolist() for generator in generators]


INDEX: Final = {"embed": _embed, "dims": DIMS, "fields": ["text"]}


def lookup(order: str) -> str:
    """Look an order up."""
    return text(500)


class _Model(BaseChatModel):
    """Answers each question after one tool call, if it has tools. "Plan" makes it write a file."""

    has_tools: bool = False

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **_options: Any) -> "_Model":
        return _Model(has_tools=True)

    def _generate(self, messages: list[Any], *_: Any, **_options: Any) -> ChatResult:
        reply = AIMessage(text(500))
        if self.has_tools and messages[-1].type == "human":
            call = {"name": "lookup", "args": {"order": "17"}}
            if messages[-1].text == "Plan":
                call = {"name": "write_file", "args": {"file_path": "/plan.md", "content": "plan"}}
            reply = AIMessage("", tool_calls=[call | {"id": uuid.uuid4().hex}])
        return ChatResult(generations=[ChatGeneration(message=reply)])


def _graph(node: Callable[[MessagesState], Any], **persistence: Any) -> Any:
    builder = StateGraph(MessagesState).add_node("bot", node).add_edge(START, "bot")
    return builder.compile(**persistence)


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise BenchmarkError(f"a measured call returned {actual!r} instead of {expected!r}")


def tcp_bytes_received() -> int:
    """Return what the open TCP connections of this process have received."""
    total = 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            connection = socket.socket(fileno=descriptor)
            try:
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            finally:
                connection.detach()
            total += _BYTES_RECEIVED.unpack_from(info)[0]
    return total


class Application:
    """One worker's saver and store. Methods `add_...` grow the data, and the others use it."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._address = endpoint["address"]
        self._is_ours = endpoint["system"] == "statehouse"
        self._connection = ExitStack()
        self._agent = create_deep_agent(_Model(), [lookup])
        self._turns = 0

    async def connect(self, namespace: str = "default", is_recording: bool = False) -> None:
        """Become a worker that has seen no data. One of PostgreSQL keeps nothing anyway."""
        if self._is_ours:
            self.close()
            client = Statehouse(self._address, namespace=namespace, timeout=_TIMEOUT_S)
            self._client = self._connection.enter_context(client)
            self._saver = StatehouseSaver(client, record_requests=is_recording)
            self._store = StatehouseStore(client, index=INDEX)
        elif not hasattr(self, "_store"):
            options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
            connection = self._connection.enter_context(psycopg.connect(self._address, **options))
            self._saver = PostgresSaver(connection)
            self._store = PostgresStore(connection, index=INDEX)
            self._store.setup()
        self._agent = self._agent.copy({"checkpointer": self._saver})
        # A client opens its connections during its first calls.
        for _ in range(3):
            self._store.get(("none",), "none")
            await asyncio.sleep(0.02)

    def close(self) -> None:
        self._connection.close()

    async def memory_mib(self) -> float:
        return psutil.Process().memory_info().rss / 2**20

    def _put(self, operations: list[PutOp]) -> None:
        for start in range(0, len(operations), _WRITES_PER_BATCH):
            self._store.batch(operations[start : start + _WRITES_PER_BATCH])

    # -- A deep agent that wrote a file in its first turn

    async def add_turns(self, end: int) -> None:
        while self._turns < end:
            await self.turn()

    async def add_turns_without_files(self, end: int) -> None:
        """Like `add_turns`, but skip loading the files, which is what makes a long thread slow.

        It stores the same as long as no turn reads a file, and no snapshot of them is due.
        """
        load = self._saver.get_delta_channel_history

        def load_messages(*, config: Any, channels: list[str]) -> dict[str, Any]:
            others = [name for name in channels if name != "files"]
            return {"files": {"writes": []}, **load(config=config, channels=others)}

        with patch.object(self._saver, "get_delta_channel_history", load_messages):
            await self.add_turns(end)

    async def turn(self) -> None:
        self._agent.invoke({"messages": [text(100) if self._turns else "Plan"]}, _THREAD)
        self._turns += 1

    async def get_state(self) -> None:
        values = self._agent.get_state(_THREAD).values
        expect(len(values["messages"]), 4 * self._turns)
        # After some 500 turns, the agent also saves the messages that it summarizes in a file.
        expect("/plan.md" in values["files"], True)

    async def history(self) -> None:
        expect(len(list(self._agent.get_state_history(_THREAD, limit=10))), 10)

    async def filtered_history(self) -> None:
        states = self._agent.get_state_history(_THREAD, filter={"step": 1}, limit=1)
        expect([state.metadata["step"] for state in states], [1])

    # -- A chat without delta channels, whose turn is so cheap that any added work shows

    async def start_chat(self) -> None:
        reply = {"messages": [("ai", "Hello.")]}
        self._chat = _graph(lambda _: reply, checkpointer=self._saver)
        self._chat_config = {"configurable": {"thread_id": uuid.uuid4().hex}}
        await self.chat_turn()

    async def chat_turn(self) -> None:
        self._chat.invoke({"messages": [text(100)]}, self._chat_config)

    # -- A worker that serves one customer after another

    async def add_customers(self, start: int, end: int) -> None:
        model = _Model()

        def answer(state: MessagesState) -> dict[str, Any]:
            namespace = ("memories", get_config()["configurable"]["user_id"])
            expect(len(get_store().search(namespace, query="my order", limit=3)), 3)
            return {"messages": [model.invoke(state["messages"])]}

        bot = _graph(answer, checkpointer=self._saver, store=self._store)
        for user in (f"user-{number}" for number in range(start, end)):
            keys = map(str, range(MEMORIES_PER_CUSTOMER))
            self._put([PutOp(("memories", user), key, {"text": text(200)}) for key in keys])
            roles = [AIMessage, HumanMessage] * (MESSAGES_PER_CUSTOMER // 2)
            config = {"configurable": {"thread_id": user, "user_id": user}}
            messages = [role(text(300)) for role in roles]
            bot.invoke({"messages": messages}, config, durability="exit")

    # -- A trace beside removed threads

    async def add_removed_threads(self, count: int) -> None:
        """Each has one key, because retention leaves the same of any thread."""
        self._client.retention.set(max_age=KEPT_HISTORY)
        async with AsyncStatehouse(self._address, timeout=_TIMEOUT_S) as client:
            for start in range(0, count, _REMOVALS_AT_ONCE):
                ids = [str(uuid.uuid4()) for _ in range(min(_REMOVALS_AT_ONCE, count - start))]
                async with client.begin_transaction() as transaction:
                    for thread_id in ids:
                        transaction.write(thread_id, "newest", 1)
                self._last_removed = ids[-1], (await client.head()).commit_ts
                await asyncio.gather(*map(client.remove_agent, ids))

    async def add_live_threads(self) -> None:
        def answer(state: MessagesState) -> dict[str, Any]:
            is_wrong = get_config()["configurable"]["thread_id"] == "live-0"
            return {"messages": [AIMessage(f"Return it {_WRONG_TEXT}." if is_wrong else "Hello.")]}

        bot = _graph(answer, checkpointer=self._saver)
        for number in range(LIVE_THREADS):
            bot.invoke({"messages": ["Hello"]}, {"configurable": {"thread_id": f"live-{number}"}})

    async def wait_for_retention(self) -> None:
        thread_id, written_at = self._last_removed
        with suppress(TrimmedError):
            while True:
                self._client.get(thread_id, "newest", at=written_at)
                await asyncio.sleep(0.2)

    async def trace(self) -> None:
        trace = provenance.trace(self._client, _WRONG_TEXT, thread="live-0")
        expect([row.thread_id for row in trace.threads], ["live-0"])


@asynccontextmanager
async def application(_process: int, endpoint: dict[str, Any]) -> AsyncIterator[Application]:
    # Each new store would warn that its reads outside a graph are not recorded.
    logging.getLogger("statehouse").setLevel(logging.ERROR)
    instance = Application(endpoint)
    try:
        yield instance
    finally:
        instance.close()
