"""Syncing, locking and replacing files."""

import errno
import io
import os
import stat
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, Any, Final

from statehouse_platform import IS_POSIX

_system: Final[Any] = import_module("fcntl" if IS_POSIX else "msvcrt")
"""The operating system's module for file locks and control calls."""

_NOT_SUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY)


def sync(descriptor: int) -> None:
    """Make a file's content and metadata survive a power failure.

    On macOS, fsync only hands the data to the drive. F_FULLFSYNC also flushes the drive's cache,
    including what was fsynced to other files before.
    """
    if hasattr(_system, "F_FULLFSYNC"):
        try:
            _system.fcntl(descriptor, _system.F_FULLFSYNC)
        except OSError as error:
            # Network file systems lack it. Any other error is a failed sync, which is final.
            if error.errno not in _NOT_SUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync`, but may leave out timestamps."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_directory(directory: Path) -> None:
    """Make the creation and renaming of its files durable; syncing a file does not do that.

    Does nothing on Windows, which cannot open a directory.
    """
    if hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)


def lock(descriptor: int, *, wait: bool = False) -> None:
    """Lock a newly opened file exclusively, until it is closed.

    Raises BlockingIOError if it is locked already. Windows does not support `wait`.
    """
    if IS_POSIX:
        _system.flock(descriptor, _system.LOCK_EX | (0 if wait else _system.LOCK_NB))
        return
    try:
        _system.locking(descriptor, _system.LK_NBLCK, 1)
    except PermissionError as error:
        raise BlockingIOError(errno.EAGAIN, error.strerror) from None


def deleted_open_files(directory: Path) -> dict[str, Path]:
    """Return the deleted files of a directory that this process has open; none except on Linux.

    Each former name maps to a path from which the content can still be read.
    """
    files, suffix, directory = {}, " (deleted)", directory.resolve()
    for descriptor in Path("/proc/self/fd").glob("*"):
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            target = descriptor.readlink()
            if target.parent == directory and target.name.endswith(suffix):
                files[target.name.removesuffix(suffix)] = descriptor
    return files


def allow_rename(file: IO[Any]) -> None:
    """Prepare an open file for being renamed or deleted.

    Windows requires closing it. Elsewhere it stays open, and so keeps its lock.
    """
    if not IS_POSIX:
        file.close()


def is_seekable(file: IO[Any]) -> bool:
    """Like `file.seekable()`, which on Windows is also true for a pipe."""
    try:
        return file.seekable() and not stat.S_ISFIFO(os.fstat(file.fileno()).st_mode)
    except io.UnsupportedOperation:  # an in-memory buffer
        return True


def disk_free_bytes(descriptor: int) -> int | None:
    """Return the free space on a file's disk, or None on Windows."""
    if hasattr(os, "fstatvfs"):
        disk = os.fstatvfs(descriptor)
        return int(disk.f_bavail * disk.f_frsize)
    return None
