"""Finds writes that are missing from the middle of a closed database's write-ahead log.

RocksDB stops at a damaged record. But if one of the log's files is deleted, emptied, or ends early
between two records, it goes on with the next, and the state then lacks the writes in between.

So each write also stores how many rows META has received so far. From the flushed state to the end
of the log, that count must have grown by no more than the number of rows that the log has for META.
No other table needs a check, because none is flushed after META.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from statehouse_platform.files import sync_directory

from statehouse_server.core.keys import Table
from statehouse_server.storage.database import WAL_FILES, Database
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

_TRIAL_DIRECTORY: Final = "trial"


def has_gap(path: Path, wal_directory: Path | None = None) -> bool:
    """Whether opening this database would skip writes. Raises StoreOpenError."""
    if not _logs_in(wal_directory or path):
        return False
    count, replayed = _counts(path, wal_directory)
    # Any directory without logs gives the flushed state.
    flushed_count, _ = _counts(path, path.parent)
    # The log of a release before 0.17.0 has rows that were not counted.
    return count - flushed_count > replayed


def cut_at_gap(path: Path, check: Callable[[Database], object]) -> list[Path]:
    """Deletes the log files from which a gap is replayed, and returns them. Raises StoreOpenError.

    What remains is an earlier state, as after a power failure. `check` gets that state first. If
    it raises, nothing is deleted.
    """
    if not has_gap(path):
        return []
    logs, dropped = _logs_in(path), []
    try:
        with _copies(logs, path / _TRIAL_DIRECTORY) as trial:
            while has_gap(path, trial):
                dropped.append(logs.pop())
                (trial / dropped[-1].name).unlink()
            database = Database(path, read_only=True, wal_directory=trial)
            try:
                check(database)
            finally:
                database.release()
        for log in dropped:
            log.unlink()
        sync_directory(path)
    except OSError as error:
        raise StoreOpenError(
            f"the write-ahead log in {path} has a gap, and cannot be cut there: {error}"
        ) from error
    return dropped


def _logs_in(directory: Path) -> list[Path]:
    """The files of the log that are not empty, oldest first."""
    logs = [log for log in directory.glob(WAL_FILES) if log.stem.isdecimal() and log.stat().st_size]
    return sorted(logs, key=lambda log: int(log.stem))


def _counts(path: Path, wal_directory: Path | None) -> tuple[int, int]:
    """The number of rows that META has ever received, and how many of them were replayed."""
    database = Database(path, read_only=True, tables=[Table.META], wal_directory=wal_directory)
    try:
        return database.meta_write_count(), database.rows_in_memory(Table.META)
    except StoreFailedError as error:
        raise StoreOpenError(f"the database in {path} is corrupt: {error}") from error
    finally:
        database.release()


@contextmanager
def _copies(files: list[Path], directory: Path) -> Iterator[Path]:
    shutil.rmtree(directory, ignore_errors=True)  # A crash may have left it.
    directory.mkdir()
    try:
        for file in files:
            shutil.copyfile(file, directory / file.name)
        yield directory
    finally:
        shutil.rmtree(directory)
