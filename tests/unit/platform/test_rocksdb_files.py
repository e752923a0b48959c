"""Files that RocksDB wrote pass the check, and fail it after any change."""

import io
from random import Random

import pytest
from statehouse_platform.rocksdb_files import CorruptFileError, check_content, check_file

pytest.importorskip("rocksdict")

from statehouse_server.core.keys import Table
from statehouse_server.storage.database import Database


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A database's files by size: one table has several compressed index and filter partitions."""
    path, random = tmp_path_factory.mktemp("rocksdb"), Random(1)
    database = Database(path, create=True)
    rows = [(Table.RECORDS, b"thread/%09d" % n * 4, random.randbytes(300)) for n in range(8000)]
    database.write([*rows, (Table.META, b"key", b"value")], [(Table.EVENTS, b"deleted")])
    database._db.delete(b"")  # The default table has other options.
    database.flush()
    database.release()
    return sorted(path.iterdir(), key=lambda file: file.stat().st_size)


def assert_detected(name, content, offsets, **options):
    file = io.BytesIO(content)
    for offset in offsets:
        file.getbuffer()[offset] ^= 1 << offset % 8
        with pytest.raises(CorruptFileError, match=f"{name} is corrupt"):
            check_content(name, file, **options)
        file.getbuffer()[offset] = content[offset]


def test_intact_files_pass(files):
    assert sum(file.suffix == ".sst" for file in files) == 4
    for file in files:
        check_file(file)


def test_every_byte_of_a_table_is_checked(files):
    table = [file for file in files if file.suffix == ".sst"][-2]
    assert b"partitionedfilter" in table.read_bytes()
    assert_detected(table.name, table.read_bytes(), range(table.stat().st_size))


def test_data_index_and_filter_partitions_are_checked(files):
    content = files[-1].read_bytes()
    tail = len(content) - 30_000
    offsets = [*range(0, tail, 100_003), *range(tail, len(content), 1009)]
    assert_detected(files[-1].name, content, offsets)


def test_truncated_or_extended_table_fails(files):
    content = files[-1].read_bytes()
    for changed in (b"", content[:-1], content[1:], content + b"\0", content + content):
        with pytest.raises(CorruptFileError):
            check_content("1.sst", io.BytesIO(changed))


def test_manifest_is_checked(files):
    (manifest,) = (file for file in files if file.name.startswith("MANIFEST"))
    assert_detected(manifest.name, manifest.read_bytes(), range(0, manifest.stat().st_size, 13))


def test_manifest_of_a_running_node_may_end_anywhere(files):
    (manifest,) = (file for file in files if file.name.startswith("MANIFEST"))
    content = manifest.read_bytes()
    for size_bytes in range(0, len(content), 7):
        check_content(manifest.name, io.BytesIO(content[:size_bytes]), is_growing=True)
    assert_detected(manifest.name, content, [*range(100), len(content) - 1], is_growing=True)
