"""Makes and opens the database of a store, and refuses one that has lost data."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

from statehouse_server.core import codec, feature_levels
from statehouse_server.core.apply.retention.watermarks import (
    decode_compacted_range,
    is_compacted_range,
)
from statehouse_server.core.codec import (
    GENESIS,
    HASH_BYTES,
    STORE_FORMAT,
    CodecError,
    Head,
    State,
)
from statehouse_server.core.keys import (
    META_CONFIGURATION,
    META_FORMAT,
    META_STATE,
    Table,
    number_of,
)
from statehouse_server.core.limits import DISK_RESERVE_BYTES_MIN
from statehouse_server.storage.database import WRITTEN_BY_READERS, Database
from statehouse_server.storage.files.directory import StoreDirectory, database_in_use
from statehouse_server.storage.files.manifest import manifest_is_whole
from statehouse_server.storage.table_rows import REPLACE_MEMBER, StoreFailedError, StoreOpenError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from statehouse_server.storage.table_rows import Row


EARLIER_FORMAT = 3
"""Of release 0.1.0; migration.py brings it to today's."""


def make_database(directory: StoreDirectory) -> None:
    """Creates the first database; it counts once the directory is marked ready."""
    database = Database(directory.database, create=True)
    puts = [
        (Table.META, META_FORMAT, str(STORE_FORMAT).encode()),
        (Table.META, META_STATE, codec.encode_state(State(0, 0, Head()))),
        (Table.META, META_CONFIGURATION, b""),
    ]
    try:
        database.write(puts, [])
        database.sync()
    finally:
        database.release()
    directory.mark_ready()


def open_database(
    path: Path, least_index: int, reserve_bytes: int = DISK_RESERVE_BYTES_MIN
) -> tuple[Database, State, bytes]:
    """Opens a database and reads its position and configuration. Raises StoreOpenError.

    least_index: the applied index that it must have; with less it has lost data. reserve_bytes:
    as for `Database`.
    """
    check_files(path, least_index)
    database = Database(path, reserve_bytes=reserve_bytes)
    try:
        return database, *_read(database, least_index)
    except StoreOpenError:
        database.release()
        raise


def check_files(path: Path, least_index: int, formats: Sequence[int] = (STORE_FORMAT,)) -> None:
    """Refuses a database whose list of files lacks some that hold data; changes nothing.

    That list may be torn in a crash, or damaged at the end, and RocksDB would delete the files that
    it named there.
    """
    if manifest_is_whole(path):
        return
    database = Database(path, read_only=True)
    try:
        state, _ = _read(database, least_index, formats)
        _check_dense(database, state.head)
    finally:
        database.release()


def read_state(path: Path, formats: Sequence[int] = (STORE_FORMAT,)) -> tuple[State, bytes]:
    """Position and configuration of a database that nobody uses; StoreOpenError."""
    database = Database(path, read_only=True)
    try:
        return _read(database, 0, formats)
    finally:
        database.release()


def _read(
    database: Database, least_index: int, formats: Sequence[int] = (STORE_FORMAT,)
) -> tuple[State, bytes]:
    """Reads position and configuration; StoreOpenError for a foreign or damaged database."""
    try:
        version = database.get(Table.META, META_FORMAT)
        if version not in [str(known).encode() for known in formats]:
            shown = "none" if version is None else repr(version.decode(errors="replace"))
            raise StoreOpenError(
                f"the database in {database.path} has format {shown}, and this program knows "
                f"{STORE_FORMAT} only; run the version that wrote it"
            )
        row = database.get(Table.META, META_STATE)
        configuration = database.get(Table.META, META_CONFIGURATION)
        if row is None or configuration is None:
            raise StoreOpenError(f"the database in {database.path} does not say what it holds")
        state = codec.decode_state(row)
        if state.index < least_index:
            raise StoreOpenError(
                f"the database in {database.path} holds what was applied up to entry "
                f"{state.index}, but {least_index} was durable before: {REPLACE_MEMBER}"
            )
        if state.head.level > feature_levels.FEATURE_LEVEL:
            raise StoreOpenError(f"{database.path}: {feature_levels.outdated(state.head.level)}")
        _check_head(database, state.head)
    except (StoreFailedError, CodecError) as error:
        raise StoreOpenError(f"the database in {database.path} is damaged: {error}") from error
    return state, configuration


def _check_head(database: Database, head: Head) -> None:
    """Checks that the last event is the one that the head names."""
    last: Row | None = database.last(Table.EVENTS, b"\xff" * 8)
    found = GENESIS if last is None else last[1][:HASH_BYTES]
    commit_ts = 0 if last is None else number_of(last[0])
    if commit_ts != head.commit_ts or found != head.chain_hash:
        raise StoreOpenError(
            f"the database in {database.path} ends at commit_ts {commit_ts}, but says it holds "
            f"{head.commit_ts}; {REPLACE_MEMBER}"
        )


def _check_dense(database: Database, head: Head) -> None:
    """Checks that no event is missing; other tables are flushed together with events."""
    expected = 1
    for key, row in database.forward(Table.EVENTS, b"", b""):
        first = (
            decode_compacted_range(key, row).first if is_compacted_range(row) else number_of(key)
        )
        if first != expected:
            break
        expected = number_of(key) + 1
    if expected <= head.commit_ts:
        raise StoreOpenError(
            f"the database in {database.path} has lost the event of commit_ts {expected}; "
            f"{REPLACE_MEMBER}"
        )


def examine(directory: Path, scratch: Path) -> tuple[State, bytes]:
    """Position, head and configuration of a store that no process uses; changes nothing there.

    scratch: an empty directory. It takes the one file that is written even to read a database; the
    others are linked.
    """
    source = database_in_use(directory)
    for file in source.resolve().iterdir():
        if file.name == WRITTEN_BY_READERS:
            shutil.copyfile(file, scratch / file.name)
        else:
            (scratch / file.name).symlink_to(file)
    try:
        return read_state(scratch, (EARLIER_FORMAT, STORE_FORMAT))
    except StoreOpenError as error:
        raise StoreOpenError(str(error).replace(str(scratch), str(source))) from error
