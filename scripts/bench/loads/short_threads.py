"""A store of many short threads, and nodes on copies of it.

Each thread is one turn that reads an FAQ entry and writes a memory. The customer `u7` has three
threads, and the memories in `memories/u7`.
"""

import random
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import BaseStore
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench import machine
from scripts.bench.run import log
from scripts.bench.servers.base import copy_directory
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse

CONCURRENT_RUNS: Final = 48
RARE_TEXT: Final = "wojciechowski@example.com"
"""Only the thread `t0` has this text."""
IDLE_CPU_S: Final = 0.05
"""A node that uses less than this in two seconds has finished the work that follows its start."""
_RANDOM: Final = random.Random(1)
_WORDS: Final = ["".join(_RANDOM.choices("etaoinshrdlu", k=2 + n % 7)) for n in range(3000)]


def grow(directory: Path, threads: range) -> None:
    """Add threads to a node's directory."""
    with SingleNode(directory) as node, Statehouse(node.url, credentials="") as client:
        write(StatehouseSaver(client), StatehouseStore(client), threads)


def write(saver: BaseCheckpointSaver[Any], store: BaseStore, threads: range) -> None:
    """Run the turn of each of these threads."""
    log(f"writing {len(threads):,} threads")
    store.put(("faq",), "refunds", {"text": _text(12)})
    builder = StateGraph(MessagesState).add_node("answer", _answer).add_edge(START, "answer")
    graph = builder.compile(saver, store=store)

    def take_turn(number: int) -> None:
        names = {"thread_id": f"t{number}", "user_id": f"u{number // 3}"}
        question = f"Write to {RARE_TEXT}." if number == 0 else _text(20)
        graph.invoke({"messages": [question]}, {"configurable": names})

    with ThreadPoolExecutor(CONCURRENT_RUNS) as pool:
        list(pool.map(take_turn, threads))


@contextmanager
def idle_copy(directory: Path) -> Iterator[SingleNode]:
    """Run a node on a copy of a directory, and wait until it has nothing to do."""
    copy = directory.with_name("copy")
    copy_directory(directory, copy)
    with SingleNode(copy) as node:
        with Statehouse(node.url, credentials="") as client:
            client.head()
        clock, before_s = machine.cpu_clock(node.pids), 0.0
        while clock() - before_s > IDLE_CPU_S:
            before_s = clock()
            time.sleep(2)
        yield node
    shutil.rmtree(copy)


def _text(word_count: int) -> str:
    return " ".join(_RANDOM.choices(_WORDS, k=word_count)) + "."


def _answer(state: MessagesState, config: RunnableConfig, store: BaseStore) -> dict[str, Any]:
    names = config["configurable"]
    store.get(("faq",), "refunds")
    store.put(("memories", names["user_id"]), names["thread_id"], {"text": _text(15)})
    return {"messages": [("ai", _text(72))]}
