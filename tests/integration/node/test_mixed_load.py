"""Mixed loads run without errors or starvation. `scripts/bench.py interference` times them."""

from contextlib import ExitStack

import pytest

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.mixed import fill, mixed
from scripts.bench.sections.interference import run_concurrently
from scripts.bench.workers import Load, Worker
from tests.helpers.stalls import retry_after_stall

LOADS = [("get", 1), ("commit", 4), ("list", 60), ("blame", 1), ("watch", 200)]


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.linux
def test_concurrent_readers_writers_and_watchers_all_make_progress(fresh_cluster):
    cluster = fresh_cluster(nodes=3)
    fill(cluster.endpoints, long=False)

    def run():
        with ExitStack() as stack:
            workers = [stack.enter_context(Worker()) for _ in LOADS]
            processes = [Load([worker], mixed, cluster.endpoints) for worker in workers]
            return run_concurrently(processes, 6, *LOADS)

    (gets, commits, lists, _, messages), _ = retry_after_stall(
        cluster.directory, run, BenchmarkError
    )
    # Blame may outlast the measurement window; it only has to finish without an error.
    assert min(map(len, (gets, commits, lists, messages))) > 0
