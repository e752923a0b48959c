"""A page of `chat_history` in a long thread, compared with the same page in a short one.

The imported threads come from SqliteSaver, whose database of the long one takes about 1 GB.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver

from scripts.bench.loads.conversations import DeltaState
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers import start_statehouse
from scripts.bench.timing import Timer, p50_ms
from statehouse import Statehouse, conversations

PAGE_MESSAGES: Final = 20
SHORT_TURNS: Final = 30
SHORT: Final = f"thread of {SHORT_TURNS} turns"
TEXT_BYTES: Final = 100
PAGES_PER_SAMPLE: Final = 7
TARGET: Final = Target(1.5, SHORT)


def _text() -> str:
    return os.urandom(TEXT_BYTES // 2).hex()


def _write(saver: Any, state: Any, thread: str, turns: int, *, is_nested: bool = False) -> None:
    log(f"writing {thread}")
    graph = StateGraph(state).add_node("answer", lambda _: {"messages": [AIMessage(_text())]})
    if is_nested:
        subgraph = graph.add_edge(START, "answer").compile()
        graph = StateGraph(state).add_node("answer", subgraph)
    app = graph.add_edge(START, "answer").compile(checkpointer=saver)
    for _ in range(turns):
        app.invoke({"messages": [HumanMessage(_text())]}, {"configurable": {"thread_id": thread}})


def _mean_page_ms(client: Statehouse, thread: str, turns: int) -> float:
    """Scroll back through the whole thread, and check that no message is missing."""
    ids: set[str] = set()
    page_count = 0
    before = None
    with Timer() as timer:
        while before is not None or page_count == 0:
            page = conversations.chat_history(client, thread, limit=PAGE_MESSAGES, before=before)
            ids.update(message.id for message in page.messages)
            page_count += 1
            before = page.earlier
    if len(ids) != 2 * turns:
        raise RuntimeError(f"{thread} has {len(ids)} messages after {turns} turns")
    return timer.ms / page_count


def _sample(client: Statehouse, thread: str, turns: int) -> dict[str, float]:
    read = partial(conversations.chat_history, client, thread, limit=PAGE_MESSAGES)
    return {
        "latest page": p50_ms(read, PAGES_PER_SAMPLE),
        "mean of all pages": _mean_page_ms(client, thread, turns),
    }


def measure(run: Run) -> Iterator[Row]:
    long_turns = 60 if run.quick else 1000
    lengths = {STATEHOUSE: long_turns, SHORT: SHORT_TURNS}
    url = start_statehouse(run).url
    database = str(run.directory / "threads.db")
    with SqliteSaver.from_conn_string(database) as sqlite:
        for turns in lengths.values():
            _write(sqlite, MessagesState, f"imported-{turns}", turns)
    importer = [sys.executable, "-m", "statehouse.integrations.importers", "--url", url, database]
    subprocess.run(importer, check=True, stdout=subprocess.DEVNULL)
    with StatehouseSaver(url) as saver:
        for turns in lengths.values():
            _write(saver, MessagesState, f"MessagesState-{turns}", turns)
            _write(saver, DeltaState, f"DeltaChannel-{turns}", turns)
            _write(saver, MessagesState, f"subgraph-{turns}", turns, is_nested=True)

    client = run.enter(Statehouse(url))
    for kind in ("MessagesState", "DeltaChannel", "subgraph", "imported"):
        samplers = {}
        for column, turns in lengths.items():
            samplers[column] = partial(_sample, client, f"{kind}-{turns}", turns)
        for page, samples in run.paired(samplers, at_full_load=True).items():
            title = f"Chat history of {long_turns:,} turns, {kind}: {page}"
            yield Row(title, "ms", samples, TARGET)
