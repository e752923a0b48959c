"""Names the database in use of a store, and the applied index that it must have reached.

Both are in `current.json`, which is replaced atomically. The life of a directory:

    new        current.json names db-1 as not ready; the database is made; then it is ready.
               A database that is not ready was never used and is made again.
    sync       the database is synced, then `durable_index` rises. A database that is later found
               below it has lost durable data and is refused.
    install    the new database is moved in as db-(n+1) and opened; then current.json names it; then
               db-n is removed. Other databases are left over from a crash; the next open removes
               them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import stat
import tempfile
import zlib
from pathlib import Path
from threading import RLock

import msgspec

from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreFailedError, StoreOpenError

_FILE = "current.json"
_FORMAT = 2
_OUTDATED = 1
"""Of release 0.1.0: its database lacks a table (migration.py)."""


class _Current(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    generation: int
    ready: bool
    durable_index: int
    checksum: int
    erased_through: int = 0

    def sum(self) -> int:
        fields = [self.format, self.generation, self.ready, self.durable_index]
        if self.erased_through:
            fields.append(self.erased_through)
        return zlib.crc32(msgspec.json.encode(fields))


class StoreDirectory:
    """The directory of a store; changes are durable when their method returns."""

    def __init__(self, path: Path) -> None:
        """Reads or creates the directory. Raises StoreOpenError."""
        self.path = path
        self._lock = RLock()
        """One change at a time: another thread notes erasures."""
        path.mkdir(parents=True, exist_ok=True)
        if (path / _FILE).exists():
            self._current = _read(path / _FILE)
            # After a failed sync, Linux shows contents that are on no disk: write them again.
            self._write()
        elif any(path.glob("db-*")):
            raise StoreOpenError(
                f"{path} holds a database but {_FILE}, which names it, is missing; put it back, "
                f"or {REPLACE_MEMBER}"
            )
        else:
            sync_directory(path.parent)
            self._current = _Current(_FORMAT, 1, ready=False, durable_index=0, checksum=0)
            self._write()
        self._remove_others()

    @property
    def database(self) -> Path:
        """The database in use."""
        return self.path / f"db-{self._current.generation}"

    @property
    def others(self) -> set[Path]:
        """Databases that were in use before; each goes when no reader needs it."""
        return set(self.path.glob("db-*")) - {self.database}

    @property
    def ready(self) -> bool:
        """Whether the database in use is complete."""
        return self._current.ready

    @property
    def is_outdated(self) -> bool:
        """Whether an earlier release wrote the database in use."""
        return self._current.format == _OUTDATED and self.ready

    def mark_migrated(self) -> None:
        """Notes that the database in use has today's format."""
        self._write(format=_FORMAT)

    @property
    def durable_index(self) -> int:
        """The applied index that the database in use has at least."""
        return self._current.durable_index

    def mark_ready(self) -> None:
        """Notes that the new database is complete and synced."""
        self._write(format=_FORMAT, ready=True)

    def mark_durable(self, index: int) -> None:
        """Notes that the database is synced up to this applied index."""
        if index > self._current.durable_index:
            self._write(durable_index=index)

    @property
    def erased_through(self) -> int:
        """The last erasure, by its commit_ts, whose values are in no file of this node."""
        return self._current.erased_through

    def mark_erased(self, commit_ts: int, database: Path) -> bool:
        """Notes that the values of erasures up to this one are in no file, if this one is in use.

        Any thread may call it.
        """
        with self._lock:
            if database != self.database:
                return False
            self._write(erased_through=commit_ts)
            return True

    def move_in(self, source: Path) -> Path:
        """Moves a directory in as the next database, which is not in use yet."""
        target = self.path / f"db-{self._current.generation + 1}"
        try:
            os.rename(source, target)
            sync_directory(self.path)
            sync_directory(source.parent)
        except OSError as error:
            raise StoreFailedError(f"cannot move {source} to {target}: {error}") from error
        return target

    def switch(self, durable_index: int) -> None:
        """Makes the database moved in last the one in use."""
        # Copied files may hold what was erased in the database they come from.
        generation = self._current.generation + 1
        self._write(generation=generation, durable_index=durable_index, erased_through=0)

    def _write(self, **changes: int) -> None:
        with self._lock:
            self._replace(msgspec.structs.replace(self._current, **changes))

    def _replace(self, current: _Current) -> None:
        current = msgspec.structs.replace(current, checksum=current.sum())
        file = self.path / _FILE
        aside = file.with_suffix(".new")
        try:
            with aside.open("wb") as out:
                out.write(msgspec.json.encode(current))
                out.flush()
                os.fsync(out.fileno())
            os.replace(aside, file)
            sync_directory(self.path)
        except OSError as error:
            raise StoreFailedError(f"cannot write {file}: {error}; this node stops") from error
        self._current = current

    def _remove_others(self) -> None:
        for found in self.path.glob("db-*"):
            if found != self.database or not self.ready:
                shutil.rmtree(found)


def database_in_use(path: Path) -> Path:
    """The database of the store in `path`; nothing there is changed. Raises StoreOpenError."""
    return path / f"db-{_read(path / _FILE).generation}"


def _read(file: Path) -> _Current:
    try:
        current = msgspec.json.decode(file.read_bytes(), type=_Current)
    except (OSError, msgspec.MsgspecError, UnicodeError) as error:
        raise StoreOpenError(f"{file} cannot be read: {error}; {REPLACE_MEMBER}") from error
    if current.checksum != current.sum():
        raise StoreOpenError(f"{file} is damaged: its checksum is wrong; {REPLACE_MEMBER}")
    if current.format not in (_OUTDATED, _FORMAT):
        raise StoreOpenError(
            f"{file} has format {current.format}, and this program knows {_FORMAT} only; "
            "run the version that wrote it"
        )
    return current


def sync_directory(directory: Path) -> None:
    """Syncs the names in a directory."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_tree(directory: Path) -> None:
    """Syncs all files below a directory, and their names."""
    for folder, _, files in os.walk(directory, topdown=False):
        for name in files:
            descriptor = os.open(Path(folder) / name, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        sync_directory(Path(folder))
    sync_directory(directory.parent)


_PREFIX = "statehouse-memory-"
_LOCK = "LOCK"


class TemporaryDirectory:
    """A private directory at `path`, until `remove` is called or the process ends."""

    def __init__(self) -> None:
        _sweep()
        while True:
            self.path = Path(tempfile.mkdtemp(prefix=_PREFIX))
            try:
                self._descriptor = os.open(self.path / _LOCK, os.O_CREAT | os.O_RDWR, 0o600)
            except FileNotFoundError:
                continue  # another process removed it as a leftover
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
            if (self.path / _LOCK).exists():
                return
            os.close(self._descriptor)

    def remove(self) -> None:
        """Removes the directory with its contents."""
        _remove(self.path)
        os.close(self._descriptor)


def _sweep() -> None:
    """Removes what killed processes of this user left behind."""
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        # Another process may remove it meanwhile.
        with contextlib.suppress(OSError):
            # Never follow a link: anybody can place one here that leads to a running database.
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid():
                _remove_if_left(path)


def _remove_if_left(directory: Path) -> None:
    try:
        descriptor = os.open(directory / _LOCK, os.O_RDWR | os.O_NOFOLLOW)
    except FileNotFoundError:
        directory.rmdir()
        return
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _remove(directory)
    finally:
        os.close(descriptor)


def _remove(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.name != _LOCK:
            path.unlink()
    (directory / _LOCK).unlink()
    directory.rmdir()
