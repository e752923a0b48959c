"""Compares the console's page of a long LangGraph chat with that of a short one.

usage: $(scripts/conformance --python) -m scripts.bench.conversations

Both chats are in one node, and their pages are requested alternately so that machine noise affects
both. The time is that of the console's complete response, and excludes the browser.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urljoin
from urllib.request import HTTPCookieProcessor, OpenerDirector, ProxyHandler, build_opener

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.testing import LocalCluster

from statehouse import Statehouse

SHORT_TURNS, LONG_TURNS = 10, 400
TEXT_BYTES = 200
ROUNDS = 21


def chat(saver: Any, thread: str, turns: int) -> None:
    """Add turns of a question and an answer, with text that does not compress well."""
    graph = StateGraph(MessagesState)
    graph.add_node("answer", lambda _: {"messages": [AIMessage(os.urandom(TEXT_BYTES // 2).hex())]})
    app = graph.add_edge(START, "answer").compile(checkpointer=saver)
    for _ in range(turns):
        question = HumanMessage(os.urandom(TEXT_BYTES // 2).hex())
        app.invoke({"messages": [question]}, {"configurable": {"thread_id": thread}})


def stored_bytes(client: Statehouse, agent_id: str) -> int:
    """Return the size of an agent's events and values, before RocksDB compresses them."""
    proofs = [event.proof for event in client.replay(agent_id, with_proof=True) if event.proof]
    return sum(len(part or b"") for proof in proofs for part in (proof.body, *proof.stored))


@contextmanager
def console(url: str) -> Iterator[tuple[OpenerDirector, str]]:
    """Start a console, and yield an HTTP client that is logged in and the console's address."""
    command = [sys.executable, "-m", "statehouse.cli", "--url", url]
    command += ["console", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = next(iter(process.stdout or ())).strip()
            browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
            browser.open(address).close()
            yield browser, address
        finally:
            process.terminate()


def page_ms(browser: OpenerDirector, address: str, thread: str) -> float:
    """Return the time that it takes to load a thread's page."""
    started_s = time.perf_counter()
    with browser.open(urljoin(address, f"/agent?id={thread}")) as response:
        page = response.read()
    elapsed_s = time.perf_counter() - started_s
    if page.count(b'class="message role-') < 2 * SHORT_TURNS:
        raise RuntimeError(f"the page of {thread} does not show the last {SHORT_TURNS} turns")
    return elapsed_s * 1000


def main() -> None:
    with LocalCluster(nodes=1) as cluster, Statehouse(cluster.endpoints) as client:
        with StatehouseSaver(cluster.endpoints) as saver:
            chat(saver, "short", SHORT_TURNS)
            chat(saver, "long", LONG_TURNS)
        print(f"{LONG_TURNS} turns: {stored_bytes(client, 'long'):,} bytes")
        with console(cluster.endpoints) as (browser, address):
            # The first round compiles the templates.
            _, *pairs = [
                (page_ms(browser, address, "short"), page_ms(browser, address, "long"))
                for _ in range(ROUNDS + 1)
            ]
    short_ms, long_ms = (statistics.median(side) for side in zip(*pairs, strict=True))
    low, median, high = statistics.quantiles(long / short for short, long in pairs)
    print(f"page of {SHORT_TURNS} turns: {short_ms:.0f} ms; of {LONG_TURNS}: {long_ms:.0f} ms")
    print(f"  ratio: {median:.2f}x (quartiles {low:.2f} to {high:.2f})")


if __name__ == "__main__":
    main()
