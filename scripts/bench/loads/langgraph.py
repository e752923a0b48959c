"""LangGraph agents and listings, with our saver and store or the official PostgreSQL ones."""

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Any, Final, NamedTuple

from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.postgres import AsyncPostgresStore
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench.loads.generators import Window, elapsed_s, open_loop, run_all
from statehouse import AsyncStatehouse

POOL_SIZE: Final = 16
MODEL_S: Final = 0.05
"""The time that each of a turn's two model calls takes."""
MESSAGES_PER_TURN: Final = 4
PAGE: Final = 10
ITEMS_PER_BATCH: Final = 200


class Backend(NamedTuple):
    """The persistence of one application process."""

    saver: Callable[[], Any]
    """Returns a saver for one concurrent run."""
    new_saver: Callable[[], Any]
    """Returns a saver that has seen no thread, on the connections that are already open."""
    store: Any


def connect(endpoint: dict[str, Any]) -> AsyncStatehouse:
    """Create a client of a Statehouse endpoint."""
    return AsyncStatehouse(
        endpoint["address"],
        credentials=endpoint["credentials"],
        follower_reads=endpoint.get("follower_reads"),
    )


@asynccontextmanager
async def backend(endpoint: dict[str, Any], pool_size: int = POOL_SIZE) -> AsyncIterator[Backend]:
    """Connect to Statehouse or PostgreSQL."""
    if endpoint["system"] == "statehouse":
        async with (
            connect(endpoint) as client,
            StatehouseSaver(client) as saver,
            StatehouseStore(client) as store,
        ):
            yield Backend(lambda: saver, partial(_cold_saver, client), store)
        return
    options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
    async with AsyncConnectionPool(endpoint["address"], min_size=pool_size, kwargs=options) as pool:
        await pool.wait()
        # A PostgreSQL saver serializes its calls, so concurrent runs each get their own.
        new_saver = partial(AsyncPostgresSaver, pool)
        yield Backend(new_saver, new_saver, AsyncPostgresStore(pool))


def _cold_saver(client: AsyncStatehouse) -> StatehouseSaver:
    # A client remembers which reads were too long for one message. Another process would not know.
    client._session._long_read_hashes.clear()
    return StatehouseSaver(client)


def _text(size_bytes: int) -> str:
    return os.urandom(size_bytes // 2).hex()


class Agents:
    """The agents of one process. A turn calls a model, a tool and the model again."""

    def __init__(self, process: int, persistence: Backend, count: int) -> None:
        graph = StateGraph(MessagesState).add_edge(START, "plan")
        graph.add_sequence([("plan", self._model), ("tool", self._tool), ("answer", self._model)])
        compiled = graph.compile()
        self._graphs = {
            f"thread-{process}-{number}": compiled.copy({"checkpointer": persistence.saver()})
            for number in range(count)
        }
        self._process = process
        self._threads = cycle(self._graphs)
        self._turns: Counter[str] = Counter()
        self._model_s = 0.0

    async def one_turn_each(self, concurrency: int) -> None:
        """Run a turn of every agent, with a model that responds at once."""
        self._model_s = 0.0
        await run_all((partial(self._turn, thread) for thread in self._graphs), concurrency)

    async def at_rate(self, window: Window, per_s: float, processes: int) -> list[float]:
        """Run this process's share of the turns. Returns their latencies minus model time."""
        self._model_s = MODEL_S
        latencies_s = await open_loop(
            lambda: self._turn(next(self._threads)),
            window,
            interval_s=processes / per_s,
            phase=self._process / processes,
        )
        return [latency_s - 2 * MODEL_S for latency_s in latencies_s]

    async def _turn(self, thread: str) -> None:
        config = {"configurable": {"thread_id": thread}}
        state = await self._graphs[thread].ainvoke({"messages": [_text(200)]}, config)
        self._turns[thread] += 1
        if len(state["messages"]) != self._turns[thread] * MESSAGES_PER_TURN:
            raise RuntimeError(f"{thread} lost messages, or its turns overlap: reduce --rate")

    async def _model(self, _state: MessagesState) -> dict[str, Any]:
        await asyncio.sleep(self._model_s)
        return {"messages": [("ai", _text(1000))]}

    async def _tool(self, _state: MessagesState) -> dict[str, Any]:
        return {"messages": [("user", _text(4000))]}


@asynccontextmanager
async def agents(process: int, endpoint: dict[str, Any], count: int) -> AsyncIterator[Agents]:
    async with backend(endpoint) as persistence:
        yield Agents(process, persistence, count)


async def _collect(checkpoints: AsyncIterator[Any]) -> list[Any]:
    return [checkpoint async for checkpoint in checkpoints]


LISTINGS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "store search": lambda _, store: store.asearch(("memories",), limit=PAGE),
    "list namespaces": lambda _, store: store.alist_namespaces(prefix=("users",), limit=PAGE),
    "list threads": lambda saver, _: _collect(saver.alist(None, limit=PAGE)),
    "one user's threads": lambda saver, _: _collect(
        saver.alist(None, filter={"user_id": "user-0"}, limit=PAGE)
    ),
}


class Listings:
    """Paginated listings of `count` items, namespaces and threads. Each user has PAGE threads."""

    def __init__(self, endpoint: dict[str, Any], writer: Backend, count: int) -> None:
        self._endpoint = endpoint
        self._writer = writer
        self._count = count
        self._users = count // PAGE
        self._other_users_threads = cycle(number for number in range(count) if number % self._users)

    async def fill(self, names: list[str]) -> None:
        """Write the data that these listings need."""
        numbers = range(self._count)
        keys = [(("memories",), str(number)) for number in numbers if "store search" in names]
        keys += [(("users", str(number)), "0") for number in numbers if "list namespaces" in names]
        for first in range(0, len(keys), ITEMS_PER_BATCH):
            batch = keys[first : first + ITEMS_PER_BATCH]
            await self._writer.store.abatch([PutOp(*key, {"text": _text(200)}) for key in batch])
        if any("threads" in name for name in names):
            await run_all(partial(self._put_checkpoint, number) for number in numbers)

    async def measure(self, name: str, duration_s: float) -> list[float]:
        """Return the latencies of a new client's calls. Another client writes between them."""
        async with backend(self._endpoint) as reader:
            saver = reader.saver()
            # Connect first.
            await saver.aget_tuple({"configurable": {"thread_id": "none"}})
            await reader.store.aget(("none",), "none")

            async def page() -> None:
                if (size := len(await LISTINGS[name](saver, reader.store))) != PAGE:
                    raise RuntimeError(f"{name} returned {size} results instead of {PAGE}")

            latencies_s = [await elapsed_s(page)]
            end_s = time.monotonic() + duration_s
            while len(latencies_s) == 1 or time.monotonic() < end_s:
                await self._write(name)
                latencies_s.append(await elapsed_s(page))
            return latencies_s

    async def _write(self, name: str) -> None:
        if "threads" in name:
            await self._put_checkpoint(next(self._other_users_threads))
        else:
            namespace = ("memories",) if name == "store search" else ("users", "0")
            await self._writer.store.aput(namespace, "0", {"text": _text(200)})

    async def _put_checkpoint(self, number: int) -> None:
        saver = self._writer.saver()
        versions = {"text": saver.get_next_version(None, None)}
        channels = {"channel_values": {"text": _text(200)}, "channel_versions": versions}
        config = {"configurable": {"thread_id": f"thread-{number}", "checkpoint_ns": ""}}
        metadata = {"source": "input", "step": -1, "user_id": f"user-{number % self._users}"}
        await saver.aput(config, empty_checkpoint() | channels, metadata, versions)


@asynccontextmanager
async def listings(_process: int, endpoint: dict[str, Any], count: int) -> AsyncIterator[Listings]:
    async with backend(endpoint) as writer:
        yield Listings(endpoint, writer, count)
