import hashlib
import json
import os
import subprocess
import sys

import msgspec
import pytest
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.identity import (
    FORMAT_VERSION,
    DataDirectory,
    DirectoryInUseError,
    DirectoryPermissionError,
    Identity,
    IdentityCorruptError,
    IdentityError,
    check_name,
    new_identity,
)
from statehouse_cluster.interfaces import Member


class FailingFiles(RealFiles):
    """Simulates a crash before the given operation."""

    def __init__(self, operation):
        self.operation = operation

    def __getattribute__(self, name):
        if name == object.__getattribute__(self, "operation"):
            raise OSError(5, f"crash before {name}")
        return object.__getattribute__(self, name)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "deep" / "data"


@pytest.fixture
def directory(path):
    directory = DataDirectory.open(path)
    yield directory
    directory.close()


FORMAT_1_IDENTITY = """{
  "format_version": 1,
  "identity": {
    "name": "n1",
    "uuid": "ffffffffffffffffffffffffffffffff",
    "cluster_id": "",
    "bound_members": [],
    "begun": true,
    "removed": false
  },
  "sha256": "24efc2eadaa4b3001c7c48e4eab6efed317b44b4b3270200c8d62a128825d70c"
}
"""


def test_unknown_fields_from_newer_release_are_ignored(directory, path):
    stored = directory.identify("n1")
    extended = msgspec.json.encode({**msgspec.to_builtins(stored), "new": {"and": 1}, "more": []})
    digest = hashlib.sha256(extended).hexdigest()
    original = {
        "format_version": FORMAT_VERSION,
        "identity": msgspec.Raw(extended),
        "sha256": digest,
    }
    (path / "identity.json").write_bytes(msgspec.json.encode(original))
    assert directory.identify("n1") == stored


def test_new_directory_gets_random_uuid_once(directory):
    assert directory.load() is None
    identity = directory.identify("n1")
    assert directory.identify("n1") == directory.load() == identity
    assert (identity.name, identity.cluster_id, identity.removed) == ("n1", "", False)
    assert new_identity("n1").uuid != identity.uuid
    assert len(identity.uuid) == 32


def test_store_and_load_round_trip(directory):
    members = (Member("n1", "u1", "h:1", "h:2"), Member("n2", "u2", "", ""))
    identity = Identity(name="n1", uuid="u1", cluster_id="c", initial_members=members, removed=True)
    directory.store(identity)
    assert directory.load() == identity


def test_open_creates_subdirectories(directory, path):
    parts = [directory.journal, directory.state, directory.incoming, directory.outgoing]
    assert all(part.is_dir() and part.parent == path for part in parts)


def test_directory_of_another_node_is_rejected(directory):
    directory.identify("n1")
    with pytest.raises(IdentityError, match="belongs to node 'n1', not 'n2'"):
        directory.identify("n2")


def load_or_reject(directory):
    try:
        return directory.load()
    except IdentityError:
        return "rejected"


def test_bit_flip_is_rejected_or_harmless(directory, path):
    identity = directory.identify("n1")
    file = path / "identity.json"
    original = file.read_bytes()
    for offset in range(len(original)):
        for bit in (0, 3, 5):
            changed = bytearray(original)
            changed[offset] ^= 1 << bit
            file.write_bytes(changed)
            assert load_or_reject(directory) in (identity, "rejected")


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b"\xff\xfe",
        b"[" * 5000,
        b'{"format_version": %d}' % FORMAT_VERSION,
    ],
)
def test_corrupt_file_error_names_the_file(directory, path, content):
    (path / "identity.json").write_bytes(content)
    with pytest.raises(IdentityCorruptError, match=r"identity\.json: .*remove this member"):
        directory.load()


def test_checksum_mismatch_is_corruption(directory, path):
    directory.identify("n1")
    stored = json.loads((path / "identity.json").read_bytes())
    stored["identity"]["uuid"] = "f" * 32
    (path / "identity.json").write_text(json.dumps(stored))
    with pytest.raises(IdentityCorruptError, match="checksum"):
        directory.load()


def test_newer_format_version_is_rejected(directory, path):
    (path / "identity.json").write_text('{"format_version": 99, "more": true}')
    with pytest.raises(
        IdentityError, match=f"format version 99, but this release reads {FORMAT_VERSION}"
    ):
        directory.load()


def test_format_1_is_rejected_untouched_and_names_the_converter(directory, path):
    (path / "identity.json").write_text(FORMAT_1_IDENTITY)
    with pytest.raises(IdentityError, match=r"unreleased development format.*still reads it"):
        directory.identify("n1")
    assert (path / "identity.json").read_text() == FORMAT_1_IDENTITY


def test_missing_identity_with_data_is_corruption(directory, path):
    directory.identify("n1")
    (path / "identity.json").unlink()
    assert directory.load() is None
    (directory.journal / "1.segment").write_bytes(b"entries")
    with pytest.raises(IdentityCorruptError, match="is missing"):
        directory.identify("n1")


@pytest.mark.parametrize("operation", ["create", "write", "sync", "rename", "sync_directory"])
def test_crash_during_store_leaves_old_or_new_identity(path, operation):
    before = DataDirectory.open(path)
    old = before.identify("n1")
    new = msgspec.structs.replace(old, cluster_id="c1")
    before.files = FailingFiles(operation)
    with pytest.raises(OSError, match="crash before"):
        before.store(new)
    before.close()
    after = DataDirectory.open(path)
    assert after.load() == (new if operation == "sync_directory" else old)
    after.close()


def test_second_open_is_rejected(directory, path):
    with pytest.raises(DirectoryInUseError, match=f"{path} is in use by process {os.getpid()}"):
        DataDirectory.open(path)
    directory.identify("n1")


def test_files_of_another_user_raise_permission_error(path, monkeypatch):
    DataDirectory.open(path).close()
    (path / "lost+found").mkdir()
    (path / "state/current.json").write_text("{}")
    foreign = {"lost+found"}
    monkeypatch.setattr(os, "access", lambda file, _: file.name not in foreign)
    DataDirectory.open(path).close()
    foreign.add("current.json")
    monkeypatch.setattr(os, "geteuid", lambda: path.stat().st_uid + 1)
    with pytest.raises(
        DirectoryPermissionError, match=rf"current.json: .* must own .*`chown -R USER {path}`"
    ):
        DataDirectory.open(path)
    foreign.clear()
    DataDirectory.open(path).close()


def test_lock_excludes_other_processes_until_closed(directory, path):
    script = (
        "import sys, pathlib\n"
        "from statehouse_cluster.disk.identity import DataDirectory, DirectoryInUseError\n"
        "try:\n"
        "    DataDirectory.open(pathlib.Path(sys.argv[1]))\n"
        "except DirectoryInUseError as error:\n"
        "    sys.exit(str(error))\n"
    )
    command = [sys.executable, "-c", script, str(path)]
    second = subprocess.run(command, capture_output=True, text=True, check=False)
    assert second.returncode == 1
    assert f"in use by process {os.getpid()}" in second.stderr
    directory.close()
    directory.close()
    assert subprocess.run(command, check=False).returncode == 0
    DataDirectory.open(path).close()


@pytest.mark.parametrize("name", ["n1", "a", "node-1.zone_b", "0", "x" * 63])
def test_valid_node_names(name):
    check_name(name)
    assert new_identity(name).name == name


@pytest.mark.parametrize("name", ["", "-a", ".", "..", "a/b", "a b", "é", "x" * 64, "n1\n", "a=b"])
def test_invalid_node_name_is_rejected_before_storing(directory, name):
    with pytest.raises(ValueError, match="not a valid node name"):
        directory.identify(name)
    assert directory.load() is None
