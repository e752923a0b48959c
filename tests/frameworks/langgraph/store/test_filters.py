"""A filter without a query: it finds what PostgreSQL finds, and downloads little."""

import asyncio
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import TypedDict
from uuid import uuid4

import pytest
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from statehouse._calls import search_index
from statehouse._session import session
from statehouse._values.codec import Encoded
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format.store_layout import item_address
from statehouse.integrations.langgraph._store import paging
from statehouse.integrations.langgraph._store.filters import compile_encoded_filter, compile_filter
from statehouse.integrations.langgraph._store.items import as_object, stored_form
from statehouse.models import Grant

from statehouse import InvalidRequestError, PermissionDeniedError, Statehouse
from tests.helpers.waiting import eventually

DOCS = ("docs",)
VECTOR_BYTES = 8000
INDEX = {"embed": lambda texts: [[1.0] * 4000] * len(texts), "dims": 4000, "fields": ["file"]}
STRINGS = ["a", "a/b", 'q"x', "é", "日本", "back\\slash", "line\n", "", "1", "true", "😀"]
OPERANDS = [*STRINGS, 2, 2.0, 2.5, 10**20, True, False, [2], [2.0, "é"], [], {"k": "é"}, {"k": 2}]
FIELDS = ["x", "y", "é", 'q"']


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    """Make a few hundred items a large namespace."""
    monkeypatch.setattr(paging, "RECENT_KEYS_MAX", 40)
    monkeypatch.setattr(paging, "_SMALL_NAMESPACE_ROWS", 35)
    monkeypatch.setattr(search_index, "_PAGE_RECORDS", 50)


@pytest.fixture
def client(url):
    with Statehouse(url, f"test-{uuid4()}") as client:
        yield client


@pytest.fixture
def other(url, client):
    """Another worker's client."""
    with Statehouse(url, client.namespace) as other:
        yield other


@pytest.fixture
def received(monkeypatch):
    """A function that returns the size of each response since its last call."""
    sizes = []

    def count(message):
        sizes.append(message.ByteSize())
        return message

    def take():
        taken = sizes.copy()
        sizes.clear()
        return taken

    monkeypatch.setattr(session, "counted", count)
    return take


def fill(client, count=200, **options):
    """Item 000 is the newest. Each file has two items."""
    store = StatehouseStore(client, **options)
    values = [{"file": f"f{n // 2}", "n": n, "kind": "chunk"} for n in range(count)]
    store.batch([PutOp(DOCS, f"{value['n']:03}", value) for value in values])
    return store


def keys(store, filter, **options):
    return [item.key for item in store.search(DOCS, filter=filter, **options)]


@pytest.mark.parametrize("limit", [3, 100])
def test_a_rare_filter_downloads_the_values_once_and_then_the_changes(
    client, other, received, limit
):
    writer, store = fill(other, index=INDEX), StatehouseStore(client, index=INDEX)
    received()
    assert keys(store, {"file": "f70"}, limit=limit) == ["140", "141"]
    first_window = 2 * limit if limit == 3 else paging._SMALL_NAMESPACE_ROWS
    assert sum(received()) < (first_window + 7) * VECTOR_BYTES

    writer.batch([PutOp(DOCS, f"new{n}", {"file": "new"}) for n in range(20)])
    writer.put(DOCS, "007", {"file": "f80"})
    writer.delete(DOCS, "160")
    received()
    assert keys(store, {"file": "f80"}, limit=limit) == ["007", "161"]
    assert keys(store, {"n": {"$gt": 197}}, limit=limit, offset=1) == ["199"]
    assert sum(received()) < 5 * VECTOR_BYTES


def test_a_namespace_within_one_window_is_indexed_only_if_the_filter_rejects_much(
    client, received, monkeypatch
):
    monkeypatch.setattr(paging, "RECENT_KEYS_MAX", 1024)
    store = fill(client, 30, index=INDEX)
    for limit in (100, 1000):
        received()
        assert keys(store, {"n": 29}, limit=limit) == ["029"]
        assert len(received()) == 1
    assert client._session.search_cache.size_bytes == 0
    fill(client, 100, index=INDEX)
    keys(store, {"n": 29}, limit=100)
    received()
    assert keys(store, {"n": 99}, limit=100) == ["099"]
    assert sum(received()) < 2 * VECTOR_BYTES


def test_a_page_among_the_newest_items_takes_one_call_with_or_without_an_index(client, received):
    store = fill(client)
    for _ in range(2):
        store.put(DOCS, "new", {"kind": "chunk"})
        received()
        assert keys(store, {"kind": "chunk"}, limit=3) == ["new", "000", "001"]
        assert len(received()) == 1
        assert keys(store, {"n": 199}) == ["199"]


@pytest.mark.parametrize("recent_keys_max", [40, 1024])
def test_paging_through_frequent_matches_needs_no_index(client, monkeypatch, recent_keys_max):
    monkeypatch.setattr(paging, "RECENT_KEYS_MAX", recent_keys_max)
    monkeypatch.setattr(paging, "indexed_values", None)
    store, found, thirds = fill(client), [], list(range(0, 200, 3))
    while page := keys(store, {"n": {"$in": thirds}}, limit=5, offset=len(found)):
        found += page
    assert found == [f"{n:03}" for n in thirds]


@pytest.mark.parametrize("recent_keys_max", [40, 1024])
def test_a_last_page_after_which_nothing_matches_is_not_sought_twice(
    client, received, monkeypatch, recent_keys_max
):
    monkeypatch.setattr(paging, "RECENT_KEYS_MAX", recent_keys_max)
    store, filter = fill(client, index=INDEX), {"n": {"$in": [0, 1, 2, 199]}}
    assert keys(store, filter, limit=3) == ["000", "001", "002"]
    received()
    assert keys(store, filter, limit=3, offset=3) == ["199"]
    if recent_keys_max < 200:
        assert sum(received()) < 150 * VECTOR_BYTES
    received()
    assert keys(store, filter, limit=3, offset=3) == ["199"]
    assert sum(received()) < 5 * VECTOR_BYTES


def test_a_filter_with_too_little_time_for_its_windows_reaches_the_index(client, monkeypatch):
    store, collect = fill(client), session.Session.collect

    def time_out_in_later_windows(self, request, **options):
        if getattr(request, "recent", False) and request.page.limit > 6:
            raise TimeoutError
        return collect(self, request, **options)

    monkeypatch.setattr(session.Session, "collect", time_out_in_later_windows)
    with pytest.raises(TimeoutError):
        keys(store, {"n": 198}, limit=3)
    assert keys(store, {"kind": "chunk"}, limit=3) == ["000", "001", "002"]
    assert client._session.search_cache.size_bytes < 10_000
    assert keys(store, {"n": 199}, limit=3) == ["199"]


@pytest.mark.parametrize("option", ["verified", "stale"])
def test_a_filter_works_with_the_clients_read_options(client, option):
    writer, store = fill(client), StatehouseStore(client.with_options(**{option: True}))
    assert keys(store, {"n": 15}, limit=1) == ["015"]
    assert keys(store, {"file": "f70"}) == ["140", "141"]
    writer.delete(DOCS, "140")
    assert keys(store, {"file": "f70"}) == ["141"]


def test_imported_items_are_in_order_and_are_read_once(client, received):
    days = random.Random(1).sample(range(200), 200)
    with client.begin_transaction() as tx:
        for n, day in enumerate(days):
            updated_at = datetime(2020, 1, 1, tzinfo=UTC) - timedelta(days=day)
            details = {"updated_at": updated_at.isoformat(), "padding": "x" * VECTOR_BYTES}
            record = stored_form(DOCS, str(n), {"is_even": n % 2 == 0}, details)
            tx.put(*item_address(DOCS, str(n)), record)
    expected = [str(n) for n in sorted(range(0, 200, 2), key=days.__getitem__)]
    store = StatehouseStore(client)
    assert keys(store, {"is_even": True}, limit=3) == expected[:3]
    received()
    assert keys(store, {"is_even": True}, limit=3) == expected[:3]
    assert sum(received()) < 12 * VECTOR_BYTES
    assert keys(store, {"is_even": True}, limit=3, offset=60) == expected[60:63]


def test_a_filter_sees_expiries_erasures_and_large_values(client, other):
    writer, store = fill(other), StatehouseStore(client)
    large = {"file": "f70", "text": "x" * 1_500_000}
    writer.put(DOCS, "large", large)
    assert keys(store, {"file": "f70"}) == ["large", "140", "141"]
    writer.put(DOCS, "larger", large)
    writer.put(DOCS, "141", {"file": "f70"}, ttl=1 / 60)
    keys(store, {"file": "f70"}, refresh_ttl=False)
    eventually(lambda: writer.get(DOCS, "141", refresh_ttl=False) is None)
    assert keys(store, {"file": "f70"}) == ["larger", "large", "140"]
    other.erase("store/docs", key=":large")
    assert keys(store, {"file": "f70"}) == ["larger", "140"]
    assert client._session.search_cache.size_bytes < 2_000_000


@pytest.mark.parametrize("change", ["put", "erase"])
def test_a_match_may_change_before_it_is_read(client, other, monkeypatch, change):
    writer, read = fill(other), paging.Pager._read

    def change_first(pager, versions):
        monkeypatch.setattr(paging.Pager, "_read", read)
        if change == "put":
            writer.put(DOCS, "140", {"file": "moved"})
        else:
            other.erase("store/docs", key=":140")
        return read(pager, versions)

    monkeypatch.setattr(paging.Pager, "_read", change_first)
    items = StatehouseStore(client).search(DOCS, filter={"file": "f70"})
    assert [item.value["n"] for item in items] == ([140, 141] if change == "put" else [141])


def test_a_pinned_client_filters_the_past(client):
    store, past = fill(client), client.as_of(None)
    store.delete(DOCS, "140")
    store.delete(DOCS, "010")
    for _ in range(2):
        assert keys(StatehouseStore(past), {"n": 10}, limit=1) == ["010"]
        assert keys(StatehouseStore(past), {"file": "f70"}) == ["140", "141"]


def test_a_filter_ends_with_the_permission(secure_cluster):
    secure_cluster.create_user("filterer", Grant.on("filters/store/docs", "read"))
    with (
        secure_cluster.client(namespace="filters") as admin,
        secure_cluster.client("filterer", namespace="filters") as user,
    ):
        fill(admin)
        assert keys(StatehouseStore(user), {"n": 199}) == ["199"]
        admin.auth.set_role("of-filterer", [Grant.on("filters/other", "read")])
        with pytest.raises(PermissionDeniedError):
            keys(StatehouseStore(user), {"n": "no match"})
        assert user._session.search_cache.size_bytes == 0


def test_a_step_records_only_the_items_that_a_filter_returned(client):
    class State(TypedDict):
        found: list[str]

    def look_up(_state):
        return {"found": keys(store, {"file": "f70"})}

    store = fill(client)
    graph = StateGraph(State).add_node(look_up).add_edge(START, "look_up")
    app = graph.compile(checkpointer=StatehouseSaver(client), store=store)
    for thread_id in ("cold", "warm"):
        app.invoke({"found": []}, {"configurable": {"thread_id": thread_id}})
        reads = [
            read for event in client.replay(thread_id, with_reads=True) for read in event.reads
        ]
        items = {(read.key, read.version) for read in reads if read.agent_id == "store/docs"}
        assert items == {(":140", 1), (":141", 1)}


def test_concurrent_filters_share_one_load(client, received):
    store = fill(client)

    async def main():
        async with store:
            searches = [store.asearch(DOCS, filter={"n": 190 + n}, limit=50) for n in range(8)]
            return await asyncio.gather(*searches)

    received()
    keys(store, {"n": 199}, limit=50)
    sizes = received()
    one, first_window_bytes = sum(sizes), sizes[0] * 1.3
    assert [[item.value["n"] for item in items] for items in asyncio.run(main())] == [
        [190 + n] for n in range(8)
    ]
    assert sum(received()) < one + 8 * first_window_bytes


def spellings(value):
    """Ways in which other writers may store a value."""
    escaped = json.dumps(value)
    yield Encoded(json.dumps(value, ensure_ascii=False).encode(), True)
    yield Encoded(json.dumps(value, indent=2).replace("/", "\\/").encode(), True)
    yield Encoded(escaped.replace('"x"', '"\\u0078"').replace('"a"', '"\\u0061"').encode(), True)
    yield Encoded(escaped.replace("2.0", "20e-1").encode(), True)
    yield Encoded(escaped.encode("utf-16"), False)


def test_no_spelling_of_a_value_hides_it_from_a_filter():
    operands = [*OPERANDS, None, 1, 1.0, 0, 2**64 + 1, "\ud800"]
    values = [{field: operand} for field, operand in product(FIELDS, operands[:-1])]
    values += [{}, {"x.k": 2}, {"x": {"é": 2}}, [2], "a", None]
    encodings = [encoded for value in values for encoded in spellings(value)]
    texts = [rb'{"x":"\ud800"}', rb'{"y":"\ud800","x":2}', b'{"x":1e999}', b'{"x":1,"x":2}']
    encodings += [Encoded(text, True) for text in texts]
    decoded = [as_object(encoded.decoded()) for encoded in encodings]
    fields = [*FIELDS, "x.k", "x.é", "value", "\ud800"]
    clauses = [{name: operand} for name, operand in product(["$eq", "$ne"], operands)]
    clauses += [{"$gt": 1}, {"$exists": False}, {"$in": ["a", None]}, {"$contains": {"k": 2}}]
    for field, clause in product(fields, clauses):
        is_match, is_encoded_match = (
            compile({field: clause}) for compile in (compile_filter, compile_encoded_filter)
        )
        assert list(map(is_encoded_match, encodings)) == list(map(is_match, decoded)), (
            field,
            clause,
        )


def random_value(rng):
    fields = {field: rng.choice([*OPERANDS, None]) for field in FIELDS if rng.random() < 0.9}
    return fields | {"s": rng.choice("abcd")}


def random_condition(rng):
    """Only conditions on which LangGraph's two SQL stores agree."""
    if rng.random() < 0.15:
        return "s", {rng.choice(["$gt", "$gte", "$lt", "$lte", "$ne"]): rng.choice("abcd")}
    return rng.choice(FIELDS), {"$eq": rng.choice(OPERANDS)}


def test_random_filters_match_postgres_beside_a_writer(client, other, postgres_database):
    rng, stop = random.Random(3), threading.Event()
    store, writer = StatehouseStore(client), StatehouseStore(other)

    def put(number):
        return PutOp(("docs", "ab"[number % 2]), str(number), random_value(rng))

    def write_items_that_never_match():
        count = 0
        while not stop.wait(0.01):
            count += 1
            writer.put(("docs", "a"), f"noise{count % 30}", {"count": count} if count % 7 else {})
        return count

    def compare():
        namespace = rng.choice([(), DOCS, ("docs", "a")])
        filter = dict(random_condition(rng) for _ in range(rng.choice([1, 1, 2])))
        limit, offset = rng.choice([1, 4, 100]), rng.choice([0, 0, 0, 3])
        page = store.search(namespace, filter=filter, limit=limit, offset=offset)
        every = postgres.search(namespace, filter=filter, limit=1000)
        # The items of one batch have the same time, and PostgreSQL puts them in any order.
        by_key = {item.key: item for item in every}
        assert len({item.key for item in page}) == len(page)
        assert [(by_key[item.key].updated_at, item.value) for item in page] == [
            (expected.updated_at, by_key[item.key].value)
            for expected, item in zip(every[offset : offset + limit], page, strict=True)
        ], (namespace, filter, limit, offset)
        return bool(page)

    with (
        PostgresStore.from_conn_string(postgres_database) as postgres,
        ThreadPoolExecutor() as pool,
    ):
        postgres.setup()
        batches = [[put(number) for number in range(start, start + 50)] for start in (0, 50, 100)]
        for batch, each in product(batches, (writer, postgres)):
            each.batch(batch)
        writing, found = pool.submit(write_items_that_never_match), 0
        try:
            for step in range(150):
                operation = put(rng.randrange(160))
                if step % 4 == 0:
                    operation = operation._replace(value=None)
                if step % 40 == 0:
                    agent_id, key = item_address(operation.namespace, operation.key)
                    writer.batch([operation._replace(value={})])
                    other.erase(agent_id, key=key, timeout=0)
                else:
                    writer.batch([operation])
                postgres.batch([operation])
                found += compare()
        finally:
            stop.set()
        assert writing.result() > 0
    assert found > 50


@pytest.mark.parametrize("query", [None, "a question"])
def test_a_field_that_is_no_string_is_refused(client, query):
    with pytest.raises(InvalidRequestError, match="field must be a string, got 5"):
        StatehouseStore(client, index=INDEX).search(DOCS, query=query, filter={5: 1})
