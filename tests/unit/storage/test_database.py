"""The RocksDB wrapper: batches, scans, reference counting and error reporting."""

import errno
import os
from contextlib import closing
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rocksdict import Options, Rdict
from statehouse_server.core.keys import Table
from statehouse_server.core.limits import CACHE_BYTES_DEFAULT
from statehouse_server.storage import options
from statehouse_server.storage.database import Database
from statehouse_server.storage.table_rows import CorruptBlockError, StoreFailedError, StoreOpenError


@pytest.fixture
def database(tmp_path):
    database = Database(tmp_path / "db", create=True)
    yield database
    if database._references:
        database.release()


@pytest.fixture(scope="module")
def shared_database(tmp_path_factory):
    database = Database(tmp_path_factory.mktemp("once") / "db", create=True)
    yield database
    database.release()


def put(database, *keys, table=Table.EVENTS):
    database.write([(table, key, b"row of " + key) for key in keys], [])


def test_rows_are_written_and_deleted_together(database):
    put(database, b"a", b"b")
    database.write([(Table.EVENTS, b"c", b"3")], [(Table.EVENTS, b"a")])
    assert [key for key, _ in database.forward(Table.EVENTS, b"", b"")] == [b"b", b"c"]
    assert database.get(Table.EVENTS, b"a") is None
    assert database.get(Table.EVENTS, b"b") == b"row of b"


def test_tables_are_independent(database):
    put(database, b"a")
    assert database.get(Table.RECORDS, b"a") is None
    assert database.first(Table.RECORDS, b"") is None


def test_seeks_find_the_nearest_key(database):
    put(database, b"b", b"d")
    assert database.first(Table.EVENTS, b"b") == (b"b", b"row of b")
    assert database.first(Table.EVENTS, b"c")[0] == b"d"
    assert database.first(Table.EVENTS, b"e") is None
    assert database.last(Table.EVENTS, b"d")[0] == b"d"
    assert database.last(Table.EVENTS, b"c")[0] == b"b"
    assert database.last(Table.EVENTS, b"a") is None


def test_scans_stay_within_their_prefix(database):
    put(database, b"a1", b"b1", b"b2", b"b3", b"c1")
    forward = database.forward(Table.EVENTS, b"b2", b"b")
    assert [key for key, _ in forward] == [b"b2", b"b3"]
    backward = database.backward(Table.EVENTS, b"b2", b"b")
    assert [key for key, _ in backward] == [b"b2", b"b1"]
    assert list(database.forward(Table.EVENTS, b"d", b"")) == []


@pytest.mark.parametrize("prefix", [b"", b"a/", b"b", b"c"])
@pytest.mark.parametrize("rest", [b"", b"05", b"19", b"99"])
def test_batches_contain_the_rows_of_the_scan(database, prefix, rest):
    start = prefix + rest
    put(database, *[b"a/%02d" % number for number in range(20)], b"b1", b"b2")
    batches = database.batches(Table.EVENTS, start, prefix)
    scan = database.forward(Table.EVENTS, start, prefix)
    assert list(chain.from_iterable(batches)) == list(scan)


@given(
    stored=st.sets(st.integers(0, 60)),
    requested=st.sets(st.integers(0, 60)),
    backward=st.booleans(),
)
def test_get_many_matches_individual_gets(shared_database, stored, requested, backward):
    deletes = [(Table.EVENTS, key) for key, _ in shared_database.forward(Table.EVENTS, b"", b"")]
    shared_database.write([], deletes)
    put(shared_database, *[b"%02d" % number for number in stored])
    keys = [b"%02d" % number for number in sorted(requested, reverse=backward)]
    actual = list(shared_database.get_many(Table.EVENTS, keys, backward))
    assert actual == [shared_database.get(Table.EVENTS, key) for key in keys]


def test_database_with_other_tables_is_rejected(tmp_path):
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    older = Rdict(str(tmp_path / "db"), options)
    for table in list(Table)[:-1]:
        older.create_column_family(table.name, Options(raw_mode=True))
    older.close()
    with pytest.raises(StoreOpenError, match="another format: run the version that wrote it"):
        Database(tmp_path / "db")


@pytest.fixture
def empty_cache(monkeypatch):
    """The block cache is shared by the whole process, so earlier tests may have filled it."""
    monkeypatch.setattr(options, "_caches", options._Caches.of_size(CACHE_BYTES_DEFAULT))


def test_cache_holds_large_blocks(empty_cache, database):
    """Every get consults the filter of a large file, so it must not be reread from disk."""
    database.write([(Table.EVENTS, b"k", os.urandom(4_000_000))], [])
    database._tables[Table.EVENTS].flush()
    before = options._caches.blocks.get_usage()
    database.get(Table.EVENTS, b"k")
    assert options._caches.blocks.get_usage() - before > 4_000_000


@pytest.mark.parametrize("size_mib", [16, 32])
def test_reads_fill_the_configured_cache_and_no_more(empty_cache, tmp_path, size_mib):
    options.set_cache_size(size_mib * 2**20)
    database = Database(tmp_path / "db", create=True)
    keys = [b"%05d" % number for number in range(4_000)]
    try:
        database.write([(Table.RECORDS, key, os.urandom(9_000)) for key in keys], [])
        database.flush()
        assert all(database.get(Table.RECORDS, key) for key in keys)
        cached_mib = sum(cache.get_usage() for cache in options._caches) / 2**20
        assert 0.8 * size_mib < cached_mib < 1.02 * size_mib
        # Indexes and filters are in the cache: the open files themselves hold next to nothing.
        records = database._tables[Table.RECORDS]
        assert records.property_int_value("rocksdb.estimate-table-readers-mem") < 16 * 1024
    finally:
        database.release()


def test_missing_database_is_rejected_and_not_created(tmp_path):
    with pytest.raises(StoreOpenError, match="cannot be opened"):
        Database(tmp_path / "none", create=False)
    with pytest.raises(StoreOpenError, match="cannot be opened"):
        Database(tmp_path / "none", create=False)


def test_failed_sync_is_reported(database, monkeypatch):
    def fail(handle):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    database.write([(Table.META, b"key", b"value")], [])
    monkeypatch.setattr("statehouse_server.storage.database.sync_data", fail)
    with pytest.raises(StoreFailedError, match="cannot sync the database"):
        database.sync()


def test_last_release_closes_the_database(database):
    closed = []
    database.on_close(lambda: closed.append(True))
    database.retain()
    database.release()
    put(database, b"a")
    assert not closed
    database.release()
    assert closed
    with pytest.raises(StoreFailedError, match="is closed"):
        database.retain()


def test_open_scan_keeps_the_files_readable(database):
    put(database, *[b"%03d" % number for number in range(300)])
    scan = database.forward(Table.EVENTS, b"", b"")
    next(scan)
    batches = database.batches(Table.EVENTS, b"", b"")
    assert len(next(batches)) == 1
    database.release()
    assert len(list(scan)) == 299
    assert sum(map(len, batches)) == 299


def test_corrupt_row_fails_a_scan_instead_of_ending_it(tmp_path):
    with closing(_ClosableDatabase(Database(tmp_path / "db", create=True))) as database:
        for number in range(2000):
            put(database.database, b"%06d" % number)
        database.database._tables[Table.EVENTS].flush()
    for table in (tmp_path / "db").glob("*.sst"):
        content = bytearray(table.read_bytes())
        if len(content) > 10_000:
            content[len(content) // 3] ^= 0xFF
            table.write_bytes(content)
    with closing(_ClosableDatabase(Database(tmp_path / "db", create=False))) as database:
        with pytest.raises(StoreFailedError, match="cannot read"):
            list(database.database.forward(Table.EVENTS, b"", b""))
        with pytest.raises(StoreFailedError, match="cannot read"):
            list(database.database.batches(Table.EVENTS, b"", b""))
        failures = []
        database.database.on_failure(failures.append)
        with pytest.raises(CorruptBlockError, match="cannot read"):
            list(database.database.backward(Table.EVENTS, b"\xff", b""))
        scanned_keys = (key for key, _ in database.database.forward(Table.EVENTS, b"", b""))
        with pytest.raises(CorruptBlockError, match="cannot read"):
            list(database.database.get_many(Table.EVENTS, scanned_keys))
        assert failures == []
        for backward in (False, True):
            keys = [b"%06d" % number for number in range(2000)]
            with pytest.raises(StoreFailedError, match="cannot read"):
                list(
                    database.database.get_many(
                        Table.EVENTS, keys[:: -1 if backward else 1], backward
                    )
                )


class _ClosableDatabase:
    def __init__(self, database):
        self.database = database

    def close(self):
        self.database.release()


@pytest.mark.parametrize(
    ("problem", "is_recorded"),
    [
        ("While appending to file: /threads/000012.sst", False),
        ("While fdatasync: /db/MANIFEST-000005", False),
        ("While pread offset 0 len 53: /db/000012.sst", True),
    ],
)
def test_a_write_reports_corruption_only_if_a_compaction_could_not_read(
    database, problem, is_recorded
):
    findings = []
    database.on_corruption(lambda *finding: findings.append(finding))
    database._failed("write", Exception(f"IO error: {problem}: {os.strerror(errno.EIO)}"))
    assert bool(findings) == is_recorded
