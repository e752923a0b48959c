"""Watches and subscriptions deliver every commit once, on both clients and across failovers."""

import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from statehouse.errors import CursorMovedError, PointOutOfRangeError
from statehouse.models import Progress

from statehouse import ConflictError, NotFoundError, Statehouse
from tests.conftest import StartCluster
from tests.fixtures import clients
from tests.helpers.agents import put
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.waiting import TIMEOUT_S, eventually

BOTH_CLIENTS = pytest.mark.parametrize(
    "connect", [Statehouse, BlockingAdapter], ids=["threads", "asyncio"]
)


client = clients.of_cluster_in_both_kinds


@pytest.fixture
def frequent_idle_moves(monkeypatch):
    monkeypatch.setattr("statehouse._client.calls.subscription.FIRST_IDLE_MOVE_S", 0)
    monkeypatch.setattr("statehouse._client.calls.subscription.IDLE_MOVE_INTERVAL_S", 0)


class TestWatch:
    def test_watch_yields_events_and_progress(self, client, agent_id):
        first = put(client, agent_id, "a/1", 1)
        watch = client.watch(agent_id, prefix="a/", after=first - 1, progress=True)
        assert next(watch).commit_ts == first
        assert isinstance(next(watch), Progress)
        put(client, agent_id, "b", 2)
        second = put(client, agent_id, "a/2", 2)
        event = next(item for item in watch if not isinstance(item, Progress))
        assert (event.commit_ts, [op.key for op in event.operations]) == (second, ["a/2"])
        watch.close()

    def test_watch_without_a_start_begins_when_it_is_opened(self, client, agent_id):
        put(client, agent_id, "k", 1)
        watch = client.watch(agent_id, progress=True)
        put(client, agent_id, "k", 2)
        assert next_event(watch).operations[0].value == 2
        watch.close()

    def test_future_start_is_rejected(self, client, agent_id):
        with pytest.raises(PointOutOfRangeError):
            next(client.watch(agent_id, after=10**12))


def next_event(items):
    return next(item for item in items if not isinstance(item, Progress))


class TestSubscriptions:
    def test_subscription_resumes_after_the_acknowledged_event(self, client, agent_id):
        points = [put(client, agent_id, "k", number) for number in range(4)]
        with client.subscribe(agent_id, agent_id, start=0) as subscription:
            for event in itertools.islice(subscription, 2):
                subscription.ack(event)
            assert subscription.position == points[1]
        with client.subscribe(agent_id, agent_id) as subscription:
            timestamps = [event.commit_ts for event in itertools.islice(subscription, 2)]
        assert timestamps == points[2:]
        (cursor,) = [entry for entry in client.cursors.list() if entry.name == agent_id]
        assert (cursor.position, cursor.agent_id) == (points[1], agent_id)
        client.cursors.delete(agent_id)
        with pytest.raises(NotFoundError):
            client.cursors.delete(agent_id)

    def test_idle_subscriber_does_not_block_retention(self, client, agent_id, frequent_idle_moves):
        def unread():
            return client.retention.preview(agents=agent_id, versions=1).unread

        client = client.with_options(namespace=agent_id)
        subscription = client.subscribe("mailer", prefix="inbox/")
        for number in range(5):
            put(client, agent_id, "heartbeat", number)
        assert unread() == 4
        with ThreadPoolExecutor(1) as pool:
            event = pool.submit(next_event, subscription)
            try:
                eventually(lambda: unread() == 0)
            finally:
                sent = put(client, agent_id, "inbox/1", "come home")
        assert subscription.ack(event.result()) == sent

    def test_idle_subscriber_survives_the_idle_move_of_its_predecessor(
        self, client, agent_id, frequent_idle_moves
    ):
        old = client.subscribe(agent_id, agent_id, prefix="inbox/")
        new = client.subscribe(agent_id, agent_id, prefix="inbox/")
        old.ack(put(client, agent_id, "heartbeat", 1))
        with ThreadPoolExecutor(1) as pool:
            event = pool.submit(next_event, new)
            try:
                eventually(lambda: event.done() or new.position > old.position)
            finally:
                sent = put(client, agent_id, "inbox/1", "come home")
        assert new.ack(event.result()) == sent

    @pytest.mark.parametrize("in_transaction", [False, True])
    def test_idle_move_of_another_subscriber_does_not_fail_an_acknowledgement(
        self, client, agent_id, in_transaction
    ):
        worker = client.subscribe(agent_id, agent_id, prefix="inbox/")
        abandoned = client.subscribe(agent_id, agent_id, prefix="inbox/")
        abandoned.ack(put(client, agent_id, "heartbeat", 1))
        sent = put(client, agent_id, "inbox/1", "come home")
        event = next_event(worker)
        if in_transaction:
            client.transact(lambda tx: tx.acknowledge(worker, event))
        else:
            worker.ack(event)
        assert client.subscribe(agent_id, agent_id, prefix="inbox/").position == sent

    def test_cursor_never_passes_an_unacknowledged_event(
        self, client, agent_id, frequent_idle_moves
    ):
        first = put(client, agent_id, "inbox/1", 1)
        for number in range(3):
            put(client, agent_id, "heartbeat", number)
        subscription = client.subscribe(agent_id, agent_id, prefix="inbox/", start=first - 1)
        for event in subscription:
            if event.commit_ts > first:
                break
            put(client, agent_id, "inbox/2", 2)
        assert client.subscribe(agent_id, agent_id, prefix="inbox/").position == first - 1

    def test_slower_of_two_readers_gets_cursor_moved_error(self, client, agent_id):
        points = [put(client, agent_id, "k", number) for number in range(3)]
        first = client.subscribe(agent_id, agent_id, start=0)
        second = client.subscribe(agent_id, agent_id)
        first.ack(points[0])
        with pytest.raises(CursorMovedError):
            second.ack(points[1])
        assert issubclass(CursorMovedError, ConflictError)
        first.ack(points[2])

    def test_transactional_acknowledgement_gives_exactly_once_processing(self, client, agent_id):
        for number in range(5):
            put(client, agent_id, "k", number)
        counter = f"{agent_id}-counter"

        def count(subscription, limit):
            for event in itertools.islice(subscription, limit):
                with client.begin_transaction() as tx:
                    tx.write(counter, "n", (tx.get(counter, "n") or 0) + 1)
                    tx.acknowledge(subscription, event)

        first = client.subscribe(agent_id, agent_id, start=0)
        count(first, 3)
        second = client.subscribe(agent_id, agent_id)
        count(second, 1)
        with pytest.raises(CursorMovedError):
            count(first, 1)
        count(second, 2 - 1)
        assert client.get_state(counter, "n").value == 5

    def test_acknowledgement_does_not_appear_in_the_namespace_replay(self, client, agent_id):
        namespace = f"ns-{agent_id}"
        with client.begin_transaction(namespace=namespace) as tx:
            tx.write("a", "k", 1)
        subscription = client.with_options(namespace=namespace).subscribe("all", start=0)
        event = next(iter(subscription))
        subscription.ack(event)
        assert [entry.commit_ts for entry in client.replay(namespace=namespace)] == [
            event.commit_ts
        ]


KILLS = 3
COMMITS_MIN = 200
COMMITS_BETWEEN_KILLS = 30


@BOTH_CLIENTS
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_watch_and_subscription_survive_failovers_without_gaps_or_duplicates(
    fresh_cluster: StartCluster, connect
) -> None:
    cluster = fresh_cluster(nodes=3)
    commit_timestamps: list[int] = []
    watched: list[int] = []
    subscribed: list[int] = []
    kills_finished, writes_finished = threading.Event(), threading.Event()
    failures: list[BaseException] = []

    def run(work) -> threading.Thread:
        def guarded() -> None:
            try:
                work()
            except BaseException as error:
                failures.append(error)

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def watch() -> None:
        for event in client.watch("a", after=0):
            watched.append(event.commit_ts)
            if event.operations[0].value == "end":
                return

    def subscribe() -> None:
        # Each iteration simulates a restarted reader that resumes after its last acknowledgement.
        while not (
            subscribed and writes_finished.is_set() and subscribed[-1] == commit_timestamps[-1]
        ):
            subscription = client.subscribe("reader", "a", start=0)
            for event in itertools.islice(subscription, 20):
                with client.begin_transaction() as tx:
                    tx.write("effects", str(event.commit_ts), 1, if_absent=True)
                    tx.acknowledge(subscription, event)
                subscribed.append(event.commit_ts)
                if event.operations[0].value == "end":
                    return

    def write() -> None:
        for value in itertools.count():
            if value >= COMMITS_MIN and kills_finished.is_set():
                break
            commit_timestamps.append(put(client, "a", "k", value))
        commit_timestamps.append(put(client, "a", "k", "end"))
        writes_finished.set()

    with connect(cluster.endpoints, timeout=60) as client:
        threads = [run(watch), run(subscribe), run(write)]
        for _ in range(KILLS):
            before = len(commit_timestamps)
            eventually(
                lambda before=before: (
                    failures or len(commit_timestamps) >= before + COMMITS_BETWEEN_KILLS
                ),
                description="commits between two leader kills",
            )
            leader = eventually(cluster.leader, description="a leader")
            cluster.kill(leader)
            cluster.spawn(leader)
        kills_finished.set()
        for thread in threads:
            thread.join(TIMEOUT_S)
        assert not failures, failures
        assert not any(thread.is_alive() for thread in threads)
        print(f"{KILLS} leaders killed, {len(commit_timestamps)} commits")
        assert watched == commit_timestamps
        assert subscribed == commit_timestamps
        assert len(client.list_keys("effects")) == len(commit_timestamps)


@pytest.mark.parametrize("options", [{}, {"everything": True}])
def test_replay_rejects_a_unix_time_but_not_a_range_beyond_the_last_commit(client, options):
    last = put(client, "replayed", "key", 1)
    for point in ({"start_ts": int(time.time())}, {"end_ts": time.time_ns() // 10**6}):
        with pytest.raises(PointOutOfRangeError, match="looks like a Unix time"):
            list(client.replay(**point, **options))
    assert list(client.replay("replayed", last + 10**6)) == []
    assert len(list(client.replay("replayed", last, 9_999_999_999))) == 1


STOPPED_MAILER = """
import sys
from statehouse import Statehouse

def send_mail(order, idempotency_key):
    signal.raise_signal(signal.SIGTERM)
    print(order)

with Statehouse(sys.argv[1], namespace=sys.argv[2]) as client:
    run_mailer(client, send_mail)
"""


@pytest.mark.network
def test_the_documented_worker_finishes_its_event_after_sigterm(cluster, agent_id):
    page = (Path(__file__).parents[3] / "docs/sdk/watches.md").read_text("utf-8")
    (recipe,) = [block for block in page.split("```") if "def run_mailer" in block]
    program = recipe.removeprefix("python") + STOPPED_MAILER
    with Statehouse(cluster.endpoints, namespace=agent_id) as client:
        first, _ = [client.put("shop", f"order/{order}", order) for order in ("first", "second")]
        command = [sys.executable, "-P", "-c", program, cluster.endpoints, agent_id]
        result = subprocess.run(command, capture_output=True, text=True)
        assert (result.returncode, result.stdout, result.stderr) == (0, "first\n", "")
        assert [cursor.position for cursor in client.cursors.list()] == [first]
        assert client.effects.list_unknown("mails") == []
