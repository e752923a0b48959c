"""A support agent's turn among a million memories: warm, after a restart and after a failover."""

import argparse
import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final

from statehouse_server.storage.integrity.large_agents import SMALL_AGENT_WRITES_MAX

from scripts.bench import workers
from scripts.bench.errors import SkippedError
from scripts.bench.loads.memories import (
    ACTIVE_CUSTOMERS,
    CUSTOMERS_PER_THREAD,
    MEMORIES_PER_CUSTOMER,
    in_random_order,
    memories,
)
from scripts.bench.loads.support_agent import support_agents
from scripts.bench.machine import peak_memory_mib
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, Samples, log
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.servers.postgresql import PostgresqlServer
from scripts.bench.servers.statehouse import StatehouseCluster
from scripts.bench.workers import Load, Worker

FEW: Final = 1000
AMONG_FEW: Final = f"Statehouse among {FEW:,}"
PEER: Final = "postgresql-quorum"
ROUNDS: Final = 5
RESTARTS: Final = 3
CUSTOMERS_PER_CALL: Final = 5000
VERIFY_TIMEOUT_S: Final = 1800.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument
    option("--memories", type=int, help="memories: the size of the store (default: 1,000,000)")


def _start(run: Run, system: str, copy_of: Path | None = None) -> dict[str, Server]:
    """Start a system. Returns it by column name, or nothing if it is not installed."""
    if system == PEER:
        return start_peers(run, (PEER,), copy_of=copy_of)
    return {STATEHOUSE: start_statehouse(run, copy_of=copy_of)}


def _build(run: Run, system: str, count: int) -> Path | None:
    """Return a directory with a system's store, which is built unless it exists."""
    target = (run.options.stores or run.directory).resolve() / f"{system}-{count}"
    if target.exists():
        return target
    for server in _start(run, system).values():
        with Worker() as worker:
            load = Load([worker], memories, server.endpoint())
            customers = in_random_order(count // MEMORIES_PER_CUSTOMER)
            for first in range(0, len(customers), CUSTOMERS_PER_CALL):
                log(f"building {target.name}: {first:,} of {len(customers):,} customers")
                numbers = customers[first : first + CUSTOMERS_PER_CALL]
                load.call("write_customers", numbers)
                load.call("write_threads", numbers[::CUSTOMERS_PER_THREAD])
            load.call("prepare")
        if isinstance(server, PostgresqlServer):
            server.query("vacuum analyze")  # As autovacuum soon would.
            server.query("checkpoint")
        server.save(target)
        shutil.rmtree(server.directory)
        return target
    return None


def _wait_until_verified(cluster: StatehouseCluster, count: int) -> float:
    """Wait until every node has finished its checks. Returns the longest one's seconds."""
    writes = {"store/memories": count, "store/profiles": count // MEMORIES_PER_CUSTOMER}
    large_agents = sum(size > SMALL_AGENT_WRITES_MAX for size in writes.values())
    lines = cluster.wait_for_log("Large agent verified", large_agents, VERIFY_TIMEOUT_S)
    return max(map(float, re.findall(r"seconds\W+([\d.]+)", "\n".join(lines))), default=0.0)


def _sample_warm(load: Load) -> dict[str, float]:
    (latencies_ms,) = load.call("one_turn_each")
    return {"turn": mean(latencies_ms)}


def _warm_turns(run: Run, servers: dict[str, Server]) -> Samples:
    loads = {}
    for name, server in servers.items():
        # A process each, so that one column's garbage is not collected in another's time.
        loads[name] = Load(workers.start(run), support_agents, server.endpoint(), ACTIVE_CUSTOMERS)
    workers.call_all(loads.values(), "read_lengths")
    workers.call_all(loads.values(), "one_turn_each")
    samplers = {name: partial(_sample_warm, load) for name, load in loads.items()}
    samples = run.paired(samplers, at_full_load=True)
    for load in loads.values():
        load.close()
    return samples["turn"]


def _sample_restart(load: Load, server: Server) -> dict[str, float]:
    """The other systems are stopped meanwhile, or their checks would slow this one down."""
    server.start()
    leader_pid = server.leader_pid() if isinstance(server, StatehouseCluster) else 0
    (times_ms,) = load.call("after_restart", leader_pid)
    server.stop()
    return times_ms


def _first_turns(run: Run, servers: dict[str, Server]) -> dict[str, Samples]:
    worker = workers.start(run)
    loads = {name: Load(worker, memories, server.endpoint()) for name, server in servers.items()}
    for name, server in servers.items():
        loads[name].call("warm_up")
        server.stop()
    samplers = {name: partial(_sample_restart, loads[name], servers[name]) for name in servers}
    return run.paired(samplers, at_full_load=True, rounds_max=RESTARTS)


def measure(run: Run) -> Iterator[Row]:
    count = run.options.memories or (6000 if run.quick else 1_000_000)
    large_store, small_store = (_build(run, "statehouse", size) for size in (count, FEW))
    peer_store = _build(run, PEER, count) if PEER in run.options.peers else None
    if run.options.build_only:
        raise SkippedError("the stores are built")

    large = start_statehouse(run, copy_of=large_store)
    log("waiting for the nodes to verify the store")
    check_s = _wait_until_verified(large, count)
    servers = {STATEHOUSE: large, AMONG_FEW: start_statehouse(run, copy_of=small_store)}
    if peer_store is not None:
        servers |= _start(run, PEER, peer_store)
    clusters = (STATEHOUSE, AMONG_FEW)

    title = f"Among {count:,} memories"
    log("measuring warm turns")
    yield Row(f"{title}: a warm turn", "ms", _warm_turns(run, servers), Target(1.2, AMONG_FEW))
    memory_mib = {name: [max(map(peak_memory_mib, servers[name].pids))] for name in clusters}

    log("measuring restarts and failovers")
    samples, target = _first_turns(run, servers), Target(2, AMONG_FEW)
    yield Row(f"{title}: first search after a restart", "ms", samples["restart_search"], target)
    yield Row(f"{title}: first turn after a restart", "ms", samples["restart_turn"])
    yield Row(f"{title}: the next {ACTIVE_CUSTOMERS - 2} turns", "ms", samples["next_turns"])
    # PostgreSQL does not fail over by itself.
    search, turn = (
        {name: samples[metric][name] for name in clusters}
        for metric in ("failover_search", "failover_turn")
    )
    yield Row(f"{title}: first search after a failover", "ms", search, target)
    yield Row(f"{title}: first turn after a failover", "ms", turn)
    yield Row(f"{title}: peak memory of a node", "MiB", memory_mib)
    yield Row.single(f"{title}: their check in the background, on three idle nodes", "s", check_s)
