"""The SDK against real nodes, complementing the unit tests that use fake nodes."""

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pytest
from statehouse.errors import MembershipError, PointOutOfRangeError
from statehouse.models import Leader
from statehouse.models.cluster import NodeStatus
from statehouse.testing import LocalCluster

from statehouse import (
    ConflictError,
    OutcomeUnknownError,
    Statehouse,
    TooLargeError,
    TransactionAbortedError,
    TransactionError,
    UnavailableError,
)
from tests.conftest import StartCluster
from tests.fixtures import clients
from tests.helpers.waiting import eventually

client = clients.of_cluster_in_both_kinds


def put(client: Statehouse, agent_id: str, key: str, value: object = 1) -> int:
    tx = client.begin_transaction()
    tx.write(agent_id, key, value)
    return tx.commit()


@contextmanager
def paused(pid: int) -> Iterator[None]:
    """Suspend the process, leaving its connections open."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class Watcher:
    """Watches an agent in a background thread and records the events."""

    def __init__(self, client: Statehouse, agent_id: str) -> None:
        self.keys: list[str] = []
        self.commit_timestamps: list[int] = []
        self.error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(client, agent_id), daemon=True)
        self._thread.start()

    def _run(self, client: Statehouse, agent_id: str) -> None:
        try:
            for event in client.replay(agent_id, follow=True):
                self.commit_timestamps.append(event.commit_ts)
                self.keys += [operation.key for operation in event.operations]
        except BaseException as error:
            self.error = error


class TestValuesAndPoints:
    def test_values_keep_their_type_and_every_digit(self, client: Statehouse, agent_id: str):
        value = {
            "big": 2**53 + 1,
            "huge": -(10**300),
            "float": 1.0,
            "tiny": 5e-324,
            "deep": [[[{"none": None, "text": "ä\u0000\U0001f600"}]]],
        }
        put(client, agent_id, "json", value)
        put(client, agent_id, "raw", b"\x00\xff")
        put(client, agent_id, "none", None)
        assert repr(client.get_state(agent_id, "json").value) == repr(value)
        assert client.get_state(agent_id, "raw").value == b"\x00\xff"
        null = client.get_state(agent_id, "none")
        assert (null.value, null.exists) == (None, True)

    def test_names_may_contain_separator_characters(self, client: Statehouse, agent_id: str):
        put(client, f"{agent_id}:x", "y", 1)
        put(client, agent_id, "x:y", 2)
        assert client.list_keys(f"{agent_id}:x") == ["y"]
        assert client.list_keys(agent_id) == ["x:y"]

    def test_read_at_commit_ts_and_at_timestamp(self, client: Statehouse, agent_id: str):
        before = datetime.now(UTC)
        first = put(client, agent_id, "k", "old")
        written = client.get_state(agent_id, "k")
        second = put(client, agent_id, "k", "new")
        assert client.get_state(agent_id, "k", at=first).value == "old"
        assert client.read_state_at(agent_id, "k", written.committed_at).value == "old"
        assert client.read_state_at(agent_id, "k", second).value == "new"
        assert not client.read_state_at(agent_id, "k", before).exists
        assert client.snapshot(agent_id, at=first).records["k"].value == "old"
        with pytest.raises(PointOutOfRangeError):
            client.get_state(agent_id, "k", at=second + 1_000_000)

    def test_replay_accepts_an_end_beyond_the_last_commit(self, client: Statehouse, agent_id: str):
        put(client, agent_id, "k")
        assert len(list(client.replay(agent_id, 0, 10**12))) == 1

    def test_read_spanning_several_messages_uses_one_commit_ts(
        self, client: Statehouse, agent_id: str
    ):
        for number in range(7):
            put(client, agent_id, f"k{number}", bytes([number]) * 1_000_000)
        result = client.get_many(agent_id, [f"k{number}" for number in range(7)])
        assert [record.value[0] for record in result.values()] == list(range(7))
        assert len({record.served_at for record in result.values()}) == 1
        assert len(client.scan_prefix(agent_id, "k")) == 7

    def test_oversized_transaction_is_rejected(self, client: Statehouse, agent_id: str):
        tx = client.begin_transaction()
        for number in range(4):
            tx.append(agent_id, f"k{number}", b"x" * 1_000_000)
        with pytest.raises(TransactionError) as caught:
            tx.commit()
        assert isinstance(caught.value.cause, TooLargeError)

    def test_transaction_with_the_maximum_number_of_operations_commits(
        self, client: Statehouse, agent_id: str
    ):
        with client.begin_transaction() as tx:
            for number in range(1024):
                tx.write(agent_id, f"k{number:04}", number, if_absent=True)
        assert tx.versions == [1] * 1024
        assert client.list_keys(agent_id) == [f"k{number:04}" for number in range(1024)]

    def test_conflict_on_many_keys_raises_conflict_error(self, client: Statehouse, agent_id: str):
        tx = client.begin_transaction()
        for number in range(1024):
            tx.write(agent_id, "x" * 900 + str(number), number, if_version=5)
        with pytest.raises(ConflictError) as caught:
            tx.commit()
        assert caught.value.conflicts


class TestConcurrency:
    def test_concurrent_increments_are_not_lost(self, client: Statehouse, agent_id: str):
        def add(tx):
            tx.write(agent_id, "n", (tx.get(agent_id, "n") or 0) + 1)

        def work():
            for _ in range(15):
                client.transact(add, attempts=200, timeout=60)

        threads = [threading.Thread(target=work) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        result = client.get_state(agent_id, "n")
        assert (result.value, result.version) == (90, 90)

    @pytest.mark.network
    def test_clients_of_different_nodes_see_each_others_commits_immediately(
        self, cluster: LocalCluster, agent_id: str
    ):
        clients = [Statehouse(node.client_address) for node in cluster.nodes]
        try:
            for iteration in range(30):
                put(clients[iteration % 3], agent_id, "k", iteration)
                assert clients[(iteration + 1) % 3].get_state(agent_id, "k").value == iteration
        finally:
            for client in clients:
                client.close()


class TestFailures:
    @pytest.mark.slow
    def test_client_fails_over_from_a_paused_leader_without_duplicates(
        self, fresh_cluster: StartCluster, agent_id: str
    ):
        cluster = fresh_cluster()
        with Statehouse(cluster.endpoints) as client:
            put(client, agent_id, "before")
            leader = eventually(cluster.leader, description="a leader")
            watcher = Watcher(client, agent_id)
            with paused(cluster.node(leader).pid()):
                for number in range(20):
                    put(client, agent_id, f"k{number}")
                assert client.get_state(agent_id, "k19").version == 1
                expected = ["before", *(f"k{number}" for number in range(20))]
                eventually(lambda: watcher.keys == expected, description="all events received")
            put(client, agent_id, "after")
            assert client.get_state(agent_id, "after").version == 1
            eventually(lambda: watcher.keys == [*expected, "after"])
            assert watcher.commit_timestamps == sorted(set(watcher.commit_timestamps))

    @pytest.mark.slow
    def test_calls_fail_without_quorum_and_recover_with_it(
        self, fresh_cluster: StartCluster, agent_id: str
    ):
        cluster = fresh_cluster()
        with Statehouse(cluster.endpoints) as default_client, cluster.client(timeout=4) as client:
            put(default_client, agent_id, "k", 1)
            eventually(lambda: client.get_state(agent_id, "k").exists)
            survivor = eventually(cluster.leader, description="a leader")
            others = [number for number in (1, 2, 3) if number != survivor]
            for number in others:
                cluster.kill(number)
            with pytest.raises(UnavailableError):
                client.get_state(agent_id, "k")
            tx = client.begin_transaction()
            tx.write(agent_id, "k", 2)
            with pytest.raises(TransactionError) as caught:
                tx.commit()
            assert isinstance(caught.value, OutcomeUnknownError | TransactionAbortedError)
            with Statehouse(cluster.node(survivor).client_address) as local:
                assert local.get_state(agent_id, "k", stale=True).value == 1
            for number in others:
                cluster.spawn(number)
            cluster.wait(lambda reports: all(report.serving for report in reports))

            def commit() -> int | None:
                with suppress(OutcomeUnknownError, TransactionAbortedError):
                    return tx.commit()

            eventually(commit)
            result = default_client.get_state(agent_id, "k")
            assert (result.value, result.version) == (2, 2)

    def test_client_survives_restart_of_a_single_node_cluster(
        self, fresh_cluster: StartCluster, agent_id: str
    ):
        cluster = fresh_cluster(nodes=1)
        with Statehouse(cluster.endpoints) as client:
            put(client, agent_id, "k")
            cluster.kill(1)
            cluster.spawn(1)
            assert put(client, agent_id, "k") == 2
            assert client.get_state(agent_id, "k").version == 2


class TestClusterOperations:
    @pytest.mark.network
    def test_every_node_reports_the_same_members_and_one_leader(
        self, client: Statehouse, cluster: LocalCluster
    ):
        def read_statuses() -> list[NodeStatus]:
            statuses = [client.cluster.status(node.client_address) for node in cluster.nodes]
            # Leadership may change between two responses.
            assert sorted(status.role for status in statuses) == ["follower", "follower", "leader"]
            return statuses

        statuses = eventually(read_statuses)
        assert [status.name for status in statuses] == ["n1", "n2", "n3"]
        assert len({status.cluster_id for status in statuses}) == 1
        for status in statuses:
            assert sorted(member.name for member in status.members) == ["n1", "n2", "n3"]

    @pytest.mark.slow
    def test_client_follows_a_leadership_transfer(self, fresh_cluster: StartCluster, agent_id: str):
        cluster = fresh_cluster()
        with Statehouse(cluster.endpoints) as client:
            put(client, agent_id, "k")
            leader = eventually(cluster.leader, description="a leader")
            successor = next(f"n{number}" for number in (1, 2, 3) if number != leader)

            def transfer() -> Leader | None:
                with suppress(MembershipError):  # the error says to retry
                    return client.cluster.transfer_leadership(successor)

            assert eventually(transfer).name == successor
            assert eventually(transfer).name == successor
            assert put(client, agent_id, "k") == 2
            eventually(lambda: cluster.node(cluster.leader() or 1).name == successor)


def test_put_if_absent_keeps_an_existing_value(client: Statehouse, agent_id: str) -> None:
    client.put(agent_id, "owner", "ada", if_absent=True)
    with pytest.raises(ConflictError):
        client.put(agent_id, "owner", "bob", if_absent=True)
    assert client.get(agent_id, "owner") == "ada"


def test_a_function_that_returns_its_transaction_gives_the_commit(
    cluster: LocalCluster, agent_id: str
) -> None:
    def approve(tx):
        tx.put(agent_id, "approved", True)
        return tx

    with Statehouse(cluster.endpoints) as client:
        commit_ts = client.transact(approve).commit_ts
        assert commit_ts == client.get_state(agent_id, "approved").commit_ts


def test_caused_by_none_means_no_cause(cluster: LocalCluster, agent_id: str) -> None:
    with Statehouse(cluster.endpoints) as client:
        client.put(agent_id, "order", 1, caused_by=None)
        assert client.effect(agent_id, "run", "pay", lambda *_: "paid", caused_by=None) == "paid"
        order, started = list(client.replay(agent_id))[:2]
        assert order.metadata.caused_by == started.metadata.caused_by == ()
