"""Users with certificates have rights by their names, and stolen certificates end."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from statehouse._ca import Authority
from statehouse_proto.services import STATE_SERVICE, V1_SERVICE

from statehouse import (
    InvalidRequestError,
    NotAuthenticatedError,
    NotPermittedError,
    TransactionError,
)
from statehouse import _x509 as certificates
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

KEY = {"namespace": "default", "agent_id": "scout", "key": "k"}


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("names"), clients="certificates") as cluster:
        for name in ("ada", "bob", "eve"):
            cluster.ca.make_user(name)
        yield cluster


def test_a_cluster_asks_nobody_before_the_first_rule_and_everybody_after_it(secure):
    with secure.client() as admin, secure.client("ada") as ada, secure.client("bob") as bob:
        ada.put("scout", "k", {"n": 1})
        # Or she would have locked herself out.
        with pytest.raises(InvalidRequestError, match="access user ada --role admin"):
            ada.set_user("bob", ["admin"])
        admin.set_user("admin", ["admin"])
        with pytest.raises(NotPermittedError, match="ada is no user of the cluster"):
            ada.get("scout", "k")
        admin.set_user("bob", ["reader"])
        assert bob.get("scout", "k") == {"n": 1}
        admin.remove_user("bob")
        with pytest.raises(NotPermittedError):
            bob.get("scout", "k")


def test_only_nodes_speak_for_others(secure):
    with secure.client() as admin:
        admin.set_user("admin", ["admin"])
        admin.set_user("bob", ["reader"])
    for node in secure.nodes:
        told = ("statehouse-user", "admin")
        error = secure.call(node, STATE_SERVICE, "Get", told, user="bob", **KEY)
        assert error.code() is grpc.StatusCode.UNAUTHENTICATED
        assert "bob is no node" in error.details()
        # A follower asks the leader on behalf of the user.
        assert secure.call(node, V1_SERVICE, "GetState", user="bob", **KEY).value["n"] == 1
        error = secure.call(node, V1_SERVICE, "GetState", user="eve", **KEY)
        assert error.code() is grpc.StatusCode.PERMISSION_DENIED


def test_a_banned_certificate_ends_on_open_connections(secure):
    with secure.client() as admin, secure.client("eve") as eve:
        admin.set_user("admin", ["admin"])
        admin.set_user("eve", ["writer"])
        eve.put("scout", "stolen", 1)
        admin.ban(certificates.serial_of(secure.credentials("eve")["certificate"].encode()))
        with pytest.raises(NotAuthenticatedError, match="banned"):
            eve.get("scout", "stolen")

        def away():
            members = admin.cluster_status(leader.client_address).members
            return {one.name for one in members if not one.connected}

        name = admin.cluster_status().leader_name
        leader = next(node for node in secure.nodes if node.name == name)
        thief = next(node for node in secure.nodes if node.name != name)
        file = secure.folder / "secure" / thief.name / "node.crt"
        admin.ban(certificates.serial_of(file.read_bytes()))
        eventually(lambda: away() == {thief.name})
        admin.put("scout", "k", 2)
        assert len(admin.access().banned) == 2
        admin.ban(certificates.serial_of(file.read_bytes()), lift=True)
        eventually(lambda: not away())
        # Of an old copy nobody may know the number.
        begin = certificates.owner_and_begin_of(file.read_bytes())[1]
        owner = f"node/{thief.name}"
        admin.ban_earlier(owner, begin + timedelta(seconds=1))
        eventually(lambda: away() == {thief.name})
        admin.ban_earlier(owner, begin)
        eventually(lambda: not away())


def test_a_companys_own_names_tell_nodes_from_users(tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "OWNER", "spiffe://corp/")
    names = "--names", "spiffe://corp/node/{node},spiffe://corp/user/{user}"
    with SecureCluster(tmp_path, nodes=2, clients="certificates", flags=names) as cluster:
        cluster.ca.make_user("ada")
        # Of the same authority, but what it says is a name elsewhere only.
        monkeypatch.setattr(certificates, "OWNER", "statehouse://")
        cluster.ca.make_user("eve")
        with cluster.client() as admin, cluster.client("ada") as ada, cluster.client("eve") as eve:
            admin.set_user("admin", ["admin"])
            admin.set_user("ada", ["reader"])
            admin.set_user("eve", ["admin"])
            admin.put("scout", "k", 1)
            assert ada.get("scout", "k") == 1
            with pytest.raises(TransactionError, match="ada may not write"):
                ada.put("scout", "k", 2)
            with pytest.raises(NotAuthenticatedError, match="names no user"):
                eve.get("scout", "k")
            begin = datetime.now(UTC)
            admin.ban_earlier("user/ada", begin)
            with pytest.raises(NotAuthenticatedError, match="banned"):
                ada.get("scout", "k")


def test_earlier_certificates_of_a_user_end_by_the_one_that_followed_them(secure):
    with secure.client() as admin:
        admin.set_user("admin", ["admin"])
        admin.set_user("carl", ["writer"])
        secure.ca.make_user("carl")
        shutil.copy(secure.folder / "secure/carl.toml", secure.folder / "secure/thief.toml")
        with secure.client("thief") as thief:
            thief.put("scout", "stolen", 1)
            later = datetime.now(UTC) + timedelta(seconds=1)
            Authority(secure.folder / "secure", later, 90).make_user("carl")
            now = secure.credentials("carl")["certificate"].encode()
            admin.ban_earlier(*certificates.owner_and_begin_of(now))
            with pytest.raises(NotAuthenticatedError, match="banned"):
                thief.get("scout", "stolen")
            with secure.client("carl") as carl:
                assert carl.get("scout", "stolen") == 1
        (ban,) = [one for one in admin.access().banned_earlier if one.owner == "user/carl"]
        assert str(ban).startswith("certificates of user/carl from before 20")
        admin.ban_earlier("user/carl", datetime.now(UTC), lift=True)
        assert "user/carl" not in [one.owner for one in admin.access().banned_earlier]
