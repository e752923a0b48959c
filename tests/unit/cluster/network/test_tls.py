"""With certificates, nodes speak with each other and with nobody else; each refusal says why."""

from __future__ import annotations

import contextlib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from statehouse_cluster.network.handshake import encode_hello
from statehouse_cluster.network.incoming import PENDING_MAX
from statehouse_cluster.network.probe import ProbeError, open_stream, probe
from statehouse_cluster.network.wire import frame

from tests.helpers.certificates import Authority
from tests.helpers.peers import Peer, linked, until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Future
    from pathlib import Path


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def make(authority: Authority) -> Iterator[Callable[..., Peer]]:
    """Makes peers with certificates of their own; `certificate` names another one."""
    with contextlib.ExitStack() as stack:

        def peer(name: str, certificate: str = "") -> Peer:
            made = Peer(name, certificates=authority.node(certificate or name))
            stack.callback(made.close)
            return made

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
    until(lambda: len(b.messages) == len(sizes), a, b, what="their arrival")
    arrived: list[Any] = [sent["entries"] for _, sent in b.messages]
    assert [len(entries[0][0]) - 1 for entries in arrived] == sizes


def test_a_snapshot_travels_on_an_encrypted_stream(
    make: Callable[..., Peer], authority: Authority
) -> None:
    a = make("a")
    hello = a.hello(purpose="snapshot", name="b", uuid="uuid-b", target_name="a")
    fetched = in_thread(lambda: open_stream(a.address, hello, 5, authority.node("b")))
    until(fetched.done, a, what="an answer to the hello")
    follower, reply = fetched.result()
    leader, _ = a.fetchers[0]
    assert reply.ok
    leader.sendall(b"x" * 100_000)
    received = b""
    while len(received) < 100_000:
        received += follower.recv(65536)
    follower.sendall(b"thanks")
    assert leader.recv(100) == b"thanks"
    follower.close()


REFUSALS = {
    "without TLS": (None, "it does not speak TLS"),
    "with TLS 1.2": ("old", "it does not speak TLS 1.3"),
    "without a certificate": ("none", "it shows no certificate"),
    "of another authority": ("foreign", "its certificate is refused: unable to get local issuer"),
    "expired": ("expired", "its certificate is refused: certificate has expired"),
    "a user": ("user", "its certificate is that of user/b, not of a node"),
    "another node": ("node", "it says that it is b, and its certificate c"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_strangers_are_refused_in_words(
    make: Callable[..., Peer], authority: Authority, tmp_path: Path, case: str
) -> None:
    a = make("a")
    kind, reason = REFUSALS[case]
    old = {"maximum_version": ssl.TLSVersion.TLSv1_2}
    contexts = {
        "old": lambda: authority.context(authority.make("node/b"), **old),
        "none": lambda: authority.context(None),
        "foreign": lambda: authority.context(Authority(tmp_path).make("node/b")),
        "expired": lambda: authority.context(authority.make("node/b", age_days=9, days=2)),
        "user": lambda: authority.context(authority.make("user/b", hosts=())),
        "node": lambda: authority.context(authority.make("node/c")),
    }

    def say_hello() -> bytes:
        connected = socket.create_connection(("127.0.0.1", a.port), 5)
        with contextlib.suppress(OSError):
            if kind is not None:
                connected = contexts[kind]().wrap_socket(connected)
            connected.sendall(frame(encode_hello(a.hello(name="b", uuid="uuid-b"))))
            with connected:
                return connected.recv(1000)
        connected.close()
        return b""

    said = in_thread(say_hello)
    until(said.done, a, what="the end of the connection")
    assert said.result() == b"" or kind is None  # without TLS it gets TLS's alert
    until(lambda: a.reports, a, what="the reason")
    assert reason in a.reports[0]
    assert not a.links._incoming._links.keys()


def test_a_live_link_ends_when_its_authority_is_withdrawn(
    make: Callable[..., Peer], authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("statehouse_cluster.network.certificates._LOOK_S", 0.0)
    a, b = make("a"), make("b")
    linked(a, b)
    successor = Authority(authority.folder)

    def trust(node: str, *authorities: Authority) -> None:
        certificates = b"".join(one.pair.certificate for one in authorities)
        (authority.folder / node / "ca.crt").write_bytes(certificates)

    def renewed(*peers: Peer) -> None:
        for peer in peers:
            assert peer.links._context.certificates is not None
            peer.links._context.certificates.facts()

    for name in ("a", "b"):
        trust(name, successor, authority)
    renewed(a, b)
    for _ in range(20):
        a.turn()
        b.turn()
    assert not a.disconnected
    # b's certificate is of the authority that ceases to count, as a stolen one would be.
    successor.store("a", successor.make("node/a"))
    renewed(a)
    until(lambda: b.disconnected, a, b, what="the end of its link")
    until(lambda: any("is refused" in line for line in a.reports), a, b, what="a refusal")
    assert not a.links._incoming._links.keys()
    successor.store("b", successor.make("node/b"))
    renewed(b)
    until(lambda: a.links._incoming._links.keys(), a, b, what="a new link")
    assert not a.closed_by


def test_a_node_refuses_to_speak_with_another_than_it_dialed(make: Callable[..., Peer]) -> None:
    a, b = make("a"), make("b", certificate="c")
    a.dial(b)
    until(lambda: a.reports, a, b, what="a refusal")
    assert "its certificate is that of node c" in a.reports[0]
    assert not a.links.connected


def test_a_probe_believes_the_certificate_only(
    make: Callable[..., Peer], authority: Authority
) -> None:
    liar = make("b", certificate="c")
    asked = in_thread(lambda: probe(liar.address, liar.hello(name="a"), 5, authority.node("a")))
    until(asked.done, liar, what="the probe's end")
    with pytest.raises(ProbeError, match="it says that it is b, and its certificate c"):
        asked.result()


def test_a_node_without_certificates_is_told_what_it_lacks(make: Callable[..., Peer]) -> None:
    a = make("a")
    plain = Peer("b")
    with contextlib.closing(plain):
        a.dial(plain)
        until(lambda: a.reports, a, plain, what="a refusal")
        assert "does it run without the setting `secure`?" in a.reports[0]


def test_connections_that_never_shake_hands_keep_nobody_out(make: Callable[..., Peer]) -> None:
    a, b = make("a"), make("b")
    with contextlib.ExitStack() as stack:
        for _ in range(PENDING_MAX + 20):
            stack.enter_context(socket.create_connection(("127.0.0.1", a.port)))
            a.turn(0)
        linked(a, b)
        a.ahead_s = 60.0
        until(lambda: len(a.links._incoming._pending) == 0, a, b, what="the end of their time")


def in_thread(job: Callable[[], Any]) -> Future[Any]:
    """Runs what blocks while the test runs the peers."""
    return ThreadPoolExecutor(1).submit(job)
