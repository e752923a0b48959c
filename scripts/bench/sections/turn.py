"""The turn of a support agent with memories, beside PostgreSQL's saver and store."""

from collections.abc import Iterator
from functools import partial
from statistics import mean
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.langgraph import agents
from scripts.bench.loads.support_agent import support_agents
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run, Samples, log
from scripts.bench.servers import network, slow_disk, start_peers, start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.workers import Load

THREADS: Final = 14
"""A multiple of the turns between two summaries, so that every sample has as many of those."""
RATE: Final = 20
CONCURRENCY: Final = 64
ROUNDS: Final = 6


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
    return run.paired(samplers, at_full_load=True)


def _sample_busy(load: Load, server: Server, turns: int) -> dict[str, float]:
    clock = cpu_clock([server.leader_pid()])
    before_s = clock()
    load.call("one_turn_each", CONCURRENCY)
    return {"leader_ms": (clock() - before_s) * 1000 / turns}


def _plain_turns(run: Run, cluster: Server) -> Iterator[Row]:
    """What a graph without middleware or memories costs the leader, for the capacity guide."""
    count = CONCURRENCY * (1 if run.quick else 2)
    load = Load(workers.start(run), agents, cluster.endpoint(), count)
    load.call("one_turn_each", CONCURRENCY)
    samplers = {
        f"{RATE} turns/s": partial(load.sample, cluster, run.seconds(1.5), "at_rate", RATE, 1),
        f"{CONCURRENCY} at once": partial(_sample_busy, load, cluster, count),
    }
    for title, sample in samplers.items():
        samples = run.paired({STATEHOUSE: sample}, at_full_load=True, rounds_max=3)
        yield Row(f"Leader CPU per LangGraph turn, {title}", "ms", samples["leader_ms"])


def measure(run: Run) -> Iterator[Row]:
    run.versions["Delayed round trip"] = f"{network.round_trip_ms():.1f} ms"
    cluster = start_statehouse(run)
    near = _support_turns(run, cluster)
    plain_rows = list(_plain_turns(run, cluster))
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
    leader_ms = {STATEHOUSE: near["leader_ms"][STATEHOUSE]}
    yield Row("Leader CPU per create_agent turn, one at a time", "ms", leader_ms)
    yield from plain_rows
