"""Resource bounds of a large store. `scripts/growth.py` checks the bounds on speed."""

from subprocess import CalledProcessError

import pytest
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.settings import Bounds

from scripts.growth import bounds, clusters, interference
from scripts.growth import startup as starting
from scripts.growth.populate import bootstrapped
from tests.helpers.stalls import StallDetector, retry_after_stall

EVENTS = 40_000
SEGMENT_BYTES = 128 * 1024
CACHE_BYTES = 256 * 1024
RETAINED_BYTES = 1024 * 1024

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.fixture(scope="module")
def large_cluster(tmp_path_factory):
    return clusters.populated(tmp_path_factory.mktemp("growth") / "nodes", EVENTS)


def test_log_is_bounded_in_memory_and_on_disk(tmp_path, monkeypatch):
    monkeypatch.setitem(Journal.__init__.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)
    monkeypatch.setitem(Journal.__init__.__kwdefaults__, "cache_bytes", CACHE_BYTES)
    log_bounds = Bounds(entry_commands_max=50, journal_bytes_retained_max=RETAINED_BYTES)
    with bootstrapped(tmp_path, log_bounds) as node:
        node.write(20_000, batch_size=50)
        journal = node.journal
        assert journal.last_index > 300
        assert journal._cache._bytes <= CACHE_BYTES
        assert journal.bytes_retained < RETAINED_BYTES * 5 // 4 + 2 * SEGMENT_BYTES
        assert journal.first_index > 100, "the log was never compacted"


def test_concurrent_commits_share_one_entry_and_one_fsync(tmp_path):
    with bootstrapped(tmp_path, Bounds()) as node:
        entries, syncs = node.journal.last_index, node.journal.flush_count
        node.write(5_000, batch_size=500)
        entries, syncs = node.journal.last_index - entries, node.journal.flush_count - syncs
    assert entries <= 10, f"{entries} entries for 5,000 commits in batches of 500"
    assert syncs <= entries


def test_idle_node_memory_is_bounded(large_cluster):
    try:
        startup = starting.start(large_cluster)
    finally:
        large_cluster.stop()
    assert startup.memory_mib <= bounds.IDLE_MEMORY_MIB_MAX


@pytest.mark.serial
def test_snapshot_catch_up_causes_no_election_and_replay_does_not_starve_commits(large_cluster):
    with clusters.running(large_cluster):
        with StallDetector(large_cluster.directory) as detector:
            joins = [clusters.join(large_cluster, number) for number in (2, 3)]
        replay, _ = retry_after_stall(
            large_cluster.directory,
            lambda: interference.measure(large_cluster, callers=16, seconds=1.5, rounds=1),
            CalledProcessError,
        )
    assert [join.terms for join in joins] == [0, 0] or detector.stalled
    assert replay.events > 0
    assert replay.concurrent > 0
