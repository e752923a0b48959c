"""Backups to a real S3-compatible server and through age work as documented."""

import os
import re
import shutil
import subprocess
import time
import tracemalloc
from pathlib import Path
from urllib.request import urlopen

import pytest
from statehouse._shared.backup.backup_format import Manifest, Reader, Writer
from statehouse._shared.backup.object_store import ObjectPath, ObjectStoreError

from statehouse import Statehouse
from tests.helpers.consensus_cluster import free_addresses
from tests.helpers.machines import Machines
from tests.helpers.prerequisites import skip_if
from tests.helpers.seaweedfs import seaweedfs
from tests.helpers.waiting import TIMEOUT_S
from tests.unit.sdk.shared.backup_files import MANIFEST_FIELDS, arbitrary_content  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("remote backups")]

MIB = 1024 * 1024
SCRIPT = Path(__file__).parents[3] / "deploy" / "systemd" / "statehouse-backup"


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with (
        seaweedfs(tmp_path_factory.mktemp("s3")) as environment,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        for name, value in environment.items():
            patch.setenv(name, value)
        yield environment


@pytest.fixture(scope="module")
def machines(s3, tmp_path_factory):
    hosts = Machines(tmp_path_factory.mktemp("machines"))
    (hosts.metrics_address,) = free_addresses(1)
    address = hosts.nodes[0].client_address
    hosts.run(f"statehoused --listen {address} --data data --http-listen {hosts.metrics_address}")
    with hosts.client() as client:
        client.put("scout", "goal", "water")
    yield hosts
    hosts.kill(*hosts.pids())


def last_backup_s(machines):
    with urlopen(f"http://{machines.metrics_address}/metrics") as response:
        text = response.read().decode()
    return float(re.search(r"^statehouse_last_backup_timestamp_seconds (.*)", text, re.M)[1])


def restored_goal(machines, directory, agent="scout"):
    address = machines.nodes[1].client_address
    machines.run(f"statehoused --listen {address} --data {directory}")
    try:
        with Statehouse(address, timeout=TIMEOUT_S) as client:
            return client.get(agent, "goal")
    finally:
        machines.kill(machines.pids()[-1])


def test_object_storage_guide(machines):
    started_s = time.time()
    machines.run_section("Backups in object storage")
    assert last_backup_s(machines) > started_s
    assert restored_goal(machines, "from-bucket") == "water"


def test_scheduled_backups_form_a_chain_that_restores(machines, tmp_path):
    prefix = "s3://backups/scheduled"
    # The script names its backups after the time, and starts a new chain at midnight.
    (tmp_path / "date").write_text('#!/bin/sh\necho "$NOW"\n')
    (tmp_path / "date").chmod(0o755)
    with machines.client() as client:
        for minute in ("00", "15", "30"):
            client.put("courier", "goal", f"leave at 0:{minute}")
            settings = f"PATH={tmp_path}:$PATH NOW=2031-05-01T00{minute}00 BACKUP_PREFIX={prefix}"
            machines.run(f"{settings} {SCRIPT} {tmp_path} 14")
    newest = (tmp_path / "latest").read_text().strip()
    assert newest == "incremental-2031-05-01T003000.backup"
    machines.run(f"statehousectl erasures {prefix}/erasures")
    machines.run(f"statehoused restore {prefix}/{newest} --erased {prefix}/erasures --data chain")
    assert restored_goal(machines, "chain", "courier") == "leave at 0:30"


def test_encryption_guide(machines):
    skip_if("" if shutil.which("age") else "age is not installed")
    machines.run_section("Pipes and encrypted backups")
    assert b"backup.json" not in (machines.directory / "full.age").read_bytes()
    assert restored_goal(machines, "from-pipe") == "water"


def test_rejected_credentials_are_not_shown_and_no_backup_is_recorded(machines, s3):
    before_s = last_backup_s(machines)
    endpoint = s3["AWS_ENDPOINT"].replace("//", "//user:hunter2@")
    wrong = {"AWS_SECRET_ACCESS_KEY": "hunter2", "AWS_ENDPOINT": endpoint}
    result = subprocess.run(
        ["statehousectl", "backup", "s3://backups/denied"],
        env=machines.environment | wrong,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 1
    assert "check the bucket, and the endpoint, region and credentials" in result.stderr
    assert "hunter2" not in result.stderr
    assert s3["AWS_ACCESS_KEY_ID"] not in result.stderr
    assert last_backup_s(machines) == before_s


def upload(path, size_mib, before_end=lambda: None):
    with path.upload() as file:
        writer, tables = Writer(file), []
        for number in range(size_mib):
            writer.begin(f"{number}.sst", os.urandom(32), MIB)
            writer.write(os.urandom(MIB))
            tables.append(writer.end())
        before_end()
        writer.finish(Manifest(**MANIFEST_FIELDS, files=tuple(tables)))


@pytest.mark.parametrize("size_mib", [1, 70], ids=["one request", "multipart"])
def test_interrupted_upload_leaves_no_object_and_can_be_repeated(s3, size_mib):
    path = ObjectPath.from_url(f"s3://backups/interrupted-{size_mib}")

    def interrupt():
        assert not path.exists()
        raise InterruptedError

    with pytest.raises(InterruptedError):
        upload(path, size_mib, interrupt)
    with pytest.raises(ObjectStoreError, match="does not exist"):
        Reader(path)
    upload(path, size_mib)
    tracemalloc.start()
    try:
        with Reader(path) as reader:
            assert sum(reader.check()) == size_mib * MIB
        assert tracemalloc.get_traced_memory()[1] < 32 * MIB
    finally:
        tracemalloc.stop()


def test_upload_does_not_replace_one_that_finished_meanwhile(s3):
    path = ObjectPath.from_url("s3://backups/contested")
    with pytest.raises(ObjectStoreError, match="another process has written"):
        upload(path, 2, lambda: upload(path, 1))
    with Reader(path) as reader:
        assert sum(reader.check()) == MIB


@pytest.mark.parametrize(("key", "size_mib"), [("write-only", 40), ("read-write", 1)])
def test_keys_that_may_not_list_or_read_upload_but_do_not_replace(s3, monkeypatch, key, size_mib):
    url = f"s3://backups/limited/{key}"
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
    upload(ObjectPath.from_url(url), size_mib)
    with pytest.raises(ObjectStoreError, match=r"was not replaced|another process has written"):
        upload(ObjectPath.from_url(url), 2)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "read-only")
    with Reader(ObjectPath.from_url(url)) as reader:
        assert sum(reader.check()) == size_mib * MIB


def test_errors_name_the_missing_permission(s3, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "write-only")
    with pytest.raises(ObjectStoreError, match="s3:GetObject"):
        Reader(ObjectPath.from_url("s3://backups/ready"))
    with pytest.raises(ObjectStoreError, match="s3:ListBucket"):
        ObjectPath.from_url("s3://backups/limited").list_names()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "read-only")
    with pytest.raises(ObjectStoreError, match="s3:PutObject"):
        upload(ObjectPath.from_url("s3://backups/limited/denied"), 1)


def test_bucket_with_object_lock_takes_backups_and_erasures(s3):
    skip_if("" if shutil.which("curl") else "curl is not installed")

    def request(path, *options):
        user = f"{s3['AWS_ACCESS_KEY_ID']}:{s3['AWS_SECRET_ACCESS_KEY']}"
        signing = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", user]
        signing += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command = ["curl", "-fsS", "--noproxy", "*", *signing, *options, s3["AWS_ENDPOINT"] + path]
        return subprocess.check_output(command, text=True)

    request("/locked", "-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true")
    rule = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    lock = f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{rule}"
    request("/locked?object-lock=", "-X", "PUT", "-d", f"{lock}</ObjectLockConfiguration>")
    for size_mib in (1, 40):
        path = ObjectPath.from_url(f"s3://locked/prod//{size_mib}")
        upload(path, size_mib)
        with Reader(path) as reader:
            assert sum(reader.check()) == size_mib * MIB
    ObjectPath.from_url("s3://locked/prod/erasures").child("1").write_bytes(b"line")
    for name in ("1", "erasures/1"):
        assert "COMPLIANCE" in request(f"/locked/prod/{name}", "--head")
