"""A long LangGraph chat: its storage size, and the latency of its console page."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import urljoin
from urllib.request import HTTPCookieProcessor, OpenerDirector, ProxyHandler, build_opener

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver

from scripts.bench import checkout
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.timing import p50_ms
from statehouse import Statehouse

SHORT_TURNS = 10
TEXT_BYTES = 200
PAGES_PER_SAMPLE = 7
TABLE_BYTES = """
select sum(pg_total_relation_size(oid)) from pg_class
where relname in ('checkpoints', 'checkpoint_blobs', 'checkpoint_writes')
"""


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
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", url]
    command += ["console", "--listen", "127.0.0.1:0"]
    environment = checkout.environment()
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = next(iter(process.stdout or ())).strip()
            browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
            browser.open(address).close()
            yield browser, address
        finally:
            process.terminate()


def _load_page(browser: OpenerDirector, address: str, thread: str) -> None:
    with browser.open(urljoin(address, f"/agent?id={thread}")) as response:
        if response.read().count(b'class="message role-') < 2 * SHORT_TURNS:
            raise RuntimeError(f"the page of {thread} does not show the last {SHORT_TURNS} turns")


def _sample_page(browser: OpenerDirector, address: str, thread: str) -> dict[str, float]:
    return {"p50_ms": p50_ms(partial(_load_page, browser, address, thread), PAGES_PER_SAMPLE)}


def measure(run: Run) -> Iterator[Row]:
    turns = 20 if run.quick else 200
    url = start_statehouse(run).url
    with StatehouseSaver(url) as saver, Statehouse(url) as client:
        chat(saver, "short", SHORT_TURNS)
        chat(saver, "long", turns)
        sizes_mb = {STATEHOUSE: [stored_bytes(client, "long") / 1e6]}
    for name, server in start_peers(run, ("postgresql",)).items():
        empty_bytes = int(server.query(TABLE_BYTES))
        with PostgresSaver.from_conn_string(server.address) as saver:
            chat(saver, "long", turns)
        sizes_mb[name] = [(int(server.query(TABLE_BYTES)) - empty_bytes) / 1e6]
    yield Row(f"Chat of {turns} turns: storage per node", "MB", sizes_mb)

    page = partial(_sample_page, *run.enter(console(url)))
    samples = run.paired(
        {STATEHOUSE: partial(page, "long"), f"{SHORT_TURNS} turns": partial(page, "short")}
    )
    yield Row(f"Chat of {turns} turns: console page", "ms", samples["p50_ms"])
