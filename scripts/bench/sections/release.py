"""What it costs to compare the runs of two releases, and to undo what one wrote to the memories."""

import io
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, Final

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import PutOp
from statehouse.cli.main import run as run_statehousectl
from statehouse.conversations import tag_thread
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse

ROUNDS: Final = 5
BAD_WRITES: Final = 100
RELEASES: Final = ("r1", "r2")
_USAGE: Final[Any] = {"input_tokens": 900, "output_tokens": 60, "total_tokens": 960}
_MEASURED_COMMAND: Final = """
import sys, time
from statehouse.cli.main import run
assert run(sys.argv[1:]) == 0
peak = next(line for line in open("/proc/self/status") if line.startswith("VmHWM:"))
print(time.process_time(), int(peak.split()[1]) / 1024)
"""


def measure(run: Run) -> Iterator[Row]:
    yield from _export_rows(run, (5, 50) if run.quick else (500, 5000))
    yield from _revert_rows(run, (200, 2000) if run.quick else (2000, 20_000))


def _answer(state: MessagesState) -> dict[str, Any]:
    call = {"id": f"call-{len(state['messages'])}", "name": "find_order", "args": {"id": 7}}
    return {
        "messages": [
            AIMessage("", tool_calls=[call], usage_metadata=_USAGE),
            ToolMessage("shipped " * 50, tool_call_id=call["id"]),
            AIMessage("It is on its way. " * 15, usage_metadata=_USAGE),
        ]
    }


def _export_rows(run: Run, counts: tuple[int, ...]) -> Iterator[Row]:
    node = run.enter(SingleNode(run.directory / "threads"))
    client = run.enter(Statehouse(node.url, timeout=120))
    builder = StateGraph(MessagesState).add_node("answer", _answer).add_edge(START, "answer")
    app = builder.compile(StatehouseSaver(client))
    for release in RELEASES:
        config: Any = {"configurable": {"thread_id": "t0"}, "metadata": {"release": release}}
        app.invoke({"messages": ["Where is my order?"]}, config)  # type: ignore[arg-type]

    written = 1
    for count in counts:
        for number in range(written, count):
            client.fork("t0", f"t{number}")
            with client.begin_transaction() as tx:
                tag_thread(tx, f"t{number}", "langgraph", metadata={"user_id": f"u{number}"})
        written = count
        node_cpu_s = cpu_clock(node.pids)
        before_s = node_cpu_s()
        command = [sys.executable, "-P", "-c", _MEASURED_COMMAND, "--url", node.url]
        command += ["threads", "--export", "--runs"]
        output = subprocess.check_output(command, env=checkout.environment(), text=True)
        *runs, usage = output.splitlines()
        if len(runs) != count * len(RELEASES):
            raise BenchmarkError(f"{count} threads gave {len(runs)} runs")
        client_s, peak_mib = map(float, usage.split())
        name = f"runs of {count:,} threads"
        yield Row.single(f"{name}, CPU", "s", client_s + node_cpu_s() - before_s)
        yield Row.single(f"{name}, the command's peak memory", "MiB", peak_mib)


def _revert_rows(run: Run, counts: tuple[int, ...]) -> Iterator[Row]:
    nodes = {count: run.enter(SingleNode(run.directory / str(count))) for count in counts}
    for count, node in nodes.items():
        with Statehouse(node.url, timeout=120) as client:
            puts = [PutOp(("m", f"u{number}"), "diet", {"text": "good"}) for number in range(count)]
            StatehouseStore(client).batch(puts)
        _revert_cpu_ms(node, count)  # The first one also imports the command.
    samples: dict[int, list[float]] = {count: [] for count in counts}
    for _ in range(run.rounds):
        for count, node in nodes.items():
            samples[count].append(_revert_cpu_ms(node, count))
    for count in counts:
        name = f"revert of {BAD_WRITES} writes among {count:,} memories, CPU"
        yield Row(name, "ms", {STATEHOUSE: samples[count]})


def _revert_cpu_ms(node: SingleNode, count: int) -> float:
    with Statehouse(node.url, timeout=120) as client:
        store, since = StatehouseStore(client), client.head().commit_ts
        for number in range(0, count, count // BAD_WRITES):
            store.put(("m", f"u{number}"), "diet", {"text": "bad"})
        period = ["--since", str(since), "--until", str(client.head().commit_ts)]
    node_cpu_s = cpu_clock(node.pids)
    before_s = node_cpu_s() + time.process_time()
    with io.StringIO() as file, redirect_stdout(file), redirect_stderr(file):
        run_statehousectl(["--url", node.url, "memory", "revert", "--yes", *period])
        used_s = node_cpu_s() + time.process_time() - before_s
        if f"changed {BAD_WRITES} memories" not in file.getvalue():
            raise BenchmarkError(f"the revert failed: {file.getvalue()}")
    return used_s * 1000
