"""Read links work without the Raft thread, and are admitted, bounded and closed like its links."""

import socket
from contextlib import closing

import pytest
from statehouse_cluster.network.wire import encode, frame

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.peers import Peer, is_closed, linked, raw_link, until
from tests.helpers.waiting import eventually

QUESTION = {"type": "x_confirm", "x_term": 1, "x_round": 1}


@pytest.fixture
def peers():
    with closing(Peer("a")) as a, closing(Peer("b")) as b:
        yield a, b


@pytest.fixture
def tls_peers(ca):
    a, b = (Peer(name, certificates=ca.node(name)) for name in "ab")
    with closing(a), closing(b):
        yield a, b


def ask(sender, receiver):
    return sender.links.send_on_read_link(receiver.name, QUESTION)


def connect(a, b):
    linked(a, b)
    until(lambda: ask(a, b) and ask(b, a), a, b, description="read links")


@pytest.mark.parametrize("kind", ["peers", "tls_peers"])
def test_message_arrives_while_neither_node_polls(request, kind):
    a, b = request.getfixturevalue(kind)
    connect(a, b)
    question = QUESTION | {"x_round": 2}
    assert a.links.send_on_read_link("b", question)
    eventually(lambda: ("uuid-a", question) in b.read_messages, description="the question")


def test_both_directions_close_when_a_member_is_dropped(peers):
    a, b = peers
    connect(a, b)
    a.links.drop("b")
    assert not a.links._incoming.has_read_link("b")
    eventually(lambda: not b.links._incoming.has_read_link("a"), description="a's link closed")
    eventually(lambda: not b.links._read_links.send("a", QUESTION), description="b's link closed")


def test_link_closes_when_its_certificate_is_revoked(tls_peers):
    a, b = tls_peers
    connect(a, b)
    a.links._context.certificates.set_revocations((), {"node/b": 2**40})
    question = QUESTION | {"x_round": 2}
    b.links.send_on_read_link("a", question)
    assert not ask(a, b)
    eventually(lambda: not a.links._incoming.has_read_link("b"), description="the link closed")
    assert ("uuid-b", question) not in a.read_messages


def test_link_closes_when_its_ca_is_removed(tls_peers, ca, monkeypatch):
    monkeypatch.setattr("statehouse_cluster.network.certificates._CHECK_INTERVAL_S", 0.0)
    a, b = tls_peers
    connect(a, b)
    successor = CertificateAuthority(ca.directory)
    successor.store("a", successor.make("node/a"))
    a.links._context.certificates.info()
    a.turn()
    assert not a.links._incoming.has_read_link("b")
    assert not ask(a, b)


def test_stranger_is_rejected(peers):
    a, b = peers
    connection, reply = raw_link(a, b.hello(purpose="reads", uuid="another disk"))
    with connection:
        assert reply.code == "wrong-uuid"
        assert not a.links._incoming.has_read_link("b")


@pytest.mark.parametrize("cause", ["oversized", "Raft message", "replaced", "Raft link closed"])
def test_accepted_link_is_closed(peers, cause):
    a, b = peers
    hello = b.hello(purpose="reads")
    with raw_link(a, b.hello())[0] as raft_link, raw_link(a, hello)[0] as read_link:
        assert a.links._incoming.has_read_link("b")
        if cause == "oversized":
            read_link.send(frame(bytes(1000))[:20])
        elif cause == "Raft message":
            read_link.send(frame(encode({"type": "x_reject", "x_term": 9})))
        elif cause == "replaced":
            raw_link(a, hello)[0].close()
        else:
            raft_link.close()
        until(lambda: is_closed(read_link), a)
    assert a.read_messages == a.messages == []


def test_link_to_a_frozen_peer_fails_without_blocking_and_is_dialed_again(peers):
    a, b = peers
    frozen_streams = []
    b.links._incoming._link_reads = lambda stream, hello: frozen_streams.append(stream)
    linked(a, b)
    until(lambda: ask(a, b), a, b)
    connection = a.links._read_links._links["b"]._connection
    connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    assert not all(ask(a, b) for _ in range(1_000_000))
    assert connection.queued_bytes == 0
    del b.links._incoming._link_reads
    until(lambda: ask(a, b) and b.read_messages, a, b)
    assert not a.disconnected
    for stream in frozen_streams:
        stream.close()
