"""The pool's only limit is its size, and it knows its size."""

import tracemalloc
from contextlib import closing

import pytest
from statehouse_server.core.keys import latest_key
from statehouse_server.core.pages import AgentScan, Column, Scope

from tests.helpers.work import lines_executed
from tests.oracle.writing import delete, write
from tests.unit.storage.page_support import PagedStore, paged_store

store = pytest.fixture(paged_store, name="store")


def queries(namespace, prefix=""):
    return [
        Scope(namespace, "task/", f"{prefix}{kind}", is_agent_prefix=True, is_whole_key=kind < 2)
        for kind in range(5)
    ]


TENANTS = {
    "by namespace": lambda number: (f"tenant-{number}", ""),
    "by key prefix": lambda number: ("default", f"tenant-{number}/"),
}


@pytest.mark.parametrize("tenant", TENANTS.values(), ids=TENANTS)
def test_the_queries_of_1000_tenants_stay_and_cost_a_write_no_more_than_those_of_one(store, tenant):
    def write_for(numbers, value):
        tenants = map(tenant, numbers)
        store.write(*(write(f"{p}0", value, namespace=n, agent="task/1") for n, p in tenants))

    def ask(numbers):
        return [row.value for n in numbers for q in queries(*tenant(n)) for row in store.read(q)]

    def lines_of_a_write():
        namespace, prefix = tenant(0)
        written = [latest_key(namespace, "task/1", f"{prefix}0")]
        return lines_executed(lambda: store.pool.note(store.store.head.commit_ts, written), 10**5)[
            0
        ]

    write_for(range(1000), b"1")
    ask([0])
    lines = lines_of_a_write()
    assert ask(range(1000)) == [b"1"] * 1000
    assert lines_of_a_write() < 3 * lines
    misses = store.pool.counts.misses
    write_for(range(1000), b"2")
    assert ask(range(1000)) == [b"2"] * 1000
    assert (store.pool.counts.misses, store.pool.counts.evictions) == (misses, 0)


def test_any_number_of_earlier_points_stay(store):
    points = [store.write(write("k", b"%d" % number)) for number in range(40)]
    for _ in range(2):
        misses = store.pool.counts.misses
        values = [store.read(Scope("default", "a"), at)[0].value for at in reversed(points)]
        assert values == [b"%d" % number for number in reversed(range(40))]
    assert store.pool.counts.misses == misses


@pytest.mark.parametrize("marks", [0, 60])
def test_the_estimate_covers_small_pages_and_their_marks(store, marks):
    namespaces, commit_ts = [f"tenant-{number}" for number in range(100)], store.write(write("k"))
    tracemalloc.start()
    try:
        for namespace in namespaces:
            store.read(queries(namespace)[2])
            written = [latest_key(namespace, "task/1", f"2/{n}") for n in range(marks)]
            store.pool.note(commit_ts, written)
        store.pool._writes.clear()
        with_pages, counted = tracemalloc.get_traced_memory()[0], store.pool.size_bytes
        store.pool.successor(0)
        held = with_pages - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held < counted < 2 * held


def test_marks_evict_pages_like_any_other_growth(store):
    for number in range(10):
        store.read(Scope("default", f"agent-{number}"))
    store.pool.capacity_bytes = store.pool.size_bytes
    store.write(*(write(f"k{number}", agent="agent-9") for number in range(60)))
    assert store.pool.counts.evictions
    assert store.pool.size_bytes <= store.pool.capacity_bytes


def test_what_a_lagging_search_derives_serves_the_next_one(store):
    scope, derived = Scope("default", "a"), []

    def derive(rows):
        derived.extend(rows)
        return [row.value for row in rows]

    def search(view):
        spans = filter(None, view.page_reader(view.commit_ts).spans(AgentScan(scope)))
        return [span.page.column(Column("values", derive, lambda *_: 1)) for span in spans]

    store.write(*(write(f"k{number:02}") for number in range(50)))
    store.read(scope)
    with store.view() as lagging:
        store.write(write("k00", b"2"), delete("k01"))
        store.read(scope)
        assert search(lagging) == [[b"1"] * 50]
    with store.view() as view:
        assert search(view) == [[b"2"] + [b"1"] * 48]
    assert len(derived) == 51


def test_no_page_from_before_a_snapshot_is_served_after_it(store, tmp_path_factory):
    scope, directory = Scope("default", "a"), tmp_path_factory.mktemp("leader")
    with closing(PagedStore(directory)) as leader:
        for each in (store, leader):
            each.write(*(write(f"k{number:03}") for number in range(600)))
        leader.write(write("k000", b"2"), delete("k599"))
        leader.store.copy(directory / "snapshot")
        expected = leader.read(scope)
    with store.view() as earlier:
        paused = earlier.page_reader(earlier.commit_ts).spans(AgentScan(scope))
        assert next(filter(None, paused)).is_pooled
        store.store.install(directory / "snapshot")
        assert store.read(Scope("default", "other")) == []
        assert list(filter(None, paused)), "it offers the old pages that are left"
    assert store.read(scope) == expected
    assert (len(expected), expected[0].value) == (599, b"2")
