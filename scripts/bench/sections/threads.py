"""The console's thread list, inbox and text search, among many and among few LangGraph threads."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final
from urllib.parse import urljoin
from urllib.request import OpenerDirector

from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from statehouse.integrations.langgraph import StatehouseSaver

from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.sections.chat import console
from scripts.bench.servers import start_statehouse
from scripts.bench.timing import Timer, p50_ms
from statehouse import AsyncStatehouse

FEW: Final = 100
AMONG_FEW: Final = f"Statehouse among {FEW}"
GROUP: Final = 10
"""How many threads a user has, how many are waiting, and how many have failed."""
HIT_RANK: Final = 50
"""The position in the list of the only thread that the search finds."""
CONCURRENT_RUNS: Final = 25
PAGES_PER_SAMPLE: Final = 7
PAGES: Final = {
    "thread list": ("/", b"<tr data-agent", 25),
    "one user's threads": ("/threads?where=user_id=user-0", b"<tr data-agent", GROUP),
    "inbox": ("/inbox", b"graph.invoke(", GROUP),
}
"""The address of each page, the text that marks a row, and the number of rows."""


class OutageError(Exception):
    """Fails a run."""


async def _answer(state: MessagesState) -> dict[str, Any]:
    question = state["messages"][-1].text
    if question.startswith("Refund"):
        interrupt("Approve the refund?")
    if question.startswith("Cancel"):
        raise OutageError("the order service did not answer")
    return {"messages": [("ai", "It is in transit, and arrives within three days. " * 8)]}


async def fill(url: str, count: int) -> None:
    """Write threads of one turn."""
    users = count // GROUP
    async with AsyncStatehouse(url) as client:
        builder = StateGraph(MessagesState).add_node("answer", _answer).add_edge(START, "answer")
        graph = builder.compile(checkpointer=StatehouseSaver(client))

        async def turn(number: int) -> None:
            verb = {1: "Refund", 2: "Cancel"}.get(number % users, "Track")
            item = "xylophone" if number == count - HIT_RANK else "parcel"
            config = {
                "configurable": {"thread_id": f"thread-{number}"},
                "metadata": {"user_id": f"user-{number % users}"},
            }
            with suppress(OutageError):
                await graph.ainvoke({"messages": [f"{verb} the {item} of order {number}."]}, config)

        # The newest threads are written one at a time, so that the hit has its rank.
        for first in range(0, count - FEW, CONCURRENT_RUNS):
            await asyncio.gather(*map(turn, range(first, first + CONCURRENT_RUNS)))
        for number in range(count - FEW, count):
            await turn(number)


def _load_page(browser: OpenerDirector, address: str, name: str) -> None:
    path, marker, rows = PAGES[name]
    with browser.open(urljoin(address, path)) as response:
        if (found := response.read().count(marker)) != rows:
            raise RuntimeError(f"{path} shows {found} threads instead of {rows}")


def _sample_pages(browser: OpenerDirector, address: str) -> dict[str, float]:
    return {
        name: p50_ms(partial(_load_page, browser, address, name), PAGES_PER_SAMPLE)
        for name in PAGES
    }


def _sample_search(browser: OpenerDirector, address: str, count: int) -> dict[str, float]:
    with Timer() as whole, ExitStack() as stack:
        with Timer() as first_hit:
            response = stack.enter_context(browser.open(urljoin(address, "/threads?q=xylophone")))
            has_hit = any(b"<mark>" in line for line in response)
        if not has_hit or f"Found in 1 of {count:,} threads.".encode() not in response.read():
            raise RuntimeError(f"the search did not find exactly one of {count} threads")
    return {"first_hit_ms": first_hit.ms, "rate": count / whole.seconds}


def measure(run: Run) -> Iterator[Row]:
    many = 200 if run.quick else 10_000
    consoles = {}
    for name, count in ((STATEHOUSE, many), (AMONG_FEW, FEW)):
        url = start_statehouse(run).url
        asyncio.run(fill(url, count))
        consoles[name] = run.enter(console(url))
    samples = run.paired({name: partial(_sample_pages, *consoles[name]) for name in consoles})
    title = f"Console among {many:,} threads"
    for name in PAGES:
        yield Row(f"{title}: {name}", "ms", samples[name], Target(2, AMONG_FEW))
    search = partial(_sample_search, *consoles[STATEHOUSE], many)
    samples = run.paired({STATEHOUSE: search}, at_full_load=True)
    yield Row(f"{title}: text search", "threads/s", samples["rate"], higher_is_better=True)
    yield Row(f"{title}: text search, first hit", "ms", samples["first_hit_ms"])
