"""An in-memory disk that loses unsynced data, and can fail or crash at any operation.

It implements `statehouse_cluster.disk.files.Files` with the weakest guarantees that POSIX allows:

- File contents become durable only with `sync` or `sync_data`. After a crash, each changed file has
  its old content, its new content, or a torn mix: every 512-byte sector is written or not (zeros
  where it is new), and the length is anywhere from old to new.
- A failed sync behaves as on Linux: it writes nothing but marks the dirty sectors clean. They can
  be read until the machine stops, but no later sync writes them.
- Directory entries (create, rename, remove) become durable only with `sync_directory`. After a
  crash, any subset of the later changes may survive; a rename is atomic. If a directory is lost, so
  are its contents.
- Operations are numbered. Any of them can fail with an OSError (a write is then partial), or raise
  `Crash`, as do all later ones until `crash` or `kill`. The next sync can be made to fail, and the
  disk can be made full.

All randomness comes from the `random.Random` that is passed in, so a seed is reproducible.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from statehouse_cluster.disk.files import FileStatus

SECTOR_BYTES = 512


class Crash(BaseException):
    """The machine stopped at this operation. Not an Exception, so that no handler catches it."""


@dataclass(eq=False)
class _File:
    is_directory: bool = False
    current: bytearray = field(default_factory=bytearray)
    """What a reader sees."""
    synced: bytes = b""
    """What is on the disk."""
    unwritten: dict[int, bytes] = field(default_factory=dict)
    """Sectors that a failed sync marked clean: their numbers and their content on disk."""

    def change(self, start: int, stop: int) -> None:
        """Mark rewritten sectors dirty again."""
        if self.unwritten:
            for sector in range(start // SECTOR_BYTES, -(-stop // SECTOR_BYTES)):
                self.unwritten.pop(sector, None)

    def written(self) -> bytes:
        """Return what a sync would put on disk."""
        if not self.unwritten:
            return bytes(self.current)
        content = bytearray(self.current)
        for sector, old in self.unwritten.items():
            content[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] = old
        return bytes(content[: len(self.current)])

    def fail_sync(self) -> None:
        """Mark all dirty sectors clean without writing them."""
        content = self.written()
        for start in range(0, len(content), SECTOR_BYTES):
            old = self.synced[start : start + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")
            if content[start : start + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0") != old:
                self.unwritten[start // SECTOR_BYTES] = old

    def replace(self, content: bytes) -> None:
        """Replace the content, both in memory and on disk."""
        self.current, self.synced = bytearray(content), content
        self.unwritten = {}


_NameChange = tuple[tuple[Path, _File | None], ...]
"""An atomic change of directory entries. None removes an entry."""


class SimulatedFiles:
    """A disk that initially contains only the directory `root`."""

    def __init__(self, root: Path = Path("/disk")) -> None:
        self.operation_count = 0
        """Operations so far; the next one has this number plus one."""
        self.on_sync: Callable[[], None] = lambda: None
        """Called on every sync, so that the simulation can account for its duration."""
        self.on_fault: Callable[[str], None] = lambda effect: None
        """Called when an injected fault takes effect, with a description of that."""
        self.is_full = False
        """If set, writes and creations fail with ENOSPC."""
        self.available_bytes = 2**40
        """The result of `free_bytes` while the disk is not full."""
        self._root = root
        self._names: dict[Path, _File] = {root: _File(is_directory=True)}
        self._synced_names = dict(self._names)
        self._name_changes: list[_NameChange] = []
        self._handles: dict[int, _File] = {}
        self._next_handle = 1000
        self._first_handle = 1001
        """The first handle of the current process."""
        self._faults: dict[int, BaseException] = {}
        self._sync_fault: OSError | None = None
        self._stopped = False

    # -- Fault injection and inspection

    def fail_at(self, operation: int, error_number: int) -> None:
        """Make the operation with this number fail with an OSError."""
        self._faults[operation] = OSError(error_number, os.strerror(error_number))

    def fail_next_sync(self, error_number: int) -> None:
        """Make the next file or directory sync fail with an OSError."""
        self._sync_fault = OSError(error_number, os.strerror(error_number))

    def crash_at(self, operation: int) -> None:
        """Make the operation with this number raise Crash."""
        self._faults[operation] = Crash(f"at operation {operation}")

    def crash(self, random: Random) -> None:
        """Simulate a power loss: unsynced data is randomly kept, lost or torn."""
        names = dict(self._synced_names)
        probability = random.choice((0.0, 0.5, 1.0))
        for change in self._name_changes:
            if random.random() < probability:
                _change_names(names, change)
        self._names = {path: file for path, file in names.items() if self._reachable(path, names)}
        self._synced_names = dict(self._names)
        self._name_changes = []
        for file in dict.fromkeys(self._names.values()):
            file.replace(_content_after_crash(file, random))
        self.kill()

    def kill(self) -> None:
        """Simulate a killed process: nothing is lost, and nothing is synced."""
        self._handles.clear()
        self._first_handle = self._next_handle + 1
        self._faults.clear()
        self._sync_fault = None
        self._stopped = False

    def take_over(self, other: SimulatedFiles) -> None:
        """Replace the contents with a synced copy of another disk."""
        self._names = {path: _copy(file) for path, file in other._names.items()}
        self._synced_names = dict(self._names)

    def content(self, path: Path) -> bytes:
        """Return what a reader of the file would see."""
        return bytes(self._find(path).current)

    def corrupt(self, path: Path, content: bytes) -> None:
        """Overwrite a file, bypassing the file API."""
        self._find(path).replace(content)

    def lose(self, path: Path) -> None:
        """Delete a file, bypassing the file API."""
        del self._names[path]
        self._synced_names.pop(path, None)

    def used_bytes(self, path: Path) -> int:
        """Return the total size of the files under a directory."""
        prefix = f"{path}/"
        return sum(
            len(file.current) for name, file in self._names.items() if str(name).startswith(prefix)
        )

    @property
    def open_handles(self) -> int:
        return len(self._handles)

    # -- The `Files` interface

    def open(self, path: Path) -> int:
        self._step()
        return self._handle_of(self._find(path))

    def create(self, path: Path) -> int:
        fault = self._next_fault(grows=True)
        file = self._names.get(path)
        if isinstance(fault, OSError):
            raise fault
        if file is None:
            self._require_directory(path.parent)
            file = _File()
            self._change(((path, file),))
        file.current = bytearray()
        file.unwritten = {}
        if fault is not None:
            raise fault
        return self._handle_of(file)

    def close(self, handle: int) -> None:
        """Close a handle. Injects no faults, and ignores the handles of an earlier process."""
        if handle >= self._first_handle:
            self._file(handle)
            del self._handles[handle]

    def read(self, handle: int, offset: int, size_bytes: int) -> bytes:
        self._step()
        return bytes(self._file(handle).current[offset : offset + size_bytes])

    def write(self, handle: int, offset: int, data: bytes) -> None:
        fault = self._next_fault(grows=True)
        file = self._file(handle)
        content = file.current
        if isinstance(fault, OSError):
            data = data[: len(data) // 2]
        file.change(min(len(content), offset), offset + len(data))
        if len(content) < offset:
            content.extend(bytes(offset - len(content)))
        content[offset : offset + len(data)] = data
        if fault is not None:
            raise fault

    def size(self, handle: int) -> int:
        self._step()
        return len(self._file(handle).current)

    def status(self, path: Path) -> FileStatus:
        """Injects no faults: a real one reads only the kernel's cache."""
        file = self._find(path)
        return FileStatus(id(file), len(file.current))

    def truncate(self, handle: int, size_bytes: int) -> None:
        fault = self._next_fault()
        if not isinstance(fault, OSError):
            file = self._file(handle)
            file.change(size_bytes, len(file.current))
            del file.current[size_bytes:]
        if fault is not None:
            raise fault

    def sync_data(self, handle: int) -> None:
        self.sync(handle)

    def sync(self, handle: int) -> None:
        file = self._file(handle)
        try:
            self._begin_sync()
        except OSError:
            file.fail_sync()
            raise
        file.synced = file.written()

    def sync_directory(self, path: Path) -> None:
        self._begin_sync()
        self._require_directory(path)
        remaining: list[_NameChange] = []
        for change in self._name_changes:
            if any(name.parent == path for name, _ in change):
                _change_names(self._synced_names, change)
            else:
                remaining.append(change)
        self._name_changes = remaining

    def rename(self, source: Path, target: Path) -> None:
        fault = self._next_fault()
        if not isinstance(fault, OSError):
            self._change(((target, self._find(source)), (source, None)))
        if fault is not None:
            raise fault

    def unlink(self, path: Path) -> None:
        fault = self._next_fault()
        if not isinstance(fault, OSError):
            self._find(path)
            self._change(((path, None),))
        if fault is not None:
            raise fault

    def make_directory(self, path: Path) -> None:
        fault = self._next_fault(grows=True)
        if not isinstance(fault, OSError):
            for directory in reversed((path, *path.parents[:-1])):
                if directory not in self._names:
                    self._change(((directory, _File(is_directory=True)),))
        if fault is not None:
            raise fault

    def list_directory(self, path: Path) -> list[str]:
        self._step()
        self._require_directory(path)
        return sorted(name.name for name in self._names if name.parent == path and name != path)

    def remove_tree(self, path: Path) -> None:
        fault = self._next_fault()
        if not isinstance(fault, OSError):
            prefix = f"{path}/"
            for name in sorted(self._names, reverse=True):
                if f"{name}/".startswith(prefix):
                    self._change(((name, None),))
        if fault is not None:
            raise fault

    def free_bytes(self, path: Path) -> int:
        self._step()
        self._require_directory(path)
        return 0 if self.is_full else self.available_bytes

    # -- Internals

    def _step(self) -> None:
        fault = self._next_fault()
        if fault is not None:
            raise fault

    def _begin_sync(self) -> None:
        self.on_sync()
        self._step()
        fault, self._sync_fault = self._sync_fault, None
        if fault is not None:
            self.on_fault("sync failed")
            raise fault

    def _next_fault(self, *, grows: bool = False) -> BaseException | None:
        if self._stopped:
            raise Crash("the machine is off")
        self.operation_count += 1
        fault = self._faults.pop(self.operation_count, None) if self._faults else None
        if fault is not None:
            self._stopped = isinstance(fault, Crash)
            self.on_fault(
                "disk operation interrupted" if self._stopped else "disk operation failed"
            )
        elif grows and self.is_full:
            self.on_fault("write failed on a full disk")
            return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return fault

    def _change(self, change: _NameChange) -> None:
        _change_names(self._names, change)
        self._name_changes.append(change)

    def _reachable(self, path: Path, names: dict[Path, _File]) -> bool:
        return path == self._root or (path.parent in names and self._reachable(path.parent, names))

    def _find(self, path: Path) -> _File:
        file = self._names.get(path)
        if file is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        if file.is_directory:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
        return file

    def _require_directory(self, path: Path) -> None:
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))

    def _handle_of(self, file: _File) -> int:
        self._next_handle += 1
        self._handles[self._next_handle] = file
        return self._next_handle

    def _file(self, handle: int) -> _File:
        if handle not in self._handles:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return self._handles[handle]


def _copy(file: _File) -> _File:
    content = bytes(file.current)
    return _File(file.is_directory, bytearray(content), content)


def _change_names(names: dict[Path, _File], change: _NameChange) -> None:
    for path, file in change:
        if file is None:
            names.pop(path, None)
        else:
            names[path] = file


def _content_after_crash(file: _File, random: Random) -> bytes:
    old, new = file.synced, file.written()
    match random.choice(("old", "new", "torn")):
        case "old":
            return old
        case "new":
            return new
    if len(new) < len(old):
        return old if random.random() < 0.5 else old[: len(new)]
    size_bytes = len(new) if random.random() < 0.5 else random.randint(len(old), len(new))
    mixed = bytearray(old.ljust(size_bytes, b"\0"))
    for start in range(0, size_bytes, SECTOR_BYTES):
        if random.random() < 0.5:
            stop = min(start + SECTOR_BYTES, size_bytes)
            mixed[start:stop] = new[start:stop]
    return bytes(mixed)
