"""Nodes with empty disks never form a cluster, or get an admin, by themselves."""

import shutil
import signal

import pytest
from statehouse.errors import MembershipError
from statehouse.testing.processes import DAEMON

from statehouse import PermissionDeniedError, Statehouse, UnavailableError
from tests.helpers import forking, members
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.waiting import TIMEOUT_S, eventually


def lose_disks(cluster):
    for node in cluster.nodes:
        node.signal(signal.SIGKILL)
        assert node.wait_for_exit(TIMEOUT_S)
        shutil.rmtree(node.data)
        node.log.unlink()


def start(cluster, node, phase):
    cluster.start(node)
    eventually(lambda: f"now={phase}" in node.log.read_text())


@pytest.mark.slow
def test_cluster_that_lost_all_disks_waits_for_a_restore(tmp_path):
    with SecureCluster(tmp_path, nodes=2, clients="certificates") as cluster:
        first, second = cluster.nodes
        cluster.ca.issue_user("guest")
        credentials = tmp_path / "certs/admin.toml"
        with cluster.client() as admin:
            with pytest.raises(MembershipError, match="already belongs to a cluster"):
                admin.cluster.initialize()
            admin.auth.set_user("admin", ["admin"])
            admin.put("scout", "goal", "water")
        backup = [DAEMON[0], "-m", "statehouse.cli", "backup", tmp_path / "backup"]
        backup += ["--url", first.client_address, "--credentials", credentials]
        forking.run(backup, check=True, capture_output=True)
        lose_disks(cluster)

        # A request that fails does not take effect when the missing node starts.
        start(cluster, first, "forming")
        with (
            Statehouse(first.client_address, credentials=credentials, timeout=4) as admin,
            pytest.raises(UnavailableError, match="not initialized: no response yet from n2"),
        ):
            admin.cluster.initialize()
        start(cluster, second, "forming")
        with cluster.client("guest") as guest, pytest.raises(PermissionDeniedError):
            guest.cluster.initialize()
        with (
            cluster.client(timeout=2) as admin,
            pytest.raises(UnavailableError, match="initialize or restore"),
        ):
            admin.get("scout", "goal")
        assert all("initialize or restore" in node.log.read_text() for node in cluster.nodes)

        # The restore uses the directory of the waiting node, and no setting changes.
        first.signal(signal.SIGTERM)
        assert first.wait_for_exit(TIMEOUT_S)
        restore = [*DAEMON[:-2], "restore", tmp_path / "backup", "--no-erasures"]
        restore += ["--listen", first.client_address, "--peer-listen", first.peer_address]
        forking.run([*restore, "--data", first.data], check=True)
        start(cluster, first, "serving")
        with cluster.client() as admin:
            members.add(admin, second.peer_address)
            assert admin.get("scout", "goal") == "water"
        with cluster.client("guest") as guest, pytest.raises(PermissionDeniedError):
            guest.get("scout", "goal")


def test_only_admin_administers_a_cluster_without_users(tmp_path):
    with SecureCluster(tmp_path, nodes=1, clients="certificates") as cluster:
        cluster.ca.issue_user("guest")
        with cluster.client("guest") as guest, cluster.client() as admin:
            guest.put("scout", "goal", "water")
            guest.erase("scout", key="goal", timeout=0)
            assert guest.auth.check_access("erase", "scout").allowed
            assert not guest.auth.check_access("operate", "scout").allowed
            for call in (
                lambda: guest.auth.set_user("guest", ["admin"]),
                lambda: guest.retention.set(versions=1),
                lambda: guest.cluster.remove_member("n1"),
                lambda: list(guest.cluster.add_member("127.0.0.1:1")),
            ):
                with pytest.raises(PermissionDeniedError, match="only the user admin may"):
                    call()
            backup = [DAEMON[0], "-m", "statehouse.cli", "backup", tmp_path / "backup"]
            backup += ["--url", cluster.nodes[0].client_address]
            backup += ["--credentials", tmp_path / "certs/guest.toml"]
            result = forking.run(backup, capture_output=True, text=True)
            assert (result.returncode, "only the user admin may" in result.stderr) == (1, True)
            admin.auth.set_user("admin", ["admin"])
            assert [user.name for user in admin.auth.describe().users] == ["admin"]
