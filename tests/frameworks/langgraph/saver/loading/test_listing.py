"""Listings match the official implementations, and read little more than they return."""

import random
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.store.base import PutOp
from statehouse.conversations import find_threads
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._store.items import stored_form
from statehouse.memories.store_layout import item_address

from statehouse import Statehouse
from tests.fixtures import clients
from tests.frameworks.support import listing_support
from tests.frameworks.support.listing_support import (
    SIZES,
    assert_constant,
    record_reads,
)

client = clients.in_new_namespace
records_read = listing_support.records_read


def id_at(milliseconds):
    """A checkpoint id as LangGraph generates it, this long after a time in 2023."""
    digits = f"{0x1EE000000000000 + milliseconds * 10_000:015x}"
    return f"{digits[:8]}-{digits[8:12]}-6{digits[12:]}-8000-000000000000"


def put_checkpoint(saver, thread, checkpoint_id, ns="", **metadata):
    config = {"configurable": {"thread_id": thread, "checkpoint_ns": ns}}
    saver.put(config, empty_checkpoint() | {"id": checkpoint_id}, metadata, {})


@pytest.mark.parametrize("other_ids", [0, 0.1])
def test_random_checkpoint_listings_match_sqlite(client, other_ids):
    """The ids are random, as if the writers' clocks disagreed. Another saver does the writing."""
    rng = random.Random(11)
    ids = [
        f"{number:04}" if rng.random() < other_ids else id_at(number)
        for number in rng.sample(range(2000), 80)
    ]
    threads, namespaces = [f"thread {number}" for number in range(14)], ["", "", "-a", "0", "b:1|c"]
    filters = [None, None, {"user_id": "ada"}, {"user_id": 1, "step": 2}, {"tags": [1]}]
    writer, reader = StatehouseSaver(client), StatehouseSaver(client)
    with SqliteSaver.from_conn_string(":memory:") as sqlite:
        for checkpoint_id in ids:
            thread, ns, is_deleted = (
                rng.choice(threads),
                rng.choice(namespaces),
                rng.random() < 0.05,
            )
            metadata = {
                "user_id": rng.choice(["ada", "bob", 1, ["ada"]]),
                "step": rng.randint(1, 2),
            }
            metadata["tags"] = [rng.randint(1, 3)]
            for saver in (writer, sqlite):
                put_checkpoint(saver, thread, checkpoint_id, ns, **metadata)
                if is_deleted:
                    saver.delete_thread(thread)
            names = {"thread_id": rng.choice(threads)} | rng.choice([{}, {"checkpoint_ns": ns}])
            config = rng.choice([None, None, {"configurable": names}])
            before = rng.choice([None, {"configurable": {"checkpoint_id": rng.choice(ids)}}])
            query = {"filter": rng.choice(filters), "before": before}
            query["limit"] = rng.choice([0, 1, 2, 7, None])
            results = [
                [row.config for row in saver.list(config, **query)] for saver in (reader, sqlite)
            ]
            assert results[0] == results[1], (config, query)


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (1, [1, 1.0]),
        (True, [True]),
        ("1", ["1"]),
        ([2], [[1, 2]]),
        ({"id": 1}, [{"id": 1, "name": "ada"}]),
        ({"id": True}, []),
    ],
)
def test_a_filter_matches_as_in_postgresql_with_and_without_the_index(client, wanted, expected):
    saver, values = StatehouseSaver(client), [1, 1.0, True, "1", [1, 2], {"id": 1, "name": "ada"}]
    for number, value in enumerate(values):
        put_checkpoint(saver, str(number), id_at(10 - number), user=value)
    threads = [{"configurable": {"thread_id": str(number)}} for number in range(len(values))]
    for configs in ([None], threads):
        rows = [row for config in configs for row in saver.list(config, filter={"user": wanted})]
        assert repr([row.metadata["user"] for row in rows]) == repr(expected)


def test_copies_and_threads_with_large_metadata_are_found(client):
    saver = StatehouseSaver(client)

    def threads():
        rows = saver.list(None, filter={"user_id": "ada"}, limit=10)
        return [row.config["configurable"]["thread_id"] for row in rows]

    put_checkpoint(saver, "a", "1", user_id="ada")
    assert threads() == ["a"]
    client.fork("a", "copy")
    put_checkpoint(saver, "large", "2", user_id="ada", text="x" * 300_000)
    assert threads() == ["large", "copy", "a"]
    client.erase("a", everything=True, timeout=0)
    assert threads() == ["large"]


def test_a_checkpoint_that_left_the_attributes_alone_is_listed_first(client):
    saver = StatehouseSaver(client)
    parent = saver.put(
        {"configurable": {"thread_id": "a"}}, empty_checkpoint() | {"id": id_at(0)}, {}, {}
    )
    for number in range(1, 9):
        put_checkpoint(saver, str(number), id_at(number))
    latest = saver.put(parent, empty_checkpoint() | {"id": id_at(10)}, {}, {})
    assert client.find_agents()[-1].agent_id == "a"
    assert [row.config for row in saver.list(None, limit=1)] == [latest]


def test_first_checkpoint_page_cost_is_independent_of_thread_count(url, records_read):
    costs = []
    for size in SIZES:
        with Statehouse(url, f"test-{uuid4()}") as client:
            saver = StatehouseSaver(client)
            for number in range(size):
                checkpoint_id = id_at(1000 + number * 100)
                put_checkpoint(saver, f"thread {number}", checkpoint_id, user_id=f"u{number // 10}")
                put_checkpoint(saver, "long", id_at(number), user_id="long")
            long_thread = {"configurable": {"thread_id": "long"}}
            queries = [
                (None, {}),
                (None, {"before": {"configurable": {"checkpoint_id": id_at(500 + size * 100)}}}),
                (None, {"filter": {"user_id": "u1"}}),
                (long_thread, {}),
                (long_thread, {"before": {"configurable": {"checkpoint_id": id_at(20)}}}),
                (long_thread, {"filter": {"user_id": "long"}}),
            ]
            records_read()
            for config, options in queries:
                assert len(list(StatehouseSaver(client).list(config, limit=10, **options))) == 10
            assert len(find_threads(client, metadata={"user_id": "u1"}, limit=10)) == 10
            assert len(find_threads(client, limit=10)) == 10
            assert find_threads(client, status="failed", limit=10) == []
            costs.append(records_read())
    assert_constant(costs)


def test_random_namespace_listings_are_sorted_pages(client):
    """The labels sort differently than their keys."""
    rng, store = random.Random(5), StatehouseStore(client)
    labels = ["a", "a-b", "a b", "a0", "0", "a:b", "a/", "é", "z", "A"]
    namespaces = {
        (rng.choice(["a", "a-b", "é"]), *rng.choices(labels, k=rng.randint(0, 3)))
        for _ in range(100)
    } | {("a", "a", "x" * 1100), ("a", "a", "x" * 1100, "a"), ("y" * 1100, "a")}
    store.batch([PutOp(name, key, {}) for name in sorted(namespaces) for key in ("1", "k")])
    for _ in range(80):
        prefix = rng.choice([(), (), ("a",), ("a", "a"), ("*", "0")])
        suffix, depth = rng.choice([(), (), ("a",)]), rng.choice([None, None, 1, 2, 3])
        offset, limit = rng.choice([0, 0, 3, 20]), rng.randint(1, 8)
        matching = {
            name[:depth]
            for name in namespaces
            if len(name) >= len(prefix)
            and all(wanted in ("*", label) for wanted, label in zip(prefix, name, strict=False))
            and name[len(name) - len(suffix) :] == suffix
        }
        query = {"prefix": prefix, "suffix": suffix, "max_depth": depth, "offset": offset}
        page = store.list_namespaces(**query, limit=limit)
        assert page == sorted(matching, key=".".join)[offset : offset + limit], query


def test_store_pages_are_in_order_of_updates(client):
    """Imports make update order differ from commit order."""
    rng, warm_store, model = random.Random(2), StatehouseStore(client), {}
    namespaces = [("u",), ("u", "a"), ("u", "b"), ("v",)]
    for _ in range(60):
        names = [
            (rng.choice(namespaces), str(rng.randint(0, 12))) for _ in range(rng.randint(1, 4))
        ]
        value = {"n": rng.randint(0, 2)}
        if rng.random() < 0.3:
            updated_at = datetime(2020, 1, 1, tzinfo=UTC) + timedelta(days=rng.randint(0, 9))
            record = stored_form(*names[0], value, {"updated_at": updated_at.isoformat()})
            client.put(*item_address(*names[0]), record)
            names = names[:1]
        else:
            warm_store.batch(
                [PutOp(*name, rng.choice([value, value, None]), ttl=60) for name in names]
            )
        model |= {name: warm_store.get(*name, refresh_ttl=False) for name in names}
        warm_store.get(*rng.choice(list(model)), refresh_ttl=True)
        prefix, filter = rng.choice([*namespaces, ()]), rng.choice([None, None, {"n": 1}])
        items = [
            item for item in model.values() if item and item.namespace[: len(prefix)] == prefix
        ]
        items = [item for item in items if filter in (None, item.value)]
        items.sort(key=lambda item: item_address(item.namespace, item.key))
        items.sort(key=lambda item: item.updated_at, reverse=True)
        offset, limit = rng.choice([0, 0, 1, 5]), rng.randint(0, 4)
        for store in (warm_store, StatehouseStore(client)):
            page = store.search(prefix, filter=filter, offset=offset, limit=limit)
            assert [(item.namespace, item.key) for item in page] == [
                (item.namespace, item.key) for item in items[offset : offset + limit]
            ]


def test_first_store_page_cost_is_independent_of_item_count(url, records_read):
    costs = []
    for size in (300, 1500):
        with StatehouseStore(url, namespace=f"test-{uuid4()}") as store:
            names = [("docs", f"d-{number:04}") for number in range(size)]
            names += [(f"user {number:04}", "notes") for number in range(size // 10)]
            store.batch([PutOp(name, "k", {"n": 1}) for name in names])
            records_read()
            assert len(store.search(("docs",), limit=10)) == 10
            assert len(store.search(("docs",), limit=10, offset=20, filter={"n": 1})) == 10
            assert store.list_namespaces(prefix=names[7]) == [names[7]]
            assert store.list_namespaces(limit=10) == names[:10]
            assert len(store.list_namespaces(max_depth=1, limit=10)) == 10
            costs.append(records_read())
    assert_constant(costs)


def all_pages(store, prefix, **options):
    items = []
    while page := store.search(prefix, limit=10, offset=len(items), **options):
        items += page
    return items


@pytest.mark.parametrize(
    ("filter", "is_imported"), [(None, False), ({"is_even": True}, False), (None, True)]
)
def test_paging_downloads_each_of_its_values_once(client, monkeypatch, filter, is_imported):
    store, count = StatehouseStore(client), 120
    for start in range(0, count, 8):
        with client.begin_transaction() as tx:
            for number in range(start, start + 8):
                name, value = (("files",), f"{number}"), {"is_even": number % 2 == 0}
                updated_at = datetime(2020, 1, 1, tzinfo=UTC) + timedelta(days=number * 7 % 50)
                details = {"updated_at": updated_at.isoformat()} if is_imported else {}
                tx.put(*item_address(*name), stored_form(*name, value | {"x": "x" * 9000}, details))
    with Statehouse(client._config.endpoints[0], client.namespace) as other:
        expected = StatehouseStore(other).search(("files",), filter=filter, limit=count)
    sizes = record_reads(monkeypatch)
    items = all_pages(store, ("files",), filter=filter)
    assert [item.dict() for item in items] == [item.dict() for item in expected]
    assert len(items) * 9000 < sum(sizes) < len(items) * 10_000
    assert len(sizes) == len(items) // 10 + 1


def test_a_later_page_is_current(client):
    store, other = StatehouseStore(client), StatehouseStore(client)
    store.batch([PutOp(("files",), f"{number:02}", {"n": number % 2}) for number in range(30)])
    assert len(all_pages(store, ("files",), filter={"n": 1})) == 15
    assert len(all_pages(store, ("files",), filter={"n": {"$gte": 0}})) == 30
    other.put(("files",), "01", {"n": 0})
    other.put(("files",), "28", {"n": 1})
    other.delete(("files",), "03")
    page = store.search(("files",), filter={"n": 1}, offset=1, limit=2)
    assert [item.key for item in page] == ["05", "07"]


def test_a_search_without_a_filter_reads_only_the_items_that_it_returns(client, records_read):
    store = StatehouseStore(client)
    for user, count in (("ada", 10), ("ben", 300), ("cy", 50)):
        store.batch([PutOp(("memories", user), str(key), {"n": key}) for key in range(count)])
    for user in ("ada", "ben"):
        records_read()
        assert len(store.search(("memories", user), limit=4)) == 4
        assert records_read() == 4
