"""A cluster with TLS and client authentication."""

import signal
import tomllib
from contextlib import contextmanager
from datetime import UTC, datetime

import grpc
from statehouse._shared.ca import CertificateAuthority
from statehouse.testing import LocalCluster
from statehouse.testing.processes import DAEMON
from statehouse_proto.services import methods

from statehouse import Statehouse, StatehouseError
from tests.helpers import forking, members
from tests.helpers.background import wait_for_background_work
from tests.helpers.waiting import TIMEOUT_S, eventually


class SecureCluster:
    """A context manager that starts the nodes and kills them on exit."""

    def __init__(self, directory, *, nodes=3, clients="tokens", flags=()):
        self.directory = directory
        self._clients = clients
        self._flags = flags
        self.restore_warnings = ""
        self._layout = LocalCluster(directory / "nodes", nodes=nodes)
        self.nodes = [self._layout.node(number) for number in range(1, nodes + 1)]
        hosts = {node.name: ["127.0.0.1"] for node in self.nodes}
        now = datetime.now(UTC)
        self.ca = CertificateAuthority.create(directory / "certs", hosts, 1, now, 90)

    def __enter__(self):
        for node in self.nodes:
            self.start(node)
        with self.client() as admin:
            if len(self.nodes) > 1:
                members.initialize(admin)
            eventually(lambda: _is_ready(admin, self._clients))
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.signal(signal.SIGKILL)
            assert node.wait_for_exit(TIMEOUT_S)

    def start(self, node, *flags):
        peers = ",".join(f"{peer.name}={peer.peer_address}" for peer in self.nodes)
        tls_flags = ["--certs-dir", str(self.directory / "certs" / node.name)]
        if self._clients != "both":  # The guides rely on this default, so the tests do too.
            tls_flags += ["--client-auth", self._clients]
        node.start([*(flags or ("--peers", peers)), *tls_flags, *self._flags])

    def restart(self, node, clients):
        """Kill a node, and start it with another `client_auth`."""
        starts = node.log.read_text().count("now=serving")
        node.signal(signal.SIGKILL)
        assert node.wait_for_exit(TIMEOUT_S)
        self._clients = clients
        self.start(node)
        eventually(lambda: node.log.read_text().count("now=serving") > starts)

    def join(self):
        """Start a new node, add it to the cluster and return it."""
        node = self._layout.node(len(self.nodes) + 1)
        self.ca.issue_node(node.name, ["127.0.0.1"])
        self.start(node, "--join")
        with self.client() as admin:
            eventually(lambda: "now=joining" in node.log.read_text())
            members.add(admin, node.peer_address)
        self.nodes.append(node)
        return node

    @contextmanager
    def restored(self, backup, *options, erased=None):
        """Yield a new single-node cluster restored from the backup, with the same users."""
        node = LocalCluster(self.directory / "restored", nodes=1).node(1)
        flags = ["--listen", node.client_address, "--peer-listen", node.peer_address]
        flags += ["--name", node.name, "--data", str(node.data)]
        flags += ["--erased", str(erased)] if erased else ["--no-erasures"]
        restore = [*DAEMON[:-2], "restore", str(backup), *flags, *options]
        result = forking.run(restore, check=True, capture_output=True, text=True)
        self.restore_warnings = result.stderr
        self.start(node, "--peers", f"{node.name}={node.peer_address}")
        try:
            # A client fails fast if it never reached a node, so wait first.
            eventually(lambda: "now=serving" in node.log.read_text())
            yield node
        finally:
            node.signal(signal.SIGKILL)
            assert node.wait_for_exit(TIMEOUT_S)

    def client(self, user="admin", **options):
        """A client with the credentials of that user."""
        url = [node.client_address for node in self.nodes]
        return Statehouse(url, credentials=self.directory / f"certs/{user}.toml", **options)

    def call(self, *arguments, **fields):
        """Like `call_once`, but retry, as the SDK does, while the node cannot authenticate yet."""
        for _ in range(20):
            response = self.call_once(*arguments, **fields)
            if (
                not isinstance(response, grpc.RpcError)
                or "may not know this user yet" not in response.details()
            ):
                break
        return response

    def call_once(self, node, service, name, *headers, user="admin", **fields):
        """Make a raw gRPC call with the user's certificate; return the response or the error."""
        method = methods(service)[name]
        pems = [self.credentials(user).get(name) for name in ("ca", "key", "certificate")]
        credentials = grpc.ssl_channel_credentials(*[text and text.encode() for text in pems])
        with grpc.secure_channel(node.client_address, credentials) as channel:
            start = channel.unary_stream if method.server_streaming else channel.unary_unary
            call = start(method.path, method.request.SerializeToString, method.response.FromString)
            try:
                response = call(method.request(**fields), metadata=headers, timeout=TIMEOUT_S)
                return list(response) if method.server_streaming else response
            except grpc.RpcError as error:
                return error

    def credentials(self, user="admin"):
        """Return the contents of a user's credentials file."""
        return tomllib.loads((self.directory / f"certs/{user}.toml").read_text())

    def create_user(self, name, *grants, roles=()):
        """Create a user with these permissions and write its credentials file; return the token."""
        with self.client() as admin:
            if grants:
                admin.auth.set_role(f"of-{name}", grants)
                roles = [*roles, f"of-{name}"]
            admin.auth.set_user(name, roles)
            token = admin.auth.create_token(name)
            (self.directory / f"certs/{name}.toml").write_text(admin.auth.export_credentials(token))
            self.wait_for_all_nodes(admin)
        return token

    def wait_for_all_nodes(self, admin):
        """Wait until every node has applied every commit; lagging nodes use old permissions."""
        wait_for_background_work(admin, addresses=[node.client_address for node in self.nodes])


def _is_ready(client, clients):
    try:
        return client.auth.describe().users or clients != "tokens"
    except StatehouseError:
        return False
