import contextlib
import socket
import struct
import threading

import msgspec
import pytest
from statehouse_cluster.addresses import parse
from statehouse_cluster.network.handshake import encode_hello, encode_reply
from statehouse_cluster.network.poller import BackgroundJobs, Poller
from statehouse_cluster.network.probe import BackgroundProber, ProbeError, open_stream, probe
from statehouse_cluster.network.resolver import resolve
from statehouse_cluster.network.wire import frame

from tests.helpers.peers import Peer
from tests.helpers.waiting import eventually


@pytest.fixture
def non_member():
    peer = Peer("z", cluster_id="")
    yield peer.hello()
    peer.close()


@pytest.fixture
def running_peer():
    """A peer that runs its event loop on its own thread, like the Raft thread."""
    peer, stop = Peer("a"), threading.Event()

    def serve():
        while not stop.is_set():
            peer.turn(0.01)

    thread = threading.Thread(target=serve)
    thread.start()
    yield peer
    stop.set()
    thread.join()
    peer.close()


@contextlib.contextmanager
def replying_listener(data, *, then_close=True):
    """A listener that answers one connection with these bytes; yields its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        done = threading.Event()

        def respond():
            connection, _ = listener.accept()
            with connection:
                connection.recv(65536)
                with contextlib.suppress(OSError):
                    connection.sendall(data)
                if not then_close:
                    done.wait(10)

        thread = threading.Thread(target=respond)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        done.set()
        thread.join()


def test_non_member_can_probe(running_peer, non_member):
    reply = probe(running_peer.address, non_member, 5.0)
    assert (reply.ok, reply.name, reply.uuid, reply.cluster_id) == (True, "a", "uuid-a", "c1")
    assert [member.name for member in reply.members] == ["a", "b", "c"]
    assert running_peer.links._incoming._links.keys() == frozenset()


def test_probe_for_wrong_name_is_rejected(running_peer, non_member):
    reply = probe(running_peer.address, msgspec.structs.replace(non_member, target_name="b"), 5.0)
    assert (reply.ok, reply.code) == (False, "wrong-name")


def test_stream_carries_bytes_after_handshake(running_peer):
    member = Peer("b")
    connection, reply = open_stream(running_peer.address, member.hello(purpose="snapshot"), 5.0)
    assert reply.ok
    assert connection.gettimeout() is None
    eventually(lambda: running_peer.fetchers)
    running_peer.fetchers[0][0].sendall(b"content")
    assert connection.recv(100) == b"content"
    connection.close()
    member.close()


def test_refused_connection_raises_probe_error(non_member):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with pytest.raises(ProbeError, match=f"127.0.0.1:{port}"):
        probe(f"127.0.0.1:{port}", non_member, 1.0)


@pytest.mark.parametrize("address", ["nonsense", "host.invalid:5"])
def test_unusable_address_raises_probe_error(address, non_member):
    with pytest.raises(ProbeError, match=address):
        probe(address, non_member, 1.0)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "closed before a reply"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "exceeds the limit"),
        (frame(b"abc"), "invalid hello"),
        (struct.pack("!II", 3, 1) + b"abc", "checksum"),
        (frame(b"SHPP\x02" + struct.pack("!H", 7)), "version 7"),
    ],
)
def test_invalid_reply_raises_probe_error(data, message, non_member):
    with replying_listener(data) as address, pytest.raises(ProbeError, match=message):
        probe(address, non_member, 5.0)


def test_data_after_reply_raises_probe_error(non_member):
    peer = Peer("a")
    reply = frame(encode_reply(peer.admit(non_member)))
    peer.close()
    for extra in (b"\0", frame(encode_hello(non_member))):
        with (
            replying_listener(reply + extra) as address,
            pytest.raises(ProbeError, match="unexpected"),
        ):
            probe(address, non_member, 5.0)


def test_timeout_raises_probe_error(non_member):
    with (
        replying_listener(b"", then_close=False) as address,
        pytest.raises(ProbeError, match="timed out"),
    ):
        probe(address, non_member, 0.2)


def test_thread_exhaustion_is_reported_through_callback(non_member, monkeypatch):
    poller, errors = Poller(), []
    jobs = BackgroundJobs(poller)

    def start(thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        BackgroundProber(jobs, None).submit("host:1", non_member, errors.append)
        resolve(jobs, parse("host:1"), lambda endpoints, error: errors.append(error))
    assert errors == []
    poller.poll(0)
    assert errors == ["can't start new thread"] * 2
    jobs.close()
    poller.close()
