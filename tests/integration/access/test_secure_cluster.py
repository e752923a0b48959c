"""The TLS guide works as documented, and unauthenticated connections are rejected."""

import asyncio
import shutil
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import grpc
import psutil
import pytest
from statehouse._shared import x509
from statehouse._shared.x509 import KeyPair
from statehouse_cluster.network.certificates import NodeCertificates
from statehouse_cluster.network.handshake import Hello
from statehouse_cluster.network.probe import open_stream
from statehouse_proto.services import V1_SERVICE, methods

from statehouse import AsyncStatehouse, Statehouse
from tests.helpers import members
from tests.helpers.agents import error_message
from tests.helpers.certificates import CertificateAuthority
from tests.helpers.machines import Machines
from tests.helpers.stalls import StallDetector
from tests.helpers.waiting import TIMEOUT_S, eventually

GUIDE_SECTION = "TLS encryption and authentication"
RECONNECTING_CLIENTS = 400


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    hosts = Machines(tmp_path_factory.mktemp("secure"), 4)
    hosts.environment["TMPDIR"] = str(tmp_path_factory.mktemp("logs"))
    for number in (1, 2, 3):
        hosts.replacements[f"10.0.0.{number}"] = "127.0.0.1"
    hosts.run_section(GUIDE_SECTION, slice(0, 1))
    # The guide exports this variable, but each snippet runs in a new shell.
    hosts.environment["STATEHOUSE_CREDENTIALS"] = "certs/admin.toml"
    hosts.run("statehousectl cert user ada")
    starts = [f"statehoused {hosts.node(number)} &" for number in (1, 2, 3)]
    hosts.run("\n".join([*starts, "wait", "statehousectl cluster init"]))
    hosts.run("until statehousectl cluster status; do sleep 0.1; done")
    yield hosts
    hosts.kill(*hosts.pids())


def client(machines, user="ada", kind=Statehouse):
    url = [node.client_address for node in machines.nodes[:3]]
    return kind(url, timeout=TIMEOUT_S, credentials=machines.directory / f"certs/{user}.toml")


class BackgroundWriters:
    """A blocking and an asyncio client that write continuously."""

    def __init__(self, machines):
        self.machines = machines
        self.written = {"admin": [], "ada": []}
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._write),
            threading.Thread(target=lambda: asyncio.run(self._write_async())),
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _write(self):
        with client(self.machines, "admin") as writer:
            while not self._stopped.is_set():
                self.written["admin"].append(writer.put("scout", "step", 1))

    async def _write_async(self):
        async with client(self.machines, kind=AsyncStatehouse) as writer:
            while not self._stopped.is_set():
                self.written["ada"].append(await writer.put("scout", "note", 1))

    def wait_for_progress(self):
        """Wait until both clients have made more writes."""
        target_counts = {name: len(written) + 10 for name, written in self.written.items()}
        eventually(
            lambda: all(len(self.written[name]) > target_counts[name] for name in target_counts),
            description="more writes of both",
        )


@pytest.mark.slow
def test_certificates_and_ca_are_rotated_while_clients_write(machines):
    machines.run_section(GUIDE_SECTION, slice(1, 2))
    with BackgroundWriters(machines) as writers, client(machines, "admin") as admin:
        writers.wait_for_progress()
        before = admin.cluster.status()
        # The running nodes and clients read the same files that these commands replace.
        machines.run_section(GUIDE_SECTION, slice(2, 4))
        for name in ("n1", "n2", "n3"):
            # New connections need a certificate from the new CA.
            eventually(
                lambda: all(member.connected for member in admin.cluster.status().members),
                description="all nodes to reconnect",
            )
            members.transfer_leadership(admin, name)
            writers.wait_for_progress()
        assert admin.cluster.status().certificate_issuer != before.certificate_issuer
    with client(machines) as reader:
        for name, written in writers.written.items():
            keys = {"admin": "step", "ada": "note"}
            events = [
                event.commit_ts
                for event in reader.replay("scout")
                if event.user == name and event.operations[0].key == keys[name]
            ]
            assert events == written


def test_new_member_joins_over_tls_and_is_rejected_after_removal(machines):
    machines.run("statehousectl cert node n4=127.0.0.1")
    machines.run(f"statehoused {machines.node(4, joins=True)}")
    with client(machines, "admin") as admin:
        admin.put("member", "goal", "water")
        members.add(admin, machines.nodes[3].peer_address)
        assert admin.get_state("member", "goal").value == "water"
        status = eventually(partial(admin.cluster.status, machines.nodes[3].client_address))
        assert status.name == "n4"
        members.remove(admin, "n4")
    hello = Hello("raft", "n4", status.node_uuid, status.cluster_id, "", "")
    node_certificates = NodeCertificates(machines.directory / "certs/n4", "n4", [], print, print)
    stream, reply = open_stream(machines.nodes[0].peer_address, hello, 30, node_certificates)
    stream.close()
    assert (reply.code, reply.ok) == ("removed", False)


def test_clients_without_valid_credentials_are_rejected(machines, tmp_path, monkeypatch):
    address = machines.nodes[0].client_address
    with Statehouse(address, timeout=2) as plain:
        eventually(lambda: "credentials missing" in error_message(plain.get, "scout", "goal"))
    ca = cluster_ca(machines, tmp_path)
    foreign = CertificateAuthority(tmp_path).make("user/ada", hosts=())
    # A certificate that a corporate CA issued for another purpose.
    monkeypatch.setattr(x509, "OWNER_URI_PREFIX", "https://corp/")
    without_user_name = ca.make("user/ada", hosts=())
    for pair, reason in (
        (foreign, "credentials missing or wrong"),
        (without_user_name, "does not identify a user"),
    ):
        texts = {"ca": ca.pair.certificate, "certificate": pair.certificate, "key": pair.key}
        lines = [f'{name} = """\n{text.decode()}"""' for name, text in texts.items()]
        file = tmp_path / "eve.toml"
        file.write_text("\n".join([f'url = "{address}"', *lines]))
        with Statehouse(timeout=2, credentials=file) as intruder:
            get = intruder.get
            eventually(
                lambda get=get, expected=reason: expected in error_message(get, "scout", "goal")
            )


TLS_CONTEXT_FACTORIES = {
    "a user": lambda ca, _: ca.context(ca.make("user/eve", hosts=())),
    "no certificate": lambda ca, _: ca.context(None),
    "a user on TLS 1.2": lambda ca, _: ca.context(
        ca.make("user/eve", hosts=()), maximum_version=ssl.TLSVersion.TLSv1_2
    ),
    "an expired certificate": lambda ca, _: ca.context(
        ca.make("user/eve", hosts=(), age_days=9, days=2)
    ),
    "a user of another cluster": lambda _, other: other.context(other.make("user/eve", hosts=())),
}


def cluster_ca(machines, directory):
    """Return a test CA that signs with the cluster's CA key."""
    certs = machines.directory / "certs"
    return CertificateAuthority(
        directory, KeyPair((certs / "ca.crt").read_bytes(), (certs / "ca.key").read_bytes())
    )


def handshake(machines, context, stack):
    """Return the first node's reply to an HTTP/2 preface; `stack` closes the connection."""
    host, _, port = machines.nodes[0].client_address.rpartition(":")
    context.set_alpn_protocols(["h2"])
    try:
        connection = stack.enter_context(socket.create_connection((host, int(port)), 30))
        tls_connection = stack.enter_context(context.wrap_socket(connection))
        tls_connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        return tls_connection.recv(100)
    except OSError:
        return b""


@pytest.mark.parametrize("caller", TLS_CONTEXT_FACTORIES)
def test_client_port_accepts_only_valid_user_certificates(machines, tmp_path, caller):
    context = TLS_CONTEXT_FACTORIES[caller](
        cluster_ca(machines, tmp_path), CertificateAuthority(tmp_path)
    )
    with ExitStack() as stack:
        assert bool(handshake(machines, context, stack)) == (caller == "a user")


@contextmanager
def stable_leader(machines, admin):
    """Assert that no election happens inside the block, unless a node stalled."""
    with StallDetector(machines.directory, machines.pids()) as detector:
        term = admin.cluster.status().term
        yield
        after = admin.cluster.status().term
    assert after == term or detector.stalled


def test_simultaneous_reconnects_cause_no_election(machines, tmp_path):
    ca = cluster_ca(machines, tmp_path)
    context = ca.context(ca.make("user/eve", hosts=()))
    with (
        client(machines, "admin") as admin,
        ExitStack() as stack,
        ThreadPoolExecutor(32) as pool,
        stable_leader(machines, admin),
    ):
        responses = pool.map(
            lambda _: handshake(machines, context, stack), range(RECONNECTING_CLIENTS)
        )
        assert all(responses)
        admin.put("scout", "calm", 1)


def test_plaintext_client_connects_through_the_proxy(machines, monkeypatch):
    machines.run(
        "statehousectl proxy --socket v1.sock >/dev/null 2>&1 &\n"
        "echo $! >>pids; until test -S v1.sock; do sleep 0.05; done"
    )
    monkeypatch.chdir(machines.directory)  # On macOS, the absolute path is too long for a socket.
    with grpc.insecure_channel("unix:v1.sock") as channel:

        def call(name, **fields):
            method = methods(V1_SERVICE)[name]
            reply = channel.unary_unary(method.path)(
                method.request(**fields).SerializeToString(), timeout=20
            )
            return method.response.FromString(reply)

        txn_id = call("BeginTransaction").txn_id
        key = {"agent_id": "old", "key": "goal"}
        call("Write", txn_id=txn_id, **key, value={"of": "water"})
        call("Commit", txn_id=txn_id)
        assert call("GetState", **key).value["of"] == "water"
        with pytest.raises(grpc.RpcError, match="Commit failed: "):
            call("Commit", txn_id="unknown")
    with client(machines) as reader:
        assert [event.user for event in reader.replay("old")] == ["admin"]


def test_handshake_flood_on_the_peer_ports_causes_no_election(machines, tmp_path):
    context, stopped, handshakes = (
        CertificateAuthority(tmp_path).context(None),
        threading.Event(),
        [],
    )

    def handshake_in_a_loop(address):
        host, _, port = address.rpartition(":")
        while not stopped.is_set():
            with suppress(OSError), socket.create_connection((host, int(port)), 5) as connection:
                context.wrap_socket(connection).close()
                handshakes.append(address)

    with (
        client(machines, "admin") as admin,
        ThreadPoolExecutor(3) as pool,
        stable_leader(machines, admin),
    ):
        for node in machines.nodes[:3]:
            pool.submit(handshake_in_a_loop, node.peer_address)
        try:
            eventually(lambda: len(handshakes) > 300 and admin.put("scout", "calm", 1))
        finally:
            stopped.set()


def test_private_keys_never_appear_in_logs_or_command_lines(machines):
    files = [*machines.directory.glob("certs/**/*.key"), *machines.directory.glob("certs/*.toml")]
    parts = [file.read_text().rpartition("PRIVATE KEY-----\n")[0] for file in files]
    keys = {part.rpartition("PRIVATE KEY-----\n")[2].splitlines()[0] for part in parts}
    texts = [path.read_text() for path in Path(machines.environment["TMPDIR"]).iterdir()]
    texts += [" ".join(psutil.Process(pid).cmdline()) for pid in machines.pids()]
    assert len(keys) >= 5
    assert any("Node started" in text for text in texts)
    assert not [key for key in keys if any(key in text for text in texts)]


@pytest.mark.slow
def test_node_reports_problems_with_its_certificate_directory(machines):
    wrong_directory = machines.directory / "wrong"
    shutil.copytree(machines.directory / "certs/n1", wrong_directory)
    node = machines.nodes[1]
    flags = f"--name n2 --listen {node.client_address} --data wrong-data --certs-dir wrong"
    machines.run(f"! command statehoused {flags} 2>errors; grep -q 'this node is n2: copy' errors")
    (wrong_directory / "node.key").chmod(0o644)
    machines.run(
        f"! command statehoused {flags} 2>errors; grep -q 'chmod 600 wrong/node.key' errors"
    )
