"""What a growing store may cost, small enough for every run; scripts/growth.py has the whole size.

Bounds on speed are looser here than the ones the script holds: other work may run on the machine.
"""

import math
from subprocess import CalledProcessError

import pytest
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.settings import Bounds

from scripts.growth import beside, bounds, clusters, costs, starting
from scripts.growth.costs import Costs
from scripts.growth.growing import founded
from tests.helpers.stalls import StallDetector, measured

EVENTS = 40_000
SMALL = 4_000
COST_FACTOR_MAX = 3.0
TURNS_MAX = 5
SLOWED_MAX = 0.6
JOIN_MEGABYTES_A_SECOND_MIN = 10.0
SEGMENT_BYTES = 128 * 1024
CACHE_BYTES = 256 * 1024
RETAINED_BYTES = 1024 * 1024

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def grown(tmp_path_factory):
    return clusters.grown(tmp_path_factory.mktemp("growth") / "nodes", EVENTS)


@pytest.mark.serial
def test_ten_times_the_history_costs_no_more(grown, tmp_path):
    small = clusters.grown(tmp_path / "small", SMALL)
    stores = [one.node(1).data / "state" for one in (small, grown)]
    least = [Costs(*[math.inf] * 4)] * 2
    for turn in range(TURNS_MAX):
        # A machine may be twice as slow for a while: that only ever adds, so the least counts.
        for place, store in enumerate(stores):
            measured_now = costs.measure(store, tmp_path / f"{turn}-{place}")
            least[place] = Costs(*map(min, least[place], measured_now))
        before, after = least
        grew = {
            name: (less, more)
            for name, less, more in zip(Costs._fields, before, after, strict=True)
            if more >= less * COST_FACTOR_MAX
        }
        if not grew:
            return
    pytest.fail(f"microseconds before and after: {grew}")


def test_the_log_is_bounded_in_memory_and_on_disk(tmp_path, monkeypatch):
    monkeypatch.setitem(Journal.open.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)
    monkeypatch.setitem(Journal.open.__kwdefaults__, "cache_bytes", CACHE_BYTES)
    bounds_of_log = Bounds(group_commands_max=50, journal_bytes_retained_max=RETAINED_BYTES)
    with founded(tmp_path, bounds_of_log) as node:
        node.write(20_000, at_once=50)
        journal = node.journal
        assert journal.last_index > 300
        assert journal._cache._bytes <= CACHE_BYTES
        assert journal.bytes_retained < RETAINED_BYTES * 5 // 4 + 2 * SEGMENT_BYTES
        assert journal.first_index > 100, "the log was never cut"


def test_many_commits_share_one_entry_and_one_sync(tmp_path):
    with founded(tmp_path, Bounds()) as node:
        entries, syncs = node.journal.last_index, node.journal.flush_count
        node.write(5_000, at_once=500)
        entries, syncs = node.journal.last_index - entries, node.journal.flush_count - syncs
    assert entries <= 10, f"{entries} entries for 5,000 commits, of which 500 came together"
    assert syncs <= entries


@pytest.mark.serial
def test_a_node_starts_soon_and_is_small(grown):
    try:
        told = starting.start(grown)
    finally:
        grown.stop()
    assert list(bounds.start(told)) == []


@pytest.mark.serial
def test_new_members_catch_up_by_snapshot_and_a_replay_leaves_room_for_commits(grown):
    with clusters.running(grown):
        with StallDetector(grown.folder) as joining:
            joins = [clusters.join(grown, number) for number in (2, 3)]
        told, replaying = measured(
            grown.folder,
            lambda: beside.measure(grown, callers=16, seconds=1.5, rounds=1),
            CalledProcessError,
        )
    for join in joins:
        assert join.megabytes_a_second > JOIN_MEGABYTES_A_SECOND_MIN or joining.stalled
        assert (join.silence_s < bounds.ELECTION_S and join.terms == 0) or joining.stalled
    assert told.events > 1000, "the replay did not get on"
    assert bounds.share_lost(told) < SLOWED_MAX or replaying.stalled
