"""Reading values ahead returns the same values with bounded memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse_server.core.keys import Table
from statehouse_server.core.limits import READ_AHEAD_BYTES_MAX
from statehouse_server.core.model import Kind
from statehouse_server.storage.table_rows import YIELD_AFTER_ROWS, MissingRowError

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import Writer, delete, entry_body, write

names = st.sampled_from(["k", "l", "m/1", "m/2"])
agents = st.sampled_from(["a", "b"])
operations = st.builds(
    lambda key, agent, value: write(key, value, agent=agent, kind=Kind.BYTES),
    names,
    agents,
    st.sampled_from([b"", b"1", b"x" * 300, b"y" * (READ_AHEAD_BYTES_MAX // 3)]),
) | st.builds(lambda key, agent: delete(key, agent=agent), names, agents)


def store_of(*commits):
    store, writer = MemoryStore(), Writer()
    store.apply(entry_body(*[writer.submit(*operations) for operations in commits]))
    return store


@given(
    commits=st.lists(st.lists(operations, max_size=3), max_size=30),
    read_ahead=st.sampled_from([2, 3, 7, 512]),
    scope=st.sampled_from([(), ("default",), ("default", "a"), ("default", "b")]),
    prefix=st.sampled_from(["", "m/"]),
    newest_first=st.booleans(),
    with_proof=st.booleans(),
)
def test_read_ahead_size_does_not_affect_events(
    commits, read_ahead, scope, prefix, newest_first, with_proof
):
    view = store_of(*commits).view()
    unbatched, batched = [
        [
            event
            for event in view.events(
                *scope,
                newest_first=newest_first,
                prefix=prefix,
                with_proof=with_proof,
                read_ahead=read_ahead_size,
            )
            if event is not None
        ]
        for read_ahead_size in (1, read_ahead)
    ]
    assert batched == unbatched


@pytest.mark.parametrize("lost", [1, 3, 7, 10])
def test_a_missing_value_is_an_error_when_its_event_is_read(lost):
    store = store_of(*[[write(f"k{number % 2}")] for number in range(10)])
    records = store.rows.tables[Table.RECORDS]
    events = store.view().events("default", "a")
    (operation,) = [event.operations[0] for event in events if event.commit_ts == lost]
    deletes = [key for key in records if _is_row_of(key, operation.key, operation.version)]
    assert len(deletes) == 1
    del records[deletes[0]]
    replayed_events = filter(None, store.view().events("default", "a", read_ahead=512))
    for commit_ts in range(1, lost):
        assert next(replayed_events).commit_ts == commit_ts
    with pytest.raises(
        MissingRowError, match=f"version {operation.version} of key '{operation.key}'"
    ):
        next(replayed_events)


def _is_row_of(row_key, name, version):
    return name.encode() in row_key and row_key.endswith((2**64 - 1 - version).to_bytes(8, "big"))


class CountingRows:
    """Rows that count the bytes of values read."""

    def __init__(self, rows):
        self._rows = rows
        self.read_bytes = 0
        self.forward, self.backward, self.batches = rows.forward, rows.backward, rows.batches

    def get(self, table, key):
        return self._count(table, self._rows.get(table, key))

    def get_many(self, table, keys, backward=False):
        return (self._count(table, row) for row in self._rows.get_many(table, keys, backward))

    def _count(self, table, row):
        self.read_bytes += len(row or b"") if table is Table.RECORDS else 0
        return row


def test_read_ahead_is_bounded():
    small, large = 16, READ_AHEAD_BYTES_MAX // 2
    sizes = [small] * 100 + [large] * 100
    store = store_of(*[[write(f"k{n:03}", b"x" * size)] for n, size in enumerate(sizes)])
    store.rows = rows = CountingRows(store.rows)
    read_bytes = 0
    for event in filter(None, store.view().events("default", "a", read_ahead=512)):
        read_bytes += len(event.operations[0].value)
        assert rows.read_bytes - read_bytes <= READ_AHEAD_BYTES_MAX + 2 * large


def test_reads_only_what_is_needed():
    store = store_of(*[[write(f"k{number:03}", b"x" * 20)] for number in range(100)])
    store.rows = rows = CountingRows(store.rows)
    events = filter(None, store.view().events("default", "a", read_ahead=10))
    assert [next(events).commit_ts for _ in range(10)] == list(range(1, 11))
    # A header, a salt and the value.
    assert rows.read_bytes <= 10 * (9 + 16 + 20)


def test_events_with_many_values_yield_to_other_calls():
    count = 2 * YIELD_AFTER_ROWS
    writes = [write(f"k{number:03}") for number in range(count)]
    store = store_of(*[writes] * 30)
    store.rows = rows = CountingRows(store.rows)
    events_read = []

    def batches(*arguments):
        for batch in store.rows.forward(*arguments):
            events_read.append(batch)
            yield [batch]

    rows.batches = batches
    for _ in store.view().events(read_ahead=512):
        assert len(events_read) <= 1, "several events were read without yielding"
        events_read.clear()
