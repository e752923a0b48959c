"""With `follower_reads`, a read tries one follower, and then the leader."""

import pytest
from statehouse._client.session import endpoints
from statehouse.errors import PermissionDeniedError
from statehouse_proto.v2 import common_pb2 as common

from tests.fakes.fake_cluster import Break, Reject, Stall


@pytest.fixture
def reader(connect, fake, monkeypatch):
    """A client with the setting, which has written a value and so knows the leader, n1."""
    fake.followers_serve_reads = True
    monkeypatch.setenv("STATEHOUSE_FOLLOWER_READS", "1")
    monkeypatch.setattr(endpoints, "READS_PER_NODE", 10)
    with connect(fake.url) as client:
        client.put("a", "k", 1)
        yield client


def gets_by_node(fake, client, count):
    for node in fake.nodes:
        node.calls.clear()
    assert [client.get("a", "k") for _ in range(count)] == [1] * count
    return [node.count("Get") for node in fake.nodes]


def test_off_by_default(client, fake):
    fake.followers_serve_reads = True
    client.put("a", "k", 1)
    assert gets_by_node(fake, client, 3) == [3, 0, 0]


def test_followers_share_the_reads_also_after_an_election(reader, fake):
    assert gets_by_node(fake, reader, 20) == [2, 9, 9]
    fake.elect(fake.nodes[1])
    gets_by_node(fake, reader, 10)
    assert gets_by_node(fake, reader, 20) == [9, 2, 9]


def test_single_address_reads_from_the_leader(connect, fake):
    fake.followers_serve_reads = True
    with connect(fake.nodes[1].address, follower_reads=True) as client:
        client.put("a", "k", 1)
        assert gets_by_node(fake, client, 3) == [3, 0, 0]


@pytest.mark.parametrize(
    "fault",
    [
        Reject(common.REASON_NO_LEADER),
        Reject(common.REASON_NOT_LEADER, leader=common.LeaderHint(address="127.0.0.1:1", term=99)),
        Reject(common.REASON_OVERLOADED),
        Reject(common.REASON_INTERNAL),
        Reject(common.REASON_REWRITTEN),
        Break(),
        pytest.param(Stall(), marks=pytest.mark.slow),
    ],
    ids=["cut off", "names another leader", "overloaded", "faulty", "altered", "down", "frozen"],
)
def test_failing_follower_is_tried_once_and_costs_no_retry(reader, fake, no_retries, fault):
    for follower in fake.nodes[1:]:
        follower.script("Get", fault)
    with no_retries():
        assert gets_by_node(fake, reader, 1) in ([1, 1, 0], [1, 0, 1])
        assert gets_by_node(fake, reader, 20) in ([20, 1, 0], [20, 0, 1])


def test_error_about_the_request_is_final(reader, fake):
    for follower in fake.nodes[1:]:
        follower.script("Get", Reject(common.REASON_NOT_PERMITTED))
    with pytest.raises(PermissionDeniedError):
        reader.get("a", "k")
