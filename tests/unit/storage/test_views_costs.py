"""The number of rows that a query reads does not grow with the length of the history."""

import json
import tracemalloc
from itertools import islice

import pytest
from statehouse_server.core import codec
from statehouse_server.core.apply.engine import Engine
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Submission
from statehouse_server.core.system_records import Cursor, Fork

from tests.oracle.memory_store import EngineView, MemoryStore
from tests.oracle.writing import Writer, delete, entry_body, system_operation, transaction, write
from tests.unit.storage.row_counting import CountedRows, counting_view


def store_of(keys, versions):
    """An agent with the given number of keys and versions per key."""
    store, writer = MemoryStore(), Writer()
    for number in range(versions):
        names = [f"k{key:05}" for key in range(keys)]
        for start in range(0, keys, 100):
            writes = [write(name, b"%d" % number) for name in names[start : start + 100]]
            store.apply(entry_body(writer.submit(*writes)))
    return store, writer


def cost_of_a_fork(store, writer):
    """Rows read and written by the commit of a fork."""
    rows = CountedRows(store.rows)
    engine = Engine(EngineView(rows, store.head))
    fork = writer.submit(system_operation(Fork("a", store.head.commit_ts), agent="f"))
    (result,) = engine.apply(entry_body(fork), store.index + 1)
    assert result.commit_ts == store.head.commit_ts + 1
    effects = engine.effects()
    return sum(rows.count.values()), len(effects.puts), len(effects.deletes)


def test_fork_cost_is_independent_of_the_parents_size():
    costs = {cost_of_a_fork(*store_of(keys, 2)) for keys in (1, 100, 3000)}
    assert len(costs) == 1
    (reads, puts, deletes) = costs.pop()
    assert reads <= 13
    assert puts <= 16  # Two of them store and schedule the job that starts its TTLs.
    assert deletes == 0


@pytest.mark.parametrize("at", [1, 30, 59])
def test_historical_read_takes_one_seek(at):
    for versions in (60, 120):
        store, _ = store_of(1, versions)
        rows, view = counting_view(store)
        assert rows.rows_read_by(lambda: view.get("default", "a", "k00000", at)) == 1  # noqa: B023  # called at once


def test_current_read_takes_two_reads():
    store, _ = store_of(1, 100)
    rows, view = counting_view(store)
    assert rows.rows_read_by(lambda: view.get("default", "a", "k00000")) == 2


def test_fork_read_takes_one_more_seek_per_ancestor():
    store, writer = store_of(1, 50)
    store.apply(entry_body(writer.submit(system_operation(Fork("a", 40), agent="f"))))
    store.apply(entry_body(writer.submit(system_operation(Fork("f", 51), agent="g"))))
    rows, view = counting_view(store)
    # 3 reads for the lineage, 2 for the forks' erasures, and 3 seeks for the key.
    assert rows.rows_read_by(lambda: view.get("default", "g", "k00000")) == 3 + 2 + 3
    assert rows.rows_read_by(lambda: view.get("default", "g", "k00000")) == 3


def test_key_listing_cost_is_independent_of_versions():
    costs = set()
    for versions in (2, 20):
        store, _ = store_of(50, versions)
        rows, view = counting_view(store)
        costs.add(rows.rows_read_by(lambda: view.keys("default", "a")))  # noqa: B023  # called at once
    assert costs == {1 + 50 + 1}  # the removal check, 50 keys, and the end of the range


@pytest.mark.parametrize("reverse", [False, True])
def test_first_keys_cost_the_same_however_many_follow(reverse):
    costs = set()
    for keys in (10, 300):
        store, _ = store_of(keys, 1)
        rows, view = counting_view(store)
        costs.add(rows.rows_read_by(lambda: islice(view.keys("default", "a", reverse=reverse), 3)))  # noqa: B023  # called at once
    assert len(costs) == 1


def test_an_emptied_prefix_costs_nothing():
    costs = set()
    for keys in (10, 300):
        store, writer = store_of(keys, 1)
        store.apply(entry_body(writer.submit(*[delete(f"k{number:05}") for number in range(keys)])))
        rows, view = counting_view(store)
        costs.add(rows.rows_read_by(lambda: view.keys("default", "a", "k")))  # noqa: B023  # called at once
    assert len(costs) == 1


def test_diff_cost_depends_on_keys_and_changes_not_history():
    costs = set()
    for versions in (3, 30):
        store, writer = store_of(200, versions)
        before = store.head.commit_ts
        store.apply(entry_body(writer.submit(write("k00007", b'"new"'))))
        rows, view = counting_view(store)
        costs.add(rows.rows_read_by(lambda: view.diff("default", "a", before, "a", before + 1)))  # noqa: B023  # called at once
    (cost,) = costs
    assert cost <= 2 * 200 + 8


def test_diff_does_not_read_values_shared_by_fork_and_parent():
    store, writer = store_of(200, 5)
    store.apply(
        entry_body(writer.submit(system_operation(Fork("a", store.head.commit_ts), agent="f")))
    )
    store.apply(entry_body(writer.submit(write("k00007", b'"new"', agent="f"))))
    rows, view = counting_view(store)
    last = store.head.commit_ts
    rows.rows_read_by(lambda: view.diff("default", "a", last, "f", last))
    assert rows.count[Table.RECORDS] == 2 + 1  # both values, and a seek for the fork's erasures


def test_blame_stops_reading_once_all_fields_are_known():
    store, writer = MemoryStore(), Writer()
    for number in range(100):
        store.apply(entry_body(writer.submit(write("k", b'{"n":%d}' % number))))
    rows, view = counting_view(store)
    rows.rows_read_by(lambda: view.blame("default", "a", fields=True))
    assert rows.count[Table.RECORDS] <= 4


def test_blame_decodes_a_commit_once_for_all_the_keys_it_wrote():
    store, writer = MemoryStore(), Writer()
    keys = [write(f"k{number}", b"{}") for number in range(500)]
    store.apply(entry_body(writer.submit(*keys)))
    rows, view = counting_view(store)
    rows.rows_read_by(lambda: view.blame("default", "a", fields=True))
    assert rows.count[Table.EVENTS] == 1


def test_blame_does_not_retain_the_values_of_old_versions():
    store, writer = MemoryStore(), Writer()
    fields: dict[str, object] = {"pad": "x" * 100_000}
    for number in range(100):
        fields[f"f{number}"] = number
        store.apply(entry_body(writer.submit(write("k", json.dumps(fields).encode()))))
    view = store.view()
    tracemalloc.start()
    try:
        (blame_row,) = [row for row in view.blame("default", "a", fields=True) if row is not None]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [field.version for field in blame_row.fields] == [1, *range(1, 101)]
    assert peak_bytes < 3_000_000


def test_cursor_owner_is_read_without_decoding_operations():
    store, others = MemoryStore(), [write(f"k{number}") for number in range(1000)]
    encoded = codec.encode_transaction(
        transaction(system_operation(Cursor("c", 0)), *others, sequence=1)
    )
    store.apply(entry_body(codec.encode_submission(Submission(0, 0, encoded, "ada"))))
    view = store.view()
    assert view.cursor_owner("default", "none") == ""
    tracemalloc.start()
    try:
        assert view.cursor_owner("default", "c") == "ada"
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 50_000
