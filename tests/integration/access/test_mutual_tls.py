"""Mutual TLS: users are identified by their certificates, which can be revoked."""

import queue
import shutil
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from statehouse._shared import x509
from statehouse._shared.ca import CertificateAuthority
from statehouse.errors import NotAuthenticatedError
from statehouse.models import Quota
from statehouse_proto.services import STATE_SERVICE, V1_SERVICE, methods

from statehouse import InvalidRequestError, PermissionDeniedError, TransactionError
from tests.helpers import members
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

KEY = {"namespace": "default", "agent_id": "scout", "key": "k"}


@contextmanager
def cluster_without_users(directory, nodes=3):
    """Ada, Bob and Eve have certificates, but no roles."""
    with SecureCluster(directory, nodes=nodes, clients="certificates") as cluster:
        for name in ("ada", "bob", "eve"):
            cluster.ca.issue_user(name)
        yield cluster


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """A shared cluster. Each test changes only users of its own, and revokes no node."""
    with cluster_without_users(tmp_path_factory.mktemp("names")) as cluster:
        yield cluster


def test_permissions_are_enforced_once_the_first_user_exists(tmp_path):
    with (
        cluster_without_users(tmp_path, nodes=1) as secure,
        secure.client() as admin,
        secure.client("ada") as ada,
        secure.client("bob") as bob,
    ):
        ada.put("scout", "k", {"n": 1})
        with pytest.raises(PermissionDeniedError, match="only the user admin may"):
            ada.auth.set_user("ada", ["admin"])
        # Otherwise admin would lock itself out.
        with pytest.raises(InvalidRequestError, match="user set admin --role admin"):
            admin.auth.set_user("bob", ["admin"])
        admin.auth.set_user("admin", ["admin"])
        with pytest.raises(PermissionDeniedError, match="ada is not a user of the cluster"):
            ada.get("scout", "k")
        admin.auth.set_user("bob", ["reader"])
        assert bob.get("scout", "k") == {"n": 1}
        admin.auth.remove_user("bob")
        with pytest.raises(PermissionDeniedError):
            bob.get("scout", "k")


def test_only_nodes_may_act_on_behalf_of_a_user(secure):
    with secure.client() as admin:
        admin.auth.set_user("admin", ["admin"])
        admin.auth.set_user("bob", ["reader"])
        admin.put("scout", "k", {"n": 1})
        secure.wait_for_all_nodes(admin)
    for node in secure.nodes:
        header = ("statehouse-user", "admin")
        error = secure.call(node, STATE_SERVICE, "Get", header, user="bob", **KEY)
        assert error.code() is grpc.StatusCode.UNAUTHENTICATED
        assert "bob is not a node" in error.details()
        # A follower forwards the call to the leader on behalf of the user.
        assert secure.call(node, V1_SERVICE, "GetState", user="bob", **KEY).value["n"] == 1
        error = secure.call(node, V1_SERVICE, "GetState", user="eve", **KEY)
        assert error.code() is grpc.StatusCode.PERMISSION_DENIED


def test_revoked_certificate_is_rejected_on_open_connections(tmp_path):
    with (
        cluster_without_users(tmp_path) as secure,
        secure.client() as admin,
        secure.client("eve") as eve,
    ):
        admin.auth.set_user("admin", ["admin"])
        admin.auth.set_user("eve", ["writer"])
        eve.put("scout", "stolen", 1)
        admin.auth.revoke_certificate(
            x509.serial(secure.credentials("eve")["certificate"].encode())
        )
        with pytest.raises(NotAuthenticatedError, match="certificate is revoked"):
            eve.get("scout", "stolen")

        def disconnected():
            members = admin.cluster.status(leader.client_address).members
            return {member.name for member in members if not member.connected}

        name = admin.cluster.status().leader_name
        leader = next(node for node in secure.nodes if node.name == name)
        compromised = next(node for node in secure.nodes if node.name != name)
        file = secure.directory / "certs" / compromised.name / "node.crt"
        admin.auth.revoke_certificate(x509.serial(file.read_bytes()))
        eventually(lambda: disconnected() == {compromised.name})
        admin.put("scout", "k", 2)
        assert len(admin.auth.describe().revoked_serials) == 2
        admin.auth.unrevoke_certificate(x509.serial(file.read_bytes()))
        eventually(lambda: not disconnected())
        # The serial number of an old certificate may be unknown.
        valid_from = x509.leaf_owner_and_not_before(file.read_bytes())[1]
        owner = f"node/{compromised.name}"
        admin.auth.revoke_certificates_before(owner, valid_from + timedelta(seconds=1))
        eventually(lambda: disconnected() == {compromised.name})
        admin.auth.revoke_certificates_before(owner, valid_from)
        eventually(lambda: not disconnected())


def test_custom_name_patterns_distinguish_nodes_from_users(tmp_path, monkeypatch):
    monkeypatch.setattr(x509, "OWNER_URI_PREFIX", "spiffe://corp/")
    names = "--cert-name-patterns", "spiffe://corp/node/{node},spiffe://corp/user/{user}"
    with SecureCluster(tmp_path, nodes=2, clients="certificates", flags=names) as cluster:
        cluster.ca.issue_user("ada")
        # Signed by the same CA, but the name matches neither pattern.
        monkeypatch.setattr(x509, "OWNER_URI_PREFIX", "statehouse://")
        cluster.ca.issue_user("eve")
        with cluster.client() as admin, cluster.client("ada") as ada, cluster.client("eve") as eve:
            admin.auth.set_user("admin", ["admin"])
            admin.auth.set_user("ada", ["reader"])
            admin.auth.set_user("eve", ["admin"])
            admin.put("scout", "k", 1)
            assert ada.get("scout", "k") == 1
            with pytest.raises(TransactionError, match="ada may not write"):
                ada.put("scout", "k", 2)
            with pytest.raises(NotAuthenticatedError, match="does not identify a user"):
                eve.get("scout", "k")
            valid_from = datetime.now(UTC)
            admin.auth.revoke_certificates_before("user/ada", valid_from)
            with pytest.raises(NotAuthenticatedError, match="certificate is revoked"):
                ada.get("scout", "k")


@pytest.mark.usefixtures("transport")
def test_certificates_issued_before_a_replacement_can_be_revoked(secure):
    with secure.client() as admin:
        admin.auth.set_user("admin", ["admin"])
        admin.auth.set_user("carl", ["writer"])
        secure.ca.issue_user("carl")
        shutil.copy(secure.directory / "certs/carl.toml", secure.directory / "certs/thief.toml")
        with secure.client("thief") as thief:
            thief.put("scout", "stolen", 1)
            later = datetime.now(UTC) + timedelta(seconds=1)
            CertificateAuthority(secure.directory / "certs", later, 90).issue_user("carl")
            certificate = secure.credentials("carl")["certificate"].encode()
            admin.auth.revoke_certificates_before(*x509.leaf_owner_and_not_before(certificate))
            with pytest.raises(NotAuthenticatedError, match="certificate is revoked"):
                thief.get("scout", "stolen")
            with secure.client("carl") as carl:
                assert carl.get("scout", "stolen") == 1
        (revocation,) = [
            entry for entry in admin.auth.describe().revoked_owners if entry.owner == "user/carl"
        ]
        assert str(revocation).startswith("certificates of user/carl issued before 20")
        admin.auth.unrevoke_certificates_before("user/carl")
        assert "user/carl" not in [entry.owner for entry in admin.auth.describe().revoked_owners]


def follower_of(secure, admin):
    leader = eventually(lambda: admin.cluster.status().leader_name)
    return next(node for node in secure.nodes if node.name != leader)


def node_credentials(secure, name):
    """Write a credentials file with a node's certificate, and return its name."""
    directory = secure.directory / "certs" / name
    pems = {
        "ca": secure.credentials()["ca"],
        "certificate": (directory / "node.crt").read_text(),
        "key": (directory / "node.key").read_text(),
    }
    text = "".join(f'{field} = """{pem}"""\n' for field, pem in pems.items())
    (secure.directory / f"certs/as-{name}.toml").write_text(text)
    return f"as-{name}"


def test_forwarded_calls_have_the_identity_permissions_and_quota_of_their_user(secure):
    secure.ca.issue_user("fay")
    commit = {
        "op_id": {"client_id": b"f" * 16, "sequence": 1},
        "operations": [{**KEY, "agent_id": "fay", "value": {"json": b"1"}}],
    }
    with secure.client() as admin:
        admin.auth.set_user("admin", ["admin"])
        admin.auth.set_user("fay", ["reader"])
        follower = follower_of(secure, admin)
        error = secure.call(follower, STATE_SERVICE, "Commit", user="fay", **commit)
        assert error.code() is grpc.StatusCode.PERMISSION_DENIED
        admin.auth.set_role("slow", [], quota=Quota(bytes_per_s=1))
        admin.auth.set_user("fay", ["writer", "slow"])
        assert secure.call(follower, STATE_SERVICE, "Commit", user="fay", **commit).commit_ts
        assert [event.user for event in admin.replay("fay")] == ["fay"]
        # The leader enforces the quota, so using another node does not bypass it.
        for node in secure.nodes:
            error = secure.call(node, STATE_SERVICE, "Commit", user="fay", **commit)
            assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


def test_only_members_may_forward_and_the_serving_node_checks_the_users_certificate(secure):
    secure.ca.issue_node("outsider", ["127.0.0.1"])
    with secure.client() as admin:
        admin.auth.set_user("admin", ["admin"])
        admin.auth.revoke_certificate("abc123")
        secure.wait_for_all_nodes(admin)

    def get(name, serial):
        headers = ("statehouse-user", "admin"), ("statehouse-user-certificate", f"{serial} 1")
        user = node_credentials(secure, name)
        return secure.call(secure.nodes[0], STATE_SERVICE, "Get", *headers, user=user, **KEY)

    assert get("n2", "def456").served_at
    assert "is not a member" in get("outsider", "def456").details()
    assert "certificate is revoked" in get("n2", "abc123").details()


@pytest.mark.slow
def test_an_open_exchange_ends_when_the_node_that_forwards_it_is_removed(tmp_path):
    method, requests = methods(STATE_SERVICE)["Exchange"], queue.SimpleQueue()

    def commit(sequence):
        operation = {**KEY, "value": {"json": b"%d" % sequence}}
        op_id = {"client_id": b"r" * 16, "sequence": sequence}
        call = {"id": sequence, "commit": {"op_id": op_id, "operations": [operation]}}
        requests.put(method.request(calls=[call]))
        return next(responses).replies[0]

    with (
        SecureCluster(tmp_path, nodes=2, clients="certificates") as cluster,
        cluster.client() as admin,
    ):
        admin.auth.set_user("admin", ["admin"])
        follower = follower_of(cluster, admin)
        (leader,) = [node for node in cluster.nodes if node is not follower]
        # A compromised node would not stop when it is removed, so the test takes its place.
        pems = cluster.credentials(node_credentials(cluster, follower.name))
        credentials = grpc.ssl_channel_credentials(
            *(pems[name].encode() for name in ("ca", "key", "certificate"))
        )
        with grpc.secure_channel(leader.client_address, credentials) as channel:
            exchange = channel.stream_stream(
                method.path, method.request.SerializeToString, method.response.FromString
            )
            headers = [("statehouse-user", "admin")]
            responses = exchange(iter(requests.get, None), metadata=headers, timeout=120)
            try:
                assert commit(1).commit.commit_ts
                members.remove(admin, follower.name)
                with pytest.raises(grpc.RpcError, match="is not a member"):
                    commit(2)
            finally:
                requests.put(None)
        assert admin.get("scout", "k") == 1
