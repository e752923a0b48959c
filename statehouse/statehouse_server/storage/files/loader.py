"""Creates and opens the database of a store, and rejects one that has lost data."""

import shutil
from pathlib import Path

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
from statehouse_server.logs import Log
from statehouse_server.storage.database import WRITTEN_BY_READERS, Database
from statehouse_server.storage.files.directory import StoreDirectory, database_in_use
from statehouse_server.storage.gaps import cut_at_gap
from statehouse_server.storage.manifest import manifest_is_complete
from statehouse_server.storage.table_rows import (
    REPLACE_MEMBER,
    Row,
    StoreFailedError,
    StoreOpenError,
)

_log = Log("storage")


def make_database(directory: StoreDirectory, reserve_bytes: int) -> tuple[Database, State, bytes]:
    """Creates the first database, and marks it ready. The result is that of `open_database`."""
    database = Database(directory.database, create=True, reserve_bytes=reserve_bytes)
    puts = [
        (Table.META, META_FORMAT, str(STORE_FORMAT).encode()),
        (Table.META, META_STATE, codec.encode_state(State(0, 0, Head()))),
        (Table.META, META_CONFIGURATION, b""),
    ]
    try:
        database.write(puts, [])
        # The state without the write-ahead log must have these rows too: see `examine`.
        database.flush()
        directory.mark_ready()
        return database, *_read(database, 0)
    except BaseException:
        database.release()
        raise


def open_database(
    path: Path,
    min_index: int,
    reserve_bytes: int = DISK_RESERVE_BYTES_MIN,
    *,
    pause_compactions: bool = False,
) -> tuple[Database, State, bytes]:
    """Opens a database and reads its state and configuration. Raises StoreOpenError.

    A database whose applied index is below `min_index` has lost data. See `Database` for
    the other arguments.
    """
    check_files(path, min_index)
    if dropped := cut_at_gap(path, lambda earlier: _read(earlier, min_index)):
        _log.warning(
            "The database's log has a gap; the writes after it are applied again from the Raft log",
            dropped=", ".join(map(str, dropped)),
        )
    database = Database(path, reserve_bytes=reserve_bytes, pause_compactions=pause_compactions)
    try:
        return database, *_read(database, min_index)
    except StoreOpenError:
        database.release()
        raise


def check_files(path: Path, min_index: int) -> None:
    """Rejects a database whose MANIFEST has lost files that contain data. Read-only.

    If the end of the MANIFEST is torn or corrupt, opening for writing would make RocksDB delete the
    files named there.
    """
    if manifest_is_complete(path):
        return
    database = Database(path, read_only=True)
    try:
        state, _ = _read(database, min_index)
        _check_no_gaps(database, state.head)
    finally:
        database.release()


def read_state(path: Path) -> tuple[State, bytes]:
    """Reads the state and configuration of a closed database. Raises StoreOpenError."""
    database = Database(path, read_only=True)
    try:
        return _read(database, 0)
    finally:
        database.release()


def _read(database: Database, min_index: int) -> tuple[State, bytes]:
    """Reads the state and configuration; StoreOpenError if unsupported or corrupt."""
    try:
        version = database.get(Table.META, META_FORMAT)
        if version is not None and version != str(STORE_FORMAT).encode():
            raise StoreOpenError(
                f"the database in {database.path} has format {version.decode(errors='replace')!r}, "
                f"and this release supports only {STORE_FORMAT}; run the version that wrote it"
            )
        row = database.get(Table.META, META_STATE)
        configuration = database.get(Table.META, META_CONFIGURATION)
        if version is None or row is None or configuration is None:
            raise StoreOpenError(
                f"the database in {database.path} has lost its metadata; {REPLACE_MEMBER}"
            )
        state = codec.decode_state(row)
        if state.index < min_index:
            raise StoreOpenError(
                f"the database in {database.path} is at log index {state.index}, but index "
                f"{min_index} was durable before: {REPLACE_MEMBER}"
            )
        if state.head.level > feature_levels.FEATURE_LEVEL:
            raise StoreOpenError(f"{database.path}: {feature_levels.outdated(state.head.level)}")
        _check_head(database, state.head)
    except (StoreFailedError, CodecError) as error:
        raise StoreOpenError(f"the database in {database.path} is corrupt: {error}") from error
    return state, configuration


def _check_head(database: Database, head: Head) -> None:
    """Checks that the last event matches the head."""
    last: Row | None = database.last(Table.EVENTS, b"\xff" * 8)
    chain_hash = GENESIS if last is None else last[1][:HASH_BYTES]
    commit_ts = 0 if last is None else number_of(last[0])
    if commit_ts != head.commit_ts or chain_hash != head.chain_hash:
        raise StoreOpenError(
            f"the database in {database.path} ends at commit_ts {commit_ts}, but its head is at "
            f"{head.commit_ts}; {REPLACE_MEMBER}"
        )


def _check_no_gaps(database: Database, head: Head) -> None:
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


def examine(directory: Path, scratch: Path, *, with_wal: bool = True) -> tuple[State, bytes]:
    """Reads the state and configuration of a stopped node's store without modifying it.

    `scratch` is an empty directory. It gets a copy of the one file that is written even by a
    read-only open, and symlinks to the others. Without the write-ahead log, the result is the state
    that was last flushed.
    """
    source = database_in_use(directory)
    for file in source.resolve().iterdir():
        if file.name == WRITTEN_BY_READERS:
            shutil.copyfile(file, scratch / file.name)
        elif with_wal or file.suffix != ".log":
            (scratch / file.name).symlink_to(file)
    try:
        cut_at_gap(scratch, lambda _earlier: None)
        return read_state(scratch)
    except StoreOpenError as error:
        raise StoreOpenError(str(error).replace(str(scratch), str(source))) from error
