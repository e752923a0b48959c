"""Checks that RocksDB's MANIFEST, the list of its files, is complete.

The MANIFEST is a log of edits. RocksDB mistakes some corruption, such as a wrong length, for a tail
torn by a crash, and deletes the files named after that offset. With a wrong record type some
versions hang. So every record is checked here first. An unreadable record followed by a readable
one is corruption. Otherwise it may be a torn write, and the caller checks whether data is missing.
"""

from pathlib import Path

from statehouse_platform.rocksdb_files import (
    MANIFEST_POINTER,
    RECORD_HEADER,
    RECORD_TYPES,
    has_record_after,
    valid_manifest_bytes,
)

from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreOpenError


def manifest_is_complete(database: Path) -> bool:
    """Returns False if the last record is torn. Raises StoreOpenError on corruption."""
    file = _manifest(database)
    try:
        content = file.read_bytes()
    except OSError as error:
        raise _corrupt(file, f"it cannot be read: {error}") from error
    offset = valid_manifest_bytes(content)
    if offset >= len(content) and content:
        return True
    if (
        len(content) - offset >= RECORD_HEADER.size
        and content[offset + RECORD_HEADER.size - 1] > RECORD_TYPES[-1]
    ):
        raise _corrupt(file, f"the record at byte {offset} has an unknown type")
    if has_record_after(content, offset):
        raise _corrupt(file, f"the record at byte {offset} is invalid")
    return False


def _manifest(database: Path) -> Path:
    pointer = database / "CURRENT"
    try:
        name = pointer.read_bytes()
    except OSError as error:
        raise _corrupt(pointer, f"it cannot be read: {error}") from error
    if not MANIFEST_POINTER.fullmatch(name):
        raise _corrupt(pointer, "it names no manifest")
    return database / name.decode().strip()


def _corrupt(file: Path, detail: str) -> StoreOpenError:
    return StoreOpenError(f"{file} is corrupt: {detail}; {REPLACE_MEMBER}")
