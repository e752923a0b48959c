"""The clients of the `fleet` section, with TLS on client and replication connections."""

from collections.abc import Iterator
from functools import partial

from scripts.bench import workers
from scripts.bench.loads.key_value import callers
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.sections.fleet import CLIENTS
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.workers import PROCESSES, Load


def measure(run: Run) -> Iterator[Row]:
    servers = {
        STATEHOUSE: start_statehouse(run, tls=True),
        "Statehouse without TLS": start_statehouse(run),
        **start_peers(run, ("etcd", "postgresql-quorum"), tls=True),
    }
    processes = workers.start(run, PROCESSES)
    samplers = {}
    for name, server in servers.items():
        load = Load(processes, callers, server.endpoint(), CLIENTS // PROCESSES)
        samplers[name] = partial(load.sample, server, run.seconds(1.2), "repeat", "commit")
    title, samples = f"{CLIENTS} clients with TLS", run.paired(samplers, at_full_load=True)
    yield Row(f"{title}: commits", "/s", samples["per_s"], higher_is_better=True)
    yield Row(f"{title}: commit latency, p99", "ms", samples["p99_ms"])
