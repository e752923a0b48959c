"""Contract tests of `Files`, run against both the real and the simulated file system."""

import errno
import os
from pathlib import Path

import pytest
from statehouse_cluster.disk.files import Files, RealFiles, read_file, write_durably

from tests.simulation.files import SimulatedFiles


@pytest.fixture(params=["real", "simulated"])
def disk(request, tmp_path) -> tuple[Files, Path]:
    """A file system and an empty directory on it."""
    if request.param == "real":
        return RealFiles(), tmp_path
    return SimulatedFiles(Path("/disk")), Path("/disk")


def test_write_then_read(disk):
    files, root = disk
    handle = files.create(root / "a")
    files.write(handle, 0, b"hello world")
    files.write(handle, 6, b"there")
    assert files.read(handle, 0, 5) == b"hello"
    assert files.read(handle, 6, 100) == b"there"
    assert files.read(handle, 100, 5) == b""
    assert files.size(handle) == 11
    files.close(handle)
    assert read_file(files, root / "a") == b"hello there"


def test_write_past_end_fills_with_zeros(disk):
    files, root = disk
    handle = files.create(root / "a")
    files.write(handle, 3, b"x")
    assert files.read(handle, 0, 10) == b"\0\0\0x"
    files.close(handle)


def test_truncate(disk):
    files, root = disk
    handle = files.create(root / "a")
    files.write(handle, 0, b"0123456789")
    files.truncate(handle, 4)
    files.sync_data(handle)
    files.sync(handle)
    assert files.size(handle) == 4
    assert files.read(handle, 0, 10) == b"0123"
    files.close(handle)


def test_create_truncates_existing_file_but_open_does_not(disk):
    files, root = disk
    write_durably(files, root / "a", b"something")
    handle = files.open(root / "a")
    assert files.size(handle) == 9
    files.close(handle)
    handle = files.create(root / "a")
    assert files.size(handle) == 0
    files.close(handle)


def test_missing_file_raises_file_not_found(disk):
    files, root = disk
    for attempt in (
        lambda: files.open(root / "none"),
        lambda: files.rename(root / "none", root / "other"),
        lambda: files.unlink(root / "none"),
        lambda: files.create(root / "no directory" / "a"),
        lambda: files.list_directory(root / "no directory"),
        lambda: files.sync_directory(root / "no directory"),
    ):
        with pytest.raises(FileNotFoundError):
            attempt()


def test_closed_handle_is_rejected(disk):
    files, root = disk
    handle = files.create(root / "a")
    files.close(handle)
    with pytest.raises(OSError, match="Bad file descriptor"):
        files.read(handle, 0, 1)


def test_list_rename_and_unlink(disk):
    files, root = disk
    for name in ("c", "a", "b"):
        write_durably(files, root / name, name.encode())
    assert files.list_directory(root) == ["a", "b", "c"]
    files.rename(root / "a", root / "c")
    assert files.list_directory(root) == ["b", "c"]
    assert read_file(files, root / "c") == b"a"
    files.unlink(root / "b")
    assert files.list_directory(root) == ["c"]


def test_make_directory_creates_parents_and_is_idempotent(disk):
    files, root = disk
    files.make_directory(root / "x" / "y")
    files.make_directory(root / "x" / "y")
    files.sync_directory(root / "x")
    write_durably(files, root / "x" / "y" / "a", b"1")
    assert files.list_directory(root / "x") == ["y"]
    assert files.list_directory(root / "x" / "y") == ["a"]


def test_write_durably_leaves_no_temporary_file(disk):
    files, root = disk
    write_durably(files, root / "a", b"old")
    write_durably(files, root / "a", b"new")
    assert files.list_directory(root) == ["a"]
    assert read_file(files, root / "a") == b"new"


def test_short_reads_and_writes_are_continued(tmp_path, monkeypatch):
    files = RealFiles()
    real_write, real_read = os.pwrite, os.pread
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: real_write(fd, bytes(data)[:3], at))
    monkeypatch.setattr(os, "pread", lambda fd, size, at: real_read(fd, min(size, 3), at))
    handle = files.create(tmp_path / "a")
    files.write(handle, 0, b"0123456789")
    assert files.read(handle, 0, 10) == b"0123456789"
    assert files.read(handle, 5, 10) == b"56789"
    files.close(handle)


def test_os_error_propagates(tmp_path, monkeypatch):
    def fail_with_enospc(*_: object) -> int:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "pwrite", fail_with_enospc)
    with pytest.raises(OSError, match="full"):
        write_durably(RealFiles(), tmp_path / "a", b"1")
    assert not (tmp_path / "a").exists()
