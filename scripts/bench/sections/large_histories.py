"""The history of a long thread, and `diff`, `merge` and `rollback` of one key in a large agent.

CPU time is that of this process plus one node, or plus PostgreSQL.
"""

import gc
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import count
from typing import Any, Final

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.age import tcp_bytes_received
from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.base import Server
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse

ROUNDS: Final = 5
QUESTION_BYTES: Final = 200
ANSWER_BYTES: Final = 850
CHECKPOINTS_PER_TURN: Final = 3
KEYS_PER_COMMIT: Final = 1000
CALLS_PER_SAMPLE: Final = 10
SMALLER: Final = "a tenth of the keys"

_THREAD: Final[Any] = {"configurable": {"thread_id": "long"}}

_OpenSaver = Callable[[], AbstractContextManager[Any]]


def measure(run: Run) -> Iterator[Row]:
    yield from _history_rows(run, 15 if run.quick else 150)
    yield from _one_key_rows(run, 10_000 if run.quick else 50_000)


# -- A thread's history


def _history_rows(run: Run, turns: int) -> Iterator[Row]:
    node = run.enter(SingleNode(run.directory / "thread"))
    systems: dict[str, tuple[Server, _OpenSaver]] = {
        STATEHOUSE: (node, partial(_statehouse_saver, node.url))
    }
    for name, server in start_peers(run, ("postgresql",)).items():
        systems[name] = server, partial(_postgresql_saver, server.endpoint()["address"])
    for _, open_saver in systems.values():
        with open_saver() as saver:
            graph = _graph(saver)
            for turn in range(turns):
                question = HumanMessage(_text(2 * turn, QUESTION_BYTES))
                graph.invoke({"messages": [question]}, _THREAD)

    cases = (("all states", CHECKPOINTS_PER_TURN * turns, 1.0), ("the last ten states", 10, 1.1))
    for case, limit, ratio_max in cases:
        samplers = {
            name: partial(_read_history, *system, limit, turns) for name, system in systems.items()
        }
        samples = run.paired(samplers, at_full_load=True)
        title = f"`get_state_history` of {turns} turns, {case}"
        target = Target(ratio_max, POSTGRESQL) if POSTGRESQL in systems else None
        yield Row(f"{title}: CPU", "ms", samples["cpu_ms"], target)
        yield Row(f"{title}: received", "MB", samples["received_mb"], Target(3))


@contextmanager
def _statehouse_saver(url: str) -> Iterator[StatehouseSaver]:
    with Statehouse(url, timeout=120) as client:
        client.head()  # It connects at its first call.
        yield StatehouseSaver(client)


@contextmanager
def _postgresql_saver(address: str) -> Iterator[PostgresSaver]:
    with PostgresSaver.from_conn_string(address) as saver:
        saver.setup()
        yield saver


def _text(position: int, size_bytes: int) -> str:
    return ENGLISH[position * ANSWER_BYTES :][:size_bytes]


def _graph(saver: Any) -> Any:
    def answer(state: MessagesState) -> dict[str, Any]:
        return {"messages": [AIMessage(_text(len(state["messages"]), ANSWER_BYTES))]}

    return StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile(saver)


def _read_history(
    server: Server, open_saver: _OpenSaver, limit: int, turns: int
) -> dict[str, float]:
    """Read with a new connection and a new saver, which have nothing cached."""
    with open_saver() as saver:
        graph, server_cpu_s = _graph(saver), cpu_clock(server.pids)
        gc.collect()  # Or this sample may pay for the garbage of another system's.
        before_bytes = tcp_bytes_received()
        before_s = server_cpu_s() + time.process_time()
        states = graph.get_state_history(_THREAD, limit=limit)
        lengths = [len(state.values["messages"]) for state in states]
        used_s = server_cpu_s() + time.process_time() - before_s
        received_bytes = tcp_bytes_received() - before_bytes
    if (len(lengths), lengths[0]) != (limit, 2 * turns):
        raise BenchmarkError(f"got {len(lengths)} states, the latest with {lengths[0]} messages")
    return {"cpu_ms": used_s * 1000, "received_mb": received_bytes / 1e6}


# -- One changed key


def _one_key_rows(run: Run, key_count: int) -> Iterator[Row]:
    node = run.enter(SingleNode(run.directory / "keys"))
    client, values = run.enter(Statehouse(node.url, timeout=120)), count(1)
    samplers = {}
    for column, size in ((STATEHOUSE, key_count), (SMALLER, key_count // 10)):
        agent = f"keys-{size}"
        for start in range(0, size, KEYS_PER_COMMIT):
            with client.begin_transaction() as tx:
                for number in range(start, start + KEYS_PER_COMMIT):
                    tx.put(agent, f"row/{number}", 0)
        samplers[column] = partial(_change_one_key, node, client, agent, values)
    for operation, samples in run.paired(samplers, at_full_load=True).items():
        title = f"`{operation}` of one changed key among {key_count:,}: CPU"
        yield Row(title, "ms", samples, Target(1.5, SMALLER))


def _change_one_key(
    node: Server, client: Statehouse, agent: str, values: Iterator[int]
) -> dict[str, float]:
    """Return the mean CPU time of each operation."""
    node_cpu_s = cpu_clock(node.pids)
    cpu_ms = dict.fromkeys(("diff", "merge", "rollback"), 0.0)

    def timed(operation: str, *arguments: Any) -> Any:
        before_s = node_cpu_s() + time.process_time()
        result = getattr(client, operation)(*arguments)
        used_s = node_cpu_s() + time.process_time() - before_s
        cpu_ms[operation] += used_s * 1000 / CALLS_PER_SAMPLE
        return result

    for _ in range(CALLS_PER_SAMPLE):
        value = next(values)
        client.fork(agent, fork := f"fork-{value}")
        point = client.put(fork, "row/7", value)
        timed("merge", fork, agent)
        changed = [change.key for change in timed("diff", agent, point).keys]
        timed("rollback", agent, point)
        if changed != ["row/7"] or client.get_state(agent, "row/7").value != 0:
            raise BenchmarkError(f"the diff had {changed}, or the rollback did not undo it")
    return cpu_ms
