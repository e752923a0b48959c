"""Syncing with F_FULLFSYNC, where the system has it."""

import errno
import os
from types import SimpleNamespace

import pytest
from statehouse_platform import files


@pytest.fixture
def macos(monkeypatch):
    """Records the syncs. Set `error` to the errno that F_FULLFSYNC fails with."""
    system = SimpleNamespace(F_FULLFSYNC=51, calls=[], error=None)

    def fcntl(_descriptor, command):
        system.calls.append(command)
        if system.error:
            raise OSError(system.error, os.strerror(system.error))

    system.fcntl = fcntl
    monkeypatch.setattr(files, "_system", system)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", lambda _: system.calls.append("fsync"))
    return system


def test_every_kind_of_sync_flushes_the_drive(macos, tmp_path):
    files.sync(0)
    files.sync_data(0)
    files.sync_directory(tmp_path)
    assert macos.calls == [macos.F_FULLFSYNC] * 3


def test_failed_sync_is_not_retried(macos):
    macos.error = errno.EIO
    with pytest.raises(OSError, match="Input/output error"):
        files.sync(0)
    assert macos.calls == [macos.F_FULLFSYNC]


def test_file_system_without_full_sync_gets_fsync(macos):
    macos.error = errno.ENOTSUP
    files.sync(0)
    assert macos.calls == [macos.F_FULLFSYNC, "fsync"]
