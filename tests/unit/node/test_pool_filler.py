"""A node keeps its verified large agents in the spare half of its pool."""

import asyncio

import pytest
from statehouse_server.core.keys import agent_key
from statehouse_server.core.pages import Scope
from statehouse_server.core.system_records import Erasure
from statehouse_server.node import pool_filler
from statehouse_server.node.pool_filler import PoolFiller
from statehouse_server.storage import page_pool, pages
from statehouse_server.storage.mvcc.bulk_reads import BulkReader
from statehouse_server.storage.page_pool import PoolCounts

from tests.oracle.writing import entry_body, system_operation, write
from tests.unit.storage.page_support import paged_store

store = pytest.fixture(paged_store, name="store")

LARGE = Scope("default", "a")


@pytest.fixture
def fill(store, monkeypatch):
    """Runs one round over an agent of ten pages. Returns how many rows it has read in bulk."""
    monkeypatch.setattr(pages, "_PAGE_ROWS", 64)
    monkeypatch.setattr(page_pool, "_MARKS_MAX", 4)
    monkeypatch.setattr(pool_filler, "_REST_FACTOR", 0)
    store.write(*(write(f"k{number:03}", b'"water"') for number in range(640)))
    store.write(write("k", agent="small"))
    agents = store.store.verified_agents
    agents.finish(agents.add_large(LARGE[:2], ((agent_key(*LARGE[:2]), 0),)), None)
    read, rows_read, steps = BulkReader._read_first, [], []

    def counting(*arguments):
        rows, records = read(*arguments)
        rows_read.extend(rows)
        return rows, records

    async def share_time():
        if steps:
            steps.pop(0)()

    monkeypatch.setattr(BulkReader, "_read_first", counting)
    filler = PoolFiller(store.store, share_time)

    def fill(*in_pauses):
        rows_read.clear()
        steps[:] = in_pauses
        asyncio.run(filler.fill_if_due())
        return len(rows_read)

    return fill


def test_the_first_search_finds_all_pages_also_after_writes(store, fill):
    assert fill() == 640
    assert fill() == 0
    store.write(*(write(f"k00{number}", b"2") for number in range(5)), write("k500", b"2"))
    assert fill() <= 2 * 64, "only the dropped page is read again"
    assert store.pool.counts == PoolCounts(), "the metrics are about searches"
    assert not any(
        e.found_at(store.store.head.commit_ts).stale_keys for e in store.pool._by_last_use
    )
    assert [row.value for row in store.read(LARGE)].count(b"2") == 6
    assert not store.pool.counts.misses


def test_a_page_that_appends_have_overgrown_is_split(store, fill):
    fill()
    for number in range(50):
        store.write(*(write(f"z{number:02}/{n}") for n in range(4)))
        fill()
    assert max(len(entry.page.rows) for entry in store.pool._by_last_use) <= 2 * 64
    assert (len(store.read(LARGE)), store.pool.counts.misses) == (840, 0)


@pytest.mark.parametrize("capacity_bytes", [20_000, 200_000])
def test_it_fills_only_half_of_the_pool_and_evicts_nothing(store, fill, capacity_bytes):
    store.pool.capacity_bytes = capacity_bytes
    store.read(Scope("default", "small"))
    fill()
    assert 0.4 * capacity_bytes - 40_000 < store.pool.size_bytes <= capacity_bytes / 2
    assert not store.pool.counts.evictions
    assert next(reversed(store.pool._by_last_use)).page.rows[0].key == "k"


def test_a_node_without_a_pool_reads_nothing(store, fill):
    store.pool.capacity_bytes = 0
    assert fill() == 0


def test_it_stops_at_an_erasure_and_continues_after_it(store, fill):
    def erase():
        store.write(system_operation(Erasure(prefix="k1")))

    assert 0 < fill(*[lambda: None] * 4, erase) < 640
    assert store.store.head.erasures
    assert fill() == 0
    while store.store.head.erasures:
        store.apply(entry_body(erases=True))
    fill()
    keys = [row.key for entry in store.pool._by_last_use for row in entry.page.rows]
    assert sorted(keys) == [f"k{number:03}" for number in range(640) if number // 100 != 1]


def test_refilling_rests_between_rounds(store, fill, monkeypatch):
    monkeypatch.setattr(pool_filler, "_REST_FACTOR", 10**9)
    rows_read = []
    for _ in range(3):
        store.write(*(write(f"k00{number}", b"2") for number in range(5)))
        rows_read.append(fill())
    assert rows_read[0] > rows_read[1] > rows_read[2] == 0
