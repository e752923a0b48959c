"""Tests of mutual TLS between nodes, including the log message for each kind of rejection."""

import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from statehouse_cluster.network.handshake import encode_hello
from statehouse_cluster.network.incoming import PENDING_MAX
from statehouse_cluster.network.probe import ProbeError, open_stream, probe
from statehouse_cluster.network.wire import frame

from tests.helpers.certificates import CertificateAuthority
from tests.helpers.peers import Peer, linked, until


@pytest.fixture
def make(ca: CertificateAuthority) -> Iterator[Callable[..., Peer]]:
    """Create peers with their own certificates, or with that of the node named `certificate`."""
    with contextlib.ExitStack() as stack:

        def peer(name: str, certificate: str = "") -> Peer:
            peer = Peer(name, certificates=ca.node(certificate or name))
            stack.callback(peer.close)
            return peer

        yield peer


def message(size_bytes: int) -> dict[str, object]:
    entries = [(b"\x01" + b"x" * size_bytes, 1, 1)]
    numbers = {"term": 1, "commit_index": 0, "x_round": 0, "x_term": 1}
    return {
        "type": "append_entries",
        **numbers,
        "prevLogIdx": 0,
        "prevLogTerm": 0,
        "entries": entries,
    }


def test_nodes_exchange_messages_of_any_size(make: Callable[..., Peer]) -> None:
    a, b = make("a"), make("b")
    linked(a, b)
    sizes = [1, 300, 16 * 1024, 3_000_000, 2]
    for size_bytes in sizes:
        assert a.links.send("b", message(size_bytes))
    until(lambda: len(b.messages) == len(sizes), a, b, description="all messages")
    batches: list[Any] = [sent["entries"] for _, sent in b.messages]
    assert [len(entries[0][0]) - 1 for entries in batches] == sizes


def test_snapshot_stream_is_encrypted(make: Callable[..., Peer], ca: CertificateAuthority) -> None:
    a = make("a")
    hello = a.hello(purpose="snapshot", name="b", uuid="uuid-b", target_name="a")
    future = in_thread(lambda: open_stream(a.address, hello, 5, ca.node("b")))
    until(future.done, a, description="a reply to the hello")
    follower, reply = future.result()
    leader, _ = a.fetchers[0]
    assert reply.ok
    leader.sendall(b"x" * 100_000)
    received = b""
    while len(received) < 100_000:
        received += follower.recv(65536)
    follower.sendall(b"thanks")
    assert leader.recv(100) == b"thanks"
    follower.close()


INVALID_CLIENTS = {
    "without TLS": (None, "the peer does not use TLS"),
    "with TLS 1.2": ("old", "the peer does not support TLS 1.3"),
    "without a certificate": ("none", "the peer presented no certificate"),
    "from another CA": ("foreign", "failed verification: unable to get local issuer"),
    "expired": ("expired", "failed verification: certificate has expired"),
    "a user": ("user", "certificate belongs to user/b, not a node"),
    "another node": ("node", "claims to be b, but has the certificate of c"),
}


@pytest.mark.parametrize("case", INVALID_CLIENTS)
def test_invalid_client_is_rejected_and_logged(
    make: Callable[..., Peer], ca: CertificateAuthority, tmp_path: Path, case: str
) -> None:
    a = make("a")
    kind, reason = INVALID_CLIENTS[case]
    old = {"maximum_version": ssl.TLSVersion.TLSv1_2}
    contexts = {
        "old": lambda: ca.context(ca.make("node/b"), **old),
        "none": lambda: ca.context(None),
        "foreign": lambda: ca.context(CertificateAuthority(tmp_path).make("node/b")),
        "expired": lambda: ca.context(ca.make("node/b", age_days=9, days=2)),
        "user": lambda: ca.context(ca.make("user/b", hosts=())),
        "node": lambda: ca.context(ca.make("node/c")),
    }

    def send_hello() -> bytes:
        connection = socket.create_connection(("127.0.0.1", a.port), 5)
        with contextlib.suppress(OSError):
            if kind is not None:
                connection = contexts[kind]().wrap_socket(connection)
            connection.sendall(frame(encode_hello(a.hello(name="b", uuid="uuid-b"))))
            with connection:
                return connection.recv(1000)
        connection.close()
        return b""

    response = in_thread(send_hello)
    until(response.done, a, description="the connection closes")
    assert response.result() == b"" or kind is None  # A plaintext client receives the TLS alert.
    until(lambda: a.reports, a, description="a log line")
    assert reason in a.reports[0]
    assert not a.links._incoming._links.keys()


def test_open_link_closes_when_its_ca_is_removed(
    make: Callable[..., Peer], ca: CertificateAuthority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("statehouse_cluster.network.certificates._CHECK_INTERVAL_S", 0.0)
    a, b = make("a"), make("b")
    linked(a, b)
    successor = CertificateAuthority(ca.directory)

    def trust(node: str, *cas: CertificateAuthority) -> None:
        certificates = b"".join(trusted.pair.certificate for trusted in cas)
        (ca.directory / node / "ca.crt").write_bytes(certificates)

    def reload(*peers: Peer) -> None:
        for peer in peers:
            assert peer.links._context.certificates is not None
            peer.links._context.certificates.info()

    for name in ("a", "b"):
        trust(name, successor, ca)
    reload(a, b)
    for _ in range(20):
        a.turn()
        b.turn()
    assert not a.disconnected
    # a stops trusting the CA of b's certificate, as it would after a key compromise.
    successor.store("a", successor.make("node/a"))
    reload(a)
    until(lambda: b.disconnected, a, b, description="the link closes")
    until(
        lambda: any("failed verification" in line for line in a.reports),
        a,
        b,
        description="an error",
    )
    assert not a.links._incoming._links.keys()
    successor.store("b", successor.make("node/b"))
    reload(b)
    until(lambda: a.links._incoming._links.keys(), a, b, description="a new link")
    assert not a.closed_by


def test_dialer_rejects_certificate_of_another_node(make: Callable[..., Peer]) -> None:
    a, b = make("a"), make("b", certificate="c")
    a.dial(b)
    until(lambda: a.reports, a, b, description="an error")
    assert "has the certificate of node c" in a.reports[0]
    assert not a.links.connected


def test_probe_rejects_name_that_differs_from_certificate(
    make: Callable[..., Peer], ca: CertificateAuthority
) -> None:
    impostor = make("b", certificate="c")
    future = in_thread(lambda: probe(impostor.address, impostor.hello(name="a"), 5, ca.node("a")))
    until(future.done, impostor, description="the probe finishes")
    with pytest.raises(ProbeError, match="claims to be b, but has the certificate of c"):
        future.result()


def test_plaintext_peer_is_logged_with_advice(make: Callable[..., Peer]) -> None:
    a = make("a")
    plain = Peer("b")
    with contextlib.closing(plain):
        a.dial(plain)
        until(lambda: a.reports, a, plain, description="an error")
        assert "is it running without --certs-dir?" in a.reports[0]


def test_stalled_handshakes_do_not_block_peers(make: Callable[..., Peer]) -> None:
    a, b = make("a"), make("b")
    with contextlib.ExitStack() as stack:
        for _ in range(PENDING_MAX + 20):
            stack.enter_context(socket.create_connection(("127.0.0.1", a.port)))
            a.turn(0)
        linked(a, b)
        a.ahead_s = 60.0
        until(
            lambda: len(a.links._incoming._pending) == 0, a, b, description="the handshake timeout"
        )


def in_thread(job: Callable[[], Any]) -> Future[Any]:
    """Run a blocking call while the test drives the peers' event loops."""
    return ThreadPoolExecutor(1).submit(job)
