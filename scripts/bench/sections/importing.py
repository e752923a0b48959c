"""An import of `create_agent` threads from PostgreSQL, and its repeats.

Each thread has three turns with a tool call, and one memory. The times are those of the command,
without starting Python and loading its modules.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlencode
from uuid import uuid4

from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.store.postgres import PostgresStore
from psycopg.conninfo import conninfo_to_dict

from scripts.bench import checkout
from scripts.bench.errors import SkippedError
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run, log
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.statehouse import SingleNode

ROUNDS: Final = 2
TURNS_PER_THREAD: Final = 3
TIMED_COMMAND: Final = """
import time, psycopg
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph._transfer.importer import store, threads
started_at = time.perf_counter()
try:
    main()
finally:
    print(time.perf_counter() - started_at)
"""


class _Model(BaseChatModel):
    """Calls the tool, and then answers."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> Any:
        return self

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        message = AIMessage(os.urandom(200).hex())
        if messages[-1].type == "human":
            call = {"name": "look_up", "args": {"order": "7"}, "id": uuid4().hex}
            message = AIMessage("", tool_calls=[call])
        return ChatResult(generations=[ChatGeneration(message=message)])


def look_up(order: str) -> str:
    """Look up an order."""
    return f"{order}: {os.urandom(100).hex()}"


def _add_turns(database: str, threads: range) -> None:
    with (
        PostgresSaver.from_conn_string(database) as saver,
        PostgresStore.from_conn_string(database) as store,
    ):
        agent: Any = create_agent(_Model(), [look_up], checkpointer=saver)
        for number in threads:
            names, text = {"thread_id": f"t{number}", "user_id": f"u{number}"}, os.urandom(60).hex()
            agent.invoke({"messages": [text]}, {"configurable": names})
            store.put(("memories", f"u{number}"), "note", {"text": text})


def _import_s(database: str, url: str, namespace: str) -> float:
    environment = checkout.environment() | {"STATEHOUSE_NAMESPACE": namespace}
    command = [sys.executable, "-P", "-c", TIMED_COMMAND, database, "--url", url]
    return float(subprocess.check_output(command, env=environment, text=True).split()[-1])


def measure(run: Run) -> Iterator[Row]:
    threads = 32 if run.quick else 200
    changed = max(threads // 100, 1)
    if not (peers := start_peers(run, ["postgresql"])):
        raise SkippedError("it needs PostgreSQL")
    address = peers[POSTGRESQL].endpoint()["address"]
    database = f"postgresql://?{urlencode(conninfo_to_dict(address))}"
    url = run.enter(SingleNode(run.directory / "node")).url
    log(f"writing {threads} threads")
    for _ in range(TURNS_PER_THREAD):
        _add_turns(database, range(threads))

    first_s, repeat_s, idle_ms = [], [], []
    for number in range(run.rounds):
        namespace = f"round-{number}"
        log(f"importing into {namespace}")
        first_s.append(_import_s(database, url, namespace))
        _add_turns(database, range(changed))
        repeat_s.append(_import_s(database, url, namespace))
        idle_ms.append(1000 * _import_s(database, url, namespace) / threads)

    title = f"Import of {threads} threads"
    rates = [threads * TURNS_PER_THREAD / time_s for time_s in first_s]
    yield Row(f"{title}: first import", "s", {STATEHOUSE: first_s})
    yield Row(f"{title}: repeat, {changed} changed", "s", {STATEHOUSE: repeat_s})
    yield Row(f"{title}: rate of the first", "turns/s", {STATEHOUSE: rates}, higher_is_better=True)
    yield Row(f"{title}: repeat, per unchanged thread and memory", "ms", {STATEHOUSE: idle_ms})
