"""Benchmarks our LangGraph checkpointer against the official PostgreSQL one.

usage: build/conformance-*/bin/python -m scripts.bench.savers [steps | tasks | growth]

Requires the environment created by `scripts/conformance` and Debian's postgresql package. Both
checkpointers fsync to the same disk before responding, and they alternate so that machine noise
affects both.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import create_checkpoint, empty_checkpoint
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from psycopg.rows import dict_row
from psycopg_pool import AsyncConnectionPool
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.testing import LocalCluster

from scripts.bench.conversations import chat, stored_bytes
from scripts.bench.servers import postgresql
from statehouse import Statehouse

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
        """Return the arguments that LangGraph passes to `put`."""
        number = len(self.messages)
        message = AIMessage(content=os.urandom(TEXT_BYTES // 2).hex(), id=f"m{number}")
        self.messages = [*self.messages, message]
        self.checkpoint = create_checkpoint(self.checkpoint, None, number)
        self.version = saver.get_next_version(self.version, None)
        new = {"messages": self.version, "count": self.version}
        values = {"messages": self.messages, "count": number}
        self.checkpoint |= {"channel_values": values, "channel_versions": new}
        return self.config, self.checkpoint, {"source": "loop", "step": number}, new

    @property
    def writes(self) -> list[Any]:
        """The writes that LangGraph passes to `put_writes`."""
        return [("messages", self.messages[-1]), ("count", len(self.messages))]

    def step(self, saver: Any) -> float:
        """Run one graph step and return its latency in milliseconds."""
        arguments = self.next(saver)
        started_s = time.perf_counter()
        self.config = saver.put(*arguments)
        saver.put_writes(self.config, self.writes, "task")
        return (time.perf_counter() - started_s) * 1000

    async def steps(self, saver: Any, count: int) -> None:
        """Run `count` steps sequentially."""
        for _ in range(count):
            self.config = await saver.aput(*self.next(saver))
            await saver.aput_writes(self.config, self.writes, "task")


def steps(database: str, nodes: int) -> Iterator[tuple[float, float]]:
    """Yield each round's median step latency in milliseconds: ours and PostgreSQL's."""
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
            our_thread, their_thread = Thread(), Thread()
            latencies = [(our_thread.step(ours), their_thread.step(theirs)) for _ in range(STEPS)]
            yield (
                statistics.median(a for a, _ in latencies),
                statistics.median(b for _, b in latencies),
            )


async def rates(savers: list[Any]) -> float:
    """Return the steps per second of one concurrent thread per saver."""
    started_s = time.perf_counter()
    await asyncio.gather(*[Thread().steps(saver, TASK_STEPS) for saver in savers])
    return len(savers) * TASK_STEPS / (time.perf_counter() - started_s)


async def tasks(database: str, nodes: int) -> list[tuple[float, float, float]]:
    """Return each round's steps per second: ours, one shared PostgreSQL saver, one per thread."""
    options = {"autocommit": True, "prepare_threshold": 0, "row_factory": dict_row}
    results = []
    with LocalCluster(nodes=nodes) as cluster:
        async with (
            StatehouseSaver(cluster.endpoints) as ours,
            AsyncConnectionPool(database, min_size=TASKS, max_size=TASKS, kwargs=options) as pool,
        ):
            theirs = AsyncPostgresSaver(pool)
            await theirs.setup()
            dedicated = [AsyncPostgresSaver(pool) for _ in range(TASKS)]
            await asyncio.gather(*[Thread().steps(saver, 2) for saver in (ours, *dedicated)])
            for _ in range(ROUNDS):
                rounds = [
                    await rates(savers) for savers in ([ours] * TASKS, [theirs] * TASKS, dedicated)
                ]
                results.append((rounds[0], rounds[1], rounds[2]))
    return results


def growth(database: str) -> tuple[int, int]:
    """Return the bytes stored for a chat: our values and events, and PostgreSQL's tables."""
    with (
        LocalCluster(nodes=1) as cluster,
        StatehouseSaver(cluster.endpoints) as ours,
        Statehouse(cluster.endpoints) as client,
    ):
        chat(ours, "chat", TURNS)
        size_bytes = stored_bytes(client, "chat")
    with PostgresSaver.from_conn_string(database) as theirs:
        theirs.setup()
        query = f"select sum(pg_total_relation_size(oid)) as size from pg_class where {TABLES}"
        sizes: list[Any] = []
        for turns in (0, TURNS):
            chat(theirs, "chat", turns)
            row: Any = theirs.conn.execute(query).fetchone()  # type: ignore[union-attr]  # no pool
            sizes.append(row["size"])
    return size_bytes, int(sizes[1] - sizes[0])


def _median(name: str, ratios: list[float]) -> None:
    print(f"{name}: {statistics.median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f})")


def main(selected: list[str]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        server = postgresql.Server(Path(directory) / "postgresql")
        server.start()
        try:
            for nodes in (1, 3):
                if "steps" in selected:
                    latencies = list(steps(server.address, nodes))
                    ours, theirs = (
                        statistics.median(side) for side in zip(*latencies, strict=True)
                    )
                    print(f"a step, {nodes} nodes: {ours:.2f} ms; PostgreSQL: {theirs:.2f} ms")
                    _median("  to PostgreSQL", [a / b for a, b in latencies])
                if "tasks" in selected:
                    results = asyncio.run(tasks(server.address, nodes))
                    medians = [statistics.median(side) for side in zip(*results, strict=True)]
                    print(
                        f"{TASKS} threads, {nodes} nodes: {medians[0]:.0f} steps/s; PostgreSQL:"
                        f" {medians[1]:.0f} with one saver, {medians[2]:.0f} with one per thread"
                    )
                    _median("  to one saver", [a / b for a, b, _ in results])
                    _median("  to one per thread", [a / c for a, _, c in results])
            if "growth" in selected:
                ours_bytes, theirs_bytes = growth(server.address)
                print(f"{TURNS} turns: {ours_bytes:,} bytes; PostgreSQL: {theirs_bytes:,}")
        finally:
            server.stop()


if __name__ == "__main__":
    main(sys.argv[1:] or ["steps", "tasks", "growth"])
