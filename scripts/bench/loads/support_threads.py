"""Support conversations of a realistic size, and nodes on copies of a store of them.

A `create_agent` bot with a scripted model writes them. The words are random, but the number of
turns and tool calls, the lengths and the compressibility follow the 200 airline conversations of
GPT-4o in tau-bench (https://github.com/sierra-research/tau-bench). See
docs/performance.md#the-benchmarks-threads.

Each thread also reads an FAQ entry and writes a memory. The customer `u7` has three threads, and
the memories in `memories/u7`.
"""

import asyncio
import json
import shutil
import string
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any, Final

from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.config import get_config, get_store
from langgraph.store.base import BaseStore
from langgraph.store.postgres import PostgresStore
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench import machine
from scripts.bench.run import log
from scripts.bench.servers.base import copy_directory
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse

CONCURRENT_RUNS: Final = 8
IDLE_CPU_S: Final = 0.05
"""A node that uses less than this in two seconds has finished its background work."""
RARE_TEXT: Final = "wojciechowski@example.com"
COMPLAINT: Final = (
    f"My change fee of $437 was denied as invalid. Please have a human write to {RARE_TEXT}."
)
"""The first message of the thread `t0`. Of its words, "change" and "fee" are common in the other
threads, but never adjacent. The amount, "denied", "invalid", "human" and the address are not."""

_TURNS: Final = (6, 4, 7, 5, 14, 3, 8, 6, 9, 5)
_TOOL_CALL_PROBABILITY: Final = 0.465
"""For each reply of the model. That makes about six calls in seven turns."""
_ITEMS_PER_RESULT: Final = (0, 0, 1, 2, 2, 2, 3, 3, 4, 10)
_VOCABULARY: Final = """
    the to you your I and for order a with is please of can that this have change delivery would
    like be will payment in on my it if we details number refund card need help thank are from fee
    address proceed confirm information following available provide assist account shipping total
    know let me any other further not but as or at an new one two first second gift credit balance
    cancel return exchange replacement original method price difference additional insurance policy
    unfortunately however successfully updated processed within business days options standard
    express parcel warehouse arrives tomorrow morning evening member eligible request reason sorry
    understand check find current status item quantity receipt voucher remaining amount questions
"""
_WORDS: Final = _VOCABULARY.split()
_CUMULATIVE_WEIGHTS: Final = list(accumulate(1 / (rank + 3) for rank in range(len(_WORDS))))
"""As in a natural language, a word's frequency falls with its rank (Zipf's law)."""


def turn_count(number: int) -> int:
    """Return how many turns `write` gives a thread."""
    return _TURNS[number % len(_TURNS)]


class SupportBot:
    """Writes the same messages to any saver and store."""

    def __init__(self, saver: BaseCheckpointSaver[Any], store: BaseStore) -> None:
        self._agent: Any = create_agent(
            _Model(), [get_order_details], checkpointer=saver, store=store
        )

    def converse(self, number: int) -> None:
        """Run all turns of the thread with this number."""
        for turn in range(turn_count(number)):
            self.take_turn(number, turn)

    def take_turn(self, number: int, turn: int) -> None:
        """Add a turn to a thread. Turns are numbered from 0."""
        random = Random(f"question {number} {turn}")
        question = COMPLAINT if number == turn == 0 else _sentence(random, random.randint(8, 32))
        names = {"thread_id": f"t{number}", "user_id": f"u{number // 3}"}
        message = {"role": "user", "content": question}
        self._agent.invoke({"messages": [message]}, {"configurable": names})


class Writer:
    """A bot that holds one new conversation after another, without a pause."""

    def __init__(self, bot: SupportBot, first_thread: int) -> None:
        self._bot = bot
        self._next_thread = first_thread
        self._is_running = False

    async def start(self) -> None:
        """Return after the first conversation, and go on writing."""
        await self._converse()
        self._is_running = True
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Finish the current conversation."""
        self._is_running = False
        await self._task

    async def _run(self) -> None:
        while self._is_running:
            await self._converse()

    async def _converse(self) -> None:
        await asyncio.to_thread(self._bot.converse, self._next_thread)
        self._next_thread += 1


@asynccontextmanager
async def writer(
    _process: int, endpoint: dict[str, Any], first_thread: int
) -> AsyncIterator[Writer]:
    with persistence(endpoint) as (saver, store):
        yield Writer(SupportBot(saver, store), first_thread)


@contextmanager
def persistence(endpoint: dict[str, Any]) -> Iterator[tuple[BaseCheckpointSaver[Any], BaseStore]]:
    """Connect a saver and a store to Statehouse or PostgreSQL."""
    address = endpoint["address"]
    if endpoint["system"] == "statehouse":
        with Statehouse(address, credentials=endpoint["credentials"]) as client:
            yield StatehouseSaver(client), StatehouseStore(client)
        return
    with (
        PostgresSaver.from_conn_string(address) as saver,
        PostgresStore.from_conn_string(address) as store,
    ):
        yield saver, store


def write(saver: BaseCheckpointSaver[Any], store: BaseStore, threads: range) -> None:
    """Run the conversation of each of these threads."""
    log(f"writing {len(threads):,} threads")
    store.put(("faq",), "refunds", {"text": _sentence(Random(0), 12)})
    with ThreadPoolExecutor(CONCURRENT_RUNS) as pool:
        for count, _ in enumerate(pool.map(SupportBot(saver, store).converse, threads), start=1):
            if count % 250 == 0:
                log(f"{count:,} of {len(threads):,} threads written")


def grow(directory: Path, threads: range) -> None:
    """Add threads to a node's directory."""
    with SingleNode(directory) as node, persistence(node.endpoint()) as (saver, store):
        write(saver, store, threads)


@contextmanager
def idle_copy(directory: Path) -> Iterator[SingleNode]:
    """Run a node on a copy of a directory, and wait until it has nothing to do."""
    copy = directory.with_name("copy")
    copy_directory(directory, copy)
    with SingleNode(copy) as node:
        wait_until_idle(node)
        yield node
    shutil.rmtree(copy)


def wait_until_idle(node: SingleNode) -> None:
    """Wait until a node serves, and has finished its background work."""
    with Statehouse(node.url, credentials="") as client:
        client.head()
    clock, before_s = machine.cpu_clock(node.pids), 0.0
    while clock() - before_s > IDLE_CPU_S:
        before_s = clock()
        time.sleep(2)


def get_order_details(order_id: str, reason: str) -> str:
    """Look up an order."""
    random = Random(order_id)
    items = [_item(random) for _ in range(random.choice(_ITEMS_PER_RESULT))]
    if not items:
        return "[]"
    customer = get_config()["configurable"]["user_id"]
    return json.dumps({"order_id": order_id, "customer_id": customer, "items": items})


class _Model(BaseChatModel):
    """Calls the tool or answers. Its reply depends only on the thread and the position in it."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> Any:
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        names = get_config()["configurable"]
        random = Random(f"reply {names['thread_id']} {len(messages)}")
        if len(messages) == 1:
            # Here and not in a middleware, which would add a checkpoint to every turn.
            store, note = get_store(), {"text": _sentence(random, 15)}
            store.get(("faq",), "refunds")
            store.put(("memories", names["user_id"]), names["thread_id"], note)
        if random.random() < _TOOL_CALL_PROBABILITY:
            reply = AIMessage("", tool_calls=[_tool_call(random)])
        else:
            reply = AIMessage(_answer(random))
        _add_provider_metadata(reply, random)
        return ChatResult(generations=[ChatGeneration(message=reply)])


def _sentence(random: Random, word_count: int) -> str:
    words = random.choices(_WORDS, cum_weights=_CUMULATIVE_WEIGHTS, k=word_count)
    return " ".join(words).replace("change fee", "change the fee").capitalize() + " now."


def _answer(random: Random) -> str:
    lines = [_sentence(random, random.randint(8, 24)) for _ in range(random.randint(1, 5))]
    for _ in range(random.choice((0, 0, 2, 6))):
        lines.append(f"- **Total price:** ${random.randint(20, 399)}")
    # Text beyond ASCII is slower to search, and a quarter of the real threads have some.
    if random.random() < 0.04:
        lines.append("You\u2019re welcome!")
    return "\n\n".join(lines)


def _tool_call(random: Random) -> dict[str, Any]:
    order_id = "".join(random.choices(string.ascii_uppercase, k=6))
    arguments = {"order_id": order_id, "reason": _sentence(random, random.choice((1, 1, 4, 36)))}
    return {"name": "get_order_details", "args": arguments, "id": f"call_{_token(random, 24)}"}


def _item(random: Random) -> dict[str, Any]:
    return {
        "article_number": f"ART{random.randint(100, 399)}",
        "warehouse": random.choice(("AMS", "BER", "LYS", "MAD", "OSL", "VIE")),
        "status": random.choice(("available", "shipped", "delivered")),
        "scheduled_delivery": f"2026-05-{random.randint(10, 28)}T{random.randint(10, 20)}:00:00",
        "quantity": random.randint(1, 9),
        "prices": {"standard": random.randint(20, 199), "express": random.randint(200, 399)},
        "payment_method": random.choice(("credit_card", "gift_card")),
    }


def _token(random: Random, length: int) -> str:
    return "".join(random.choices(string.ascii_letters + string.digits, k=length))


def _add_provider_metadata(reply: AIMessage, random: Random) -> None:
    """Add the fields that `ChatOpenAI` does. They take more space than most answers."""
    read, written = random.randint(100, 3000), random.randint(20, 200)
    cached = read // 128 * 128
    reply.additional_kwargs = {"refusal": None}
    reply.response_metadata = {
        "token_usage": {
            "prompt_tokens": read,
            "completion_tokens": written,
            "total_tokens": read + written,
            "completion_tokens_details": {
                "accepted_prediction_tokens": 0,
                "audio_tokens": 0,
                "reasoning_tokens": 0,
                "rejected_prediction_tokens": 0,
            },
            "prompt_tokens_details": {"audio_tokens": 0, "cached_tokens": cached},
        },
        "model_provider": "openai",
        "model_name": "gpt-4o-2024-08-06",
        "system_fingerprint": "fp_5c1e90ab62",
        "id": f"chatcmpl-{_token(random, 29)}",
        "service_tier": "default",
        "finish_reason": "tool_calls" if reply.tool_calls else "stop",
        "logprobs": None,
    }
    reply.usage_metadata = {
        "input_tokens": read,
        "output_tokens": written,
        "total_tokens": read + written,
        "input_token_details": {"audio": 0, "cache_read": cached},
        "output_token_details": {"audio": 0, "reasoning": 0},
    }
