"""Tracks a store's current database and the applied index that it must have reached.

Both are in `current.json`, which is replaced atomically.

create     current.json names db-1 as not ready, the database is created, then it is marked
           ready. A database that is not ready was never used and is created again.
sync       the database is synced, then `durable_index` is raised. A database later found
           below that index has lost durable data and is rejected.
install    the new database is moved in as db-(n+1) and opened, current.json names it, and
           db-n is removed. The next open removes any database left over from a crash.
"""

import contextlib
import os
import shutil
import stat
import tempfile
import zlib
from pathlib import Path
from threading import RLock

import msgspec
from statehouse_cluster.disk.files import RealFiles, is_missing
from statehouse_platform.files import lock, sync, sync_directory

from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreFailedError, StoreOpenError

_CURRENT_FILE = "current.json"
_FORMAT = 2


class _Current(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    generation: int
    ready: bool
    durable_index: int
    checksum: int
    erased_through: int

    def computed_checksum(self) -> int:
        fields = [self.format, self.generation, self.ready, self.durable_index]
        return zlib.crc32(msgspec.json.encode([*fields, self.erased_through]))


class StoreDirectory:
    """The directory of a store; changes are durable when their method returns."""

    def __init__(self, path: Path) -> None:
        """Reads or creates the directory. Raises StoreOpenError."""
        self.path = path
        self._lock = RLock()
        """Serializes changes; erasures are recorded from another thread."""
        path.mkdir(parents=True, exist_ok=True)
        if (path / _CURRENT_FILE).exists():
            self._current = _read(path / _CURRENT_FILE)
            # After a failed fsync, Linux may serve contents that are not on disk: rewrite them.
            self._write()
        elif any(path.glob("db-*")):
            raise StoreOpenError(
                f"{path} contains a database, but {_CURRENT_FILE} is missing; put it back, or "
                f"{REPLACE_MEMBER}"
            )
        else:
            sync_directory(path.parent)
            self._current = _Current(
                _FORMAT, 1, ready=False, durable_index=0, checksum=0, erased_through=0
            )
            self._write()
        self._remove_previous()

    @property
    def database(self) -> Path:
        """The database in use."""
        return self.path / f"db-{self._current.generation}"

    @property
    def text_database(self) -> Path:
        """The text that was extracted from the database in use.

        The name must begin with `db-`. Earlier releases would not erase from it, but they take it
        for a previous database, and so remove it when they start.
        """
        return self.path / f"db-{self._current.generation}-text"

    @property
    def previous_databases(self) -> set[Path]:
        """Previous databases; each is removed when its last reader closes."""
        return set(self.path.glob("db-*")) - {self.database, self.text_database}

    @property
    def ready(self) -> bool:
        """Whether the database in use is complete."""
        return self._current.ready

    @property
    def durable_index(self) -> int:
        """The lowest applied index that the database in use may have."""
        return self._current.durable_index

    def lost_files(self) -> list[Path]:
        """`current.json`, if it has been deleted."""
        file = self.path / _CURRENT_FILE
        return [file] if is_missing(RealFiles(), file) else []

    def mark_saved(self, index: int) -> None:
        """Like `mark_durable`, but writes the record even if it has not changed."""
        self._write(durable_index=index)

    def mark_ready(self) -> None:
        """Records that the new database is complete and synced."""
        self._write(ready=True)

    def mark_durable(self, index: int) -> None:
        """Records that the database is synced up to this applied index."""
        if index > self._current.durable_index:
            self._write(durable_index=index)

    @property
    def erased_through(self) -> int:
        """The commit_ts of the last erasure whose values are gone from this node's files."""
        return self._current.erased_through

    def mark_erased(self, commit_ts: int, database: Path) -> bool:
        """Sets `erased_through` if `database` is still in use. Thread-safe."""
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
        # The copied files may still contain values that were erased on their source node.
        generation = self._current.generation + 1
        self._write(generation=generation, durable_index=durable_index, erased_through=0)

    def _write(self, **changes: int) -> None:
        with self._lock:
            self._replace(msgspec.structs.replace(self._current, **changes))

    def _replace(self, current: _Current) -> None:
        current = msgspec.structs.replace(current, checksum=current.computed_checksum())
        file = self.path / _CURRENT_FILE
        temporary = file.with_suffix(".new")
        try:
            with temporary.open("wb") as out:
                out.write(msgspec.json.encode(current))
                out.flush()
                sync(out.fileno())
            os.replace(temporary, file)
            sync_directory(self.path)
        except OSError as error:
            raise StoreFailedError(f"cannot write {file}: {error}; this node stops") from error
        self._current = current

    def _remove_previous(self) -> None:
        for database in self.path.glob("db-*"):
            if database not in (self.database, self.text_database) or not self.ready:
                shutil.rmtree(database)


def database_in_use(path: Path) -> Path:
    """Returns the current database of the store in `path`. Read-only; raises StoreOpenError."""
    return path / f"db-{_read(path / _CURRENT_FILE).generation}"


def _read(file: Path) -> _Current:
    try:
        current = msgspec.json.decode(file.read_bytes(), type=_Current)
    except (OSError, msgspec.MsgspecError, UnicodeError) as error:
        raise StoreOpenError(f"{file} cannot be read: {error}; {REPLACE_MEMBER}") from error
    if current.checksum != current.computed_checksum():
        raise StoreOpenError(f"{file} is corrupt: checksum mismatch; {REPLACE_MEMBER}")
    if current.format != _FORMAT:
        raise StoreOpenError(
            f"{file} has format {current.format}, and this release supports only {_FORMAT}; "
            "run the version that wrote it"
        )
    return current


def sync_tree(directory: Path) -> None:
    """Syncs all files and directories below a directory, and its entry in its parent."""
    for parent, _, files in os.walk(directory, topdown=False):
        for name in files:
            descriptor = os.open(Path(parent) / name, os.O_RDONLY)
            try:
                sync(descriptor)
            finally:
                os.close(descriptor)
        sync_directory(Path(parent))
    sync_directory(directory.parent)


_PREFIX = "statehouse-memory-"
_LOCK_FILE = "LOCK"


class TemporaryDirectory:
    """A private temporary directory. Creating one removes those that killed processes left."""

    def __init__(self) -> None:
        _remove_abandoned()
        while True:
            self.path = Path(tempfile.mkdtemp(prefix=_PREFIX))
            try:
                self._descriptor = os.open(self.path / _LOCK_FILE, os.O_CREAT | os.O_RDWR, 0o600)
            except FileNotFoundError:
                continue  # another process removed it as a leftover
            lock(self._descriptor, wait=True)
            if (self.path / _LOCK_FILE).exists():
                return
            os.close(self._descriptor)

    def remove(self) -> None:
        """Removes the directory with its contents."""
        _remove(self.path)
        os.close(self._descriptor)


def _remove_abandoned() -> None:
    """Removes what killed processes of this user left behind."""
    for path in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        # Another process may remove it meanwhile.
        with contextlib.suppress(OSError):
            # Never follow a symlink: any user could point one at a running database.
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid():
                _remove_if_abandoned(path)


def _remove_if_abandoned(directory: Path) -> None:
    try:
        descriptor = os.open(directory / _LOCK_FILE, os.O_RDWR | os.O_NOFOLLOW)
    except FileNotFoundError:
        directory.rmdir()
        return
    try:
        lock(descriptor)
        _remove(directory)
    finally:
        os.close(descriptor)


def _remove(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        elif path.name != _LOCK_FILE:
            path.unlink()
    (directory / _LOCK_FILE).unlink()
    directory.rmdir()
