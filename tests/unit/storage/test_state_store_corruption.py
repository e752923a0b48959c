"""A flipped byte in any database file is rejected or harmless; it never yields wrong data.

Harmless means that every row reads as written or, for the write-ahead log, that the store is in an
earlier consistent state, which the Raft journal brings up to date.
"""

import shutil
from contextlib import closing
from random import Random

import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_platform import rocksdb_files
from statehouse_server.core.keys import Table
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

from tests.helpers.chain import check_chain
from tests.helpers.failure_context import failure_context
from tests.oracle.writing import START_US, Writer, write

COMMITS = 40


def rows_of(store):
    return {table: dict(store._database.forward(table, b"", b"")) for table in Table}


@pytest.fixture(scope="module")
def intact_store(tmp_path_factory):
    """A store with SST files and a WAL, and all its rows at each index."""
    path = tmp_path_factory.mktemp("intact")
    writer, rows_by_index = Writer(), {}
    with closing(StateStore(path / "state", now_us=lambda: START_US)) as store:
        for index in range(1, COMMITS + 1):
            value = b'"%s"' % (b"%d" % index * 40)
            command = writer.submit(*[write(f"k{index}.{n}", value) for n in range(10)])
            store.apply([Entry(index, 1, store.build_payload([command]))], Position(index, 1), b"m")
            rows_by_index[index] = rows_of(store)
            if index == COMMITS // 2:
                for table in store._database._tables:
                    table.flush()
        # After a sync an earlier state would be rejected, but this test needs one.
        shutil.copytree(path / "state", path / "copy")
    return path / "copy", rows_by_index


def files(path, pattern):
    return sorted((path / "db-1").glob(pattern), key=lambda file: -file.stat().st_size)


@pytest.mark.parametrize("pattern", ["*.sst", "*.log", "MANIFEST-*", "CURRENT", "OPTIONS-*"])
@pytest.mark.slow
def test_flipped_byte_is_rejected_or_harmless(intact_store, tmp_path, pattern):
    for seed in range(40):
        random = Random(f"{pattern} {seed}")
        file = random.choice(
            [file for file in files(intact_store[0], pattern) if file.stat().st_size]
        )
        offset = random.randrange(file.stat().st_size)
        with failure_context(f"seed {seed}: {file.name}, byte {offset}"):
            flip_and_open(intact_store, tmp_path, file.name, offset, 1 << random.randrange(8))


@pytest.mark.slow
def test_flip_at_the_start_of_the_last_manifest_record_is_rejected_or_harmless(
    intact_store, tmp_path
):
    """There, corruption looks most like a torn write."""
    (file,) = files(intact_store[0], "MANIFEST-*")
    content = file.read_bytes()
    offset = max(
        position for position in range(len(content)) if rocksdb_files.is_record(content, position)
    )
    for bit in range(56):
        with failure_context(f"bit {bit}"):
            flip_and_open(intact_store, tmp_path, file.name, offset + bit // 8, 1 << bit % 8)


def flip_and_open(intact_store, tmp_path, name, offset, bits):
    source, rows_by_index = intact_store
    path = tmp_path / "state"
    shutil.rmtree(path, ignore_errors=True)
    shutil.copytree(source, path)
    file = path / "db-1" / name
    content = bytearray(file.read_bytes())
    content[offset] ^= bits
    file.write_bytes(content)
    pattern = "*.log" if name.endswith(".log") else name
    try:
        with closing(StateStore(path, now_us=lambda: START_US)) as store:
            index = store.position().index
            assert COMMITS // 2 <= index <= COMMITS
            assert index == COMMITS or pattern == "*.log"
            assert rows_of(store) == rows_by_index[index]
            with store.view() as view:
                check_chain(view)
    except (StoreOpenError, StoreFailedError):
        pass


def test_truncated_wal_gives_an_earlier_state(intact_store, tmp_path):
    source, rows_by_index = intact_store
    for fraction in (0.2, 0.5, 0.9):
        path = tmp_path / str(fraction)
        shutil.copytree(source, path)
        log = files(path, "*.log")[0]
        content = log.read_bytes()
        log.write_bytes(content[: int(len(content) * fraction)])
        with closing(StateStore(path, now_us=lambda: START_US)) as store:
            index = store.position().index
            assert COMMITS // 2 <= index < COMMITS
            assert rows_of(store) == rows_by_index[index]
