"""Listeners accept both IP versions, and messages are held while the node waits for disk I/O."""

import socket

import pytest
from statehouse_cluster.network.incoming import open_listener
from statehouse_cluster.network.wire import encode, frame

from tests.helpers.peers import Peer, raw_link, until


@pytest.fixture
def peers():
    """A receiver that holds messages, and the sender."""
    peers = Peer("b"), Peer("a")
    yield peers
    for peer in peers:
        peer.close()


def vote(term):
    return {"type": "response_vote", "x_term": term, "term": term}


def terms(peer):
    return [message["term"] for _, message in peer.messages]


def test_held_messages_are_peeked_immediately_and_delivered_in_order(peers):
    receiver, sender = peers
    peeked = []
    receiver.links.hold(lambda name, message: peeked.append((name, message)))
    sender.dial(receiver)
    until(lambda: sender.connected, *peers)
    for term in range(3):
        assert sender.links.send("b", vote(term))
    until(lambda: len(peeked) == 3, *peers)
    assert receiver.messages == []
    assert receiver.links.held_bytes == 3 * len(encode(vote(0)))
    receiver.links.release()
    assert receiver.messages == peeked
    assert receiver.links.held_bytes == 0
    sender.links.send("b", vote(3))
    until(lambda: terms(receiver) == [0, 1, 2, 3], *peers)


def test_held_messages_of_a_replaced_connection_are_dropped(peers):
    receiver, sender = peers
    peeked, connections = [], []
    receiver.links.hold(lambda name, message: peeked.append(message["term"]))
    for term in (1, 2):
        connection, reply = raw_link(receiver, sender.hello())
        connections.append(connection)
        assert reply.ok
        connection.send(frame(encode(vote(term))))
        until(lambda term=term: term in peeked, receiver)
    receiver.links.release()
    assert terms(receiver) == [2]
    for connection in connections:
        connection.close()


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_wildcard_accepts_ipv4_and_ipv6(wildcard, monkeypatch):
    if not socket.has_dualstack_ipv6():
        pytest.skip("this system has no IPv6")
    # Tests must not be reachable from other hosts.
    monkeypatch.setattr(socket.socket, "listen", lambda self, backlog: None)
    with open_listener(wildcard, 0) as listener:
        assert listener.getsockname()[0] == "::"
        assert not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
