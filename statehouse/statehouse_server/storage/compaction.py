"""Removes overwritten and deleted rows from the table files, range by range, and verifies it.

RocksDB is an LSM tree: an overwritten value stays in its file until a compaction merges that file
with the one that holds the newer row. Flushes and compactions keep only the newest row of a key,
since the store takes no RocksDB snapshots. So a key range that only one file overlaps holds no old
values, and is skipped; this is also how an interrupted run resumes cheaply.

A compaction needs space for its output before its input is deleted. Each piece is therefore the
range of one file of the deepest level, and starts only if the disk can hold its largest step;
options.py bounds these steps. Running out of space would make the database read-only.

rocksdict's `compact_range` raises nothing when it fails. A piece counts as done only if RocksDB
counted no error meanwhile, and no file known to hold one of its keys is still in use.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from statehouse_server.core.keys import Table
from statehouse_server.storage.database import Database, TableFile

_MIB: Final = 1024 * 1024
_HEADROOM_BYTES: Final = 8 * _MIB
"""Left free for the logs, which grow meanwhile."""
_SMALL_FILE_FRACTION: Final = 4
"""A file is small if it is under a quarter of the target file size."""
_SMALL_FILES_MIN: Final = 32
"""Fewer adjacent small files are not worth merging."""


class CompactionError(Exception):
    """Old values may still be in the table files. Nothing is lost, and a retry is safe."""


class NotEnoughSpaceError(CompactionError):
    """The next step was not started, because it might fill the disk."""


class KeyRange(NamedTuple):
    """The keys from `first` to `last`, both included."""

    first: bytes
    last: bytes

    @classmethod
    def of_prefix(cls, prefix: bytes) -> KeyRange:
        """The keys that start with `prefix`, and the first one after them."""
        stem = prefix.rstrip(b"\xff")
        return cls(prefix, stem[:-1] + bytes([stem[-1] + 1]))

    @classmethod
    def covering(cls, files: Sequence[TableFile]) -> KeyRange:
        return cls(min(file.first for file in files), max(file.last for file in files))


def require_space(database: Database, size_bytes: int) -> None:
    """Raises NotEnoughSpaceError unless this much can be written to the disk of the database."""
    needed_bytes, free_bytes = size_bytes + _HEADROOM_BYTES, shutil.disk_usage(database.path).free
    if free_bytes < needed_bytes:
        raise NotEnoughSpaceError(
            f"the next step needs up to {-(-needed_bytes // _MIB)} MiB on the disk of "
            f"{database.path}, and {free_bytes // _MIB} MiB are free; free space there"
        )


def flush(database: Database) -> None:
    """Moves all rows from memory to table files, which `compact` needs. Raises CompactionError."""
    require_space(database, sum(database.wal_files().values()))
    database.flush()


def compact(
    database: Database,
    table: Table,
    ranges: Iterable[KeyRange] | None = None,
    advance: Callable[[int], None] = lambda _size_bytes: None,
) -> None:
    """Removes the old values in these ranges, by default in the whole table; blocks until then.

    The replaced files stay on the disk while readers use them: see `Database.obsolete_files`.
    After each piece, `advance` gets the size of the original files that end in it.

    Raises:
        CompactionError: A piece did not fit on the disk, or failed.
    """
    original_files = files = database.table_files(table)
    if not files:
        return
    for remaining in [KeyRange.covering(files)] if ranges is None else ranges:
        while overlapping := _overlapping(files, remaining):
            # Ends with a stored key: RocksDB does nothing for a range that holds none.
            end = min(overlapping, key=lambda file: (-file.level, file.last)).last
            if len(_overlapping(overlapping, KeyRange(remaining.first, end))) > 1:
                _compact_piece(database, table, KeyRange(remaining.first, end))
                files = database.table_files(table)
            advance(_size([file for file in original_files if remaining.first <= file.last <= end]))
            if end >= remaining.last:
                break
            remaining = KeyRange(end + b"\x00", remaining.last)


def drop_deletes(database: Database, table: Table) -> None:
    """Rewrites the newly flushed files that `compact` skips. Blocking. Raises CompactionError.

    A row that is written and deleted between two flushes leaves a delete that overlaps nothing.
    """
    for file in database.table_files(table):
        if file.level == 0 and file in database.table_files(table):
            _compact_piece(database, table, KeyRange(file.first, file.last))


def merge_small_files(database: Database, table: Table) -> None:
    """Merges long runs of adjacent small files. Blocking. Raises CompactionError.

    Each flush writes one file per table. If the keys only increase, as those of events do, no two
    files overlap, so RocksDB moves them down the levels without ever merging them.
    """
    file_bytes = database.sizes.file_bytes
    for run in _runs_of_small_files(database.table_files(table), file_bytes):
        # Each piece blocks automatic compactions, so limit it to about one full file.
        piece_files = len(run) * file_bytes // _size(run)
        for start in range(0, len(run) - 1, piece_files):
            _compact_piece(database, table, KeyRange.covering(run[start : start + piece_files]))


def _runs_of_small_files(files: Sequence[TableFile], file_bytes: int) -> Iterator[list[TableFile]]:
    def level_and_smallness(file: TableFile) -> tuple[int, bool]:
        return file.level, file.size_bytes < file_bytes // _SMALL_FILE_FRACTION

    ordered = sorted(files, key=lambda file: (file.level, file.first))
    for (level, is_small), adjacent in groupby(ordered, level_and_smallness):
        run = list(adjacent)
        if level and is_small and len(run) >= _SMALL_FILES_MIN:
            yield run


def _compact_piece(database: Database, table: Table, piece: KeyRange) -> None:
    database.purge_obsolete_files()
    error_count, files = database.background_error_count(), database.table_files(table)
    require_space(database, _largest_step_bytes(database, table, files, piece))
    inputs = {file.number for file in files if _has_boundary_in(file, piece)}
    database.compact_range(table, piece.first, piece.last)
    survivors = inputs.intersection(file.number for file in database.table_files(table))
    if survivors or database.background_error_count() != error_count:
        raise CompactionError(
            f"a compaction of table {table.name} failed; {database.path / 'LOG'} has the cause"
        )


def _largest_step_bytes(
    database: Database, table: Table, files: Sequence[TableFile], piece: KeyRange
) -> int:
    """An upper estimate of the input of any one compaction that moves the piece down a level."""
    if table is Table.TIMES:
        return _size(files)  # Universal compaction merges all files at once.

    def with_overlap(inputs: Sequence[TableFile], output_level: int) -> int:
        below = [file for file in files if file.level == output_level]
        return _size(inputs) + _size(_overlapping(below, KeyRange.covering(inputs)))

    sizes = database.sizes
    deeper_files = [file for file in _overlapping(files, piece) if file.level]
    # RocksDB adds files to a compaction until it exceeds the limit. The last one may be a file of
    # an earlier step, cut to that limit, or an existing file with any overlap.
    new_file_bytes = sizes.compaction_bytes + 2 * sizes.file_bytes
    last_bytes = max(
        [new_file_bytes, *(with_overlap([file], file.level + 1) for file in deeper_files)]
    )
    step_bytes = sizes.compaction_bytes + last_bytes
    if level_zero := _level_zero_inputs(files, piece):
        step_bytes = max(step_bytes, with_overlap(level_zero, database.base_level(table)))
    return min(step_bytes, _size(files))


def _level_zero_inputs(files: Sequence[TableFile], piece: KeyRange) -> list[TableFile]:
    """Files of level 0 that overlap each other are always compacted together."""
    level_zero = [file for file in files if not file.level]
    inputs = _overlapping(level_zero, piece)
    while inputs and (expanded := _overlapping(level_zero, KeyRange.covering(inputs))) != inputs:
        inputs = expanded
    return inputs


def _overlapping(files: Sequence[TableFile], keys: KeyRange) -> list[TableFile]:
    return [file for file in files if file.first <= keys.last and file.last >= keys.first]


def _has_boundary_in(file: TableFile, keys: KeyRange) -> bool:
    return keys.first <= file.first <= keys.last or keys.first <= file.last <= keys.last


def _size(files: Sequence[TableFile]) -> int:
    return sum(file.size_bytes for file in files)
