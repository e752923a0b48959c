"""How much long reads, large commits and watchers slow the other clients of a cluster."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.generators import Window
from scripts.bench.loads.mixed import fill, mixed
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import start_statehouse
from scripts.bench.timing import percentile
from scripts.bench.workers import Load

ALONE: Final = "Statehouse without it"
WRITERS: Final = (
    (16, ("long scan", 2), 0.7),
    (16, ("replay", 2), 0.7),
    (16, ("watch", 1000), 0.5),
    (1, ("list", 16), 0.5),
)
"""The number of writers, the other load, and the share of their throughput that they must keep."""
LONG_CALLS: Final = ("list", "scan", "snapshot", "blame", "long scan", "replay", "large commit")


def run_concurrently(
    processes: Sequence[Load], duration_s: float, *loads: tuple[str, int]
) -> list[list[float]]:
    """Run each load, a kind and a number of callers, in its own process. Returns the latencies."""
    active_processes = processes[: len(loads)]
    for process, load in zip(active_processes, loads, strict=True):
        process.call("prepare", *load)
    window = Window.after_warm_up(duration_s)
    for process in active_processes:
        process.begin("repeat", window)
    return [process.results()[0] for process in active_processes]


def measure(run: Run) -> Iterator[Row]:
    url, duration_s = start_statehouse(run).url, run.seconds(4)
    fill(url)
    processes = [Load(workers.start(run), mixed, url) for _ in range(2)]

    def sample(*loads: tuple[str, int]) -> dict[str, float]:
        latencies_s, *_ = run_concurrently(processes, duration_s, *loads)
        p999_ms = percentile(latencies_s, 0.999) * 1000
        return {"per_s": len(latencies_s) / duration_s, "p999_ms": p999_ms}

    def compare(load: tuple[str, int], other: tuple[str, int]) -> dict:
        return run.paired(
            {STATEHOUSE: partial(sample, load, other), ALONE: partial(sample, load)},
            at_full_load=True,
        )

    for writers, (kind, callers), share in WRITERS:
        samples = compare(("commit", writers), (kind, callers))["per_s"]
        title = f"Commits of {writers} x commit beside {callers:,} x {kind}"
        yield Row(title, "/s", samples, Target(share, ALONE), higher_is_better=True)
    for kind in LONG_CALLS:
        samples = compare(("get", 1), (kind, 1))["p999_ms"]
        yield Row(f"Get beside one {kind}: latency, p99.9", "ms", samples, Target(100))
