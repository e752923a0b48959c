"""A support agent among many other customers' memories, profiles and threads."""

import json
import os
import random
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from statistics import mean
from typing import Any, Final, NamedTuple
from uuid import uuid4

import psycopg
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.base import empty_checkpoint
from statehouse.integrations.langgraph._store.items import stored_form
from statehouse.memories.store_layout import item_address

from scripts.bench.loads.generators import run_all
from scripts.bench.loads.langgraph import Backend, backend
from scripts.bench.loads.support_agent import SupportAgents, customer, text
from statehouse import AsyncStatehouse

MEMORIES_PER_CUSTOMER: Final = 20
CUSTOMERS_PER_THREAD: Final = 5
ACTIVE_CUSTOMERS: Final = 14
"""A multiple of the turns between two summaries, so that every sample has as many of those."""


class _Item(NamedTuple):
    namespace: tuple[str, ...]
    key: str
    value: dict[str, str]


def _items_of(number: int) -> Iterator[_Item]:
    yield _Item(("profiles",), customer(number), {"text": text(200)})
    for _ in range(MEMORIES_PER_CUSTOMER):
        yield _Item(("memories", customer(number)), uuid4().hex, {"text": text(100)})


class Memories:
    """Each method connects anew, because the servers are stopped between some of them."""

    def __init__(self, endpoint: dict[str, Any]) -> None:
        self._endpoint = endpoint
        self._lengths: dict[str, int] = {}
        """The number of messages in each active customer's thread."""

    # -- Building the store

    async def write_customers(self, numbers: list[int]) -> None:
        """Write profiles and memories as the stores do, but without reading each one first."""
        if self._endpoint["system"] == "statehouse":
            async with AsyncStatehouse(self._endpoint["address"], credentials="") as client:
                await run_all(partial(_commit_customer, client, number) for number in numbers)
            return
        async with (
            await psycopg.AsyncConnection.connect(self._endpoint["address"]) as connection,
            connection.cursor().copy("copy store (prefix, key, value) from stdin") as copy,
        ):
            for number in numbers:
                for namespace, key, value in _items_of(number):
                    await copy.write_row((".".join(namespace), key, json.dumps(value)))

    async def write_threads(self, numbers: list[int]) -> None:
        """Write a thread with one checkpoint for each of these customers."""
        async with backend(self._endpoint) as persistence:
            await run_all(partial(_put_thread, persistence, number) for number in numbers)

    async def prepare(self) -> None:
        """Write the FAQ, and fill the active customers' threads by real turns."""
        async with backend(self._endpoint) as persistence:
            await SupportAgents(persistence, ACTIVE_CUSTOMERS).prepare()

    # -- Measuring

    async def after_restart(self, leader_pid: int) -> dict[str, float]:
        """Run one turn of each active customer on servers that have just started, in ms.

        Unless `leader_pid` is 0, that process is killed before the last turn.
        """
        async with backend(self._endpoint) as persistence:
            agents = SupportAgents(persistence, ACTIVE_CUSTOMERS)
            agents.lengths = self._lengths
            first, *others, last = agents.lengths

            async def first_turn(user: str, event: str) -> dict[str, float]:
                # Connect, and wait for a leader. The section `failover` measures that wait.
                await persistence.store.aget(("none",), "none")
                agents.searches_ms.clear()
                turn_ms = await agents.turn(user)
                return {f"{event}_turn": turn_ms, f"{event}_search": agents.searches_ms[0]}

            times_ms = await first_turn(first, "restart")
            times_ms["next_turns"] = mean([await agents.turn(user) for user in others])
            if leader_pid:
                os.kill(leader_pid, signal.SIGKILL)
            return times_ms | await first_turn(last, "failover")

    async def warm_up(self) -> None:
        """Run this process's first turn. Reading the threads' lengths later would warm a node."""
        async with backend(self._endpoint) as persistence:
            agents = SupportAgents(persistence, ACTIVE_CUSTOMERS)
            await agents.read_lengths()
            await agents.turn(customer(0))
            self._lengths = agents.lengths


def in_random_order(customers: int) -> list[int]:
    """Return the customers' numbers in the order in which they first wrote."""
    return random.Random(0).sample(range(customers), customers)


async def _commit_customer(client: AsyncStatehouse, number: int) -> None:
    async with client.begin_transaction(actor="langgraph", reason="store") as tx:
        for namespace, key, value in _items_of(number):
            tx.put(*item_address(namespace, key), stored_form(namespace, key, value, {}))


async def _put_thread(persistence: Backend, number: int) -> None:
    saver = persistence.saver()
    messages = [HumanMessage(text(200), id=uuid4().hex), AIMessage(text(1000), id=uuid4().hex)]
    versions = {"messages": saver.get_next_version(None, None)}
    channels = {"channel_values": {"messages": messages}, "channel_versions": versions}
    config = {"configurable": {"thread_id": f"thread-{number}", "checkpoint_ns": ""}}
    metadata = {"source": "loop", "step": 1, "user_id": customer(number)}
    await saver.aput(config, empty_checkpoint() | channels, metadata, versions)


@asynccontextmanager
async def memories(_process: int, endpoint: dict[str, Any]) -> AsyncIterator[Memories]:
    yield Memories(endpoint)
