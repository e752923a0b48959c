"""Mixed loads run without errors or starvation. `scripts/bench.py --mixed` measures their speed."""

import pytest

from scripts.bench.errors import BenchmarkError
from scripts.bench.mixed import fill, run_concurrently
from scripts.bench.mixed_client import Load
from tests.helpers.stalls import retry_after_stall


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.linux
def test_concurrent_readers_writers_and_watchers_all_make_progress(fresh_cluster):
    cluster = fresh_cluster(nodes=3)
    fill(cluster.endpoints, long=False)
    loads = [Load("get"), Load("commit", 4), Load("list", 60), Load("blame"), Load("watch", 200)]
    (gets, commits, lists, _, messages), _ = retry_after_stall(
        cluster.directory,
        lambda: run_concurrently(cluster.endpoints, *loads, measure_s=6),
        BenchmarkError,
    )
    # Blame may outlast the measurement window; it only has to finish without an error.
    assert min(gets.calls, commits.calls, lists.calls, messages.calls) > 0
