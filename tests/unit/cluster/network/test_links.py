import contextlib
import gc
import itertools
import logging
import os
import pickle
import resource
import socket
import struct
import weakref

import pytest
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network.connection import (
    SEND_QUEUE_BYTES_MAX,
    is_connected_to_itself,
    set_options,
)
from statehouse_cluster.network.handshake import encode_hello
from statehouse_cluster.network.incoming import PENDING_MAX, open_listener
from statehouse_cluster.network.links import REPEAT_S, REPORTS_MAX, RateLimitedReport
from statehouse_cluster.network.wire import (
    FRAME_BYTES_MAX,
    WireError,
    encode,
    frame,
    term_of_append,
)

from tests.helpers.peers import Peer, is_closed, linked, raw_link, until

GARBAGE = {
    "an oversized frame": struct.pack("!II", FRAME_BYTES_MAX + 1, 0),
    "a corrupt frame": struct.pack("!II", 3, 0) + b"abc",
    "an unknown message": frame(b"\xffabc"),
    "an empty message": frame(b""),
    "a pickle": frame(pickle.dumps({"type": "x_reject"})),
    "an HTTP request": b"GET / HTTP/1.1\r\nHost: node\r\n\r\n",
}


@pytest.fixture
def peers():
    started = []

    def start(name, **options):
        started.append(Peer(name, **options))
        return started[-1]

    yield start
    for peer in started:
        peer.close()


@pytest.fixture
def pair(peers):
    first, second = peers("a"), peers("b")
    linked(first, second)
    return first, second


@pytest.fixture
def sockets():
    opened = []
    yield opened
    for connection in opened:
        connection.close()


def vote(term):
    return {"type": "response_vote", "x_term": term, "term": term}


def append(size):
    entry = (b"x" * size, 1, 1)
    fields = {"x_term": 1, "term": 1, "commit_index": 0, "prevLogIdx": 0, "prevLogTerm": 0}
    return {"type": "append_entries", **fields, "entries": [entry], "x_round": 0}


def terms(peer):
    return [message["term"] for _, message in peer.messages]


def test_messages_arrive_in_order_in_both_directions(pair):
    first, second = pair
    for term in range(100):
        assert first.links.send("b", vote(term))
        assert second.links.send("a", vote(term))
    until(lambda: len(first.messages) == len(second.messages) == 100, *pair)
    assert terms(first) == terms(second) == list(range(100))
    assert {name for name, _ in second.messages} == {"a"}
    assert first.links._incoming._links.keys() == {"b"}


def test_addresses_are_dialed_in_turn_and_a_working_link_is_kept(peers):
    first, second, other = peers("a"), peers("b"), peers("c")
    first.links.dial("b", other.address, second.address)
    until(lambda: first.connected == ["b"], first, second, other)
    first.links.dial("b", "127.0.0.1:1", second.address)
    assert first.links.send("b", vote(1))
    until(lambda: terms(second) == [1], first, second)


def test_send_fails_until_connected(peers):
    first, second = peers("a"), peers("b")
    assert not first.links.send("b", vote(1))
    first.dial(second)
    assert not first.links.send("b", vote(1))
    assert not first.links.is_full("b")


def test_sending_invalid_message_raises_and_keeps_link(pair):
    first, _ = pair
    with pytest.raises(WireError):
        first.links.send("b", {"type": "apply_command"})
    assert first.links.connected == {"b"}


def test_restarted_peer_is_redialed(peers, pair):
    first, second = pair
    second.close()
    until(lambda: first.disconnected == ["b"] and first.closed_by == ["b"], first)
    assert first.links.connected == first.links._incoming._links.keys() == frozenset()
    assert not first.links.send("b", vote(1))
    restarted = Peer("b", port=second.port)
    until(lambda: first.connected == ["b", "b"], first, restarted)
    restarted.dial(first)
    first.links.send("b", vote(7))
    until(lambda: terms(restarted) == [7], first, restarted)
    restarted.close()


def test_moved_peer_is_dialed_at_new_address(peers, pair):
    first, second = pair
    second.close()
    moved = peers("b")
    first.links.dial("b", moved.address)
    until(lambda: first.links.connected == {"b"}, first, moved)


def test_dial_is_idempotent(pair):
    first, second = pair
    first.dial(second)
    assert first.links.connected == {"b"}
    assert first.connected == ["b"]


def test_large_message_to_slow_reader_is_delivered(pair):
    first, second = pair
    assert first.links.send("b", append(4 * 1024 * 1024))
    assert first.links.send("b", vote(9))
    for _ in range(20):
        first.turn()
    assert not second.messages
    until(lambda: len(second.messages) == 2, *pair)
    assert len(second.messages[0][1]["entries"][0][0]) == 4 * 1024 * 1024
    assert second.messages[1][1] == vote(9)


def test_full_send_queue_rejects_messages_and_loses_none(pair):
    first, second = pair
    accepted = 0
    while first.links.send("b", append(1024 * 1024)):
        accepted += 1
        first.turn(0)
        assert accepted < 200, "the send queue is unbounded"
    link = first.links._outgoing["b"]
    assert first.links.is_full("b")
    assert link._connection.queued_bytes < SEND_QUEUE_BYTES_MAX + 1024 * 1024 + 1024
    assert not first.links.send("b", append(100))
    until(lambda: len(second.messages) == accepted, *pair)
    assert link._connection.queued_bytes == 0
    assert first.links.send("b", vote(1))


def test_is_full_reports_full_send_queue(pair):
    first, _ = pair
    link = first.links._outgoing["b"]
    link._connection.queued_bytes = SEND_QUEUE_BYTES_MAX
    assert first.links.is_full("b")
    assert not first.links.send("b", vote(1))
    link._connection.queued_bytes = 0


def test_queue_that_is_not_full_takes_the_largest_frame(pair):
    first, _ = pair
    connection = first.links._outgoing["b"]._connection
    connection.queued_bytes = SEND_QUEUE_BYTES_MAX - 1
    assert not first.links.is_full("b")
    assert first.links.send("b", append(FRAME_BYTES_MAX - 100))


@pytest.mark.parametrize("is_held", [False, True])
def test_each_part_of_a_message_is_reported(peers, sockets, is_held):
    peer = peers("b")
    connection, _ = raw_link(peer, peers("a").hello())
    sockets.append(connection)
    if is_held:
        peer.links.hold(lambda name, message: None)
    message = append(1000)
    data = frame(encode(message))
    for count, piece in enumerate((data[:100], data[100:200]), 1):
        connection.sendall(piece)
        until(lambda count=count: len(peer.prefixes) == count, peer)
    connection.sendall(data[200:])
    peer.links.release()
    until(lambda: peer.messages, peer)
    terms = [(name, term_of_append(prefix)) for name, prefix in peer.prefixes]
    assert terms == [("a", message["x_term"])] * 2


def test_only_the_prefix_of_an_append_has_a_term():
    assert term_of_append(encode(vote(1))) is None
    assert term_of_append(encode(append(10))[:8]) is None


def test_reset_discards_what_the_kernel_has_not_sent_and_redials(pair):
    first, second = pair
    connection = first.links._outgoing["b"]._connection
    # The receiver is not reading, so this fills its buffer and then that of the sender's kernel.
    accepted = 0
    while not connection.queued_bytes:
        assert first.links.send("b", append(10_000))
        accepted += 1
    first.links.reset("b", "a reason")
    assert first.disconnected == ["b"]
    until(lambda: second.closed_by == ["a"], second)
    # After an ordinary close, all but the last would arrive.
    assert len(second.messages) < accepted - 1
    until(lambda: first.links.send("b", vote(7)), *pair)
    until(lambda: ("a", vote(7)) in second.messages, *pair)


def test_late_frames_of_a_replaced_connection_are_dropped(peers, sockets):
    peer, dialer = peers("b"), Peer("a")
    older, _ = raw_link(peer, dialer.hello())
    sockets.append(older)
    late = frame(encode(vote(66)))
    older.send(frame(encode(vote(1))) + late[:5])
    until(lambda: terms(peer) == [1], peer)
    newer, reply = raw_link(peer, dialer.hello())
    sockets.append(newer)
    assert reply.ok
    # The peer may already have closed it, which is correct.
    with contextlib.suppress(ConnectionError):
        older.send(late[5:] + late)
    newer.send(frame(encode(vote(2))))
    until(lambda: len(peer.messages) == 2 and is_closed(older), peer)
    assert terms(peer) == [1, 2]
    assert peer.closed_by == []
    newer.close()
    until(lambda: peer.closed_by == ["a"], peer)
    dialer.close()


@pytest.mark.linux  # Only epoll reports events in the order of their arrival.
def test_unread_frames_of_a_replaced_connection_are_dropped(peers, sockets):
    peer, dialer = peers("b"), Peer("a")
    older, _ = raw_link(peer, dialer.hello())
    newer = socket.create_connection(("127.0.0.1", peer.port))
    sockets += [older, newer]
    until(lambda: len(peer.links._incoming._pending) == 1, peer)
    # Both become readable before the next poll, so their events are in one batch, in this order.
    newer.sendall(frame(encode_hello(dialer.hello())))
    older.sendall(frame(encode(vote(66))))
    until(lambda: is_closed(older), peer)
    newer.sendall(frame(encode(vote(5))))
    until(lambda: peer.messages, peer)
    assert terms(peer) == [5]
    dialer.close()


@pytest.mark.parametrize("kind", GARBAGE)
def test_garbage_on_a_link_closes_that_connection_only(pair, sockets, kind, monkeypatch):
    first, second = pair
    client = Peer("c")
    bad_socket, _ = raw_link(second, client.hello())
    sockets.append(bad_socket)
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("a pickle was read"))
    bad_socket.send(GARBAGE[kind])
    until(lambda: is_closed(bad_socket), *pair)
    assert second.closed_by == ["c"]
    assert second.reports
    first.links.send("b", vote(3))
    until(lambda: terms(second) == [3], *pair)
    client.close()


@pytest.mark.parametrize("kind", GARBAGE)
def test_garbage_instead_of_a_hello_closes_that_connection_only(pair, sockets, kind, monkeypatch):
    first, second = pair
    monkeypatch.setattr(pickle, "loads", lambda *_: pytest.fail("a pickle was read"))
    bad_socket = socket.create_connection(("127.0.0.1", second.port))
    sockets.append(bad_socket)
    bad_socket.sendall(GARBAGE[kind])
    bad_socket.setblocking(False)
    until(lambda: is_closed(bad_socket), *pair)
    first.links.send("b", vote(3))
    until(lambda: terms(second) == [3], *pair)
    assert first.disconnected == second.disconnected == []


def test_peer_that_sends_before_the_reply_is_disconnected(peers, sockets):
    peer, dialer = peers("b"), Peer("a")
    for extra in (frame(encode(vote(1))), b"\0"):
        connection, _ = raw_link(peer, dialer.hello(), extra=extra)
        sockets.append(connection)
        until(lambda connection=connection: is_closed(connection), peer)
    assert peer.messages == []
    assert peer.links._incoming._links.keys() == frozenset()
    dialer.close()


def test_data_on_send_only_link_causes_redial(peers, sockets):
    dialer = peers("a")
    acceptor = peers("b")
    dialer.dial(acceptor)
    until(lambda: dialer.links.connected == {"b"}, dialer, acceptor)
    acceptor.links._incoming._links["a"].send(encode(vote(1)))
    until(lambda: dialer.disconnected == ["b"], dialer, acceptor)
    assert dialer.messages == []
    until(lambda: dialer.links.connected == {"b"}, dialer, acceptor)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"cluster_id": "another"}, "wrong-cluster"),
        ({"uuid": "another UUID"}, "wrong-uuid"),
        ({"name": "z"}, "unknown-member"),
        ({"cluster_id": ""}, "not-ready"),
    ],
)
def test_non_member_is_rejected_with_code(peers, options, code):
    client, peer = peers(**({"name": "a"} | options)), peers("b")
    client.dial(peer)
    until(lambda: client.rejections, client, peer)
    assert client.rejections[0] == ("b", code)
    assert client.links.connected == peer.links._incoming._links.keys() == frozenset()
    assert peer.connected == []


def test_rejected_peer_connects_once_it_is_a_member(peers):
    newcomer, peer = peers("d"), peers("b")
    newcomer.dial(peer)
    until(lambda: newcomer.rejections, newcomer, peer)
    peer.members += (Member("d", "uuid-d", "", ""),)
    until(lambda: newcomer.links.connected == {"b"}, newcomer, peer)


def test_peer_with_wrong_name_is_rejected(peers):
    first, other = peers("a"), peers("c")
    first.links.dial("b", other.address)
    until(lambda: first.rejections, first, other)
    assert first.rejections[0] == ("b", "wrong-name")


def test_peer_with_wrong_uuid_is_rejected(peers):
    first, second = peers("a"), peers("b")
    first.links.dial("b", second.address, uuid="its previous UUID")
    until(lambda: first.rejections, first, second)
    assert first.rejections[0] == ("b", "wrong-uuid")
    assert first.links.connected == frozenset()


def test_dialer_rejects_peer_of_another_cluster(peers, monkeypatch):
    first, second = peers("a"), peers("b", cluster_id="c2")
    accepting_reply = second.admit(second.hello(name="a", uuid="uuid-a"))
    monkeypatch.setattr(second, "admit", lambda hello: accepting_reply)
    first.dial(second)
    until(lambda: first.rejections, first, second)
    assert first.rejections[0] == ("b", "wrong-cluster")


def test_node_does_not_connect_to_itself(peers):
    peer = peers("a")
    peer.links.dial("b", peer.address)
    until(lambda: peer.rejections, peer)
    assert peer.rejections[0] == ("b", "wrong-name")
    unconnected = socket.socket()
    unconnected.bind(("127.0.0.1", 0))
    unconnected.connect(unconnected.getsockname())
    assert is_connected_to_itself(unconnected)
    unconnected.close()
    assert not is_connected_to_itself(unconnected)


def test_listener_survives_descriptor_exhaustion(peers, sockets):
    peer, dialer = peers("b"), Peer("a")
    waiting = [socket.create_connection(("127.0.0.1", peer.port)) for _ in range(3)]
    sockets += waiting
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free_fd = os.dup(0)
    os.close(lowest_free_fd)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free_fd, hard))
    try:
        until(lambda: any("cannot accept" in line for line in peer.reports), peer)
        for _ in range(5):
            peer.turn(0)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert sum("cannot accept" in line for line in peer.reports) == 1
    connection, reply = raw_link(peer, dialer.hello())
    sockets.append(connection)
    assert reply.ok
    dialer.close()


def test_idle_connections_time_out_and_do_not_block_peers(peers, sockets):
    first, second = peers("a"), peers("b")
    for _ in range(PENDING_MAX + 20):
        sockets.append(socket.create_connection(("127.0.0.1", second.port)))
        second.turn(0)
    until(lambda: len(second.links._incoming._pending) == PENDING_MAX, second)
    first.dial(second)
    until(lambda: first.links.connected == {"b"}, first, second)
    second.ahead_s += 3
    until(lambda: len(second.links._incoming._pending) == 0, second)
    for connection in sockets:
        connection.setblocking(False)
    until(lambda: all(is_closed(connection) for connection in sockets), second)
    assert second.links._incoming._links.keys() == {"a"}


@pytest.mark.linux
def test_flood_from_one_host_does_not_evict_other_hosts(peers, sockets):
    first, second = peers("a"), peers("b")
    slow = socket.create_connection(("127.0.0.1", second.port))
    sockets.append(slow)
    until(lambda: len(second.links._incoming._pending) == 1, second)
    for _ in range(PENDING_MAX + 20):
        flood = socket.create_connection(("127.0.0.1", second.port), 5, ("127.0.0.2", 0))
        sockets.append(flood)
        second.turn(0)
    until(lambda: len(second.links._incoming._pending) == PENDING_MAX, second)
    slow.sendall(frame(encode_hello(first.hello())))
    until(lambda: second.links._incoming._links.keys() == {"a"}, second)


def test_handshake_timeout_causes_redial(peers, sockets):
    peer = peers("a")
    silent = socket.create_server(("127.0.0.1", 0))
    sockets.append(silent)
    peer.links.dial("b", f"127.0.0.1:{silent.getsockname()[1]}")
    for _ in range(2):
        accepted = []
        silent.setblocking(False)

        def try_accept(accepted=accepted):
            try:
                accepted.append(silent.accept()[0])
            except BlockingIOError:
                return False
            return True

        until(try_accept, peer)
        sockets += accepted
        accepted[0].setblocking(False)
        peer.turn()
        peer.ahead_s += 3
        until(lambda accepted=accepted: is_closed_after_hello(accepted[0]), peer)
    assert any("handshake timed out" in line for line in peer.reports)


def is_closed_after_hello(connection):
    while True:
        try:
            if not connection.recv(65536):
                return True
        except BlockingIOError:
            return False


@pytest.mark.linux  # macOS takes a backlog of 0 to mean the maximum.
def test_connect_timeout(peers, sockets):
    peer = peers("a")
    backlogged = socket.socket()
    backlogged.bind(("127.0.0.1", 0))
    backlogged.listen(0)
    sockets.append(backlogged)
    for _ in range(4):  # Overflow the backlog, so that the kernel ignores further connects.
        hanging = socket.socket()
        hanging.setblocking(False)
        hanging.connect_ex(backlogged.getsockname())
        sockets.append(hanging)
    peer.links.dial("b", f"127.0.0.1:{backlogged.getsockname()[1]}")
    for _ in range(3):
        peer.turn()
    peer.ahead_s += 1.5
    until(lambda: any("connect timed out" in line for line in peer.reports), peer)


@pytest.mark.linux
def test_socket_options(pair):
    dialed = pair[0].links._outgoing["b"]._connection._socket
    assert dialed.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 5000
    assert dialed.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) != 0
    assert dialed.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) != 0


def test_host_name_is_resolved(peers):
    first, second = peers("a"), peers("b")
    first.links.dial("b", f"localhost:{second.port}")
    until(lambda: first.links.connected == {"b"}, first, second)


@pytest.mark.parametrize(
    "address", ["host.invalid:1", "no address", "127.0.0.1:99999", "x" * 99 + ":1"]
)
def test_unusable_address_is_logged_once(peers, address):
    peer = peers("a")
    peer.links.dial("b", address)
    until(lambda: peer.reports, peer)
    peer.ahead_s += 5
    for _ in range(20):
        peer.turn()
    assert len(peer.reports) == 1
    assert address in peer.reports[0]


def test_dns_result_after_drop_is_ignored(peers):
    first, second = peers("a"), peers("b")
    first.links.dial("b", f"localhost:{second.port}")
    first.links.tick()
    first.links.drop("b")
    for _ in range(50):
        first.turn()
        second.turn()
    assert first.links.connected == frozenset()
    assert second.links._incoming._links.keys() == frozenset()


def test_drop_closes_both_links_without_callbacks(pair):
    first, second = pair
    first.links.drop("b")
    until(lambda: second.disconnected == ["a"] and second.closed_by == ["a"], *pair)
    assert not first.links.send("b", vote(1))
    assert first.disconnected == first.closed_by == []


def test_drop_in_callback_stops_delivery(pair):
    first, second = pair
    second.react = lambda name, message: second.links.drop(name)
    for term in range(5):
        first.links.send("b", vote(term))
    until(lambda: first.disconnected, *pair)
    assert terms(second) == [0]


def test_close_in_callback_is_safe(pair):
    first, second = pair
    second.react = lambda name, message: second.links.close()
    for term in range(5):
        first.links.send("b", vote(term))
    until(lambda: first.closed_by == ["b"], first, *([second] if not second.messages else []))
    assert len(second.messages) <= 1
    second.turn()


def test_send_to_dead_peer_invokes_no_callback(pair):
    first, second = pair
    inbound = second.links._incoming._links["a"]._socket
    inbound.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    second.links.drop("a")  # Sends a TCP reset, so the next write fails immediately.
    for term in range(3):
        first.links.send("b", vote(term))
    assert first.disconnected == []
    until(lambda: first.disconnected == ["b"], first)
    until(lambda: first.links.connected == {"b"}, *pair)


def test_snapshot_socket_is_passed_on_blocking_after_reply(peers, sockets):
    peer, fetcher = peers("b"), Peer("a")
    connection, reply = raw_link(peer, fetcher.hello(purpose="snapshot", snapshot_id="s1"))
    sockets.append(connection)
    assert reply.ok
    stream, hello = peer.fetchers[0]
    assert hello.snapshot_id == "s1"
    assert stream.getblocking()
    stream.sendall(b"the file")
    connection.setblocking(True)
    assert connection.recv(100) == b"the file"
    assert peer.links._incoming._links.keys() == frozenset()
    fetcher.close()


def test_non_member_cannot_request_snapshot(peers, sockets):
    peer, client = peers("b"), Peer("z")
    connection, reply = raw_link(peer, client.hello(purpose="snapshot"))
    sockets.append(connection)
    assert (reply.ok, reply.code) == (False, "unknown-member")
    assert peer.fetchers == []
    client.close()


def test_log_lines_are_deduplicated_and_rate_limited():
    lines, now = [], [0.0]
    report = RateLimitedReport(lines.append, lambda: now[0])
    for second in range(50):
        now[0] = second
        report("connection from 10.0.0.9:{second}: garbage", "10.0.0.9 garbage")
    assert len(lines) == 1
    for number in range(REPORTS_MAX + 10):
        report(f"another reason {number}")
    assert len(lines) == REPORTS_MAX
    now[0] += REPEAT_S
    report("connection from 10.0.0.9:50: garbage", "10.0.0.9 garbage")
    assert lines[-1].endswith("garbage (11 more lines about peers were suppressed)")


def test_closed_connection_is_freed_without_garbage_collection(peers):
    peer, client = peers("b"), Peer("a")
    gc.disable()
    try:
        link, _ = raw_link(peer, client.hello())
        connection = weakref.ref(peer.links._incoming._links["a"])
        link.close()
        until(lambda: peer.closed_by == ["a"], peer)
        assert connection() is None
    finally:
        gc.enable()
        client.close()


def test_three_peers_survive_repeated_restarts_of_one(peers):
    first, second = peers("a"), peers("b")
    linked(first, second)
    port = 0
    for round_number in range(4):
        third = Peer("c", port=port)
        port = third.port
        for dialer, other in itertools.permutations((first, second, third), 2):
            dialer.dial(other)
        all_peers = (first, second, third)
        until(
            lambda all_peers=all_peers: all(len(p.links.connected) == 2 for p in all_peers),
            *all_peers,
        )
        assert first.links.send("c", vote(round_number))
        until(lambda third=third, n=round_number: terms(third) == [n], *all_peers)
        third.close()
        until(lambda: "c" not in first.links.connected | second.links.connected, first, second)
    assert "b" in first.links.connected


def test_no_descriptor_leak(peers):
    before = len(os.listdir("/dev/fd"))
    first, second = Peer("a"), Peer("b")
    linked(first, second)
    first.close()
    second.turn()
    second.close()
    # Descriptors left by other tests may be closed in the meantime.
    assert len(os.listdir("/dev/fd")) <= before


def test_connections_and_handshakes_are_logged_at_debug_level(peers, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("statehouse"), "propagate", True)
    caplog.set_level(logging.DEBUG, "statehouse.cluster.network")
    first, second = peers("a"), peers("b")
    linked(first, second)
    assert f"dialing b at {second.address}" in caplog.text
    assert "raft hello from a" in caplog.text
    assert "b accepted the hello" in caplog.text


def test_port_of_a_peer_connection_can_be_bound_by_a_later_node():
    with open_listener("127.0.0.1", 0) as peer, socket.socket() as connection:
        # Without this, the kernel may choose a port that other programs' connections use too.
        connection.bind(("127.0.0.1", 0))
        set_options(connection)
        connection.connect(peer.getsockname())
        with open_listener(*connection.getsockname()) as later:
            assert later.getsockname() == connection.getsockname()
