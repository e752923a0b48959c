"""Under node failures, a commit runs exactly once or its outcome is reported as unknown."""

import gc
import pickle
import threading
import time

import grpc
import pytest
from statehouse._client.session import retry
from statehouse._client.session.endpoints import AVOID_AFTER_TIMEOUT_S
from statehouse._client.transport.blocking_exchange import Exchange
from statehouse.errors import ConnectionError as NoConnection
from statehouse.errors import (
    NoLeaderError,
    OutcomeUnknownError,
    StatehouseError,
    StorageFullError,
    TransactionAbortedError,
    TransactionError,
    UnavailableError,
)
from statehouse_proto.v2 import common_pb2 as common

from tests.fakes.fake_cluster import (
    Break,
    BreakAfter,
    DropResponse,
    FakeCluster,
    FakeNode,
    Reject,
    Stall,
)


def put(client, key="k", value=1):
    tx = client.begin_transaction()
    tx.write("a", key, value)
    return tx.commit()


@pytest.fixture
def short_timeout_client(connect, fake):
    """A client with a 4 s timeout."""
    with connect(fake.url) as client:
        put(client, "warm up")
        client._session.timeout_s = 4.0
        yield client


def script_repeatedly(node, method, step, times=200):
    node.script(method, *[step] * times)


class TestFindingTheLeader:
    def test_one_known_follower_is_enough(self, connect, fake):
        with connect(fake.nodes[2].address) as client:
            assert put(client) == 1
            assert client.get_state("a", "k").value == 1

    def test_first_write_goes_to_the_leader_named_in_the_first_response(self, client, fake):
        fake.elect(fake.nodes[2])
        put(client)
        assert [node.count("Commit") for node in fake.nodes] == [0, 0, 1]
        assert fake.nodes[1].calls == []

    def test_known_leader_is_called_directly(self, client, fake):
        fake.elect(fake.nodes[1])
        put(client)
        calls = len(fake.nodes[0].calls), len(fake.nodes[2].calls)
        for _ in range(5):
            put(client)
            client.get_state("a", "k")
        assert (len(fake.nodes[0].calls), len(fake.nodes[2].calls)) == calls

    def test_all_known_nodes_may_be_replaced_one_by_one(self, connect, monkeypatch):
        fake = FakeCluster()
        initial_nodes = list(fake.nodes)
        with connect(fake.url) as client:
            put(client)
            # A leader change alone triggers a refresh of the member list.
            monkeypatch.setattr("statehouse._client.session.nodes.MEMBERS_AGE_S_MAX", 3600.0)
            monkeypatch.setattr(
                "statehouse._client.session.nodes.MEMBERS_AGE_AFTER_FAILURE_S_MAX", 0.0
            )
            fake.nodes += [FakeNode(fake, "n4"), FakeNode(fake, "n5")]
            fake.elect(fake.nodes[3])
            assert client.get_state("a", "k").value == 1
            for node in initial_nodes:
                node.stop()
                fake.nodes.remove(node)
            fake.nodes.append(FakeNode(fake, "n6"))
            assert client.get_state("a", "k").value == 1
            fake.elect(fake.nodes[-1])
            fake.nodes.pop(0).stop()
            assert client.get_state("a", "k").value == 1
            assert next(client.replay("a", follow=True)).commit_ts == 1
        fake.stop()

    def test_silent_membership_changes_are_discovered(self, connect, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.nodes.MEMBERS_AGE_S_MAX", 0.0)
        fake = FakeCluster(1)
        with connect(fake.url) as client:
            put(client)
            fake.nodes.append(FakeNode(fake, "n2"))
            assert client.get_state("a", "k").value == 1
            fake.elect(fake.nodes[1])
            fake.nodes.pop(0).stop()
            assert client.get_state("a", "k").value == 1
            assert [event.commit_ts for event in client.replay("a")] == [1]
        fake.stop()

    def test_a_change_of_leader_is_followed(self, client, fake):
        put(client)
        fake.elect(fake.nodes[2])
        assert put(client) == 2
        assert client.get_state("a", "k").version == 2

    def test_discovered_nodes_are_used_when_the_configured_one_dies(self, connect, fake):
        with connect(fake.nodes[0].address) as client:
            put(client)
            fake.elect(fake.nodes[1])
            fake.nodes[0].stop()
            assert put(client) == 2
            assert client.list_keys("a") == ["k"]

    def test_call_waits_for_an_election(self, client, fake):
        put(client)
        fake.elect(None)
        threading.Timer(0.5, fake.elect, [fake.nodes[1]]).start()
        assert client.get_state("a", "k").value == 1

    @pytest.mark.extended
    def test_read_without_a_leader_fails_with_a_clear_error(self, short_timeout_client, fake):
        fake.elect(None)
        with pytest.raises(NoLeaderError, match=r"gave up after \d\.\d s and \d+ attempts"):
            short_timeout_client.get_state("a", "k")

    @pytest.mark.extended
    def test_a_hint_to_a_dead_leader_does_not_spin(self, short_timeout_client, fake):
        fake.nodes[0].stop()
        with pytest.raises(UnavailableError):
            short_timeout_client.get_state("a", "k")
        assert sum(len(node.calls) for node in fake.nodes) < 40

    def test_stalled_leader_is_abandoned_quickly(self, client, fake):
        put(client)
        fake.nodes[0].script("Get", Stall())
        fake.elect(fake.nodes[1])
        # The node would stay silent for the client's entire timeout.
        assert client.get_state("a", "k").value == 1

    @pytest.mark.extended
    def test_hints_to_an_unresponsive_leader_are_not_followed(self, client, fake):
        put(client)
        stalled_leader, *followers = fake.nodes
        stalled_leader.script("Get", Stall())
        started_s = time.monotonic()
        assert client.get_state("a", "k").value == 1
        elapsed_s = time.monotonic() - started_s
        # Followers keep redirecting to the leader, which would respond to a second attempt at once.
        # This is a lower bound, so it also holds on a slow machine.
        assert elapsed_s >= retry.ATTEMPT_TIMEOUT_S + AVOID_AFTER_TIMEOUT_S
        assert all(follower.count("Get") for follower in followers)


class TestNoReachableNode:
    @pytest.fixture
    def unreachable_client(self, connect):
        stopped = FakeCluster(1)
        stopped.stop()
        with connect(stopped.url, timeout=0.5) as client:
            yield client

    def test_health_names_each_node_and_advises_once(self, connect):
        stopped = FakeCluster(2)
        stopped.stop()
        with connect(stopped.url, timeout=0.5) as client, pytest.raises(NoConnection) as raised:
            client.health()
        assert str(raised.value).count("no connection to 127") == 2
        assert str(raised.value).count("is statehoused running there") == 1

    @pytest.mark.extended
    def test_reads_raise_connection_error(self, unreachable_client):
        for read in (
            lambda: unreachable_client.get_state("a", "k"),
            lambda: unreachable_client.list_keys("a"),
            lambda: list(unreachable_client.replay("a")),
        ):
            with pytest.raises(NoConnection, match="is statehoused running there"):
                read()

    def test_commit_is_definitely_aborted(self, unreachable_client):
        with pytest.raises(TransactionAbortedError, match="nothing was committed") as caught:
            put(unreachable_client)
        assert isinstance(caught.value.cause, NoConnection)

    @pytest.mark.extended
    def test_wrong_address_is_reported_long_before_the_timeout(self, connect, unreachable_client):
        with connect("127.0.0.1:1", timeout=60) as client:
            started_s = time.monotonic()
            with pytest.raises(NoConnection):
                client.get_state("a", "k")
            assert time.monotonic() - started_s < 30


class TestExactlyOnce:
    @pytest.mark.parametrize(
        "step",
        [
            DropResponse(),
            DropResponse(grpc.StatusCode.INTERNAL),
            DropResponse(grpc.StatusCode.CANCELLED),
            Stall(after=True),
            Break(),
            Reject(common.REASON_OUTCOME_UNKNOWN),
            Reject(common.REASON_OVERLOADED),
            Reject(common.REASON_NOT_LEADER),
            Reject(common.REASON_SHUTTING_DOWN),
            Reject(common.REASON_NOT_READY),
        ],
        ids=repr,
    )
    def test_failed_attempt_is_retried_without_a_duplicate_write(self, client, fake, step):
        fake.nodes[0].script("Commit", step)
        assert put(client) == 1
        assert set(fake.state.executed.values()) == {1}
        assert client.get_state("a", "k").version == 1

    def test_overloaded_leader_is_retried_and_no_other_node(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", *[Reject(common.REASON_OVERLOADED)] * 3)
        call_counts = [len(node.calls) for node in fake.nodes[1:]]
        put(client)
        assert [len(node.calls) for node in fake.nodes[1:]] == call_counts

    def test_the_same_op_id_goes_to_the_next_leader(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", DropResponse())
        fake.nodes[0].script("Commit", Reject(common.REASON_NO_LEADER))
        fake.elect(fake.nodes[0])
        threading.Timer(0.1, fake.elect, [fake.nodes[1]]).start()
        assert put(client, "again") == 2
        assert set(fake.state.executed.values()) == {1}

    def test_op_ids_are_acknowledged_as_responses_arrive(self, client, fake):
        for _ in range(3):
            put(client)
        assert set(fake.state.acknowledged.values()) == {2}

    def test_commit_resolves_an_unknown_outcome(self, short_timeout_client, fake):
        tx = short_timeout_client.begin_transaction()
        tx.write("a", "k", 1)
        fake.nodes[0].script("Commit", DropResponse())
        script_repeatedly(fake.nodes[0], "Commit", Break())
        with pytest.raises(OutcomeUnknownError, match=r"call commit\(\) again"):
            tx.commit()
        for call in (tx.abort, lambda: tx.write("a", "k", 2), lambda: tx.get_state("a", "k")):
            with pytest.raises(OutcomeUnknownError):
                call()
        fake.nodes[0]._scripts.clear()
        assert tx.commit() == 2
        assert short_timeout_client.get_state("a", "k").version == 1

    def test_unknown_outcome_of_an_implicit_transaction_can_be_resolved(self, blocking, fake):
        blocking.put("a", "k", 1)
        fake.nodes[0].script("Commit", DropResponse(grpc.StatusCode.UNKNOWN))
        with pytest.raises(OutcomeUnknownError, match="this error's `transaction`") as raised:
            blocking.put("a", "k", 2)
        copy = pickle.loads(pickle.dumps(raised.value))
        assert (str(copy), copy.transaction) == (str(raised.value), None)
        assert raised.value.transaction.commit() == 2
        assert fake.state.commit_ts == 2

    def test_an_unknown_outcome_in_a_block_is_raised_as_a_transaction_error(
        self, short_timeout_client, fake
    ):
        script_repeatedly(fake.nodes[0], "Commit", DropResponse(grpc.StatusCode.UNKNOWN), times=1)
        with (
            pytest.raises(TransactionError) as caught,
            short_timeout_client.begin_transaction() as tx,
        ):
            tx.write("a", "k", 1)
        assert isinstance(caught.value, OutcomeUnknownError)

    def test_an_unknown_op_id_is_not_acknowledged_until_the_transaction_is_dropped(
        self, short_timeout_client, fake
    ):
        tx = short_timeout_client.begin_transaction()
        fake.nodes[0].script("Commit", DropResponse(grpc.StatusCode.UNKNOWN))
        with pytest.raises(OutcomeUnknownError):
            tx.commit()
        put(short_timeout_client)
        assert set(fake.state.acknowledged.values()) == {1}
        del tx
        gc.collect()
        put(short_timeout_client)
        assert set(fake.state.acknowledged.values()) == {3}

    def test_interrupted_commit_is_in_doubt_until_it_is_retried(self, blocking, fake, monkeypatch):
        put(blocking)
        tx = blocking.begin_transaction()
        tx.write("a", "k", 2)
        original = Exchange.call

        def interrupted(*arguments, **options):
            original(*arguments, **options)
            raise KeyboardInterrupt

        with monkeypatch.context() as patched:
            patched.setattr(Exchange, "call", interrupted)
            with pytest.raises(KeyboardInterrupt):
                tx.commit()
        with pytest.raises(OutcomeUnknownError):
            tx.abort()
        assert tx.commit() == 2
        assert set(fake.state.executed.values()) == {1}

    @pytest.mark.extended
    def test_rejection_until_the_deadline_is_a_retryable_abort(
        self, short_timeout_client, fake, monkeypatch
    ):
        # Long enough for the last rejection to arrive, even on a busy machine.
        monkeypatch.setattr(retry, "LAST_ATTEMPT_S", 1.0)
        fake.elect(None)
        tx = short_timeout_client.begin_transaction()
        tx.write("a", "k", 1)
        with pytest.raises(TransactionAbortedError) as caught:
            tx.commit()
        assert isinstance(caught.value.cause, NoLeaderError)
        fake.elect(fake.nodes[2])
        assert tx.commit() == 2

    def test_operations_added_after_a_definite_rejection_are_committed(self, client, fake):
        fake.nodes[0].script("Commit", Reject(common.REASON_STORAGE_FULL))
        tx = client.begin_transaction()
        tx.write("a", "k", 1)
        with pytest.raises(TransactionAbortedError):
            tx.commit()
        tx.write("a", "added", 2)
        tx.commit()
        assert tx.versions == [1, 1]
        assert client.get_state("a", "added").value == 2

    def test_full_disk_is_reported_immediately(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", Reject(common.REASON_STORAGE_FULL))
        with pytest.raises(TransactionAbortedError) as caught:
            put(client)
        assert isinstance(caught.value.cause, StorageFullError)

    @pytest.mark.extended
    def test_a_cluster_down_after_the_first_commit_is_a_definite_abort(
        self, short_timeout_client, fake
    ):
        for node in fake.nodes:
            node.stop()
        with pytest.raises(TransactionError):
            put(short_timeout_client)
        with pytest.raises(TransactionAbortedError, match="no connection"):
            put(short_timeout_client)

    def test_client_survives_a_restart_of_all_nodes(self, client, fake):
        put(client)
        for node in fake.nodes:
            node.stop()
        timers = [threading.Timer(0.5, node.start) for node in fake.nodes]
        for timer in timers:
            timer.start()
        assert put(client) == 2
        for timer in timers:
            timer.join()


class TestExpiredIdentity:
    def expire_identities(self, fake):
        for client_id, _ in list(fake.state.stored_results):
            fake.state.forget_client(client_id)

    def test_identity_is_replaced_transparently(self, client, fake):
        put(client)
        self.expire_identities(fake)
        assert put(client) == 2
        assert len({client_id for client_id, _ in fake.state.stored_results}) == 2

    def test_new_identity_gets_its_commit_ts_from_the_leader(self, client, fake):
        put(client)
        self.expire_identities(fake)
        put(client)
        assert fake.nodes[0].count("GetMany") == 1

    def test_commit_in_doubt_is_not_resent_under_a_new_identity(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", DropResponse(), Reject(common.REASON_OP_ID_EXPIRED))
        with pytest.raises(OutcomeUnknownError, match="read the keys that it would") as raised:
            put(client)
        assert raised.value.is_final
        assert fake.state.commit_ts == 2

    def test_next_commit_is_unaffected(self, client, fake):
        put(client)
        fake.nodes[0].script("Commit", DropResponse(), Reject(common.REASON_OP_ID_EXPIRED))
        with pytest.raises(OutcomeUnknownError):
            put(client)
        known_client_ids = {client_id for client_id, _ in fake.state.stored_results}
        put(client)
        assert {client_id for client_id, _ in fake.state.stored_results} - known_client_ids

    def test_identities_that_always_expire_are_an_error(self, client, fake):
        script_repeatedly(fake.nodes[0], "Commit", Reject(common.REASON_OP_ID_EXPIRED))
        with pytest.raises(TransactionAbortedError, match="too old"):
            put(client)
        assert fake.nodes[0].count("Commit") == 4


class TestNonIdempotentCalls:
    def test_membership_change_with_an_unknown_effect_is_not_retried(self, client, fake):
        client.get_state("a", "k")
        fake.nodes[0].script("RemoveMember", DropResponse())
        with pytest.raises(StatehouseError, match="may or may not"):
            client.cluster.remove_member("n3")
        assert fake.removed == ["n3"]

    def test_membership_change_is_not_sent_to_a_dead_leader(self, client, fake):
        client.get_state("a", "k")
        fake.nodes[0].stop()
        fake.elect(fake.nodes[1])
        client.cluster.remove_member("n3")
        assert fake.removed == ["n3"]

    def test_membership_change_skips_a_removed_node(self, client, fake):
        rejection = Reject(common.REASON_REMOVED, "was removed")
        fake.nodes[0].script("AddMember", rejection)
        assert [step.phase for step in client.cluster.add_member("p")][-1] == "voting"
        fake.nodes[0].script("RemoveMember", rejection)
        client.cluster.remove_member("n3")
        assert fake.removed == ["n3"]

    def test_interrupted_add_member_reports_that_it_may_still_complete(self, client, fake):
        fake.nodes[0].script("AddMember", BreakAfter(1))
        steps = client.cluster.add_member("p")
        assert next(steps).phase == "catching_up"
        with pytest.raises(UnavailableError, match="may still complete"):
            next(steps)


class TestManyThreads:
    @pytest.mark.extended
    def test_commits_under_failures_are_each_executed_once(self, connect, fake):
        """Each acknowledged commit is applied once, and no aborted commit is applied."""
        outcomes = {}

        def work(client, number):
            for iteration in range(12):
                tx = client.begin_transaction()
                tx.write("a", f"{number}/{iteration}", iteration)
                try:
                    outcomes[tx.txn_id] = tx.commit()
                except OutcomeUnknownError:
                    outcomes[tx.txn_id] = None
                except TransactionAbortedError:
                    outcomes[tx.txn_id] = 0

        steps = [DropResponse(), None, Break(), None, None, Reject(common.REASON_OVERLOADED)]
        for node in fake.nodes:
            node.script("Commit", *steps * 20)
        with connect(fake.url, timeout=60) as client:
            threads = [threading.Thread(target=work, args=(client, n)) for n in range(8)]
            for thread in threads:
                thread.start()
            for node in (fake.nodes[1], fake.nodes[2], fake.nodes[0]):
                time.sleep(0.1)
                fake.elect(node)
            for thread in threads:
                thread.join()
        assert len(outcomes) == 96
        executed = fake.state.executed
        for txn_id, commit_ts in outcomes.items():
            if commit_ts == 0:
                assert executed[txn_id] == 0
            elif commit_ts is not None:
                assert executed[txn_id] == 1
                assert fake.state.events[commit_ts - 1].txn_id == txn_id
        assert max(executed.values()) == 1

    def test_sent_commit_is_never_reported_as_unsent(self, connect, fake, no_retries, monkeypatch):
        """All calls on a connection fail at once. The first must not misclassify the rest."""
        monkeypatch.setattr(retry.RetryState, "_attempt_timeout_s", 60.0)
        outcomes = []

        def work(client):
            tx = client.begin_transaction()
            try:
                tx.commit()
            except TransactionError as error:
                outcomes.append((tx.txn_id, type(error)))

        with connect(fake.nodes[0].address, timeout=60) as client:
            put(client)
            fake.nodes[0].script("Commit", *[Stall(after=True)] * 12)
            threads = [threading.Thread(target=work, args=(client,)) for _ in range(12)]
            for thread in threads:
                thread.start()
            while fake.state.commit_ts < 13:
                time.sleep(0.01)
            with no_retries():
                for node in fake.nodes:
                    node.stop()
                for thread in threads:
                    thread.join()
        assert len(outcomes) == 12
        assert {kind for _, kind in outcomes} == {OutcomeUnknownError}


class TestSilentLeader:
    """Its connection stays up, as when it hangs inside RocksDB."""

    @pytest.fixture(autouse=True)
    def short_idle_timeout(self, monkeypatch):
        monkeypatch.setattr("statehouse._client.session.streams.LEADER_IDLE_TIMEOUT_S", 0.1)

    def test_a_listing_moves_to_the_new_leader(self, client, fake):
        put(client)
        fake.nodes[0].script("ListAgents", Stall())
        fake.elect(fake.nodes[1])
        assert len(client.list_agents()) == 1

    def test_a_listing_gives_up_only_once_so_that_a_slow_one_ends(self, client, fake, monkeypatch):
        leader = fake.nodes[0]
        list_agents = leader._ListAgents

        def slowly(*arguments):
            time.sleep(0.3)
            return list_agents(*arguments)

        monkeypatch.setattr("statehouse._client.session.endpoints.AVOID_AFTER_TIMEOUT_S", 0.0)
        monkeypatch.setattr(leader, "_ListAgents", slowly)
        put(client)
        assert len(client.list_agents()) == 1
        assert leader.count("ListAgents") <= 2
