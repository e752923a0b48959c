"""A store with a corrupt block keeps working, until a log entry needs that block."""

import os
from contextlib import closing

import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.storage.compaction import CompactionError
from statehouse_server.storage.table_rows import CorruptBlockError, StoreFailedError

from tests.helpers.corruption import flip_bit
from tests.helpers.waiting import eventually
from tests.oracle.writing import Writer, write
from tests.unit.recovery.stores import make_store

COMMITS = 9


def corrupt_first_block(directory, table):
    """Make a closed store that knows of a flipped bit in this table, and return that file."""
    values = [write(f"k{n}", b'"%s"' % os.urandom(9000).hex().encode()) for n in range(COMMITS)]
    with closing(make_store(directory, *values)) as store:
        store._database.flush()
        (file,) = store._database.table_files(table)
        path = store.database_path / f"{file.number:06}.sst"
        flip_bit(path, 10)
        with pytest.raises(CorruptBlockError):
            store._database.first(table, b"")
    return path


def test_entry_that_needs_the_block_is_fatal_and_not_applied(tmp_path):
    corrupt_first_block(tmp_path, Table.LATEST)
    writer, failures = Writer(), []
    # The earlier op ids would be answered from their stored results.
    *_, command = [writer.submit(write("k0")) for _ in range(COMMITS + 1)]
    with closing(make_store(tmp_path)) as store:
        store.on_failure(failures.append)
        entry = Entry(COMMITS + 1, 3, store.build_payload([command], FEATURE_LEVEL))
        with pytest.raises(StoreFailedError, match="a log entry cannot be applied") as raised:
            store.apply([entry], Position(entry.index, entry.term), None)
        assert failures == [raised.value]
        assert store.position().index == COMMITS


def test_compactions_pause_until_the_file_is_intact(tmp_path):
    path = corrupt_first_block(tmp_path, Table.RECORDS)
    with closing(make_store(tmp_path)) as store:
        database = store._database
        # Four overlapping files start a compaction, whose failure would fail the later writes.
        for _ in range(12):
            database.write([(Table.RECORDS, b"\x00", b""), (Table.RECORDS, b"\xff", b"")], [])
            database.flush()
        with pytest.raises(CompactionError, match="a database file is corrupt"):
            store.compact_erased(0)
        assert database.background_error_count() == 0
        assert len(database.table_files(Table.RECORDS)) == 13

        flip_bit(path, 10)
        store.forget_corruption(path)
        eventually(lambda: len(database.table_files(Table.RECORDS)) == 1)
