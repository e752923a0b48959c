"""The MANIFEST is checked before RocksDB reads it: complete, torn at its end, or corrupt."""

import shutil
from contextlib import closing
from random import Random

import pytest
from statehouse_platform import rocksdb_files
from statehouse_server.core.keys import Table
from statehouse_server.storage.database import Database
from statehouse_server.storage.manifest import manifest_is_complete
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError

from tests.oracle.writing import START_US, write
from tests.unit.storage.entry_log import Log


@pytest.fixture
def file(tmp_path):
    """The manifest of a database after many flushes."""
    database = Database(tmp_path / "db", create=True)
    for number in range(30):
        database.write([(Table.EVENTS, b"%d" % number, b"x")], [])
        database._tables[Table.EVENTS].flush()
    database.release()
    (manifest_path,) = (tmp_path / "db").glob("MANIFEST-*")
    return manifest_path


def flush(database):
    # No handle may be left behind: it would keep the database open.
    for table in database._tables:
        table.flush()


def records(content):
    """The offset of each record in a manifest."""
    return [offset for offset in range(len(content)) if rocksdb_files.is_record(content, offset)]


def test_intact_manifest_is_complete(file):
    assert manifest_is_complete(file.parent)


def test_records_span_blocks(file):
    content = file.read_bytes()
    first_bytes = records(content)[1]
    filler = content[:first_bytes]
    blocks = bytearray()
    while len(blocks) < 3 * 32 * 1024:
        remaining = 32 * 1024 - len(blocks) % (32 * 1024)
        blocks += (
            bytes(remaining)
            if remaining < 7
            else filler
            if remaining >= len(filler)
            else part(remaining)
        )
    file.write_bytes(blocks)
    assert manifest_is_complete(file.parent)
    blocks[40_000] ^= 1
    file.write_bytes(blocks)
    with pytest.raises(StoreOpenError, match="is corrupt: the record at byte"):
        manifest_is_complete(file.parent)


def part(record_bytes):
    """A valid first fragment of a record, of exactly this size."""
    content = b"\x02" + b"x" * (record_bytes - 7)
    checksum = rocksdb_files.record_checksum(content)
    return rocksdb_files.RECORD_HEADER.pack(checksum, record_bytes - 7, 2) + content[1:]


def test_truncated_last_record_is_torn(file):
    content = file.read_bytes()
    last_offset = records(content)[-1]
    for length in range(last_offset + 1, len(content)):
        file.write_bytes(content[:length])
        assert not manifest_is_complete(file.parent)
    file.write_bytes(content[:last_offset] + bytes(len(content) - last_offset))
    assert not manifest_is_complete(file.parent)


def test_every_flip_before_the_last_record_is_corruption(file):
    content = file.read_bytes()
    last_offset = records(content)[-1]
    random = Random(1)
    for offset in random.sample(range(last_offset), 200):
        corrupt = bytearray(content)
        corrupt[offset] ^= 1 << random.randrange(8)
        file.write_bytes(corrupt)
        with pytest.raises(StoreOpenError, match=r"MANIFEST-\d+ is corrupt"):
            manifest_is_complete(file.parent)


@pytest.mark.parametrize(
    "name", [b"", b"MANIFEST-", b"MANIFEST-1", b"../../etc/passwd\n", b"\xff\n"]
)
def test_dangling_current_file_is_rejected(file, name):
    (file.parent / "CURRENT").write_bytes(name)
    with pytest.raises(StoreOpenError, match="names no manifest"):
        manifest_is_complete(file.parent)


def test_missing_manifest_is_rejected(file):
    file.unlink()
    with pytest.raises(StoreOpenError, match="cannot be read"):
        manifest_is_complete(file.parent)
    (file.parent / "CURRENT").unlink()
    with pytest.raises(StoreOpenError, match="CURRENT is corrupt"):
        manifest_is_complete(file.parent)


def test_files_lost_by_a_torn_manifest_are_detected_and_kept(tmp_path):
    """RocksDB alone would open without them, and delete them."""
    with closing(StateStore(tmp_path / "state", now_us=lambda: START_US)) as store:
        log = Log(store)
        (file,) = (tmp_path / "state" / "db-1").glob("MANIFEST-*")
        before_bytes = file.stat().st_size
        log.commit(write("k"))
        flush(store._database)
        log.commit(write("k"))
        shutil.copytree(tmp_path / "state", tmp_path / "crashed")
    path = tmp_path / "crashed" / "db-1"
    with (path / file.name).open("r+b") as manifest_file:
        manifest_file.truncate(before_bytes + 3)
    tables = sorted(path.glob("*.sst"))
    for _ in range(2):
        with pytest.raises(StoreOpenError, match="has lost the event of commit_ts 1"):
            StateStore(tmp_path / "crashed", now_us=lambda: START_US)
        assert sorted(path.glob("*.sst")) == tables


def test_torn_end_without_data_loss_is_accepted(tmp_path):
    with closing(StateStore(tmp_path / "state", now_us=lambda: START_US)) as store:
        Log(store).commit(write("k"))
    (file,) = (tmp_path / "state" / "db-1").glob("MANIFEST-*")
    file.write_bytes(file.read_bytes() + b"torn")
    with closing(StateStore(tmp_path / "state", now_us=lambda: START_US)) as store:
        assert store.head.commit_ts == 1
