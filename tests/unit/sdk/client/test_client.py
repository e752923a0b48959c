"""Both clients against healthy fake nodes: reads, `transact`, administration and closing."""

import socket
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest
from statehouse._client.calls import cluster, history
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    MembershipError,
    OutcomeUnknownError,
    PointOutOfRangeError,
    StatehouseError,
    TooLargeError,
    TransactionExpiredError,
)
from statehouse.errors import ConnectionError as NoConnection
from statehouse.models.history import Head
from statehouse.models.state import StateResult
from statehouse_proto.v2 import common_pb2 as common

from tests.fakes.fake_cluster import Reject, Stall
from tests.fakes.toy_state import FIRST_COMMIT_US


def put(client, key, value, agent_id="a", **options):
    with client.begin_transaction(**options) as tx:
        tx.write(agent_id, key, value)
    return tx.commit_ts


def commit_time(commit_ts):
    start = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=FIRST_COMMIT_US)
    return start + timedelta(seconds=commit_ts)


VALUES = [
    None,
    True,
    1,
    1.0,
    2**53 + 1,
    -(10**40),
    0.1,
    "",
    "ä\n\0",
    [],
    {},
    {"deep": [{"list": [1, [2.5, {"x": None}]]}]},
    b"",
    b"\xff\x00",
]


class TestReads:
    def test_values_round_trip_with_their_type(self, client):
        for value in VALUES:
            put(client, "k", value)
            result = client.get_state("a", "k").value
            assert result == value
            assert type(result) is type(value)

    def test_missing_key_has_no_version(self, client):
        result = client.get_state("a", "none")
        assert (result.value, result.version, result.commit_ts, result.exists) == (
            None,
            0,
            0,
            False,
        )
        assert result.committed_at is None

    def test_record_has_key_commit_time_and_served_at(self, client):
        put(client, "other", 1)
        put(client, "k", 2)
        result = client.get_state("a", "k")
        assert result == StateResult(2, 1, 2, True, "k", commit_time(2), 2)

    def test_read_at_a_commit_ts_or_a_time(self, client):
        first, second = put(client, "k", "old"), put(client, "k", "new")
        assert client.get_state("a", "k", at=first).value == "old"
        assert client.get("a", "k", at=first) == "old"
        assert client.get("a", "k", "none", at=0) == "none"
        assert client.read_state_at("a", "k", commit_time(first)).value == "old"
        assert client.read_state_at("a", "k", commit_time(second)).value == "new"
        assert not client.read_state_at("a", "k", commit_time(first) - timedelta(seconds=1)).exists

    def test_future_point_is_rejected(self, client):
        with pytest.raises(PointOutOfRangeError):
            client.get_state("a", "k", at=99)

    def test_naive_datetime_is_rejected(self, client):
        with pytest.raises(InvalidRequestError, match="time zone"):
            client.get_state("a", "k", at=datetime(2026, 1, 1))

    def test_read_by_version(self, client):
        put(client, "k", "one")
        put(client, "k", "two")
        assert client.get_state_at_version("a", "k", 1).value == "one"
        assert client.get_state("a", "k", version=2).value == "two"
        assert not client.get_state_at_version("a", "k", 3).exists
        assert client.get_state_at_version("a", "k", 0) == StateResult(None, 0, 0, False, "k")

    def test_get_many_preserves_order_and_includes_missing_keys(self, client):
        put(client, "b", 1)
        put(client, "a", 2)
        result = client.get_many("a", ["b", "none", "a", "b"])
        assert [(key, record.value) for key, record in result.items()] == [
            ("b", 1),
            ("none", None),
            ("a", 2),
        ]
        assert {record.served_at for record in result.values()} == {2}

    def test_oversized_get_many_is_split_but_reads_one_snapshot(self, client, fake):
        fake.get_many_keys_max = 2
        for number in range(7):
            put(client, f"k{number}", number)
        result = client.get_many("a", [f"k{number}" for number in range(7)])
        assert [record.value for record in result.values()] == list(range(7))
        assert {record.served_at for record in result.values()} == {7}

    def test_lists_and_scans_are_sorted_by_key(self, client):
        for key in ("b/2", "b/1", "a", "c", "b/3"):
            put(client, key, key.upper())
        assert client.list_keys("a") == ["a", "b/1", "b/2", "b/3", "c"]
        assert client.list_keys("a", prefix="b/") == ["b/1", "b/2", "b/3"]
        scanned = client.scan_prefix("a", "b/")
        assert [(result.key, result.value) for result in scanned] == [
            ("b/1", "B/1"),
            ("b/2", "B/2"),
            ("b/3", "B/3"),
        ]
        assert client.list_keys("a", at=1) == ["b/2"]

    def test_snapshot_reads_an_agent_at_one_commit(self, client):
        first = put(client, "k", 1)
        put(client, "l", 2)
        snapshot = client.snapshot("a", at=first)
        assert (snapshot.commit_ts, list(snapshot.records)) == (first, ["k"])
        assert client.snapshot("a").to_dict()["records"]["l"]["value"] == 2
        assert client.snapshot("nobody").records == {}

    def test_list_agents_and_namespaces(self, client):
        put(client, "k", 1, agent_id="x")
        put(client, "k", 1, agent_id="y", namespace="other")
        assert client.list_agents() == ["x", "y"]
        assert client.list_namespaces() == ["default", "other"]

    def test_calls_default_to_the_client_namespace(self, connect, fake):
        with connect(fake.url, namespace="mine") as scoped, connect(fake.url) as other:
            put(scoped, "k", 1)
            assert scoped.get_state("a", "k").exists
            assert other.get_state("a", "k", "mine").exists
            assert not other.get_state("a", "k").exists

    def test_empty_namespace_is_rejected(self, client, fake):
        tx = client.begin_transaction()
        for call in (
            lambda: client.get_state("a", "k", ""),
            lambda: client.list_keys("a", namespace=""),
            lambda: client.begin_transaction(namespace=""),
            lambda: tx.write("a", "k", 1, namespace=""),
            lambda: tx.label("a", "l", 1, namespace=""),
        ):
            with pytest.raises(InvalidRequestError, match="namespace is empty"):
                call()
        assert fake.nodes[0].calls == []

    def test_list_keys_options_are_keyword_only(self, client):
        with pytest.raises(TypeError):
            client.list_keys("a", "prefix or namespace?")

    def test_stale_view_needs_no_leader(self, client, fake, monkeypatch):
        put(client, "k", 1)
        fake.elect(None)
        consistencies = []

        async def resolve(session, request):
            consistencies.append(request.consistency)
            return Head(1, bytes(32))

        monkeypatch.setattr(history, "resolve", resolve)
        view = client.with_options(stale=True).as_of(1)
        assert consistencies == [common.CONSISTENCY_STALE]
        assert view.get_state("a", "k").value == 1
        assert view.list_keys("a") == ["k"]

    def test_consecutive_stale_reads_share_a_node(self, client, fake):
        put(client, "k", 1)
        for _ in range(6):
            assert client.get_state("a", "k", stale=True).value == 1
        assert sorted(node.count("Get") for node in fake.nodes) == [0, 0, 6]

    def test_nodes_take_turns_to_serve_stale_reads(self, client, fake, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.endpoints.READS_PER_NODE", 2)
        put(client, "k", 1)
        for _ in range(6):
            assert client.get_state("a", "k", stale=True).value == 1
        assert [node.count("Get") for node in fake.nodes] == [2, 2, 2]

    def test_historical_read_skips_followers_of_an_older_release(self, client, fake):
        put(client, "k", 1)
        fake.elect(fake.nodes[2])
        for _ in range(6):
            assert client.get_state("a", "k", at=1).value == 1
        assert [node.count("Get") for node in fake.nodes] == [1, 1, 6]

    def test_stale_reads_are_monotonic_when_nodes_lag(self, client, fake):
        for value in (1, 2, 3):
            put(client, "k", value)
        assert client.list_keys("a", stale=True) == ["k"]
        reader = next(node for node in fake.nodes if node.count("ListKeys"))
        others = [node for node in fake.nodes if node is not reader]
        for node in fake.nodes:
            node.lag = 1
        others[1].lag = 0
        for _ in range(3):
            assert client.get_state("a", "k", stale=True).value == 3
            assert len(client.scan_prefix("a", "", stale=True)) == 1
        assert reader.count("Get") == 1

    @pytest.mark.parametrize("name", ["", 7, "\ud800", "a\nb", "x" * 1025])
    def test_invalid_name_is_rejected_before_sending(self, client, fake, name):
        with pytest.raises(InvalidRequestError):
            client.get_state(name, "k")
        assert fake.nodes[0].calls == []


class TestTransact:
    def test_commits_and_returns_the_result(self, client):
        def add(tx):
            count = (tx.get("a", "n") or 0) + 1
            tx.write("a", "n", count)
            return count

        assert [client.transact(add) for _ in range(3)] == [1, 2, 3]

    @pytest.mark.filterwarnings("ignore::statehouse.errors.OutsideTransactionWarning")
    def test_retries_on_conflict(self, client):
        runs = []

        def increment_with_a_race(tx):
            value = tx.get("a", "n")
            if not runs:
                put(client, "n", 10)
            runs.append(value)
            tx.write("a", "n", (value or 0) + 1)

        client.transact(increment_with_a_race)
        assert runs == [None, 10]
        assert client.get_state("a", "n").value == 11

    def test_gives_up_after_the_last_attempt(self, client):
        runs = []

        def always_conflicts(tx):
            runs.append(1)
            tx.write("a", "k", 1, if_version=99)

        with pytest.raises(ConflictError, match=r"after 3 attempts.*/a/k: .*`increment`") as raised:
            client.transact(always_conflicts, attempts=3)
        assert [conflict.key for conflict in raised.value.conflicts] == ["k"]
        assert len(runs) == 3

    def test_gives_up_after_the_timeout(self, client):
        with pytest.raises(ConflictError):
            client.transact(lambda tx: tx.require("a", "k", version=9), timeout=0.05, attempts=999)

    def test_exception_propagates_and_nothing_is_written(self, client, fake):
        def fails(tx):
            tx.write("a", "k", 1)
            raise KeyError("mine")

        with pytest.raises(KeyError):
            client.transact(fails)
        assert fake.state.commit_ts == 0


class TestCluster:
    def test_health_waits_for_a_starting_node(self, client, fake):
        for node in fake.nodes:
            node.lifecycle = "starting"
        timer = threading.Timer(0.3, setattr, (fake.nodes[2], "lifecycle", "serving"))
        timer.start()
        assert client.health() == "ok"
        timer.join()

    def test_health_requires_a_serving_node_with_a_leader(self, client, fake, monkeypatch):
        monkeypatch.setattr(cluster, "HEALTH_WAIT_S", 0.2)
        assert client.health() == "ok"
        fake.nodes[0].lifecycle = "starting"
        assert client.health() == "ok"
        fake.elect(None)
        with pytest.raises(NoConnection, match="no leader"):
            client.health()

    def test_version(self, client):
        assert client.version() == ("9.9.9", "cafe")

    def test_status_of_any_node_or_a_given_one(self, client, fake):
        assert client.cluster.status().leader_name == "n1"
        status = client.cluster.status(fake.nodes[2].address)
        assert (status.name, status.role, len(status.members)) == ("n3", "follower", 3)
        assert status.to_dict()["members"][0]["name"] == "n1"

    def test_status_prefers_a_serving_member(self, client, fake):
        for lifecycle in ("joining", "removed"):
            fake.nodes[0].lifecycle = lifecycle
            assert client.cluster.status().name == "n2"
        for node in fake.nodes:
            node.lifecycle = "removed"
        assert client.cluster.status().lifecycle == "removed"

    def test_membership_changes_go_to_the_leader(self, client, fake):
        fake.elect(fake.nodes[1])
        phases = [
            (step.phase, step.member and step.member.name)
            for step in client.cluster.add_member("p")
        ]
        assert phases == [("catching_up", None), ("voting", "n9")]
        assert [member.name for member in client.cluster.remove_member("n3")] == ["n2"]
        assert fake.removed == ["n3"]
        assert client.cluster.transfer_leadership("n3").name == "n3"

    def test_rejected_membership_change_reports_the_reason(self, client, fake):
        fake.nodes[0].script(
            "RemoveMember", Reject(common.REASON_MEMBERSHIP_REJECTED, "last voter")
        )
        with pytest.raises(MembershipError, match="last voter"):
            client.cluster.remove_member("n1")

    def test_get_many_with_too_many_keys_reports_the_limit(self, client):
        with pytest.raises(TooLargeError) as caught:
            client.get_many("a", [str(number) for number in range(1025)])
        assert caught.value.limit_name == "get_many_keys_max"


class TestDurations:
    def test_client_timeout_accepts_a_timedelta(self, connect, fake):
        with connect(fake.url, timeout=timedelta(minutes=1)) as client:
            assert client.timeout == 60

    def test_transaction_timeout_accepts_a_timedelta(self, client):
        assert put(client, "k", 1, timeout=timedelta(hours=1)) == 1
        with pytest.raises(TransactionExpiredError):
            put(client, "k", 2, timeout=timedelta(0))

    def test_transaction_rejects_two_timeouts(self, client):
        with pytest.raises(InvalidRequestError, match="not both"):
            client.begin_transaction(timeout_ms=1000, timeout=1)

    def test_negative_timedelta_is_rejected(self, client):
        with pytest.raises(InvalidRequestError, match="timeout"):
            client.lease("a", "lock", timeout=timedelta(seconds=-1))


class TestClose:
    def test_closed_client_raises(self, client):
        client.get_state("a", "k")
        client.close()
        for call in (client.version, lambda: client.get_state("a", "k")):
            with pytest.raises(StatehouseError, match="closed"):
                call()

    def test_commit_in_flight_has_an_unknown_outcome(self, client, fake):
        client.put("a", "k", 1)
        fake.nodes[0].script("Commit", Stall())
        tx, errors = client.begin_transaction(), []

        def commit():
            try:
                tx.commit()
            except StatehouseError as error:
                errors.append(error)

        thread = threading.Thread(target=commit)
        thread.start()
        while fake.nodes[0].count("Commit") < 2:
            time.sleep(0.001)
        client.close()
        thread.join()
        assert isinstance(errors[0], OutcomeUnknownError)
        for call in (tx.commit, tx.abort):
            with pytest.raises(OutcomeUnknownError):
                call()

    def test_close_interrupts_connecting(self, connect):
        errors = []

        def call(client):
            try:
                client.get_state("a", "k")
            except StatehouseError as error:
                errors.append(str(error))

        with (
            socket.create_server(("127.0.0.1", 0)) as silent_server,
            connect(f"127.0.0.1:{silent_server.getsockname()[1]}", timeout=60) as client,
        ):
            caller = threading.Thread(target=call, args=(client,))
            caller.start()
            connection, _ = silent_server.accept()
            with connection:
                client.close()
                caller.join()
        assert "closed" in errors[0]


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("put", ("a", "k", 1)),
        ("increment", ("a", "k")),
        ("transact", (print,)),
        ("get", ("a", "k")),
        ("scan_prefix", ("a", "")),
        ("fork", ("a", "b")),
        ("merge", ("a", "b")),
    ],
)
def test_a_wrong_option_names_the_method(client, method, arguments):
    with pytest.raises(TypeError, match=rf"Statehouse\.{method}\(\) got .* 'if_version'"):
        getattr(client, method)(*arguments, if_version=1)
