"""The in-memory and RocksDB stores behave identically, and lose only unsynced writes."""

from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_cluster.disk.files import read_file
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.keys import Table

from tests.helpers.chain import check_chain
from tests.oracle.writing import Writer, delete, version_is, write
from tests.simulation.files import SimulatedFiles
from tests.simulation.history_rows import events_of
from tests.simulation.rows import MemoryRows
from tests.simulation.stores import MemoryStore, RocksStore

DISK = Path("/disk")
KEYS = [bytes([number]) for number in range(12)]
TABLES = (Table.LATEST, Table.RESULTS)
BATCHES = st.lists(
    st.dictionaries(st.tuples(st.sampled_from(TABLES), st.sampled_from(KEYS)), st.booleans()),
    max_size=12,
)


@given(BATCHES, st.integers(0, 12), st.integers(0, 12))
def test_rollback_restores_earlier_rows(batches, synced, rolled_back):
    rows = MemoryRows()
    states = [{}]
    for number, batch in enumerate(batches):
        puts = [(table, key, b"%d" % number) for (table, key), is_put in batch.items() if is_put]
        deletes = [(table, key) for (table, key), is_put in batch.items() if not is_put]
        rows.write(puts, deletes)
        state = {**states[-1], **{(table, key): value for table, key, value in puts}}
        states.append({location: row for location, row in state.items() if location not in deletes})
        assert [key for key, _ in rows.forward(Table.LATEST, b"", b"")] == in_order(states[-1])
        if number == synced:
            rows.sync()
    unsynced = min(rolled_back, rows.unsynced)
    rows.roll_back(unsynced)
    expected = states[len(batches) - unsynced]
    assert [key for key, _ in rows.forward(Table.LATEST, b"", b"")] == in_order(expected)
    assert [key for key, _ in rows.backward(Table.LATEST, b"\xff", b"")] == in_order(expected)[::-1]
    for table in TABLES:
        for key in KEYS:
            assert rows.get(table, key) == expected.get((table, key))


def in_order(state):
    return sorted(key for table, key in state if table is Table.LATEST)


def random_entries(store, random, count):
    """Yield entries as a leader would create them: writes, deletes and conflicts."""
    writer = Writer()
    for index in range(1, count + 1):
        key = f"k{random.randrange(4)}"
        operation = delete(key) if random.random() < 0.2 else write(key, b"%d" % index)
        preconditions = [version_is(key, random.randrange(3))] if random.random() < 0.3 else []
        payload = store.build_payload([writer.submit(operation, preconditions=preconditions)])
        yield Entry(index, 1, payload)


def apply(store, entry):
    return store.apply([entry], Position(entry.index, entry.term), None)


@pytest.fixture
def stores(tmp_path):
    clock = iter(range(1_700_000_000_000_000, 1_800_000_000_000_000, 1_000))
    files = SimulatedFiles(DISK)
    store_pair = (
        MemoryStore(files, lambda: next(clock)),
        RocksStore(tmp_path / "s", files, lambda: 0),
    )
    yield store_pair
    for store in store_pair:
        store.kill()


def test_memory_and_rocksdb_stores_agree(stores):
    memory, rocks = stores
    for entry in random_entries(memory, Random(1), 60):
        assert apply(memory, entry) == apply(rocks, entry)
    assert memory.head == rocks.head
    assert memory.position() == rocks.position()
    with memory.view() as memory_view, rocks.view() as rocks_view:
        assert events_of(memory_view) == events_of(rocks_view)
        check_chain(memory_view)


@pytest.mark.parametrize("kind", [0, 1], ids=["memory", "rocksdb"])
def test_power_loss_keeps_a_prefix_that_includes_all_synced_writes(stores, kind):
    store = stores[kind]
    entries = list(random_entries(stores[0], Random(2), 160))
    heads = [store.head]
    for seed in range(8):
        synced, last = 20 * seed + 8, 20 * seed + 20
        for entry in entries[20 * seed : last]:
            apply(store, entry)
            heads.append(store.head)
            if entry.index == synced:
                store.sync()
        store.lose_power(Random(seed))
        store.start()
        recovered = store.position().index
        assert synced <= recovered <= last, seed
        assert store.head == heads[recovered], seed
        for entry in entries[recovered:last]:
            apply(store, entry)
        assert store.head == heads[last], seed


@pytest.mark.parametrize("kind", [0, 1], ids=["memory", "rocksdb"])
def test_kill_loses_nothing_and_checkpoint_is_complete(stores, kind, tmp_path):
    store = stores[kind]
    for entry in random_entries(stores[0], Random(3), 20):
        apply(store, entry)
    store.kill()
    store.start()
    assert store.position().index == 20
    files = store._files
    store.checkpoint(DISK / "copy")
    other = RocksStore(tmp_path / "o", files, lambda: 0) if kind else MemoryStore(files, lambda: 0)
    other.install(DISK / "copy")
    assert other.head == store.head
    other.kill()


def test_size_of_a_checkpoint_does_not_depend_on_the_files_of_rocksdb(stores):
    memory, rocks = stores
    for entry in random_entries(memory, Random(4), 20):
        apply(rocks, entry)
    rocks.checkpoint(DISK / "before")
    # The same state in other files, as after a background flush.
    rocks.kill()
    rocks.start()
    rocks.checkpoint(DISK / "after")
    before, after = (read_file(rocks._files, DISK / name / "state") for name in ("before", "after"))
    assert len(before) == len(after)
