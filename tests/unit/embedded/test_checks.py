"""Which directories embedded mode rejects, and that checking changes nothing."""

import os
from types import SimpleNamespace

import msgspec
import psutil
import pytest
from statehouse_cluster.disk.identity import DataDirectory, IdentityError
from statehouse_cluster.interfaces import Member
from statehouse_server.embedded import checks
from statehouse_server.embedded.checks import check
from statehouse_server.embedded.report import EmbeddedOpenError

from tests.helpers.embedded import contents


def create(path, *members):
    directory = DataDirectory.open(path)
    identity = directory.identify("n1")
    directory.store(msgspec.structs.replace(identity, cluster_id="c", initial_members=members))
    directory.close()


@pytest.fixture
def open_error(tmp_path):
    def open_error(path, reserve_bytes=0):
        before = contents(tmp_path)
        with pytest.raises((EmbeddedOpenError, IdentityError)) as raised:
            check(path, reserve_bytes)
        assert contents(tmp_path) == before
        return str(raised.value)

    return open_error


def test_new_empty_interrupted_and_own_directories_are_accepted(tmp_path):
    check(tmp_path / "new" / "nested", 0)
    assert contents(tmp_path) == {}
    (tmp_path / ".DS_Store").touch()
    check(tmp_path, 0)
    DataDirectory.open(tmp_path).close()
    check(tmp_path, 0)
    create(tmp_path, Member("n1", "u", "", "127.0.0.1:1"))
    check(tmp_path, 0)


@pytest.mark.parametrize("names", [["main.py"], ["state"], ["CURRENT", "LOCK"]])
def test_foreign_directory(tmp_path, open_error, names):
    for name in names:
        (tmp_path / name).touch()
    assert f"not a Statehouse data directory, and contains '{names[0]}'" in open_error(tmp_path)


def test_file(tmp_path, open_error):
    (tmp_path / "checkpoints.sqlite").touch()
    assert "statehouse-import" in open_error(tmp_path / "checkpoints.sqlite")
    assert "is a file" in open_error(tmp_path / "checkpoints.sqlite" / "data")


@pytest.mark.parametrize("addresses", [[], ["a:1"], ["a:1", "b:1", "c:1"]])
def test_member_of_a_cluster(tmp_path, open_error, addresses):
    create(tmp_path, *[Member("n1", "u", address, "") for address in addresses])
    assert "a member of a cluster; start statehoused" in open_error(tmp_path)


def test_format_of_a_later_release(tmp_path, open_error):
    (tmp_path / "identity.json").write_text('{"format_version": 99}')
    assert "format version 99" in open_error(tmp_path)


def test_directory_of_another_user(tmp_path, open_error, monkeypatch):
    create(tmp_path, Member("n1", "u", "", ""))
    other_user = tmp_path.stat().st_uid + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    monkeypatch.setattr(checks, "_owner_of_new_files", lambda _: other_user)
    assert "belongs to another user" in open_error(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_is_refused_a_directory_that_really_is_another_users(tmp_path, open_error):
    create(tmp_path, Member("n1", "u", "", ""))
    for path in (tmp_path, *tmp_path.rglob("*")):
        os.chown(path, 12345, 12345)
    assert "belongs to another user" in open_error(tmp_path)


def test_mount_that_shows_one_owner_for_all_files(tmp_path, monkeypatch):
    create(tmp_path, Member("n1", "u", "", ""))
    files = set(tmp_path.iterdir())
    # Old and new files have the same owner, and it is not this process's user.
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    check(tmp_path, 0)
    assert set(tmp_path.iterdir()) == files


def test_read_only_directory(tmp_path, open_error, monkeypatch):
    # Permissions do not stop root, so tests/integration also uses a read-only mount.
    monkeypatch.setattr(os, "access", lambda path, mode: not mode & os.W_OK)
    assert "is read-only" in open_error(tmp_path / "new")


def test_only_a_new_directory_needs_space_for_the_reserve(tmp_path, open_error):
    assert "its disk is full" in open_error(tmp_path, 2**60)
    create(tmp_path, Member("n1", "u", "", ""))
    check(tmp_path, 2**60)


@pytest.mark.parametrize(
    ("remote", "local"), [("nfs4", "ext4"), ("fuse.rclone", "fuseblk"), ("fuse", "fuse.gocryptfs")]
)
def test_network_file_system(tmp_path, open_error, monkeypatch, remote, local):
    types = {"/": "ext4", str(tmp_path): remote, str(tmp_path / "disk"): local}
    mounts = [SimpleNamespace(mountpoint=path, fstype=name) for path, name in types.items()]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    (tmp_path / "disk").mkdir()
    assert f"network file system ({remote})" in open_error(tmp_path / "new")
    check(tmp_path / "disk" / "new", 0)
