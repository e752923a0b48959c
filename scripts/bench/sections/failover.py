"""The time that a commit takes when the leader fails just before it.

A leader that crashes (SIGKILL) closes its connections. One that hangs (SIGSTOP) leaves them open,
as when its host is lost.
"""

import signal
from collections.abc import Iterator, Sequence
from functools import partial
from statistics import median
from typing import Final

from scripts.bench import workers
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.key_value import failover
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import HEADLINE_ROUNDS, Run
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.servers.raft import RaftCluster
from scripts.bench.workers import Load

ROUNDS: Final = HEADLINE_ROUNDS
MEDIAN_S_MAX, WORST_S_MAX = 2.0, 4.0
FAILURES: Final = {"crashes": signal.SIGKILL, "hangs": signal.SIGSTOP}


def check_guarantee(failovers_s: Sequence[float]) -> None:
    """Raise BenchmarkError if the times after a crash exceed guarantee G8."""
    if median(failovers_s) > MEDIAN_S_MAX or max(failovers_s) > WORST_S_MAX:
        raise BenchmarkError(f"these failover times exceed guarantee G8: {failovers_s}")


def _sample(load: Load, cluster: RaftCluster, failure: signal.Signals) -> dict[str, float]:
    endpoint, leader = cluster.endpoint(), cluster.leader()
    (failover_s,) = load.call("measure", endpoint, cluster.pids[leader], failure)
    cluster.recover(leader, failure)
    return {"failover_s": failover_s}


def measure(run: Run) -> Iterator[Row]:
    clusters = {STATEHOUSE: start_statehouse(run)} | start_peers(run, ("etcd",))
    load = Load(workers.start(run), failover)
    for mode, failure in FAILURES.items():
        samplers = {name: partial(_sample, load, clusters[name], failure) for name in clusters}
        samples = run.paired(samplers)["failover_s"]
        if failure == signal.SIGKILL:
            check_guarantee(samples[STATEHOUSE])
        yield Row(f"Failover after the leader {mode}", "s", samples)
