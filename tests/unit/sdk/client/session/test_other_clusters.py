"""A client stays bound to one cluster when nodes of several clusters respond."""

import pytest
from statehouse._client.transport import channel
from statehouse.errors import (
    HistoryReplacedError,
    MixedClustersError,
    TransactionAbortedError,
    TransactionError,
)

from tests.fakes.fake_cluster import FakeCluster


def put(client):
    return client.put("a", "k", 1)


class TestReplacedCluster:
    """Another cluster responds at the same address, as after `statehoused recover`."""

    def test_calls_and_streams_are_rejected(self, connect, monkeypatch):
        # The replacement must be detected even if the connection was checked recently.
        monkeypatch.setattr(channel, "CONNECTED_S", 1000.0)
        fake = FakeCluster(1)
        with connect(fake.url) as client:
            put(client)
            events = client.replay("a", follow=True)
            assert next(events).commit_ts == 1
            fake.nodes[0].stop()
            fake.cluster_id = "second"
            fake.nodes[0].start()
            client._session.timeout_s = 1
            for call in (
                lambda: next(events),
                lambda: client.get_state("a", "k", at=1),
                lambda: client.list_keys("a"),
                client.cluster.status,
            ):
                with pytest.raises(HistoryReplacedError, match="cluster second now"):
                    call()
            with pytest.raises(TransactionAbortedError) as aborted:
                put(client)
            assert isinstance(aborted.value.cause, HistoryReplacedError)
        with connect(fake.url) as client:
            assert client.get_state("a", "k").value == 1
        fake.stop()

    def test_client_that_connected_before_the_cluster_formed(self, connect, monkeypatch):
        monkeypatch.setattr(channel, "CONNECTED_S", 1000.0)
        fake = FakeCluster(1)
        with connect(fake.url) as client:
            fake.cluster_id = ""
            client.list_keys("a")
            fake.cluster_id = "first"
            put(client)
            monkeypatch.setattr(channel, "CONNECTED_S", 0.0)  # The restore takes a while.
            client._session.timeout_s = 1
            fake.nodes[0].stop()
            fake.cluster_id = "second"
            fake.nodes[0].start()
            with pytest.raises(HistoryReplacedError):
                client.get_state("a", "k", at=1)
        fake.stop()

    def test_idle_client_detects_the_replacement(self, connect, monkeypatch):
        monkeypatch.setattr(channel, "CONNECTED_S", 0.0)
        fake = FakeCluster(1)
        with connect(fake.url) as client:
            put(client)
            client._session.timeout_s = 1
            fake.nodes[0].stop()
            fake.cluster_id = "second"
            fake.nodes[0].start()
            with pytest.raises(HistoryReplacedError):
                client.get_state("a", "k", at=1)
        fake.stop()


class TestTwoClusters:
    """Both clusters are in the address list, by mistake or after a recovery."""

    @pytest.fixture
    def two_clusters(self, monkeypatch):
        # A node that times out is ignored, and a busy machine may be slow.
        monkeypatch.setattr("statehouse._client.session.membership.MEMBERS_TIMEOUT_S", 60.0)
        first, second = FakeCluster(1), FakeCluster(1)
        second.cluster_id = "second"
        yield first, second
        first.stop()
        second.stop()

    def test_nothing_is_written_while_both_accept_writes(self, connect, two_clusters):
        first, second = two_clusters
        with connect(f"{first.url},{second.url}") as client:
            for _ in range(2):
                with pytest.raises(TransactionAbortedError, match="remove one of them") as aborted:
                    put(client)
                assert isinstance(aborted.value.cause, MixedClustersError)
                assert first.url in str(aborted.value)
                assert second.url in str(aborted.value)
            assert client.cluster.status(second.url).cluster_id == "second"
            second.elect(None)
            assert put(client) == 1
            second.elect(second.nodes[0])
            first.nodes[0].stop()
            client._session.timeout_s = 1
            with pytest.raises(TransactionError, match=f"remove {second.url} from"):
                put(client)
        assert second.state.commit_ts == 0

    def test_the_new_cluster_may_have_the_address_of_a_lost_member(self, connect, two_clusters):
        old, new = two_clusters
        old.lost.append(new.url)
        with (
            connect(f"{old.url},{new.url}") as client,
            pytest.raises(TransactionAbortedError, match="remove one of them"),
        ):
            put(client)

    def test_leftover_node_does_not_block_the_new_cluster(self, connect, two_clusters):
        old, new = two_clusters
        old.elect(None)
        for call in (put, lambda client: client.get_state("a", "k").value):
            with connect(f"{old.url},{new.url}") as client:
                assert call(client) == 1
                assert client._session.cluster_id == "second"

    def test_client_that_read_from_a_leftover_node_stays_bound(self, connect, two_clusters):
        old, new = two_clusters
        with connect(old.url) as client:
            put(client)
        old.elect(None)
        with connect(f"{old.url},{new.url}", timeout=1) as client:
            assert client.get_state("a", "k", stale=True).value == 1
            with pytest.raises(HistoryReplacedError):
                client.get_state("a", "k")

    def test_nodes_without_a_cluster_id_are_treated_as_one_cluster(self, connect, two_clusters):
        first, second = two_clusters
        for older, other in (two_clusters, two_clusters[::-1]):
            older.cluster_id, other.cluster_id = "", "other"
            with connect(f"{first.url},{second.url}") as client:
                put(client)
        assert first.state.commit_ts + second.state.commit_ts == 2
