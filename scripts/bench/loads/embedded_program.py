"""The program of the `embedded` section. It imports only what an application would.

usage: embedded_program.py statehouse|sqlite TARGET

Makes one commit and prints a line. Then it reads lines of "OPERATION COUNT", and responds to each
with the median milliseconds per operation.
"""

import os
import sys
from collections.abc import Callable
from itertools import count

from scripts.bench.timing import p50_ms

KEYS = 100
TEXT_BYTES = 200
GRAPH_STEPS = 20


def text() -> str:
    return os.urandom(TEXT_BYTES // 2).hex()


class StatehouseStore:
    def __init__(self, url: str) -> None:
        from statehouse import Statehouse

        self.client = Statehouse(url)
        self.close = self.client.close

    def commit(self, key: str) -> None:
        self.client.put("agent", key, {"text": text()})

    def get(self, key: str) -> object:
        return self.client.get("agent", key)

    def saver(self) -> object:
        from statehouse.integrations.langgraph import StatehouseSaver

        return StatehouseSaver(self.client)


class SqliteStore:
    """Keeps history and syncs every commit too: one event row and one state row."""

    def __init__(self, path: str) -> None:
        import json
        import sqlite3

        self.json, self.path = json, path
        self.database = sqlite3.connect(path)
        self.close = self.database.close
        self.database.executescript(
            "pragma journal_mode=wal; pragma synchronous=full; pragma fullfsync=on;"
            "create table if not exists events (id integer primary key, key, value);"
            "create table if not exists state (key primary key, value)"
        )

    def commit(self, key: str) -> None:
        row = key, self.json.dumps({"text": text()})
        with self.database:
            self.database.execute("insert into events (key, value) values (?, ?)", row)
            self.database.execute("replace into state values (?, ?)", row)

    def get(self, key: str) -> object:
        row = self.database.execute("select value from state where key = ?", (key,)).fetchone()
        return self.json.loads(row[0])

    def saver(self) -> object:
        import sqlite3

        from langgraph.checkpoint.sqlite import SqliteSaver

        return SqliteSaver(sqlite3.connect(f"{self.path}.graph", check_same_thread=False))


def graph_runner(saver: object) -> Callable[[str], object]:
    """Return a function that runs a new thread of GRAPH_STEPS steps, each adding one message."""
    from langgraph.graph import END, START, MessagesState, StateGraph

    graph = StateGraph(MessagesState)
    graph.add_node("answer", lambda _: {"messages": [("ai", text())]})
    graph.add_edge(START, "answer")
    graph.add_conditional_edges(
        "answer", lambda state: END if len(state["messages"]) == GRAPH_STEPS else "answer"
    )
    app = graph.compile(checkpointer=saver)
    return lambda _: app.invoke({"messages": []}, {"configurable": {"thread_id": text()[:16]}})


def main(kind: str, target: str) -> None:
    store = {"statehouse": StatehouseStore, "sqlite": SqliteStore}[kind](target)
    store.commit("0")
    print(flush=True)
    operations, numbers = {"commit": store.commit, "get": store.get}, count()
    for line in sys.stdin:
        name, repetitions = line.split()
        if name not in operations:
            operations[name] = graph_runner(store.saver())
        operation = operations[name]
        latency_ms = p50_ms(lambda: operation(str(next(numbers) % KEYS)), int(repetitions))  # noqa: B023
        print(latency_ms / (GRAPH_STEPS if name == "step" else 1), flush=True)
    store.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
