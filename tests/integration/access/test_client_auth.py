"""Certificates and tokens together: the rolling switch, impostors, and a new CA."""

import asyncio
import tomllib
from datetime import UTC, datetime

import grpc
import pytest
from click.testing import CliRunner
from statehouse._shared import x509
from statehouse.cli.main import cli
from statehouse.config import Credentials
from statehouse.errors import NotAuthenticatedError
from statehouse_proto import anonymous
from statehouse_proto.services import CLUSTER_SERVICE, V1_SERVICE, methods
from statehouse_proto.v2 import cluster_pb2

from statehouse import Statehouse
from tests.helpers.fast_path import FastCall
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

GET = {"namespace": "default", "agent_id": "a", "key": "k"}


def bearer(token):
    return "authorization", f"Bearer {token}"


def write_v1(cluster, node, user, *headers):
    """Commit through this node, which forwards to the leader, and return the recorded user."""

    def call(name, **fields):
        response = cluster.call(node, V1_SERVICE, name, *headers, user=user, **fields)
        assert not isinstance(response, grpc.RpcError), response
        return response

    txn_id = call("BeginTransaction").txn_id
    call("Write", txn_id=txn_id, value={"n": 1}, **GET)
    commit_ts = call("Commit", txn_id=txn_id).commit_ts
    with cluster.client() as admin:
        return next(event.user for event in admin.replay("a") if event.commit_ts == commit_ts)


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """Halfway through a switch: the leader n1 takes certificates, n2 both, and n3 tokens."""
    with SecureCluster(tmp_path_factory.mktemp("mixed"), clients="certificates") as cluster:
        with cluster.client() as admin:
            assert not admin.auth.describe().users
            admin.auth.set_user("admin", ["admin"])
            eventually(lambda: admin.auth.describe().users[0].tokens)
            admin.auth.set_user("ada", ["writer"])
        cluster.ca.issue_user("ada")
        cluster.create_user("bot", roles=["writer"])
        cluster.restart(cluster.nodes[1], "both")
        cluster.restart(cluster.nodes[2], "tokens")
        with cluster.client() as admin:
            if admin.cluster.status().leader_name != cluster.nodes[0].name:
                admin.cluster.transfer_leadership(cluster.nodes[0].name)
        yield cluster


def test_the_admin_works_on_every_node_during_a_switch(mixed):
    token = bearer(mixed.credentials()["token"])
    assert [write_v1(mixed, node, "admin", token) for node in mixed.nodes] == ["admin"] * 3


def test_both_forwards_each_caller_as_itself(mixed):
    both, token = mixed.nodes[1], bearer(mixed.credentials("bot")["token"])
    assert write_v1(mixed, both, "ada") == "ada"
    assert write_v1(mixed, both, "admin", token) == "bot"


def status_code(cluster, node, key, certificate, *headers):
    credentials = grpc.ssl_channel_credentials(
        cluster.credentials()["ca"].encode(), key, certificate
    )
    with grpc.secure_channel(node.client_address, credentials) as channel:
        try:
            channel.unary_unary(methods(CLUSTER_SERVICE)["Status"].path)(b"", 20, headers)
        except grpc.RpcError as error:
            return error.code().name
    return "OK"


def test_each_mode_accepts_only_its_own_credentials(mixed):
    admin, token = mixed.credentials(), bearer(mixed.credentials("bot")["token"])
    certificate = admin["key"].encode(), admin["certificate"].encode()
    nobody = anonymous.KEY, anonymous.CERTIFICATE

    def codes(*credentials):
        return [status_code(mixed, node, *credentials) for node in mixed.nodes]

    assert codes(*certificate) == ["OK", "OK", "UNAUTHENTICATED"]
    assert codes(*nobody, token) == ["UNAVAILABLE", "OK", "OK"]
    assert codes(*certificate, bearer("wrong"))[1:] == ["UNAUTHENTICATED"] * 2
    assert codes(*nobody)[1:] == ["UNAUTHENTICATED"] * 2
    assert codes(*nobody, ("statehouse-user", "admin"))[1:] == ["UNAUTHENTICATED"] * 2


def test_the_public_key_of_the_anonymous_certificate_signs_nothing(mixed):
    issuer = x509.KeyPair(anonymous.CERTIFICATE, anonymous.KEY)
    for key in (None, x509._load(issuer)[1]):
        forged = x509.issue_certificate(issuer, "user/admin", [], datetime.now(UTC), 1, key)
        for chain in (forged.certificate, forged.certificate + anonymous.CERTIFICATE):
            assert status_code(mixed, mixed.nodes[1], forged.key, chain) == "UNAVAILABLE"


def test_the_fast_path_accepts_both(mixed):
    status = mixed.call(mixed.nodes[1], CLUSTER_SERVICE, "Status")
    assert isinstance(status, cluster_pb2.StatusResponse)
    ada, token = mixed.credentials("ada"), mixed.credentials("bot")["token"]
    certificate = ada["ca"], ada["certificate"], ada["key"]

    async def is_accepted(credentials):
        call = FastCall(status.fast_path, credentials)
        try:
            await call.open()
        except (OSError, grpc.RpcError):
            return False
        call.cancel()
        return True

    for credentials, expected in (
        (Credentials(*certificate), True),
        (Credentials(ada["ca"], token=token), True),
        (Credentials(*certificate, token="wrong"), False),
        (Credentials(ada["ca"]), False),
    ):
        assert asyncio.run(is_accepted(credentials)) is expected


def statehousectl(*arguments):
    result = CliRunner().invoke(cli, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.slow
def test_a_new_cluster_with_both_and_then_a_new_ca(tmp_path, monkeypatch):
    with SecureCluster(tmp_path, nodes=1, clients="both") as cluster:
        (node,), certs = cluster.nodes, tmp_path / "certs"
        (certs / "url").write_text(node.client_address)
        cluster.ca.issue_user("ada")
        cluster.ca.issue_user("admin")
        with cluster.client("ada") as ada, cluster.client() as admin:
            ada.put("a", "k", 1)  # Access control is still off.
            admin.auth.set_user("admin", ["admin"])
            admin.auth.set_user("bot", ["writer"])
            admin.auth.set_user("elsewhere", ["reader"])
            (first,) = eventually(lambda: admin.auth.describe().users[0].tokens)
        forwarded = node.client_address.replace("127.0.0.1", "localhost")
        options = "--url", forwarded, "--credentials", certs / "admin.toml"
        statehousectl(*options, "token", "create", "bot", "--file", tmp_path / "bot.toml")
        file = tomllib.loads((tmp_path / "bot.toml").read_text())
        assert file["url"] == f"{node.client_address},{forwarded}"

        monkeypatch.setenv("STATEHOUSE_CA", str(certs / "ca.crt"))
        with Statehouse(node.client_address, token=file["token"]) as bot:
            bot.put("a", "k", 2)
            for step in ((), ("--finish",)):
                said = statehousectl("cert", "rotate-ca", "--certs-dir", certs, *step)
                assert "bot has a token" in said
                assert "cert user elsewhere" in said
                assert "STATEHOUSE_CA" in said
                assert "Prometheus" in said
                assert "admin has" not in said
            cluster.restart(node, "both")
            bot.put("a", "k", 3)

        with cluster.client() as admin:
            admin.auth.create_token("admin")
            admin.auth.revoke_token(first.token_id)
            with pytest.raises(NotAuthenticatedError, match=r"first-admin.*delete its line"):
                admin.head()
        lines = (certs / "admin.toml").read_text().splitlines(keepends=True)
        (certs / "admin.toml").write_text("".join(x for x in lines if not x.startswith("token =")))
        with cluster.client() as admin:
            assert admin.auth.check_access("read").user == "admin"
