"""current.json names the database in use; corruption of it is rejected with a clear error."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from statehouse_server.storage.files.directory import StoreDirectory, TemporaryDirectory
from statehouse_server.storage.table_rows import StoreOpenError


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state"


@pytest.fixture
def existing(path):
    directory = StoreDirectory(path)
    directory.database.mkdir()
    directory.mark_ready()
    return directory


def test_open_rewrites_the_file_it_read(path, existing):
    # It may be only in the page cache if its last fsync failed.
    before = (path / "current.json").stat().st_ino
    reopened = StoreDirectory(path)
    assert (path / "current.json").stat().st_ino != before
    assert (reopened.ready, reopened.database) == (existing.ready, existing.database)


def test_a_new_directory_is_not_ready(path):
    directory = StoreDirectory(path)
    assert (directory.ready, directory.database, directory.durable_index) == (
        *(False, path / "db-1", 0),
    )


def test_unfinished_first_database_is_created_again(path):
    StoreDirectory(path).database.mkdir()
    directory = StoreDirectory(path)
    assert not directory.ready
    assert not directory.database.exists()


def test_recorded_state_survives_reopening(existing, path):
    existing.mark_durable(7)
    existing.mark_durable(3)
    reopened = StoreDirectory(path)
    assert (reopened.ready, reopened.durable_index, reopened.database) == (True, 7, path / "db-1")


def test_switch_uses_the_database_that_was_moved_in(existing, path, tmp_path):
    (tmp_path / "new").mkdir()
    moved = existing.move_in(tmp_path / "new")
    assert existing.database == path / "db-1"
    existing.switch(9)
    assert StoreDirectory(path).database == moved
    assert not (path / "db-1").exists()


def test_a_database_moved_in_but_not_switched_to_is_removed(existing, path, tmp_path):
    (tmp_path / "new").mkdir()
    moved = existing.move_in(tmp_path / "new")
    assert StoreDirectory(path).database == path / "db-1"
    assert not moved.exists()


def test_missing_current_json_is_rejected(existing, path):
    (path / "current.json").unlink()
    with pytest.raises(StoreOpenError, match=r"current\.json is missing"):
        StoreDirectory(path)


def test_unknown_format_is_rejected(existing, path):
    from msgspec import structs

    current = existing._current
    newer_format = structs.replace(current, format=3)
    fields = json.loads((path / "current.json").read_bytes())
    fields |= {"format": 3, "checksum": newer_format.computed_checksum()}
    (path / "current.json").write_text(json.dumps(fields))
    with pytest.raises(StoreOpenError, match="format 3, and this release supports only 2"):
        StoreDirectory(path)


def test_every_flipped_bit_is_rejected(existing, path):
    existing.mark_durable(12)
    file = path / "current.json"
    original = file.read_bytes()
    for bit in range(len(original) * 8):
        corrupt = bytearray(original)
        corrupt[bit // 8] ^= 1 << bit % 8
        file.write_bytes(corrupt)
        with pytest.raises(StoreOpenError, match=r"current\.json"):
            StoreDirectory(path)
        assert existing.database.exists()


# -- Temporary directories


SCRIPT = """
import sys, tempfile, time
tempfile.tempdir = sys.argv[1]
from statehouse_server.storage.files.directory import TemporaryDirectory
temporary = TemporaryDirectory()
(temporary.path / "file").write_text("x")
(temporary.path / "subdirectory").mkdir()
print(temporary.path, flush=True)
time.sleep(60)
"""


@pytest.fixture(autouse=True)
def _temporary_files_here(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))


def test_temporary_directory_exists_until_removed():
    temporary = TemporaryDirectory()
    (temporary.path / "subdirectory").mkdir()
    (temporary.path / "subdirectory" / "file").write_text("x")
    (temporary.path / "file").write_text("x")
    assert temporary.path.stat().st_mode & 0o077 == 0
    temporary.remove()
    assert not temporary.path.exists()


def test_temporary_directories_are_distinct():
    first, other = TemporaryDirectory(), TemporaryDirectory()
    assert first.path != other.path
    assert first.path.exists()
    first.remove()
    other.remove()


def test_only_leftovers_of_dead_processes_are_removed(tmp_path):
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT, str(tmp_path)], stdout=subprocess.PIPE, text=True
    )
    leftover = Path(process.stdout.readline().strip())
    TemporaryDirectory().remove()
    assert leftover.exists()
    process.send_signal(signal.SIGKILL)
    process.wait()
    process.stdout.close()
    TemporaryDirectory().remove()
    assert not leftover.exists()


def test_interrupted_removal_is_completed(tmp_path):
    leftover = tmp_path / "statehouse-memory-x"
    leftover.mkdir()
    TemporaryDirectory().remove()
    assert not leftover.exists()


def test_symlinks_are_never_followed(tmp_path):
    database = tmp_path / "in use"
    for directory in (database, database / "db-1"):
        directory.mkdir()
    (database / "LOCK").write_text("")
    (tmp_path / "statehouse-memory-link").symlink_to(database)
    leftover = tmp_path / "statehouse-memory-left"
    leftover.mkdir()
    (leftover / "LOCK").write_text("")
    (leftover / "inside").symlink_to(database)
    TemporaryDirectory().remove()
    assert sorted(path.name for path in database.iterdir()) == ["LOCK", "db-1"]
    assert not leftover.exists()


def test_unrelated_files_are_kept(tmp_path):
    other = tmp_path / "statehouse-memory-y"
    other.mkdir()
    (other / "unrelated").write_text("x")
    TemporaryDirectory().remove()
    assert other.exists()
