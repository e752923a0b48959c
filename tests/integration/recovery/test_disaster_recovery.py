"""The disaster recovery guide ends with three verified nodes, and erased data stays erased.

The cluster has TLS and roles. The shipped script and follower write to S3 with write-only keys.
"""

import os
import subprocess
from pathlib import Path

import pytest
from obstore.store import S3Store
from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.object_store import ObjectPath

from statehouse import PermissionDeniedError, Statehouse
from tests.helpers import members
from tests.helpers.machines import Machines
from tests.helpers.seaweedfs import seaweedfs
from tests.helpers.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parents[3] / "deploy" / "systemd" / "statehouse-backup"
PREFIX = "s3://backups/prod"


@pytest.fixture
def machines(tmp_path, tmp_path_factory, monkeypatch):
    with seaweedfs(tmp_path_factory.mktemp("s3")) as s3:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in (s3 | {"AWS_ACCESS_KEY_ID": "read-only"}).items():
            monkeypatch.setenv(name, value)
        hosts = Machines(tmp_path)
        hosts.environment["STATEHOUSE_CREDENTIALS"] = "certs/admin.toml"
        hosts.environment["STATEHOUSE_URL"] = ",".join(node.client_address for node in hosts.nodes)
        (tmp_path / "pids").touch()
        try:
            yield hosts
        finally:
            hosts.kill(*hosts.pids())


def configure(machines, number, disk):
    """Write a host's configuration, which is the same before and after the disaster."""
    machines.write_config(number, f"{disk}-n{number}")
    file = machines.directory / "statehouse.toml"
    file.write_text(f'certs_dir = "certs/n{number}"\n{file.read_text()}')


def start(machines, numbers, disk):
    for number in numbers:
        configure(machines, number, disk)
        machines.run("statehoused --config statehouse.toml")


def connect(machines, user):
    credentials = machines.directory / "certs" / f"{user}.toml"
    return Statehouse(
        machines.environment["STATEHOUSE_URL"], timeout=TIMEOUT_S, credentials=credentials
    )


def logged_agents():
    exports = erasure_log.read(ObjectPath.from_url(f"{PREFIX}/erasures"), pytest.fail)
    return {erasure.agent for export in exports for erasure in export.erasures}


def test_guide(machines):
    machines.run("statehousectl cert init n1=127.0.0.1 n2=127.0.0.1 n3=127.0.0.1")
    machines.run("statehousectl cert user backup && statehousectl cert user stranger")
    start(machines, (1, 2, 3), "lost")
    job = machines.environment | {
        "STATEHOUSE_CREDENTIALS": "certs/backup.toml",
        "AWS_ACCESS_KEY_ID": "write-only",
        "BACKUP_PREFIX": PREFIX,
        "BACKUP_VERIFY": "no",
    }
    options = {"env": job, "cwd": machines.directory}
    with connect(machines, "admin") as admin:
        members.initialize(admin)
        admin.auth.set_user("admin", ["admin"])
        admin.auth.set_user("backup", ["operator", "reader"])
        for thread in ("first", "second", "kept"):
            written_at = admin.put(thread, "message", "private")
        with connect(machines, "stranger") as stranger, pytest.raises(PermissionDeniedError):
            stranger.cluster.export_erasures()
        subprocess.run([SCRIPT, machines.directory, "14"], check=True, **options)

        follow = ["statehousectl", "erasures", "--follow", f"{PREFIX}/erasures"]
        with subprocess.Popen(follow, **options) as follower:
            try:
                admin.erase("first", everything=True, remove=True, timeout=0)
                eventually(lambda: logged_agents() == {"first"})
                leader = admin.cluster.transfer_leadership().name
                machines.kill(machines.pids()[int(leader[1:]) - 1])
                admin.erase("second", everything=True, remove=True, timeout=0)
                eventually(lambda: logged_agents() == {"first", "second"})
            finally:
                follower.kill()
    machines.kill(*machines.pids())

    store = S3Store("backups", client_options={"allow_http": True})
    (backup,) = store.list_with_delimiter("prod")["objects"]
    machines.replacements["prod/tuesday.backup"] = backup["path"]
    configure(machines, 1, "new")
    machines.run_section("Disaster recovery", slice(3))
    start(machines, (2, 3), "new")
    machines.run_section("Disaster recovery", slice(3, None))
    with connect(machines, "admin") as admin:
        assert [member.voter for member in admin.cluster.status().members] == [True] * 3
        assert admin.list_agents() == ["kept"]
        assert admin.get("kept", "message") == "private"
        for thread in ("first", "second"):
            assert admin.get_state(thread, "message", at=written_at).erased
    with connect(machines, "stranger") as stranger, pytest.raises(PermissionDeniedError):
        stranger.get("kept", "message")
