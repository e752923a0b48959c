"""The file system interface of the journal and the identity file, and its implementation.

Callers decide when data must be durable. All I/O goes through `Files`, so tests can substitute a
simulated disk that loses unsynced data and injects errors.

A failed sync is never retried: afterwards it is unknown which bytes reached the disk.
"""

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

from statehouse_platform.files import sync, sync_data, sync_directory

RunLong = Callable[[Callable[[], None]], None]
"""Runs slow disk I/O to completion and propagates its exception. An implementation may serve the
network while it waits."""

TEMP_SUFFIX = ".new"
"""Suffix of a temporary file. A crash may leave one behind; its content is ignored."""

_OPEN_FLAGS = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
_FILE_MANAGER_FILES = {
    ".DS_Store",
    ".directory",
    ".localized",
    "Icon\r",
    "Thumbs.db",
    "desktop.ini",
}


def is_file_manager_file(name: str) -> bool:
    """Whether this is metadata that Finder, Explorer or Dolphin may leave in any directory."""
    return name in _FILE_MANAGER_FILES or name.startswith("._")


class FileStatus(NamedTuple):
    """What is at a path."""

    inode: int
    size_bytes: int


class Files(Protocol):
    """A file system. Every method may raise OSError; sizes and offsets are in bytes."""

    def open(self, path: Path) -> int:
        """Open an existing file for reading and writing. The handle is specific to this object."""

    def create(self, path: Path) -> int:
        """Create or replace a file, and open it for reading and writing."""

    def close(self, handle: int) -> None:
        """Close the handle without syncing."""

    def read(self, handle: int, offset: int, size_bytes: int) -> bytes:
        """Read at `offset`. Returns fewer than `size_bytes` only at the end of the file."""

    def write(self, handle: int, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`. After an error, any part of it may have been written."""

    def size(self, handle: int) -> int:
        """Return the size of the file."""

    def status(self, path: Path) -> FileStatus:
        """Return the status of the file that is now at `path`."""

    def truncate(self, handle: int, size_bytes: int) -> None:
        """Truncate the file to `size_bytes`."""

    def sync_data(self, handle: int) -> None:
        """Make the file's content and size durable (fdatasync)."""

    def sync(self, handle: int) -> None:
        """Make the file's content and all of its metadata durable (fsync)."""

    def sync_directory(self, path: Path) -> None:
        """Make the directory's entries durable."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file atomically, replacing `target` if it exists."""

    def unlink(self, path: Path) -> None:
        """Remove a file."""

    def make_directory(self, path: Path) -> None:
        """Create the directory and its parents, unless it exists."""

    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names in a directory, except those of file managers' files."""

    def remove_tree(self, path: Path) -> None:
        """Remove a directory recursively, if it exists."""

    def free_bytes(self, path: Path) -> int:
        """Return the free space on the file system that contains `path`."""


class RealFiles:
    """`Files` on the real file system; handles are file descriptors.

    Writes and syncs release the GIL, so other threads run during disk I/O.
    """

    def open(self, path: Path) -> int:
        return os.open(path, _OPEN_FLAGS)

    def create(self, path: Path) -> int:
        # Replace a leftover instead of truncating it, because it may be a link.
        path.unlink(missing_ok=True)
        return os.open(path, _OPEN_FLAGS | os.O_CREAT | os.O_EXCL, 0o600)

    def close(self, handle: int) -> None:
        os.close(handle)

    def read(self, handle: int, offset: int, size_bytes: int) -> bytes:
        data = os.pread(handle, size_bytes, offset)
        while 0 < len(data) < size_bytes:
            rest = os.pread(handle, size_bytes - len(data), offset + len(data))
            if not rest:
                break
            data += rest
        return data

    def write(self, handle: int, offset: int, data: bytes) -> None:
        written_bytes = os.pwrite(handle, data, offset)
        rest = memoryview(data)
        while written_bytes < len(data):
            written_bytes += os.pwrite(handle, rest[written_bytes:], offset + written_bytes)

    def size(self, handle: int) -> int:
        return os.fstat(handle).st_size

    def status(self, path: Path) -> FileStatus:
        status = os.stat(path)
        return FileStatus(status.st_ino, status.st_size)

    def truncate(self, handle: int, size_bytes: int) -> None:
        os.ftruncate(handle, size_bytes)

    def sync_data(self, handle: int) -> None:
        sync_data(handle)

    def sync(self, handle: int) -> None:
        sync(handle)

    def sync_directory(self, path: Path) -> None:
        sync_directory(path)

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def make_directory(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)

    def list_directory(self, path: Path) -> list[str]:
        return sorted(name for name in os.listdir(path) if not is_file_manager_file(name))

    def remove_tree(self, path: Path) -> None:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(path)

    def free_bytes(self, path: Path) -> int:
        disk = os.statvfs(path)
        return disk.f_bavail * disk.f_frsize


def run_inline(work: Callable[[], None]) -> None:
    """A `RunLong` that runs the work on the calling thread."""
    work()


class DryRunFiles(RealFiles):
    """Discards all changes, so that opening a journal cleans nothing up."""

    def create(self, path: Path) -> int:
        return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def sync(self, handle: int) -> None:
        pass

    def rename(self, source: Path, target: Path) -> None:
        pass

    def unlink(self, path: Path) -> None:
        pass


def is_missing(files: Files, path: Path) -> bool:
    """Whether a file is known not to exist. A failure to look does not show that."""
    try:
        files.status(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def read_file(files: Files, path: Path) -> bytes:
    """Return the content of a file. Raises FileNotFoundError if it does not exist."""
    handle = files.open(path)
    try:
        return files.read(handle, 0, files.size(handle))
    finally:
        files.close(handle)


def write_durably(files: Files, path: Path, data: bytes) -> None:
    """Replace the content of `path` atomically and durably.

    Writes and syncs a temporary file, renames it, then syncs the directory. After a crash at any
    point, `path` contains either its old content or all of `data`.
    """
    temporary = path.with_name(path.name + TEMP_SUFFIX)
    handle = files.create(temporary)
    try:
        files.write(handle, 0, data)
        files.sync(handle)
    except OSError:
        # Do not leave a partial file on a disk that may be full.
        with contextlib.suppress(OSError):
            files.unlink(temporary)
        raise
    finally:
        files.close(handle)
    files.rename(temporary, path)
    files.sync_directory(path.parent)
