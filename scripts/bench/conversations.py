"""Measures what a long LangGraph chat costs to store, and to read one page of.

usage: build/conformance-*/bin/python -m scripts.bench.conversations

Requires the environment created by `scripts/conformance`. The reads of the short and the long chat
alternate, so that machine noise affects both.
"""

import os
import statistics
import time

from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.testing import Server

from statehouse import Statehouse

SHORT_TURNS = 10
LONG_TURNS = 400
PAGE_STEPS = 30
ROUNDS = 25
TEXT_BYTES = 200


def text() -> str:
    return os.urandom(TEXT_BYTES // 2).hex()


def write_chat(client: Statehouse, thread: str, turns: int) -> None:
    graph = StateGraph(MessagesState)
    graph.add_node("answer", lambda _: {"messages": [("ai", text())]})
    graph.add_edge(START, "answer")
    app = graph.compile(checkpointer=StatehouseSaver(client))
    for _ in range(turns):
        app.invoke({"messages": [text()]}, {"configurable": {"thread_id": thread}})


def stored_bytes(client: Statehouse, thread: str) -> int:
    """Return the size of a thread's events and values."""
    proofs = [event.proof for event in client.replay(thread, with_proof=True) if event.proof]
    return sum(len(part or b"") for proof in proofs for part in (proof.body, *proof.stored))


def page_seconds(client: Statehouse, thread: str) -> float:
    started_s = time.perf_counter()
    messages = client.conversation(thread, limit=PAGE_STEPS).messages
    if len(messages) != 2 * SHORT_TURNS:
        raise RuntimeError(f"the page of {thread} has {len(messages)} messages")
    return time.perf_counter() - started_s


def main() -> None:
    with Server() as server, server.client() as client:
        write_chat(client, "short", SHORT_TURNS)
        write_chat(client, "long", LONG_TURNS)
        print(f"{LONG_TURNS} turns: {stored_bytes(client, 'long'):,} bytes")
        ratios = [
            page_seconds(client, "long") / page_seconds(client, "short") for _ in range(ROUNDS)
        ]
    print(
        f"a page of {LONG_TURNS} turns to one of {SHORT_TURNS}: {statistics.median(ratios):.2f}x"
        f" ({min(ratios):.2f} to {max(ratios):.2f})"
    )


if __name__ == "__main__":
    main()
