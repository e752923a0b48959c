"""Mixed loads run without errors or starvation."""

from contextlib import ExitStack

import pytest

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.generators import Window
from scripts.bench.workers import Load, Worker
from tests.helpers.mixed_load import fill, mixed
from tests.helpers.stalls import retry_after_stall

LOADS = [("get", 1), ("commit", 4), ("list", 60), ("blame", 1), ("watch", 200)]


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.linux
def test_concurrent_readers_writers_and_watchers_all_make_progress(fresh_cluster):
    cluster = fresh_cluster(nodes=3)
    fill(cluster.endpoints)

    def run():
        with ExitStack() as stack:
            workers = [stack.enter_context(Worker()) for _ in LOADS]
            processes = [Load([worker], mixed, cluster.endpoints) for worker in workers]
            for process, load in zip(processes, LOADS, strict=True):
                process.call("prepare", *load)
            window = Window.after_warm_up(6)
            for process in processes:
                process.begin("repeat", window)
            return [process.results()[0] for process in processes]

    (gets, commits, lists, _, messages), _ = retry_after_stall(
        cluster.directory, run, BenchmarkError
    )
    # Blame may outlast the measurement window; it only has to finish without an error.
    assert min(map(len, (gets, commits, lists, messages))) > 0
