"""One caller that reads current values, reads replaced values, and replays an agent."""

from collections.abc import Iterator
from functools import partial

from scripts.bench import workers
from scripts.bench.loads.key_value import callers
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import start_peers, start_statehouse
from scripts.bench.workers import Load


def _replay(load: Load, events: int) -> dict[str, float]:
    return {"per_s": load.call("replay_per_s", events)[0]}


def measure(run: Run) -> Iterator[Row]:
    servers = {STATEHOUSE: start_statehouse(run)} | start_peers(run, ("etcd", "postgresql"))
    process = workers.start(run)
    loads = {name: Load(process, callers, servers[name].endpoint(), 1) for name in servers}
    for title, operation in (("Get", "get"), ("Historical get", "get_at")):
        samplers = {
            name: partial(load.sample, servers[name], run.seconds(0.3), "repeat", operation)
            for name, load in loads.items()
        }
        yield Row(f"{title} by one caller: latency, p50", "ms", run.paired(samplers)["p50_ms"])
    events, samplers = 500 if run.quick else 5000, {}
    for name, load in loads.items():
        if not name.startswith("etcd"):
            load.call("add_history", events)
            samplers[name] = partial(_replay, load, events)
    samples = run.paired(samplers, at_full_load=True)["per_s"]
    yield Row(f"Replay of {events:,} events", "/s", samples, higher_is_better=True)
