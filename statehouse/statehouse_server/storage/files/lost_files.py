"""Notices that files of an open database were deleted, and puts back those that are still open.

RocksDB deletes files too, at any time. But it first stops needing them: a table leaves the live
set, CURRENT names a new MANIFEST, or all rows of a write-ahead log are in tables. So a file counts
as lost only if it is needed both before and after it was found missing.
"""

import fnmatch
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from statehouse_cluster.disk.files import TEMP_SUFFIX, RealFiles, write_durably
from statehouse_platform.files import deleted_open_files, sync, sync_directory

from statehouse_server.storage.database import WAL_FILES, Database

_POINTER_FILE: Final = "CURRENT"
_MANIFEST_FILES: Final = "MANIFEST-*[0-9]"


class LostFiles:
    """Finds the files that a database needs in order to open again, but no longer has."""

    def __init__(self) -> None:
        self._complete: tuple[Path, set[str]] | None = None
        """The last directory and names that lacked nothing."""

    def of(self, database: Database) -> list[Path]:
        """Returns the lost files. A failure to look, as for lack of descriptors, finds none."""
        try:
            names = _names_in(database.path)
            # Listing a large database's tables is slow, and they change only with the names.
            if self._complete == (database.path, names):
                return []
            lost_wal = _lost_wal(database.path, names) or self._lost_part_of_wal(database, names)
            lost = [*lost_wal, *_lost_contents(database, names)]
        except (FileNotFoundError, NotADirectoryError):
            return [database.path]
        except OSError:
            return []
        if not lost:
            self._complete = database.path, names
        return lost

    def _lost_part_of_wal(self, database: Database, names: set[str]) -> list[Path]:
        """The log may be several files, and RocksDB would open without one, and lack its rows."""
        if self._complete is None:
            return []
        path, earlier_names = self._complete
        if path != database.path:
            return []
        unlisted = [path / name for name in fnmatch.filter(earlier_names - names, WAL_FILES)]
        return sorted(file for file in unlisted if not file.exists() and database.needs_wal(file))


def put_back(database: Database) -> list[Path]:
    """Copies deleted tables and the MANIFEST from their descriptors; returns what is still lost.

    The database must not be written afterwards. Raises OSError.
    """
    path = database.path
    if not _lost_contents(database, _names_in(path)):
        return []
    # A compaction would delete tables that the copy of the MANIFEST lists.
    database.stop_background_work()
    tables = database.live_files()
    for name, source in deleted_open_files(path).items():
        if path / name in tables or fnmatch.fnmatch(name, _MANIFEST_FILES):
            _copy_durably(source, path / name)
    manifests = fnmatch.filter(_names_in(path), _MANIFEST_FILES)
    if len(manifests) == 1 and not (path / _POINTER_FILE).exists():
        write_durably(RealFiles(), path / _POINTER_FILE, f"{manifests[0]}\n".encode())
    return _lost_contents(database, _names_in(path))


def _names_in(path: Path) -> set[str]:
    return set(os.listdir(path))


def _lost_wal(path: Path, names: set[str]) -> list[Path]:
    # A listing is not atomic, so it may miss both an old log and its successor.
    if fnmatch.filter(names, WAL_FILES) or fnmatch.filter(_names_in(path), WAL_FILES):
        return []
    return [path / "*.log"]


def _lost_contents(database: Database, names: set[str]) -> list[Path]:
    unlisted = {file for file in _contents(database) if file.name not in names}
    missing = {file for file in unlisted if not file.exists()}
    return sorted(missing & _contents(database)) if missing else []


def _contents(database: Database) -> set[Path]:
    """The tables, the MANIFEST that lists them, and the file that names the MANIFEST."""
    pointer = database.path / _POINTER_FILE
    files = {pointer, *database.live_files()}
    with suppress(FileNotFoundError):
        files.add(database.path / pointer.read_text(errors="replace").strip())
    return files


def _copy_durably(source: Path, target: Path) -> None:
    temporary = target.with_name(target.name + TEMP_SUFFIX)
    with source.open("rb") as content, temporary.open("wb") as out:
        shutil.copyfileobj(content, out)
        out.flush()
        sync(out.fileno())
    temporary.replace(target)
    sync_directory(target.parent)
