"""Compares our LangGraph store with those for SQLite and PostgreSQL, and tests TTLs and limits."""

import asyncio
import random
import time
from dataclasses import make_dataclass
from datetime import UTC, date, datetime
from enum import Enum
from itertools import product
from uuid import UUID, uuid4

import pytest
from langgraph.store.base import GetOp, ListNamespacesOp, MatchCondition, PutOp, SearchOp
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore
from statehouse.integrations.langgraph import StatehouseStore
from statehouse.integrations.langgraph._store import writer as store_writer
from statehouse.models import Grant

from statehouse import AsyncStatehouse, PermissionDeniedError, Statehouse

STEPS = 200
REPORT_TITLE = "differential test with `SqliteStore` and `PostgresStore`"
LONG_NAME = "记" * 130
NAMESPACES = [
    *[("u1",), ("u1", "mem"), ("u1", "mem/x"), ("u1", "mem", "deep"), ("u1-x",), ("u1", " !")],
    *[("u2", "a:b"), ("u2", "mem"), ("ü/1", "*"), ("line\nbreak",), (LONG_NAME * 3,)],
    *[("u1", LONG_NAME), ("u1", LONG_NAME, "a"), ("u1", f"{LONG_NAME}b")],
]
KEYS = ["k", "a/b", "k:1", "x y", "é", ":", "", LONG_NAME, f"{LONG_NAME}2"]
FILTERS = [None, {"n": {"$gte": 2}}, {"s": "a"}, {"n": {"$gt": 1, "$ne": 3}, "s": "b"}]
MATCH_PATHS = [("prefix", ("u1",)), ("suffix", ("mem",)), ("prefix", ("*", "mem")), ("prefix", ())]
MATCH_PATHS += [("prefix", ("u1", LONG_NAME)), ("suffix", ("mem", "*"))]


@pytest.fixture
def stores(url, postgres_database):
    """Our store, then the two official ones."""
    with (
        StatehouseStore(url, namespace=f"test-{uuid4()}") as ours,
        SqliteStore.from_conn_string(":memory:") as sqlite,
        PostgresStore.from_conn_string(postgres_database) as postgres,
    ):
        sqlite.setup()
        postgres.setup()
        yield ours, sqlite, postgres


def operation(rng):
    name, key = rng.choice(NAMESPACES), rng.choice(KEYS)
    value = {"n": rng.randint(0, 5), "s": rng.choice("ab"), "l": [1, {"x": None}]}
    conditions = tuple(MatchCondition(*path) for path in rng.sample(MATCH_PATHS, rng.randint(0, 2)))
    prefix = name[: rng.randint(0, len(name))]
    return rng.choice(
        [
            PutOp(name, key, value),
            PutOp(name, key, value),
            PutOp(name, key, None),
            GetOp(name, key),
            SearchOp(prefix, filter=rng.choice(FILTERS), limit=1000),
            ListNamespacesOp(conditions, rng.choice([None, 1, 2]), 5, rng.randint(0, 2)),
        ]
    )


def plain(result):
    """Strip timestamps and sort items, because the items of one commit have no order."""
    if isinstance(result, list) and result and hasattr(result[0], "key"):
        return sorted(map(plain, result), key=lambda item: item[:2])
    return (result.namespace, result.key, result.value) if hasattr(result, "key") else result


def outcome(function, *arguments):
    """Return the call's result, or the nearest non-Statehouse class of its error."""
    try:
        return function(*arguments)
    except (TypeError, ValueError) as error:
        return next(kind for kind in type(error).__mro__ if "statehouse" not in kind.__module__)


def compare_random_operations(stores):
    rng = random.Random(7)
    for _ in range(STEPS):
        operations = [operation(rng) for _ in range(rng.randint(1, 4))]
        ours, sqlite, postgres = (list(map(plain, store.batch(operations))) for store in stores)
        assert ours == sqlite == postgres, operations


def test_random_operations_match_both_stores(stores, report_conformance):
    compare_random_operations(stores)
    report_conformance("langgraph", REPORT_TITLE, passed=STEPS)


@pytest.mark.slow
def test_random_operations_match_with_follower_reads(stores, url_with_follower_reads):
    with StatehouseStore(url_with_follower_reads, namespace=f"test-{uuid4()}") as ours:
        compare_random_operations([ours, *stores[1:]])


def is_judged_alike(filter, value):
    """SQLite casts the values of a range, and skips null. test_conditions.py has those cases."""
    ((field, clause),) = filter.items()
    stored = value.get("field", ...)
    if field == "field.a":
        stored = stored.get("a") if isinstance(stored, dict) else ...
    for name, operand in clause.items() if isinstance(clause, dict) else ():
        if name == "$ne":
            return stored is not None
        if name in ("$gt", "$gte", "$lt", "$lte"):
            kinds = {type(stored), type(operand)}
            are_words = kinds == {str} and not (stored.isdigit() and operand.isdigit())
            return are_words or kinds <= {int, float} or kinds == {bool}
    return True


def test_filters_match_sqlite_and_what_only_postgres_supports(stores, report_conformance):
    scalars = [None, True, False, 0, 1, 7, 10, -2.5, "", "7", "10", "high", "2026-03-01", "é"]
    containers = [[1, 2], {"a": 1}]
    values = [{}, *({"field": value} for value in scalars + containers)]
    values += [{"field": {"a": 10}}, {"odd field": 1}]
    for store in stores:
        store.batch([PutOp(("items",), str(key), value) for key, value in enumerate(values)])

    def search_all(filter):
        def search(store):
            return {item.key for item in store.search(("items",), filter=filter, limit=100)}

        return [outcome(search, store) for store in stores]

    operators = ["$eq", "$ne", "$gt", "$gte", "$lt", "$lte"]
    filters = [{"field": value} for value in [*scalars, [1, 2], {}, {"a": 1}, {"$like": 1}]]
    filters += [{"field": {name: value}} for name, value in product(operators, scalars[1:])]
    filters += [{"field": {"$ne": None}}, {"field.a": 1}, {"field.a": {"$gt": 2}}]
    for filter in filters:
        ours, sqlite, _ = search_all(filter)
        if isinstance(sqlite, set):
            alike = {str(key) for key, value in enumerate(values) if is_judged_alike(filter, value)}
            ours, sqlite = ours & alike, sqlite & alike
        assert ours == sqlite, filter
    only_postgres = [{"odd field": 1}, *({"field": {"$eq": value}} for value in containers)]
    for filter in only_postgres:
        ours, _, postgres = search_all(filter)
        assert ours == postgres != set(), filter
    report_conformance("langgraph", REPORT_TITLE, passed=len(filters) + len(only_postgres))


def test_values_read_back_as_from_a_store_that_accepts_them(stores):
    def round_trip(store, value):
        store.put(("values",), "key", {"value": value})
        return store.get(("values",), "key").value

    ours, sqlite, postgres = stores
    typed = [datetime(2026, 3, 1, 12, tzinfo=UTC), datetime(2026, 3, 1), date(2026, 3, 1)]
    typed += [UUID(int=7), Enum("Color", "RED").RED, make_dataclass("Point", "x")(1)]
    for value in [*typed, (1, 2), float("nan"), float("inf"), "nul \0", b"bytes", object()]:
        assert outcome(round_trip, ours, value) == outcome(round_trip, sqlite, value), value
    for value in [{1: "a", None: "b"}, 10**30]:
        assert round_trip(ours, value)["value"] in (value, round_trip(postgres, value)["value"])


@pytest.mark.parametrize("namespace", [("a.b",), ("a", ""), ("a", 1), ("a\0",)])
def test_invalid_labels_are_rejected_before_anything_is_written(stores, namespace):
    condition = MatchCondition("prefix", namespace)
    for invalid in [
        *[GetOp(namespace, "key"), PutOp(namespace, "key", {})],
        *[SearchOp(namespace), ListNamespacesOp((condition,))],
    ]:
        errors = {outcome(store.batch, [PutOp(("a",), "key", {}), invalid]) for store in stores}
        assert [error.__name__ for error in errors] == ["InvalidNamespaceError"]
    assert stores[0].list_namespaces() == []


@pytest.fixture
def touches(monkeypatch):
    """The keys whose TTL each call of `touch` restarted."""
    calls, touch = [], AsyncStatehouse.touch

    async def record(client, agent_id, *keys):
        calls.append(await touch(client, agent_id, *keys))

    monkeypatch.setattr(AsyncStatehouse, "touch", record)
    return calls


def test_a_search_renews_its_hits_with_one_touch_and_no_commit(url, touches):
    with Statehouse(url, namespace=f"test-{uuid4()}") as client:
        store = StatehouseStore(client)
        store.batch([PutOp(("ada",), key, {}, ttl=60) for key in "ab"])
        store.put(("ada",), "forever", {})
        assert len(store.search(("ada",))) == 3
        store.get(("ada",), "forever")
        assert (touches, len(list(client.replay()))) == ([[":a", ":b"]], 2)


def test_a_read_that_overlaps_an_erasure_does_not_undo_it(url, monkeypatch):
    refresh = store_writer.refresh

    async def erase_and_refresh(client, items):
        await client.erase("store/ada", key=":file", timeout=0)
        await refresh(client, items)

    with Statehouse(url, namespace=f"test-{uuid4()}") as client:
        store = StatehouseStore(client)
        store.put(("ada",), "file", {"text": "secret" * 200_000}, ttl=60)
        monkeypatch.setattr(store_writer, "refresh", erase_and_refresh)
        assert store.get(("ada",), "file") is not None
        operations = [row for event in client.replay("store/ada") for row in event.operations]
        assert [(row.erased, row.value) for row in operations] == [(True, None), (False, None)]


@pytest.mark.parametrize(
    ("written", "read"),
    [({"text": "Leeds"}, {"text": "Leeds"}), ([1], {"value": [1]}), (b"x", {"value": "x"})],
)
def test_any_write_of_its_key_leaves_a_valid_item(url, written, read):
    with Statehouse(url, namespace=f"test-{uuid4()}") as client:
        store = StatehouseStore(client)
        store.put(("memories", "ada"), "home", {"text": "Oslo"})
        assert client.get("store/memories", "ada/:home") == {"text": "Oslo"}
        client.put("store/memories", "ada/:home", written)
        assert store.get(("memories", "ada"), "home").value == read
        for query in (None, "home"):
            assert [item.value for item in store.search(("memories",), query=query)] == [read]


@pytest.mark.parametrize("config", [None, {}, {"refresh_on_read": False}])
def test_the_same_reads_renew_a_ttl_as_in_postgres(stores, config, touches):
    ours, _, postgres = stores
    for store in (ours, postgres):
        store.ttl_config = config
        store.put(("ada",), "key", {}, ttl=60)

    def expiries():
        row = postgres.conn.execute("SELECT expires_at FROM store").fetchone()
        return len(touches), row["expires_at"]

    for method, refresh_ttl in product(["get", "search"], [None, True, False]):
        before, arguments = expiries(), ["key"] if method == "get" else []
        for store in (ours, postgres):
            getattr(store, method)(("ada",), *arguments, refresh_ttl=refresh_ttl)
        ours_renewed, postgres_renewed = (a != b for a, b in zip(before, expiries(), strict=True))
        assert ours_renewed == postgres_renewed, (method, refresh_ttl)


def test_pinned_client_reads_items_that_have_a_ttl(url):
    with Statehouse(url, namespace=f"test-{uuid4()}") as client:
        StatehouseStore(client).put(("ada",), "key", {"n": 1}, ttl=60)
        past = StatehouseStore(client.as_of(None))
        StatehouseStore(client).put(("ada",), "key", {"n": 2}, ttl=60)
        assert past.get(("ada",), "key").value == {"n": 1}
        assert [item.value for item in past.search(("ada",))] == [{"n": 1}]
        assert client.get_state("store/ada", ":key").version == 2


def test_update_keeps_created_at_and_sorts_first(url):
    with StatehouseStore(url, namespace="times") as store:
        for key in ("a", "b", "a"):
            store.put(("user",), key, {"text": key})
        first, second = store.search(("user",))
        assert (first.key, second.key) == ("a", "b")
        assert first.created_at < second.created_at == second.updated_at < first.updated_at


def test_item_expires_unless_it_is_read(url):
    with StatehouseStore(url, namespace="ttl") as store:
        store.put(("user",), "kept", {}, ttl=4 / 60)
        store.put(("user",), "ended", {}, ttl=4 / 60)
        updated_at = store.get(("user",), "kept").updated_at
        deadline_s = time.monotonic() + 30
        while store.get(("user",), "ended", refresh_ttl=False) is not None:
            assert time.monotonic() < deadline_s
            assert store.get(("user",), "kept").updated_at == updated_at
            time.sleep(0.2)
        assert store.get(("user",), "kept") is not None


def test_renewal_does_not_overwrite_an_item_of_a_replaced_agent(url, monkeypatch):
    refresh = store_writer.refresh

    async def replace_and_refresh(client, items):
        await client.remove_agent("store/ada")
        await client.fork("store/draft", "store/ada")
        await refresh(client, items)

    with StatehouseStore(url, namespace="replaced") as store:
        for user in ("draft", "ada"):
            store.put((user,), "plan", {"of": user}, ttl=60)
        monkeypatch.setattr(store_writer, "refresh", replace_and_refresh)
        assert store.get(("ada",), "plan", refresh_ttl=True).value == {"of": "ada"}
        assert store.get(("ada",), "plan", refresh_ttl=False).value == {"of": "draft"}


def test_a_read_only_user_gets_an_item_without_renewing_it(secure_cluster):
    value = {"text": "x" * 1_500_000}
    secure_cluster.create_user("writer", Grant.on("renewal/store/ada", "read", "write"))
    secure_cluster.create_user("reader", Grant.on("renewal/store/ada", "read"))
    with (
        secure_cluster.client("writer", namespace="renewal") as writer,
        StatehouseStore(writer) as store,
    ):
        store.batch([PutOp(("ada",), "small", {}, ttl=60), PutOp(("ada",), "large", value, ttl=60)])
    with (
        secure_cluster.client("reader", namespace="renewal") as reader,
        StatehouseStore(reader) as store,
    ):
        assert store.get(("ada",), "small").value == {}
        assert store.get(("ada",), "large").value == value
        assert [reader.get_state("store/ada", key).version for key in (":small", ":large")] == [
            1,
            1,
        ]


def test_a_deleted_thread_leaves_the_memory_of_a_user_with_the_same_name(url):
    async def remember():
        async with StatehouseStore(url, namespace="names") as store:
            await store.aput(("ada", "facts"), "city", {"text": "Paris"})
            return await store.asearch(("ada",))

    assert [item.value for item in asyncio.run(remember())] == [{"text": "Paris"}]
    with Statehouse(url, "names") as client:
        assert client.list_agents() == ["store/ada"]


@pytest.mark.slow
def test_many_items_and_large_ones_take_several_commits(url):
    with StatehouseStore(url, namespace="many", ttl={"refresh_on_read": True}) as store:
        store.batch([PutOp((f"user {number}",), "k", {}, ttl=60) for number in range(1100)])
        assert len(store.search((), limit=2000)) == 1100
        store.batch([PutOp(("large",), str(number), {"t": "x" * 900_000}) for number in range(4)])
        assert len(store.search(("large",))) == 4


async def test_concurrent_calls_share_reads_but_no_commit_and_no_result(url, monkeypatch):
    batches, read_all = [], StatehouseStore._read_all

    async def counting_read_all(self, client, ops):
        batches.append(len(ops))
        return await read_all(self, client, ops)

    async with StatehouseStore(url, namespace=f"test-{uuid4()}") as store:
        await store.aput(("ada",), "first", {"tags": []})
        monkeypatch.setattr(StatehouseStore, "_read_all", counting_read_all)
        gets = [store.aget(("ada",), "first") for _ in range(20)]
        searches = [store.asearch(("ada",)) for _ in range(20)]
        puts = [store.aput(("bob",), "count", {"count": count}) for count in range(20)]
        results = await asyncio.gather(*gets, *searches, *puts)
        assert sorted(batches) == [1, 40]
        items = [*results[:20], *(page[0] for page in results[20:40])]
        for item in items:
            item.value["tags"].append("changed")
        assert [item.value for item in items] == [{"tags": ["changed"]}] * 40
        assert len(list(store._clients.blocking.replay("store/bob"))) == 20


async def test_a_denied_read_does_not_fail_concurrent_calls(secure_cluster):
    secure_cluster.create_user("batcher", Grant.on("batches/store/ada", "read", "write"))
    with secure_cluster.client("batcher", namespace="batches") as client:
        async with StatehouseStore(client) as store:
            await store.aput(("ada",), "key", {"n": 1})
            gets = [store.aget((user,), "key") for user in ("ada", "bob")]
            item, error = await asyncio.gather(*gets, return_exceptions=True)
    assert item.value == {"n": 1}
    assert isinstance(error, PermissionDeniedError)
