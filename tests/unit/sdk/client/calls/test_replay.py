"""Replays are complete, ordered and bounded, without gaps or duplicates across failures."""

import threading
import time
from datetime import UTC, datetime

import pytest
from statehouse.errors import DeadlineExceededError, InvalidRequestError, UnavailableError
from statehouse_proto.v2 import common_pb2 as common

from tests.fakes.fake_cluster import Break, BreakAfter, Reject, Stall
from tests.helpers.waiting import TIMEOUT_S, eventually


def put(client, key, value=1, agent_id="a"):
    with client.begin_transaction() as tx:
        tx.write(agent_id, key, value)


@pytest.fixture
def ten_commits(client):
    for number in range(1, 11):
        put(client, f"k{number}", number)
    return client


def commit_timestamps(events):
    return [event.commit_ts for event in events]


class TestBounds:
    def test_unbounded(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a")) == list(range(1, 11))

    def test_both_bounds_are_inclusive(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", 3, 5)) == [3, 4, 5]
        assert commit_timestamps(ten_commits.replay("a", start_ts=0, end_ts=2)) == [1, 2]

    def test_limit_and_last(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", limit=3)) == [1, 2, 3]
        assert commit_timestamps(ten_commits.replay("a", last=3)) == [8, 9, 10]

    def test_zero_count_returns_nothing(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", limit=0)) == []
        assert commit_timestamps(ten_commits.replay("a", last=0)) == []

    def test_end_beyond_the_latest_commit_is_allowed(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", 9, 10**9)) == [9, 10]
        assert commit_timestamps(ten_commits.replay("a", 10**9)) == []

    def test_mutually_exclusive_options_are_rejected(self, ten_commits):
        for options in ({"limit": 1}, {"last": 0}, {"end_ts": 3}):
            with pytest.raises(InvalidRequestError):
                ten_commits.replay("a", follow=True, **options)
        with pytest.raises(InvalidRequestError):
            ten_commits.replay("a", limit=1, last=1)

    def test_an_unknown_agent_has_no_history(self, ten_commits):
        assert list(ten_commits.replay("nobody")) == []

    def test_only_the_agents_own_operations_are_returned(self, client):
        with client.begin_transaction() as tx:
            tx.write("a", "mine", 1)
            tx.write("b", "theirs", 2)
        (event,) = client.replay("a")
        assert [operation.key for operation in event.operations] == ["mine"]
        (event,) = client.replay()
        assert [operation.agent_id for operation in event.operations] == ["a", "b"]

    def test_written_none_differs_from_a_delete(self, client):
        with client.begin_transaction() as tx:
            tx.write("a", "k", None)
            tx.delete("a", "k")
        (event,) = client.replay_events("a")
        assert [(op.value, op.deleted, op.version) for op in event.operations] == [
            (None, False, 1),
            (None, True, 2),
        ]

    def test_request_is_sent_lazily(self, ten_commits, fake):
        before = fake.nodes[0].count("Replay")
        events = ten_commits.replay("a")
        assert fake.nodes[0].count("Replay") == before
        next(events)
        assert fake.nodes[0].count("Replay") == before + 1

    def test_event_has_its_time_and_hash(self, ten_commits):
        event = next(ten_commits.replay("a"))
        assert event.committed_at == datetime(2023, 11, 14, 22, 13, 21, tzinfo=UTC)
        assert len(event.hash) == 32


class TestFailures:
    @pytest.mark.parametrize(
        "step", [BreakAfter(4), Break(), Reject(common.REASON_NO_LEADER)], ids=repr
    )
    def test_interrupted_replay_resumes(self, ten_commits, fake, step):
        fake.nodes[0].script("Replay", step, step)
        assert commit_timestamps(ten_commits.replay("a")) == list(range(1, 11))

    def test_limit_holds_across_a_failure(self, ten_commits, fake):
        fake.nodes[0].script("Replay", BreakAfter(4))
        assert commit_timestamps(ten_commits.replay("a", limit=6)) == [1, 2, 3, 4, 5, 6]
        fake.nodes[0].script("Replay", BreakAfter(3))
        assert commit_timestamps(ten_commits.replay("a", limit=3)) == [1, 2, 3]

    def test_zero_count_returns_nothing(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", limit=0)) == []
        assert commit_timestamps(ten_commits.replay("a", last=0)) == []

    def test_end_beyond_the_latest_commit_is_allowed(self, ten_commits):
        assert commit_timestamps(ten_commits.replay("a", 9, 10**9)) == [9, 10]
        assert commit_timestamps(ten_commits.replay("a", 10**9)) == []

    def test_last_holds_across_a_failure(self, ten_commits, fake):
        fake.nodes[0].script("Replay", BreakAfter(2))
        assert commit_timestamps(ten_commits.replay("a", last=5)) == [6, 7, 8, 9, 10]

    def test_interrupted_list_restarts(self, ten_commits, fake):
        fake.nodes[0].script("ListKeys", BreakAfter(2))
        assert len(ten_commits.list_keys("a")) == 10

    def test_the_timeout_bounds_a_scan(self, ten_commits, fake):
        ten_commits._session.timeout_s = 0.5
        fake.nodes[0].script("Scan", Stall())
        started_s = time.monotonic()
        with pytest.raises(DeadlineExceededError):
            ten_commits.scan_prefix("a", "k")
        # The node would never respond.
        assert time.monotonic() - started_s > 0.4

    def test_stalled_replay_moves_to_another_node(self, ten_commits, fake, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 0.3)
        fake.nodes[0].script("Replay", Stall())
        assert commit_timestamps(ten_commits.replay("a")) == list(range(1, 11))

    def test_a_slow_reader_misses_nothing(self, ten_commits, fake, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 0.2)
        events = ten_commits.replay("a")
        seen = [next(events).commit_ts]
        time.sleep(0.4)
        assert seen + commit_timestamps(events) == list(range(1, 11))


class Watcher:
    """Watches in its own thread and records the events."""

    def __init__(self, client, **options):
        self.seen = []
        self.error = None
        self._thread = threading.Thread(target=self._run, args=(client, options), daemon=True)
        self._thread.start()

    def _run(self, client, options):
        try:
            for event in client.replay("a", follow=True, **options):
                self.seen.append(event.commit_ts)
        except Exception as error:
            self.error = error

    def wait_for(self, count, timeout_s=TIMEOUT_S):
        deadline_s = time.monotonic() + timeout_s
        while len(self.seen) < count and self.error is None and time.monotonic() < deadline_s:
            time.sleep(0.01)
        return self.seen

    def join(self):
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()


class TestFollow:
    def test_continues_with_new_commits(self, ten_commits):
        watcher = Watcher(ten_commits)
        watcher.wait_for(10)
        put(ten_commits, "more")
        assert watcher.wait_for(11) == list(range(1, 12))

    def test_starts_at_the_given_commit(self, ten_commits):
        watcher = Watcher(ten_commits, start_ts=11)
        put(ten_commits, "more")
        assert watcher.wait_for(1) == [11]
        watcher = Watcher(ten_commits, last=2)
        assert watcher.wait_for(2) == [10, 11]

    def test_no_gaps_or_duplicates_across_leader_changes(self, ten_commits, fake):
        watcher = Watcher(ten_commits)
        for number in range(60):
            if number % 10 == 5:
                fake.elect(fake.nodes[(number // 10) % 3])
            if number == 28:
                fake.nodes[1].stop()
            if number == 42:
                fake.nodes[1].start()
            put(ten_commits, f"more{number}")
        assert watcher.wait_for(70) == list(range(1, 71))

    def test_idle_watcher_reconnects_and_misses_nothing(self, ten_commits, fake, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 0.3)
        watcher = Watcher(ten_commits)
        watcher.wait_for(10)
        eventually(lambda: fake.nodes[0].count("Replay") >= 3)
        put(ten_commits, "late")
        assert watcher.wait_for(11) == list(range(1, 12))

    def test_leaves_each_silent_node_early(self, ten_commits, fake, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 0.3)
        # The second attempt waits longer. It gets its messages, and is reopened when it is idle.
        fake.nodes[0].script("Replay", Stall(), None, Stall())
        watcher = Watcher(ten_commits)
        eventually(lambda: watcher.error or len(watcher.seen) == 10)
        eventually(lambda: watcher.error or fake.nodes[0].streams.count("Replay") >= 8)
        put(ten_commits, "late")
        assert watcher.wait_for(11) == list(range(1, 12))

    def test_gives_up_when_no_node_responds_within_the_timeout(self, ten_commits, fake):
        ten_commits._session.timeout_s = 0.5
        watcher = Watcher(ten_commits)
        watcher.wait_for(10)
        for node in fake.nodes:
            node.stop()
        watcher.join()
        assert isinstance(watcher.error, UnavailableError)

    def test_closing_the_client_ends_it(self, ten_commits):
        watcher = Watcher(ten_commits)
        watcher.wait_for(10)
        ten_commits.close()
        watcher.join()
        assert "closed" in str(watcher.error)
