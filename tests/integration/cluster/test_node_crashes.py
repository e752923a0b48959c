"""Acknowledged writes survive kill -9 of any node exactly once, and replicas agree.

Covers G1, G6 and G8 of docs/guarantees.md.
"""

import random
import threading
import time

import pytest
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.conftest import StartCluster
from tests.helpers.seeds import seeds_of
from tests.helpers.waiting import TIMEOUT_S, eventually
from tests.helpers.workload import AGENT, Writers, check_history

KILL_INTERVAL_S = 2.0
LEADER_KILLS = 6
DURATION_S = 20.0
DURATION_S_MAX = 90.0
"""Lets a machine that starts nodes slowly reach the same number of kills and writes."""

KILLS_MIN = 8
ACKNOWLEDGED_MIN = 1000


def replicas_agree(cluster: LocalCluster) -> bool:
    """Return whether all nodes have the same commit_ts and hash chain head."""
    reports = [report.status for report in cluster.reports()]
    assert all(report is not None for report in reports)
    heads = {(report.commit_ts, report.chain_head) for report in reports}
    return len(heads) == 1


@pytest.mark.timeout(420)
@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_random_kills_lose_and_duplicate_nothing"))
@pytest.mark.slow
def test_random_kills_lose_and_duplicate_nothing(fresh_cluster: StartCluster, seed: int) -> None:
    cluster = fresh_cluster(nodes=3)
    rng = random.Random(seed)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        writers = Writers(client, 8)
        writers.start()
        kills = 0
        started_s = time.monotonic()

        def is_finished() -> bool:
            elapsed_s = time.monotonic() - started_s
            has_enough_activity = (
                kills >= KILLS_MIN and writers.acknowledged_count >= ACKNOWLEDGED_MIN
            )
            return elapsed_s >= (DURATION_S if has_enough_activity else DURATION_S_MAX)

        try:
            while not is_finished():
                next_kill_at = time.monotonic() + KILL_INTERVAL_S
                victim = rng.choice([1, 2, 3])
                cluster.kill(victim)
                cluster.spawn(victim)
                kills += 1
                threading.Event().wait(max(0.0, next_kill_at - time.monotonic()))
        finally:
            writers.stop()
        cluster.wait(lambda reports: all(report.serving for report in reports), timeout=TIMEOUT_S)
        check_history(client, writers.outcomes)
        print(f"{kills} kills, {writers.acknowledged_count} acknowledged writes")
        assert kills >= KILLS_MIN
        assert writers.acknowledged_count >= ACKNOWLEDGED_MIN
    eventually(lambda: replicas_agree(cluster), description="equal chain heads")


@pytest.mark.timeout(300)
def test_waiting_client_commits_after_the_leader_dies(fresh_cluster: StartCluster) -> None:
    """Covers guarantee G8. `scripts/bench.py` checks how long the failover takes."""
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=60) as client:
        for number in range(LEADER_KILLS):
            leader = eventually(cluster.leader, description="a leader")
            cluster.kill(leader)
            with client.begin_transaction() as tx:
                tx.write(AGENT, "after-failover", {"value": number})
            assert tx.versions == [number + 1]
            cluster.spawn(leader)
            cluster.wait(lambda reports: all(report.serving for report in reports))
