"""Independent clients in several processes, each with its own connection, that never pause."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.key_value import callers
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import HEADLINE_ROUNDS, Run
from scripts.bench.servers import ETCD_3_4, start_peers, start_statehouse
from scripts.bench.workers import PROCESSES, Load

CLIENTS: Final = 64
ROUNDS: Final = HEADLINE_ROUNDS
SAMPLE_S: Final = 1.0


def measure(run: Run) -> Iterator[Row]:
    servers = {STATEHOUSE: start_statehouse(run)} | start_peers(run)
    processes = workers.start(run, PROCESSES)
    commits, gets = {}, {}
    for name, server in servers.items():
        load = Load(processes, callers, server.endpoint(), CLIENTS // PROCESSES)
        commits[name] = partial(load.sample, server, run.seconds(SAMPLE_S), "repeat", "commit")
        gets[name] = partial(load.sample, server, run.seconds(SAMPLE_S), "repeat", "get")
    title, samples = f"{CLIENTS} clients", run.paired(commits, at_full_load=True, warm_up=True)
    yield Row(f"{title}: commits", "/s", samples["per_s"], Target(0.9, ETCD_3_4), True)
    yield Row(f"{title}: commit latency, p99", "ms", samples["p99_ms"])
    yield Row(f"{title}: server CPU per commit", "ms", samples["servers_ms"])
    yield Row(f"{title}: client CPU per commit", "ms", samples["clients_ms"])
    gets_per_s = run.paired(gets, at_full_load=True, warm_up=True)["per_s"]
    yield Row(f"{title}: gets", "/s", gets_per_s, Target(1, ETCD_3_4), True)
