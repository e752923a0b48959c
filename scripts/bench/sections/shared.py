"""Callers that share one client and never pause, which is the best case for batching."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.key_value import callers
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import ETCD_3_4, start_peers, start_statehouse
from scripts.bench.workers import Load

CALLERS: Final = 64


def measure(run: Run) -> Iterator[Row]:
    servers = {STATEHOUSE: start_statehouse(run)} | start_peers(run)
    process = workers.start(run)
    samplers = {}
    for name, server in servers.items():
        load = Load(process, callers, server.endpoint(), 1, CALLERS)
        samplers[name] = partial(load.sample, server, run.seconds(1.2), "repeat", "commit")
    title, samples = f"{CALLERS} callers on one client", run.paired(samplers, at_full_load=True)
    yield Row(f"{title}: commits", "/s", samples["per_s"], Target(1.5, ETCD_3_4), True)
    yield Row(f"{title}: commit latency, p99", "ms", samples["p99_ms"])
