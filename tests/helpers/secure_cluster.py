"""A cluster whose clients prove who they are, made as `statehousectl secure init` makes one."""

from __future__ import annotations

import signal
import subprocess
import tomllib
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial

import grpc
from statehouse._ca import Authority
from statehouse.testing import LocalCluster
from statehouse.testing.processes import DAEMON
from statehouse_proto.services import methods

from statehouse import Statehouse, StatehouseError
from tests.helpers import members
from tests.helpers.waiting import eventually


class SecureCluster:
    """`with` starts it, and kills its nodes at the end."""

    def __init__(self, folder, *, nodes=3, clients="tokens", flags=()):
        self.folder = folder
        self._clients = clients
        self._flags = flags
        self._places = LocalCluster(folder / "nodes", nodes=nodes)
        self.nodes = [self._places.node(number) for number in range(1, nodes + 1)]
        hosts = {node.name: ["127.0.0.1"] for node in self.nodes}
        now = datetime.now(UTC)
        self.ca = Authority.create(folder / "secure", hosts, 1, now, 90)

    def __enter__(self):
        for node in self.nodes:
            self.start(node)
        with self.client() as admin:
            eventually(lambda: _answers(admin, self._clients))
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.signal(signal.SIGKILL)
            assert node.ends(20)

    def start(self, node, *flags):
        peers = ",".join(f"{one.name}={one.peer_address}" for one in self.nodes)
        secure = ["--secure", str(self.folder / "secure" / node.name), "--clients", self._clients]
        node.start([*(flags or ("--peers", peers)), *secure, *self._flags])

    def join(self):
        """Starts and adds a further node; returns it."""
        node = self._places.node(len(self.nodes) + 1)
        self.ca.make_node(node.name, ["127.0.0.1"])
        self.start(node, "--join")
        with self.client() as admin:
            eventually(lambda: "now=joining" in node.log.read_text())
            members.add(admin, node.peer_address)
        self.nodes.append(node)
        return node

    @contextmanager
    def restored(self, backup):
        """The node of another cluster, which is made from a backup and knows the same users."""
        node = LocalCluster(self.folder / "restored", nodes=1).node(1)
        place = ["--listen", node.client_address, "--peer-listen", node.peer_address]
        place += ["--name", node.name, "--data", str(node.data)]
        restore = [*DAEMON[:-2], "restore", str(backup), "--no-erasures", *place]
        subprocess.run(restore, check=True, capture_output=True, timeout=60)
        self.start(node, "--peers", f"{node.name}={node.peer_address}")
        try:
            # A client gives up soon where nobody ever listened.
            eventually(lambda: "now=serving" in node.log.read_text())
            yield node
        finally:
            node.signal(signal.SIGKILL)
            assert node.ends(20)

    def client(self, user="admin", **more):
        """A client with the credentials of that user."""
        url = [node.client_address for node in self.nodes]
        return Statehouse(url, credentials=self.folder / f"secure/{user}.toml", **more)

    def call(self, *about, **fields):
        """As `ask`, but asks again while the node cannot tell who it is, as the SDK does."""
        for _ in range(20):
            answer = self.call_once(*about, **fields)
            if not isinstance(answer, grpc.RpcError) or "may not know yet" not in answer.details():
                break
        return answer

    def call_once(self, node, service, name, *headers, user="admin", **fields):
        """A call without the SDK: the response, or the error; it has the user's certificate."""
        method = methods(service)[name]
        texts = [self.credentials(user).get(name) for name in ("ca", "key", "certificate")]
        credentials = grpc.ssl_channel_credentials(*[text and text.encode() for text in texts])
        with grpc.secure_channel(node.client_address, credentials) as channel:
            start = channel.unary_stream if method.server_streaming else channel.unary_unary
            call = start(method.path, method.request.SerializeToString, method.response.FromString)
            try:
                answer = call(method.request(**fields), metadata=headers, timeout=20)
                return list(answer) if method.server_streaming else answer
            except grpc.RpcError as error:
                return error

    def credentials(self, user="admin"):
        """What the credentials of a user have."""
        return tomllib.loads((self.folder / f"secure/{user}.toml").read_text())

    def create_user(self, name, *grants, roles=()):
        """Makes a user with these rights, and credentials with a token."""
        with self.client() as admin:
            if grants:
                admin.set_role(f"of-{name}", grants)
                roles = [*roles, f"of-{name}"]
            admin.set_user(name, roles)
            token = admin.new_token(name)
            (self.folder / f"secure/{name}.toml").write_text(admin.credentials_with(token))
            self.wait_for(admin, admin.head().commit_ts)
        return token

    def wait_for(self, admin, commit_ts):
        """Returns when every node has this commit: one that lags behind takes its user for a
        stranger, or for one who still has his rights."""
        for node in self.nodes:
            status = partial(admin.cluster_status, node.client_address)
            eventually(lambda status=status: status().commit_ts >= commit_ts)


def _answers(client, clients):
    try:
        return client.access().users or clients == "certificates"
    except StatehouseError:
        return False
