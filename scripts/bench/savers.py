"""Measures our saver for LangGraph beside the official one for PostgreSQL, in one run.

usage: build/conformance-*/bin/python -m scripts.bench.savers [steps | tasks | growth]

Wants the environment that `scripts/conformance` makes, and Debian's postgresql.

Both write to the same disk, and both sync it before they answer. They take turns, so that a busy
moment of the machine strikes both.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypedDict

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.base import create_checkpoint, empty_checkpoint
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import END, START, StateGraph
from langgraph.graph.message import add_messages
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.testing import LocalCluster

from scripts.bench.servers import postgresql
from statehouse import Statehouse

if TYPE_CHECKING:
    from collections.abc import Iterator

ROUNDS = 5
STEPS = 60
TASKS = 32
TASK_STEPS = 12
TURNS = 400
TEXT_BYTES = 200
TABLES = "relname in ('checkpoints', 'checkpoint_blobs', 'checkpoint_writes')"


class Thread:
    """A thread whose list of messages grows by one with each step."""

    def __init__(self) -> None:
        self.config: Any = {"configurable": {"thread_id": os.urandom(6).hex(), "checkpoint_ns": ""}}
        self.checkpoint: Any = empty_checkpoint()
        self.messages: list[Any] = []
        self.version: Any = None

    def next(self, saver: Any) -> tuple[Any, ...]:
        """What LangGraph gives to `put`."""
        number = len(self.messages)
        said = AIMessage(content=os.urandom(TEXT_BYTES // 2).hex(), id=f"m{number}")
        self.messages = [*self.messages, said]
        self.checkpoint = create_checkpoint(self.checkpoint, None, number)
        self.version = saver.get_next_version(self.version, None)
        new = {"messages": self.version, "count": self.version}
        values = {"messages": self.messages, "count": number}
        self.checkpoint |= {"channel_values": values, "channel_versions": new}
        return self.config, self.checkpoint, {"source": "loop", "step": number}, new

    @property
    def writes(self) -> list[Any]:
        """What LangGraph gives to `put_writes`."""
        return [("messages", self.messages[-1]), ("count", len(self.messages))]

    def step(self, saver: Any) -> float:
        """One step of a graph; returns its milliseconds."""
        arguments = self.next(saver)
        began_s = time.perf_counter()
        self.config = saver.put(*arguments)
        saver.put_writes(self.config, self.writes, "task")
        return (time.perf_counter() - began_s) * 1000

    async def steps(self, saver: Any, count: int) -> None:
        """As many steps as `step`, one after the other."""
        for _ in range(count):
            self.config = await saver.aput(*self.next(saver))
            await saver.aput_writes(self.config, self.writes, "task")


def steps(database: str, nodes: int) -> Iterator[tuple[float, float]]:
    """The median step of one caller in each round: ours and theirs, in milliseconds."""
    with (
        LocalCluster(nodes=nodes) as cluster,
        StatehouseSaver(cluster.endpoints) as ours,
        PostgresSaver.from_conn_string(database) as theirs,
    ):
        theirs.setup()
        for saver in (ours, theirs):
            warm = Thread()
            for _ in range(10):
                warm.step(saver)
        for _ in range(ROUNDS):
            one, other = Thread(), Thread()
            took = [(one.step(ours), other.step(theirs)) for _ in range(STEPS)]
            yield statistics.median(a for a, _ in took), statistics.median(b for _, b in took)


async def rates(savers: list[Any]) -> float:
    """Steps a second of as many threads at once; each has its saver."""
    began_s = time.perf_counter()
    await asyncio.gather(*[Thread().steps(saver, TASK_STEPS) for saver in savers])
    return len(savers) * TASK_STEPS / (time.perf_counter() - began_s)


async def tasks(database: str, nodes: int) -> list[tuple[float, float, float]]:
    """Steps a second in each round: ours; theirs with one saver, and with one for each thread."""
    options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
    found = []
    with LocalCluster(nodes=nodes) as cluster:
        async with (
            StatehouseSaver(cluster.endpoints) as ours,
            AsyncConnectionPool(database, min_size=TASKS, max_size=TASKS, kwargs=options) as pool,
        ):
            theirs = AsyncPostgresSaver(pool)
            await theirs.setup()
            own = [AsyncPostgresSaver(pool) for _ in range(TASKS)]
            await asyncio.gather(*[Thread().steps(saver, 2) for saver in (ours, *own)])
            for _ in range(ROUNDS):
                rounds = [await rates(some) for some in ([ours] * TASKS, [theirs] * TASKS, own)]
                found.append((rounds[0], rounds[1], rounds[2]))
    return found


def growth(database: str) -> tuple[int, int]:
    """The bytes that a chat leaves: of our values and events, and of their tables."""

    class State(TypedDict):
        messages: Annotated[list[Any], add_messages]

    def chat(saver: Any, turns: int = TURNS) -> None:
        graph = StateGraph(State)
        graph.add_node("answer", lambda _: {"messages": [AIMessage(os.urandom(100).hex())]})
        graph.add_edge(START, "answer")
        graph.add_edge("answer", END)
        app = graph.compile(checkpointer=saver)
        for _ in range(turns):
            said = HumanMessage(os.urandom(TEXT_BYTES // 2).hex())
            app.invoke({"messages": [said]}, {"configurable": {"thread_id": "chat"}})

    with (
        LocalCluster(nodes=1) as cluster,
        StatehouseSaver(cluster.endpoints) as ours,
        Statehouse(cluster.endpoints) as client,
    ):
        chat(ours)
        size_bytes = 0
        for event in client.replay("chat", with_proof=True):
            if event.proof is not None:
                stored = event.proof.body, *event.proof.stored
                size_bytes += sum(len(one or b"") for one in stored)
    with PostgresSaver.from_conn_string(database) as theirs:
        theirs.setup()
        query = f"select sum(pg_total_relation_size(oid)) as size from pg_class where {TABLES}"
        sizes: list[Any] = []
        for turns in (0, TURNS):
            chat(theirs, turns)
            row: Any = theirs.conn.execute(query).fetchone()  # type: ignore[union-attr]  # no pool
            sizes.append(row["size"])
    return size_bytes, int(sizes[1] - sizes[0])


def _median(name: str, ratios: list[float]) -> None:
    print(f"{name}: {statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f})")


def main(wanted: list[str]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        server = postgresql.Server(Path(folder) / "postgresql")
        server.start()
        try:
            for nodes in (1, 3):
                if "steps" in wanted:
                    took = list(steps(server.address, nodes))
                    ours, theirs = (statistics.median(side) for side in zip(*took, strict=True))
                    print(f"a step, {nodes} nodes: {ours:.2f} ms; PostgreSQL: {theirs:.2f} ms")
                    _median("  to PostgreSQL", [a / b for a, b in took])
                if "tasks" in wanted:
                    found = asyncio.run(tasks(server.address, nodes))
                    medians = [statistics.median(side) for side in zip(*found, strict=True)]
                    print(
                        f"{TASKS} threads, {nodes} nodes: {medians[0]:.0f} steps/s; PostgreSQL:"
                        f" {medians[1]:.0f} with one saver, {medians[2]:.0f} with one for each"
                    )
                    _median("  to one saver", [a / b for a, b, _ in found])
                    _median("  to one for each", [a / c for a, _, c in found])
            if "growth" in wanted:
                ours_bytes, theirs_bytes = growth(server.address)
                print(f"{TURNS} turns: {ours_bytes:,} bytes; PostgreSQL: {theirs_bytes:,}")
        finally:
            server.stop()


if __name__ == "__main__":
    main(sys.argv[1:] or ["steps", "tasks", "growth"])
