"""LangGraph agents in several processes, whose turns arrive at a fixed rate."""

import argparse
from collections.abc import Iterator
from functools import partial

from scripts.bench import workers
from scripts.bench.loads.langgraph import agents
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.workers import PROCESSES, Load


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rate", type=int, default=20, help="agents: turns per second")
    parser.add_argument("--no-tls", action="store_true", help="agents: skip the TLS measurement")


def measure(run: Run) -> Iterator[Row]:
    count, rate = 100 if run.quick else 1000, run.options.rate
    servers = {STATEHOUSE: start_statehouse(run)}
    if not run.options.no_tls:
        servers["Statehouse with TLS"] = start_statehouse(run, tls=True)
    servers |= start_peers(run, ("postgresql-quorum", "postgresql"))
    processes = workers.start(run, PROCESSES)
    samplers = {}
    for name, server in servers.items():
        load = Load(processes, agents, server.endpoint(), count // PROCESSES)
        load.call("one_turn_each", 16)  # Each measured turn then has a history to load.
        samplers[name] = partial(load.sample, server, run.seconds(6), "at_rate", rate, PROCESSES)
    samples = run.paired(samplers)
    title = f"{count:,} agents, {rate} turns/s"
    yield Row(f"{title}: turn latency, p50", "ms", samples["p50_ms"])
    yield Row(f"{title}: turn latency, p99", "ms", samples["p99_ms"])
    yield Row(f"{title}: server CPU per turn", "ms", samples["servers_ms"])
    yield Row(f"{title}: application CPU per turn", "ms", samples["clients_ms"])
