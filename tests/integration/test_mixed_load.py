"""The bounds of `scripts/bench.py --mixed`, all loads at once and on a machine that may be busy."""

from __future__ import annotations

import pytest

from scripts.bench.failures import BenchFailed
from scripts.bench.mixed import fill, together
from scripts.bench.mixed_client import Load
from tests.helpers.stalls import measured


@pytest.mark.slow
@pytest.mark.serial
def test_readers_writers_and_followers_leave_each_other_a_share_and_see_no_error(fresh_cluster):
    cluster = fresh_cluster(nodes=3)
    fill(cluster.endpoints, long=False)
    loads = [Load("get"), Load("commit", 4), Load("list", 60), Load("blame"), Load("follow", 200)]
    (gets, commits, lists, _, messages), standstill = measured(
        cluster.folder, lambda: together(cluster.endpoints, *loads, measure_s=6), BenchFailed
    )
    # Five clients and three nodes share the processors: this finds calls that starve.
    assert gets.median_ms < 200
    assert gets.worst_ms < 3000 or standstill.stalled
    assert commits.per_second > 5
    # Blame may take longer than the window, but it ends without an error.
    assert min(lists.calls, messages.calls) > 0
