"""Slow links with the production timeouts, limits and sizes. Seeds check the same, scaled down."""

from contextlib import contextmanager
from dataclasses import replace
from itertools import permutations

import pytest
from statehouse_cluster.network.connection import SEND_QUEUE_BYTES_MAX
from statehouse_cluster.settings import Bounds

from tests.checkers.history import OK
from tests.simulation.options import PRODUCTION, draw
from tests.simulation.simulation import Simulation

MB = 1_000_000


class Script:
    """Three nodes that are 80 ms apart."""

    def __init__(self, simulation):
        self.world, self.clients = simulation.world, simulation._clients
        self.network = self.world.network
        self.idle(5.0)
        nodes = sorted(self.world.nodes.values(), key=lambda node: not node.raft.is_leader())
        self.leader, *self.followers = nodes
        self.term = self.leader.raft.term()

    def idle(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def seconds_until(self, condition):
        started_at = self.world.now
        assert self.world.run_until(started_at + 60.0, condition)
        return self.world.now - started_at

    def limit_all_links(self, bytes_per_s):
        self.network.bytes_per_s = dict.fromkeys(permutations(self.world.nodes, 2), bytes_per_s)

    def commit(self, size_bytes):
        """Commit a value on the first leader, and return how long that took."""
        request = self.clients.write(self.leader, size_bytes)
        self.seconds_until(lambda: request not in self.clients.open)
        operation = request.operation
        assert operation.outcome == OK
        return (operation.returned_at_ns - operation.called_at_ns) / 1e9

    def has_kept_leader(self):
        return self.leader.raft.is_leader() and self.leader.raft.term() == self.term

    def has_new_leader(self):
        return any(node.raft.is_ready() for node in self.followers)


@contextmanager
def scripted(**changes):
    options = replace(
        draw(0, ["bandwidth", "batching", "read-links"]),
        nodes=3,
        adversarial=False,
        rocksdb=False,
        timing=PRODUCTION,
        bounds=Bounds(),
        segment_bytes=8 * MB,
        send_queue_bytes=SEND_QUEUE_BYTES_MAX,
        delay_s=(0.038, 0.042),
        window=300,
        **changes,
    )
    simulation = Simulation(options)
    with simulation.environment():
        simulation.world.bootstrap()
        yield Script(simulation)


def test_large_write_takes_the_time_that_the_wire_needs():
    with scripted() as script:
        script.limit_all_links(MB / 4)
        assert 4.0 < script.commit(MB) < 4.5
        assert script.has_kept_leader()


def test_leader_stays_if_a_large_append_is_the_first_message_to_its_only_follower():
    with scripted() as script:
        script.limit_all_links(MB / 4)
        returning, other = script.followers
        returning.kill()
        script.commit(MB)
        returning.start()
        other.kill()
        script.commit(10)
        assert script.has_kept_leader()


def test_part_of_an_append_confirms_no_read():
    with scripted() as script:
        script.limit_all_links(MB / 4)
        # Without read links, a read's round travels behind the large append.
        script.leader.has_read_links = False
        script.clients.write(script.leader, MB)
        script.idle(0.5)
        read = script.clients.read(script.leader)
        assert script.seconds_until(lambda: read not in script.clients.open) > 3.0
        assert read.operation.outcome == OK


@pytest.mark.slow
def test_leader_reads_no_entries_for_a_full_queue():
    """The simulated links raise a violation for each such append."""
    with scripted() as script:
        script.network.bytes_per_s[script.leader.host, script.followers[0].host] = MB / 2
        for _ in range(20):
            script.commit(3 * MB)
        assert script.leader.links.is_full(script.followers[0].name)
        assert max(script.commit(10) for _ in range(100)) < 0.2
        assert script.has_kept_leader()


def test_leader_that_loses_its_quorum_drops_its_queues():
    with scripted() as script:
        script.limit_all_links(MB / 2)
        for _ in range(8):
            script.clients.write(script.leader, MB)
        script.idle(0.8)
        script.network.clog({(node.host, script.leader.host) for node in script.followers})
        assert script.seconds_until(script.has_new_leader) < 5.0


def test_prevotes_of_a_former_leader_are_no_heartbeats_even_in_pieces():
    with scripted(split=1.0) as script:
        script.network.clog({(node.host, script.leader.host) for node in script.followers})
        assert script.seconds_until(script.has_new_leader) < 5.0


class Transfer:
    """A leadership transfer from the first leader, by default to the first follower."""

    def __init__(self, script, *, drain, is_named=True):
        self.outcome = None
        target = script.followers[0].name if is_named else None
        script.leader.requests.append(lambda raft: raft.transfer(target, self, drain=drain))
        script.leader.wake(script.world.now)

    def on_outcome(self, node, outcome):
        self.outcome = outcome

    def has_ended(self):
        return self.outcome is not None


def send_slowly(script, seconds):
    """Start a write that takes this long to reach the followers."""
    script.limit_all_links(MB / seconds)
    request = script.clients.write(script.leader, MB)
    script.idle(0.5)
    return request


def test_requested_transfer_waits_for_the_entries_in_flight():
    with scripted() as script:
        write = send_slowly(script, 20)
        transfer = Transfer(script, drain=True)
        script.idle(0.5)
        script.clients.write(script.leader, MB)
        assert 18.0 < script.seconds_until(script.followers[0].raft.is_ready) < 21.0
        assert transfer.outcome.error is None
        assert write.operation.outcome == OK


def test_own_transfer_does_not_wait_for_the_entries_in_flight():
    with scripted() as script:
        send_slowly(script, 20)
        transfer = Transfer(script, drain=False)
        assert 2.0 <= script.seconds_until(transfer.has_ended) < 2.2
        assert "did not catch up in 2.0 s" in str(transfer.outcome.error)


def test_requested_transfer_gives_up_before_the_default_timeout_of_a_client():
    with scripted() as script:
        send_slowly(script, 40)
        transfer = Transfer(script, drain=True)
        assert 27.0 < script.seconds_until(transfer.has_ended) < 29.0
        assert "earlier writes were slow" in str(transfer.outcome.error)
        script.commit(10)
        assert script.has_kept_leader()


@pytest.mark.parametrize("silent_after_s", [0.0, 5.0])
def test_requested_transfer_gives_up_two_seconds_after_its_target_falls_silent(silent_after_s):
    with scripted() as script:
        send_slowly(script, 20)
        transfer = Transfer(script, drain=True)
        script.idle(silent_after_s)
        script.network.clog({(script.followers[0].host, script.leader.host)})
        assert 1.7 < script.seconds_until(transfer.has_ended) < 2.3
        assert "did not respond for 2.0 s" in str(transfer.outcome.error)


def test_slow_target_pauses_the_writes_of_a_healthy_quorum_for_only_two_seconds():
    with scripted() as script:
        script.network.bytes_per_s[script.leader.host, script.followers[0].host] = MB / 20
        script.clients.write(script.leader, MB)
        script.idle(0.01)
        transfer = Transfer(script, drain=True)
        assert script.seconds_until(transfer.has_ended) < 2.5
        assert "did not catch up in 2.0 s: try again without a name" in str(transfer.outcome.error)
        assert script.commit(10) < 0.2


@pytest.mark.parametrize("faster", [0, 1])
def test_transfer_without_a_name_goes_to_the_follower_with_the_faster_link(faster):
    with scripted() as script:
        script.limit_all_links(MB / 20)
        script.network.bytes_per_s[script.leader.host, script.followers[faster].host] = MB / 10
        script.clients.write(script.leader, MB)
        script.idle(0.5)
        transfer = Transfer(script, drain=True, is_named=False)
        assert script.seconds_until(script.followers[faster].raft.is_ready) < 11.0
        assert transfer.outcome.result == script.followers[faster].name


@pytest.mark.parametrize("silent", [0, 1])
def test_transfer_without_a_name_passes_over_a_silent_follower_of_an_idle_leader(silent):
    with scripted() as script:
        script.network.clog({(script.followers[silent].host, script.leader.host)})
        script.idle(0.5)
        Transfer(script, drain=True, is_named=False)
        assert script.seconds_until(script.followers[1 - silent].raft.is_ready) < 1.0


def test_failed_transfer_says_that_a_target_which_was_asked_may_still_take_over():
    with scripted() as script:
        script.network.clog({(script.leader.host, script.followers[0].host)})
        script.idle(0.5)
        transfer = Transfer(script, drain=True)
        script.seconds_until(transfer.has_ended)
        assert "did not respond for 2.0 s" in str(transfer.outcome.error)
        assert "it may still take over" in str(transfer.outcome.error)


def test_clocks_of_the_followers_stay_precise_behind_a_queue_of_writes():
    with scripted() as script:
        script.limit_all_links(MB / 10)
        for _ in range(40):
            last_write = script.clients.write(script.leader, MB // 20)
            script.idle(0.1)
        while last_write in script.clients.open:
            offsets = script.leader.raft.clock_offsets().values()
            assert [offset.max_s - offset.min_s < 0.5 for offset in offsets] == [True, True]
            script.idle(1.0)


def test_clocks_of_the_followers_stay_known_during_a_slow_write():
    with scripted() as script:
        write = send_slowly(script, 25)
        while write in script.clients.open:
            assert len(script.leader.raft.clock_offsets()) == 2
            script.idle(1.0)
