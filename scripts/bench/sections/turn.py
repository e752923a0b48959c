"""The turn of a support agent with memories, beside PostgreSQL's saver and store."""

from collections.abc import Iterator
from functools import partial
from statistics import mean
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.support_agent import support_agents
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import HEADLINE_ROUNDS, Run, Samples, log
from scripts.bench.servers import network, slow_disk, start_peers, start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.workers import Load

THREADS: Final = 14
"""A multiple of the turns between two summaries, so that every sample has as many of those."""
ROUNDS: Final = HEADLINE_ROUNDS
DELAYED_ROUNDS: Final = 6


def sample_support(load: Load, server: Server) -> dict[str, float]:
    """Run a turn of each thread, and return the mean latency and CPU times."""
    clocks = load.cpu_clocks(server)
    before_s = {metric: clock() for metric, clock in clocks.items()}
    (latencies_ms,) = load.call("one_turn_each")
    return {"turn_ms": mean(latencies_ms)} | {
        metric: (clock() - before_s[metric]) * 1000 / len(latencies_ms)
        for metric, clock in clocks.items()
    }


def _support_turns(run: Run, cluster: Server) -> dict[str, Samples]:
    """Compare a cluster with the peers, on the same kind of network and disk."""
    peers = start_peers(
        run,
        ("postgresql-quorum", "postgresql"),
        distant=cluster.is_distant,
        variables=cluster.variables,
    )
    servers = {STATEHOUSE: cluster} | peers
    threads = 2 if run.quick else THREADS
    # A process each, so that one column's garbage is not collected in another's time.
    loads = {
        name: Load(workers.start(run), support_agents, server.endpoint(), threads)
        for name, server in servers.items()
    }
    log("filling the threads")
    workers.call_all(loads.values(), "prepare")
    samplers = {name: partial(sample_support, loads[name], servers[name]) for name in servers}
    rounds_max = DELAYED_ROUNDS if cluster.is_distant else None
    return run.paired(samplers, at_full_load=True, rounds_max=rounds_max)


def measure(run: Run) -> Iterator[Row]:
    run.versions["Delayed round trip"] = f"{network.round_trip_ms():.1f} ms"
    near = _support_turns(run, start_statehouse(run))
    distant = _support_turns(run, start_statehouse(run, distant=True))
    round_trip = f"{network.ROUND_TRIP_MS} ms round trip"
    if slow_disk.is_available():
        slow_cluster = start_statehouse(run, distant=True, variables=slow_disk.build(run.directory))
        title = f"Support agent, {round_trip}, syncs {slow_disk.SYNC_DELAY_MS} ms slower: a turn"
        yield Row(title, "ms", _support_turns(run, slow_cluster)["turn_ms"])
    else:
        log("skipping the slower syncs: install a C compiler")
    for title, samples in ((round_trip, distant), ("loopback", near)):
        yield Row(f"Support agent, {title}: a turn", "ms", samples["turn_ms"])
        yield Row(f"Support agent, {title}: server CPU per turn", "ms", samples["servers_ms"])
        yield Row(f"Support agent, {title}: application CPU per turn", "ms", samples["clients_ms"])
