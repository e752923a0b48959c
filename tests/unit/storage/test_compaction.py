"""Compaction removes old values from the files in bounded steps, or reports that it did not."""

import os
import threading
from random import Random
from types import SimpleNamespace

import pytest
from statehouse_server.core.keys import Table
from statehouse_server.storage import compaction, options
from statehouse_server.storage.compaction import CompactionError, KeyRange, NotEnoughSpaceError
from statehouse_server.storage.database import Database

from tests.helpers.waiting import eventually

KIB = 1024


@pytest.fixture
def database(tmp_path, monkeypatch):
    monkeypatch.setattr(options, "_COMPACTION_BYTES_MIN", 256 * KIB)
    database = Database(tmp_path / "db", create=True, reserve_bytes=0)
    yield database
    database.release()


def key(number):
    return b"key %04d" % number


def write(database, values):
    database.write([(Table.RECORDS, key(number), value) for number, value in values.items()], [])
    database.flush()


def fill(database, count=200):
    """Writes incompressible values of 10 KiB to the last level, in many files; returns them."""
    values = {number: Random(number).randbytes(10 * KIB) for number in range(count)}
    write(database, values)
    database.compact_range(Table.RECORDS, key(0), key(count))
    return values


def on_disk(database, values):
    """The keys of `values` whose bytes are still in an SST file."""
    eventually(lambda: not database.obsolete_files())
    content = b"".join(path.read_bytes() for path in database.path.glob("*.sst"))
    return {number for number, value in values.items() if value[100:132] in content}


def file_numbers(database):
    return {file.number for file in database.table_files(Table.RECORDS)}


@pytest.mark.parametrize("prefix", [b"a", b"a\x00\x01", b"a\x00\xff"])
def test_range_of_a_prefix_includes_keys_that_continue_with_0xff(prefix):
    keys = KeyRange.of_prefix(prefix)
    assert keys.first == prefix
    assert prefix + b"\xff" * 16 < keys.last <= b"b"


def test_only_the_files_of_the_range_are_rewritten(database):
    values = fill(database)
    before = file_numbers(database)
    write(database, {70: b"erased"})
    compaction.compact(database, Table.RECORDS, [KeyRange.of_prefix(key(70))])
    assert on_disk(database, values) == values.keys() - {70}
    assert len(before) > 10
    assert len(before - file_numbers(database)) == 1


def test_small_files_of_increasing_keys_are_merged_once(database):
    values = {number: Random(number).randbytes(3 * KIB) for number in range(40)}
    for number, value in values.items():
        write(database, {number: value})
    eventually(lambda: sum(file.level > 0 for file in database.table_files(Table.RECORDS)) > 32)
    compaction.merge_small_files(database, Table.RECORDS)
    merged = file_numbers(database)
    assert len(merged) < 12
    assert [row for _, row in database.forward(Table.RECORDS, b"", b"")] == list(values.values())
    compaction.merge_small_files(database, Table.RECORDS)
    assert file_numbers(database) == merged


def test_full_files_are_not_merged(database):
    fill(database, count=300)
    before = file_numbers(database)
    compaction.merge_small_files(database, Table.RECORDS)
    assert len(before) > 32
    assert file_numbers(database) == before


@pytest.mark.parametrize("seed", range(3))
def test_overwritten_values_are_removed_from_all_levels(database, seed):
    random, values, overwritten = Random(f"changes {seed}"), fill(database), {}
    for _ in range(6):
        changes = {number: random.randbytes(10 * KIB) for number in random.sample(range(200), 20)}
        overwritten |= {
            len(overwritten) + offset: values[number] for offset, number in enumerate(changes)
        }
        values |= changes
        write(database, changes)
    compaction.compact(database, Table.RECORDS)
    assert not on_disk(database, overwritten)
    assert [row for _, row in database.forward(Table.RECORDS, b"", b"")] == list(values.values())
    compacted = file_numbers(database)
    compaction.compact(database, Table.RECORDS)
    assert file_numbers(database) == compacted


def test_compaction_step_starts_only_if_it_fits_and_needs_less_space_than_the_table(
    database, monkeypatch
):
    values, disk = fill(database), SimpleNamespace(free=100 * KIB)
    write(database, dict.fromkeys(range(0, 200, 2), b"erased"))
    before = file_numbers(database)
    monkeypatch.setattr(compaction, "_HEADROOM_BYTES", 0)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    with pytest.raises(NotEnoughSpaceError, match="needs up to 1 MiB"):
        compaction.compact(database, Table.RECORDS)
    assert file_numbers(database) == before
    disk.free = 1024 * KIB
    compaction.compact(database, Table.RECORDS)
    assert on_disk(database, values) == set(range(1, 200, 2))


def test_a_failed_compaction_is_reported(database):
    fill(database, count=3)
    (file,) = database.table_files(Table.RECORDS)
    table_file = database.path / f"{file.number:06}.sst"
    write(database, {0: b"erased"})
    with table_file.open("r+b") as file:
        file.seek(15 * KIB)
        file.write(bytes(100))
    with pytest.raises(CompactionError, match="failed"):
        compaction.compact(database, Table.RECORDS)
    assert database.background_error_count() > 0


def test_a_compaction_that_leaves_its_input_is_reported(database, monkeypatch):
    fill(database, count=3)
    write(database, {0: b"erased"})
    monkeypatch.setattr(database, "compact_range", lambda *_: None)
    with pytest.raises(CompactionError, match="failed"):
        compaction.compact(database, Table.RECORDS)


def test_files_whose_last_user_was_a_get_are_deleted_without_a_write(database):
    """In some rounds a concurrent get holds the last reference to a compacted file."""

    def read(stop):
        while not stop.is_set():
            database.get(Table.RECORDS, key(1))

    def is_purged():
        database.purge_obsolete_files()
        return not database.obsolete_files()

    write(database, {1: b"first"})
    for _ in range(10):
        write(database, {1: os.urandom(4 * KIB * KIB)})
        stop = threading.Event()
        reader = threading.Thread(target=read, args=(stop,))
        reader.start()
        try:
            compaction.compact(database, Table.RECORDS)
        finally:
            stop.set()
            reader.join()
        eventually(is_purged)
