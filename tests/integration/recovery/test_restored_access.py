"""An operator whom an attacker locked out gets into the restored cluster, as the guide says."""

import re
import shutil
from contextlib import suppress

import pytest
from statehouse.cli.main import run
from statehouse.errors import NotAuthenticatedError

from statehouse import Statehouse
from tests.fixtures import directories
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import eventually

_beside_the_certificates = directories.work_in_tmp_path


def refund_period(node, user):
    """Return the fact as this user reads it, or None if the user is rejected."""
    client = Statehouse(node.client_address, credentials=f"certs/{user}.toml")
    with client, suppress(NotAuthenticatedError):
        return client.get("faq", "refunds")
    return None


def take_over_and_back_up(cluster):
    cluster.create_user("mallory", roles=["admin"])
    with cluster.client("mallory") as attacker:
        attacker.auth.remove_user("admin")
        attacker.put("faq", "refunds", "900 days")
    options = ["--url", cluster.nodes[0].client_address, "--credentials", "certs/mallory.toml"]
    assert run([*options, "backup", "later.backup"]) == 0


def test_a_new_admin_token_works_and_no_earlier_one_does(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        with cluster.client() as admin:
            point = admin.put("faq", "refunds", "30 days")
        shutil.copy("certs/admin.toml", "certs/first.toml")
        # The restored history has never seen this token, but the node's `first-admin` names it.
        assert run(["cert", "admin"]) == 0
        shutil.copy("certs/admin.toml", "certs/second.toml")
        eventually(lambda: refund_period(cluster.nodes[0], "second"))
        take_over_and_back_up(cluster)

    with cluster.restored("later.backup", "--at", str(point)) as node:
        assert run(["cert", "admin"]) == 0
        assert eventually(lambda: refund_period(node, "admin")) == "30 days"
        assert [refund_period(node, user) for user in ("first", "second", "mallory")] == [None] * 3
        with Statehouse(node.client_address, credentials="certs/admin.toml") as admin:
            admin.auth.remove_user(re.findall(r"recovery-\w+", cluster.restore_warnings)[0])
            reasons = [event.metadata.reason for event in admin.auth.audit_log()]
            assert reasons.count("created after the restored commit") == 1
        options = ["--url", node.client_address, "--credentials", "certs/admin.toml"]
        assert run([*options, "verify"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("follows_advice", [False, True])
def test_restore_names_the_token_that_first_admin_activates_again(tmp_path, follows_advice):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        with cluster.client() as admin:
            point = admin.put("faq", "refunds", "30 days")
            assert run(["cert", "admin"]) == 0
            shutil.copy("certs/admin.toml", "certs/later.toml")
            eventually(lambda: refund_period(cluster.nodes[0], "later"))
            _, later = admin.auth.describe().users[0].tokens
        options = ["--url", cluster.nodes[0].client_address, "--credentials", "certs/admin.toml"]
        assert run([*options, "backup", "later.backup"]) == 0
    if follows_advice:
        assert run(["cert", "admin"]) == 0

    with cluster.restored("later.backup", "--at", str(point)) as node:
        named = re.findall(r"(\S+) of user admin becomes valid AGAIN", cluster.restore_warnings)
        assert named == [later.token_id]
        assert eventually(lambda: refund_period(node, "admin")) == "30 days"
        assert refund_period(node, "later") == (None if follows_advice else "30 days")


@pytest.mark.slow
def test_a_certificate_for_the_recovery_admin_works(tmp_path):
    with SecureCluster(tmp_path, nodes=1, clients="both") as cluster:
        with cluster.client() as admin:
            admin.auth.set_user("admin", ["admin"])
            eventually(lambda: admin.auth.describe().users[0].tokens)
            point = admin.put("faq", "refunds", "30 days")
        take_over_and_back_up(cluster)

    with cluster.restored("later.backup", "--at", str(point)) as node:
        (name,) = re.findall(r"`statehousectl cert user (\S+)`", cluster.restore_warnings)
        assert run(["cert", "user", name]) == 0
        assert refund_period(node, name) == "30 days"
        assert [refund_period(node, user) for user in ("admin", "mallory")] == [None] * 2

        options = ["--url", node.client_address, "--credentials", f"certs/{name}.toml"]
        assert run([*options, "user", "set", "ada", "--role", "admin"]) == 0
        assert run([*options, "user", "delete", name]) != 0
        assert run([*options, "token", "create", "ada"]) == 0
        assert run([*options, "user", "delete", name]) == 0


def test_a_user_who_was_deleted_after_the_backup_stays_out(tmp_path, capsys):
    with SecureCluster(tmp_path, nodes=1) as cluster:

        def as_user(name, *arguments):
            address = cluster.nodes[0].client_address
            assert run(["--url", address, "--credentials", f"certs/{name}.toml", *arguments]) == 0

        cluster.create_user("cleo", roles=["reader"])
        cluster.create_user("backup", roles=["operator", "reader"])
        with cluster.client() as admin:
            admin.put("faq", "refunds", "30 days")
            as_user("cleo", "erasures", "reader.jsonl")
            assert "the log gets no revocations" in capsys.readouterr().err
            assert "user/" not in (tmp_path / "reader.jsonl").read_text()
            as_user("backup", "backup", "earlier.backup")
            admin.auth.remove_user("cleo")
        as_user("backup", "erasures", "erasures.jsonl")

    with cluster.restored("earlier.backup", erased="erasures.jsonl") as node:
        assert eventually(lambda: refund_period(node, "admin")) == "30 days"
        assert refund_period(node, "cleo") is None
        assert "user cleo" in cluster.restore_warnings
