"""The disk space and the CPU time of one long agent run, on one node and on one PostgreSQL."""

import signal
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.long_run import long_run
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.sections.chat import TABLE_BYTES
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.base import Server
from scripts.bench.servers.postgresql import PostgresqlServer
from scripts.bench.servers.statehouse import SingleNode
from scripts.bench.workers import Load
from statehouse import Statehouse

ROUNDS: Final = 1
"""Each agent runs once. The systems take turns, one stage at a time."""
MODEL_CALLS: Final = 434
STAGE_CALLS: Final = 100
DISK_TARGETS: Final = {"deepagents": Target(0.7, POSTGRESQL)}


def _sample_stage(load: Load, server: Server, calls: int) -> dict[str, float]:
    clocks = load.cpu_clocks(server)
    before_s = {metric: clock() for metric, clock in clocks.items()}
    load.call("advance", calls)
    return {metric: (clock() - before_s[metric]) * 1000 / calls for metric, clock in clocks.items()}


def _sample_load(load: Load) -> dict[str, float]:
    return {"ms": load.call("load_ms")[0]}


def _disk_mb(server: Server) -> float:
    """Return the size of the data and its indexes, without the Raft log or PostgreSQL's WAL."""
    if isinstance(server, PostgresqlServer):
        return int(server.query(TABLE_BYTES)) / 1e6
    with Statehouse(server.endpoint()["address"]) as client:
        # This makes the node finish the text that it keeps for searches, which counts too.
        list(client.find_text("a text that the run lacks", history=True, thread_text=True))
    server.stop_signal = signal.SIGTERM  # A clean stop writes out what is still in memory.
    server.stop()
    files = (server.directory / "data" / "state").rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file()) / 1e6


def _measure_agent(run: Run, agent: str) -> Iterator[Row]:
    servers: dict[str, Server] = {STATEHOUSE: run.enter(SingleNode(run.directory / agent))}
    servers |= start_peers(run, ("postgresql",))
    total, stage = (9, 2) if run.quick else (MODEL_CALLS, STAGE_CALLS)
    loads = {
        name: Load(workers.start(run), long_run, server.endpoint(), agent, total)
        for name, server in servers.items()
    }
    samplers = {name: partial(_sample_stage, loads[name], servers[name], stage) for name in servers}
    stages = []
    for end in range(stage, total, stage):
        title = f"calls {end - stage + 1} to {end}"
        log(f"{agent}, {title}")
        stages.append((title, run.paired(samplers, at_full_load=True, rounds_max=1)))
    workers.call_all(loads.values(), "advance", None)
    readers = {name: partial(_sample_load, load) for name, load in loads.items()}
    loads_ms = run.paired(readers, at_full_load=True)["ms"]

    sizes_mb = {name: [_disk_mb(server)] for name, server in servers.items()}
    yield Row(f"{agent}: disk after {total} model calls", "MB", sizes_mb, DISK_TARGETS.get(agent))
    for whose, metric in (("server", "servers_ms"), ("application", "clients_ms")):
        for title, samples in (stages[0], stages[-1]):
            yield Row(f"{agent}: {whose} CPU per call, {title}", "ms", samples[metric])
    yield Row(f"{agent}: reading the final state, cold saver", "ms", loads_ms)


def measure(run: Run) -> Iterator[Row]:
    for agent in ("deepagents", "create_agent"):
        yield from _measure_agent(run, agent)
