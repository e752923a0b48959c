"""The operators' page on who may connect works as it stands there, and strangers are kept out."""

from __future__ import annotations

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
import pytest
from statehouse._x509 import KeyPair
from statehouse_cluster.network.certificates import NodeCertificates
from statehouse_cluster.network.handshake import Hello
from statehouse_cluster.network.probe import open_stream
from statehouse_proto.services import V1_SERVICE, methods

from statehouse import AsyncStatehouse, Statehouse
from statehouse import _x509 as certificates
from tests.helpers import members
from tests.helpers.agents import error_message
from tests.helpers.certificates import Authority
from tests.helpers.machines import Machines
from tests.helpers.stalls import StallDetector
from tests.helpers.waiting import eventually

PAGE = "Who may connect"
RETURNING = 400
"""Clients that connect at once."""


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    made = Machines(tmp_path_factory.mktemp("secure"), 4)
    made.environment["TMPDIR"] = str(tmp_path_factory.mktemp("logs"))
    for number in (1, 2, 3):
        made.written[f"10.0.0.{number}"] = "127.0.0.1"
    made.run_section(PAGE, slice(0, 1))
    # As the page exports it, for one command there.
    made.environment["STATEHOUSE_CREDENTIALS"] = "secure/admin.toml"
    made.run("statehousectl secure user ada")
    # Each waits for the others.
    starts = [f"statehoused {made.node(number)} &" for number in (1, 2, 3)]
    made.run("\n".join([*starts, "wait", "until statehousectl cluster status; do sleep 0.1; done"]))
    yield made
    made.kill(*made.pids())


def client(machines, user="ada", kind=Statehouse):
    url = [place.client_address for place in machines.nodes[:3]]
    return kind(url, timeout=60, credentials=machines.folder / f"secure/{user}.toml")


class Writing:
    """Two clients that write all the time: one for threads, one for asyncio."""

    def __init__(self, machines):
        self.machines = machines
        self.replacements = {"admin": [], "ada": []}
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._write),
            threading.Thread(target=lambda: asyncio.run(self._write_async())),
        ]

    def __enter__(self):
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _write(self):
        with client(self.machines, "admin") as writer:
            while not self._over.is_set():
                self.replacements["admin"].append(writer.put("scout", "step", 1))

    async def _write_async(self):
        async with client(self.machines, kind=AsyncStatehouse) as writer:
            while not self._over.is_set():
                self.replacements["ada"].append(await writer.put("scout", "leap", 1))

    def go_on(self):
        """Returns when both have written more."""
        goals = {name: len(written) + 10 for name, written in self.replacements.items()}
        eventually(
            lambda: all(len(self.replacements[name]) > goals[name] for name in goals),
            what="more writes of both",
        )


def test_nodes_users_and_their_authority_are_renewed_while_clients_write(machines):
    machines.run_section(PAGE, slice(1, 2))
    with Writing(machines) as writing, client(machines) as admin:
        writing.go_on()
        before = admin.cluster_status()
        # Nodes and clients of this test read the very files that the commands renew.
        machines.run_section(PAGE, slice(2, 4))
        for name in ("n1", "n2", "n3"):
            # Whoever connects now must have a certificate of the new authority.
            eventually(
                lambda: all(member.connected for member in admin.cluster_status().members),
                what="all nodes are connected anew",
            )
            members.transfer_leadership(admin, name)
            writing.go_on()
        assert admin.cluster_status().certificate_issuer != before.certificate_issuer
    with client(machines) as reader:
        for name, written in writing.written.items():
            keys = {"admin": "step", "ada": "leap"}
            events = [
                event.commit_ts
                for event in reader.replay("scout")
                if event.user == name and event.operations[0].key == keys[name]
            ]
            assert events == written


def test_a_new_member_fetches_the_state_encrypted_and_is_a_stranger_once_it_is_removed(machines):
    machines.run("statehousectl secure node n4=127.0.0.1")
    machines.run(f"statehoused {machines.node(4, joins=True)}")
    with client(machines) as admin:
        admin.put("member", "goal", "water")
        members.add(admin, machines.nodes[3].peer_address)
        assert admin.get_state("member", "goal").value == "water"
        status = eventually(partial(admin.cluster_status, machines.nodes[3].client_address))
        assert status.name == "n4"
        members.remove(admin, "n4")
    hello = Hello("raft", "n4", status.node_uuid, status.cluster_id, "", "")
    proof = NodeCertificates(machines.folder / "secure/n4", "n4", [], print, print)
    stream, reply = open_stream(machines.nodes[0].peer_address, hello, 30, proof)
    stream.close()
    assert (reply.code, reply.ok) == ("removed", False)


def test_nobody_gets_in_without_credentials_of_this_cluster(machines, tmp_path, monkeypatch):
    address = machines.nodes[0].client_address
    with Statehouse(address, timeout=2) as plain:
        eventually(lambda: "does it want credentials" in error_message(plain.get, "scout", "goal"))
    cluster = authority(machines, tmp_path)
    foreign = Authority(tmp_path).make("user/ada", hosts=())
    # As a company's authority makes them for other purposes.
    monkeypatch.setattr(certificates, "OWNER", "https://corp/")
    nameless = cluster.make("user/ada", hosts=())
    for pair, reason in ((foreign, "or others than these"), (nameless, "names no user")):
        texts = {"ca": cluster.pair.certificate, "certificate": pair.certificate, "key": pair.key}
        lines = [f'{name} = """\n{text.decode()}"""' for name, text in texts.items()]
        file = tmp_path / "eve.toml"
        file.write_text("\n".join([f'url = "{address}"', *lines]))
        with Statehouse(timeout=2, credentials=file) as stranger:
            get = stranger.get
            eventually(lambda get=get, told=reason: told in error_message(get, "scout", "goal"))


CALLERS = {
    "a user": lambda made, _: made.context(made.make("user/eve", hosts=())),
    "nobody": lambda made, _: made.context(None),
    "a user by TLS 1.2": lambda made, _: made.context(
        made.make("user/eve", hosts=()), maximum_version=ssl.TLSVersion.TLSv1_2
    ),
    "a user of yesterday": lambda made, _: made.context(
        made.make("user/eve", hosts=(), age_days=9, days=2)
    ),
    "a user of another cluster": lambda _, other: other.context(other.make("user/eve", hosts=())),
}


def authority(machines, folder):
    """The authority of the cluster, in other hands."""
    secure = machines.folder / "secure"
    return Authority(
        folder, KeyPair((secure / "ca.crt").read_bytes(), (secure / "ca.key").read_bytes())
    )


def greeting(machines, context, stack):
    """What the first node says to a client that connects so; the connection ends with the stack."""
    host, _, port = machines.nodes[0].client_address.rpartition(":")
    context.set_alpn_protocols(["h2"])
    try:
        connected = stack.enter_context(socket.create_connection((host, int(port)), 30))
        secured = stack.enter_context(context.wrap_socket(connected))
        secured.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0")
        return secured.recv(100)
    except OSError:
        return b""


@pytest.mark.parametrize("caller", CALLERS)
def test_the_port_of_clients_greets_users_only(machines, tmp_path, caller):
    context = CALLERS[caller](authority(machines, tmp_path), Authority(tmp_path))
    with ExitStack() as stack:
        assert bool(greeting(machines, context, stack)) == (caller == "a user")


@contextmanager
def undeposed(machines, admin):
    """The leader leads on, whatever happens meanwhile; unless a node stood still."""
    with StallDetector(machines.folder, machines.pids()) as detector:
        term = admin.cluster_status().term
        yield
        after = admin.cluster_status().term
    assert after == term or detector.stalled


def test_all_clients_may_return_at_once(machines, tmp_path):
    made = authority(machines, tmp_path)
    context = made.context(made.make("user/eve", hosts=()))
    with (
        client(machines) as admin,
        ExitStack() as stack,
        ThreadPoolExecutor(32) as pool,
        undeposed(machines, admin),
    ):
        greetings = pool.map(lambda _: greeting(machines, context, stack), range(RETURNING))
        assert all(greetings)
        admin.put("scout", "calm", 1)


def test_a_client_that_cannot_encrypt_gets_in_by_a_proxy(machines):
    machines.run(
        "statehousectl proxy --socket v1.sock >/dev/null 2>&1 &\n"
        "echo $! >>pids; until test -S v1.sock; do sleep 0.05; done"
    )
    with grpc.insecure_channel(f"unix:{machines.folder}/v1.sock") as channel:

        def call(name, **fields):
            method = methods(V1_SERVICE)[name]
            reply = channel.unary_unary(method.path)(
                method.request(**fields).SerializeToString(), timeout=20
            )
            return method.response.FromString(reply)

        txn_id = call("BeginTransaction").txn_id
        place = {"agent_id": "old", "key": "goal"}
        call("Write", txn_id=txn_id, **place, value={"of": "water"})
        call("Commit", txn_id=txn_id)
        assert call("GetState", **place).value["of"] == "water"
        with pytest.raises(grpc.RpcError, match="Commit failed: "):
            call("Commit", txn_id="unknown")
    with client(machines) as reader:
        assert [event.user for event in reader.replay("old")] == ["admin"]


def test_strangers_who_shake_hands_all_the_time_depose_no_leader(machines, tmp_path):
    context, over, count = Authority(tmp_path).context(None), threading.Event(), []

    def knock(address):
        host, _, port = address.rpartition(":")
        while not over.is_set():
            with suppress(OSError), socket.create_connection((host, int(port)), 5) as connected:
                context.wrap_socket(connected).close()
                count.append(address)

    with (
        client(machines) as admin,
        ThreadPoolExecutor(3) as pool,
        undeposed(machines, admin),
    ):
        for place in machines.nodes[:3]:
            pool.submit(knock, place.peer_address)
        try:
            eventually(lambda: len(count) > 300 and admin.put("scout", "calm", 1))
        finally:
            over.set()


def test_no_key_is_in_a_log_or_a_list_of_processes(machines):
    files = [*machines.folder.glob("secure/**/*.key"), *machines.folder.glob("secure/*.toml")]
    parts = [file.read_text().rpartition("PRIVATE KEY-----\n")[0] for file in files]
    keys = {part.rpartition("PRIVATE KEY-----\n")[2].splitlines()[0] for part in parts}
    said = [path.read_text() for path in Path(machines.environment["TMPDIR"]).iterdir()]
    said += [Path(f"/proc/{pid}/cmdline").read_text() for pid in machines.pids()]
    assert len(keys) >= 5
    assert any("Node started" in text for text in said)
    assert not [key for key in keys if any(key in text for text in said)]


def test_a_node_says_what_is_wrong_with_its_folder(machines):
    wrong = machines.folder / "wrong"
    shutil.copytree(machines.folder / "secure/n1", wrong)
    place = machines.nodes[1]
    flags = f"--name n2 --listen {place.client_address} --data wrong-data --secure wrong"
    machines.run(f"! command statehoused {flags} 2>said; grep -q 'this node is n2: copy' said")
    (wrong / "node.key").chmod(0o644)
    machines.run(f"! command statehoused {flags} 2>said; grep -q 'chmod 600 wrong/node.key' said")
