"""A store of many short threads, as the previous release writes it, and nodes on copies of it.

Each thread is one turn that reads an FAQ entry and writes a memory. The customer `u7` has three
threads, and the memories in `memories/u7`. As a program, this runs one step with the Statehouse of
any checkout, and prints its seconds.
"""

import asyncio
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import BaseStore
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench import checkout, machine
from scripts.bench.errors import BenchmarkError
from scripts.bench.run import log
from scripts.bench.servers.base import copy_directory
from scripts.bench.servers.statehouse import SingleNode
from statehouse import AsyncStatehouse, Statehouse, _expiry

CONCURRENT_RUNS: Final = 48
IDLE_CPU_S: Final = 0.05
"""A node that uses less than this in two seconds has finished the work that follows its start."""
_RANDOM: Final = random.Random(1)
_WORDS: Final = ["".join(_RANDOM.choices("etaoinshrdlu", k=2 + n % 7)) for n in range(3000)]


def grow(directory: Path, source: Path, threads: range) -> None:
    """Add threads to a node's directory, with the node and the client of a checkout."""
    log(f"writing {len(threads):,} threads")
    with SingleNode(directory, source) as node:
        run_step(source, "fill", node.url, threads.start, threads.stop)


@contextmanager
def idle_copy(directory: Path, source: Path) -> Iterator[SingleNode]:
    """Run a checkout's node on a copy of a directory, and wait until it has nothing to do."""
    copy = directory.with_name("copy")
    copy_directory(directory, copy)
    with SingleNode(copy, source) as node:
        with Statehouse(node.url, credentials="") as client:
            client.head()
        clock, before_s = machine.cpu_clock(node.pids), 0.0
        while clock() - before_s > IDLE_CPU_S:
            before_s = clock()
            time.sleep(2)
        yield node
    shutil.rmtree(copy)


def run_step(source: Path, *arguments: object) -> float:
    """Run `fill URL FIRST END` or `erase URL COUNT` with a checkout, and return its seconds."""
    command = [sys.executable, "-P", "-m", __name__, *map(str, arguments)]
    return float(subprocess.check_output(command, env=checkout.environment(source)))


def _text(word_count: int) -> str:
    return " ".join(_RANDOM.choices(_WORDS, k=word_count)) + "."


async def _answer(state: MessagesState, config: RunnableConfig, store: BaseStore) -> dict[str, Any]:
    names = config["configurable"]
    await store.aget(("faq",), "refunds")
    await store.aput(("memories", names["user_id"]), names["thread_id"], {"text": _text(15)})
    return {"messages": [("ai", _text(72))]}


async def _fill(url: str, numbers: Iterator[int]) -> None:
    async with AsyncStatehouse(url, credentials="") as client:
        store = StatehouseStore(client)
        await store.aput(("faq",), "refunds", {"text": _text(12)})
        builder = StateGraph(MessagesState).add_node("answer", _answer).add_edge(START, "answer")
        graph = builder.compile(StatehouseSaver(client), store=store)

        async def serve() -> None:
            for number in numbers:
                names = {"thread_id": f"t{number}", "user_id": f"u{number // 3}"}
                await graph.ainvoke({"messages": [_text(20)]}, {"configurable": names})

        await asyncio.gather(*(serve() for _ in range(CONCURRENT_RUNS)))


def _erase(url: str, count: int) -> None:
    """Do what `expire --erase` does. The command itself takes no thread younger than an hour."""
    with Statehouse(url, credentials="") as client:
        # The filter is defined in another module in 0.5.0.
        all_threads = _expiry.ThreadFilter()  # type: ignore[attr-defined]
        plan = _expiry.preview(client, datetime.now(UTC), all_threads, len, erase=True)
        outcome = _expiry.expire(client, plan, len, wait_s=300, actor="", reason="idle")
        if len(outcome.threads) != count or outcome.waiting:
            raise BenchmarkError(f"not all {count} threads were erased from the disk")


if __name__ == "__main__":
    started_s = time.monotonic()
    match sys.argv[1:]:
        case ["fill", url, first, end]:
            asyncio.run(_fill(url, iter(range(int(first), int(end)))))
        case ["erase", url, count]:
            _erase(url, int(count))
    print(time.monotonic() - started_s)
