"""A filter without a query: it finds what PostgreSQL finds, and downloads little."""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from statehouse._client.session import session
from statehouse._shared.selection.conditions import compile_conditions
from statehouse._toolkit.transactions import write_encoded
from statehouse._values.codec import Encoded
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._store.filters import conditions_of
from statehouse.integrations.langgraph._store.items import as_object, stored_form
from statehouse.memories.store_layout import item_address
from statehouse.models import Grant

from statehouse import InvalidRequestError, PermissionDeniedError, Statehouse
from tests.fixtures import clients
from tests.helpers.waiting import eventually

DOCS = ("docs",)
VECTOR_BYTES = 8000
INDEX = {"embed": lambda texts: [[1.0] * 4000] * len(texts), "dims": 4000, "fields": ["file"]}
STRINGS = ["a", "a/b", 'q"x', "é", "日本", "back\\slash", "line\n", "", "1", "true", "😀"]
OPERANDS = [*STRINGS, 2, 2.0, 2.5, 10**20, True, False, [2], [2.0, "é"], [], {"k": "é"}, {"k": 2}]
FIELDS = ["x", "y", "é", 'q"']


client = clients.in_new_namespace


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
    values = [value | {"in": {"file": value["file"]}} for value in values]
    store.batch([PutOp(DOCS, f"{value['n']:03}", value) for value in values])
    return store


def keys(store, filter, **options):
    return [item.key for item in store.search(DOCS, filter=filter, **options)]


@pytest.mark.parametrize("filter", [{"file": "f70"}, {"in": {"$contains": {"file": "f70"}}}])
def test_a_rare_filter_takes_one_call_and_downloads_only_its_items(client, other, received, filter):
    fill(other, index=INDEX)
    received()
    assert keys(StatehouseStore(client), filter) == ["140", "141"]
    (size_bytes,) = received()
    assert size_bytes < 3 * VECTOR_BYTES


def test_a_later_page_downloads_only_its_items(client, received):
    store = fill(client, index=INDEX)
    received()
    assert keys(store, {"kind": "chunk"}, offset=150, limit=2) == ["150", "151"]
    assert sum(received()) < 3 * VECTOR_BYTES
    assert keys(store, None, offset=10**9) == []


def test_many_users_are_searched_and_listed_in_one_call_each(client, received):
    store, users = StatehouseStore(client, index=INDEX), [(f"u{n:02}", "notes") for n in range(30)]
    store.batch([PutOp(user, "k", {"file": f"tea {user[0]}"}) for user in users])
    received()
    assert [item.namespace for item in store.search((), limit=3)] == users[:3]
    assert [item.namespace for item in store.search((), query="tea", limit=3)] == users[:3]
    assert StatehouseStore(client).search((), query="u07", limit=1)[0].namespace == users[7]
    assert store.list_namespaces(limit=20) == users[:20]
    assert len(received()) == 4


@pytest.mark.parametrize("option", ["verified", "stale"])
def test_a_filter_works_with_the_clients_read_options(client, option):
    writer, store = fill(client), StatehouseStore(client.with_options(**{option: True}))
    assert keys(store, {"n": 15}, limit=1) == ["015"]
    assert keys(store, {"file": "f70"}) == ["140", "141"]
    writer.delete(DOCS, "140")
    assert keys(store, {"file": "f70"}) == ["141"]


def test_imported_items_are_in_order_and_only_the_page_is_read(client, received):
    days = random.Random(1).sample(range(200), 200)
    with client.begin_transaction() as tx:
        for n, day in enumerate(days):
            updated_at = datetime(2020, 1, 1, tzinfo=UTC) - timedelta(days=day)
            details = {"updated_at": updated_at.isoformat(), "padding": "x" * VECTOR_BYTES}
            record = stored_form(DOCS, str(n), {"is_even": n % 2 == 0}, details)
            tx.put(*item_address(DOCS, str(n)), record)
    expected = [str(n) for n in sorted(range(0, 200, 2), key=days.__getitem__)]
    store = StatehouseStore(client)
    received()
    assert keys(store, {"is_even": True}, limit=3) == expected[:3]
    assert sum(received()) < 4 * VECTOR_BYTES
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


def spellings(value):
    """Ways in which other writers may store a value."""
    escaped = json.dumps(value)
    yield Encoded(json.dumps(value, ensure_ascii=False).encode(), True)
    yield Encoded(json.dumps(value, indent=2).replace("/", "\\/").encode(), True)
    yield Encoded(escaped.replace('"x"', '"\\u0078"').replace('"a"', '"\\u0061"').encode(), True)
    yield Encoded(escaped.replace("2.0", "20e-1").encode(), True)
    yield Encoded(escaped.encode("utf-16"), False)


def test_no_spelling_of_a_value_hides_it_from_a_filter(client):
    operands = [*OPERANDS, None, 1, 1.0, 0, 2**64 + 1, "\ud800"]
    values = [{field: operand} for field, operand in product(FIELDS, operands[:-1])]
    values += [{}, {"x.k": 2}, {"x": {"é": 2}}, [2], "a", None]
    encodings = [encoded for value in values for encoded in spellings(value)]
    texts = [rb'{"x":"\ud800"}', rb'{"y":"\ud800","x":2}', b'{"x":1e999}', b'{"x":1,"x":2}']
    encodings += [Encoded(text, b"ud800" not in text and b"999" not in text) for text in texts]
    stored = {}
    with client.begin_transaction() as tx:
        for number, encoded in enumerate(encodings):
            write_encoded(tx, "store/docs", f":{number:04}", encoded)
            stored[f"{number:04}"] = as_object(encoded.decoded())
    fields = [*FIELDS, "x.k", "x.é", "value", "\ud800"]
    clauses = [{name: operand} for name, operand in product(["$eq", "$ne"], operands)]
    clauses += [{"$gt": 1}, {"$exists": False}, {"$in": ["a", None]}, {"$contains": {"k": 2}}]
    store = StatehouseStore(client)
    for field, clause in random.Random(1).sample(list(product(fields, clauses)), 120):
        is_match = compile_conditions(conditions_of({field: clause}))
        expected = [key for key, value in stored.items() if is_match(value)]
        assert keys(store, {field: clause}, limit=len(stored)) == expected, (field, clause)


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


def test_a_limited_user_searches_all_that_they_may_read(secure_cluster):
    secure_cluster.create_user("searcher", Grant.on("of-all/store/own", "read"))
    with (
        secure_cluster.client(namespace="of-all") as admin,
        secure_cluster.client("searcher", namespace="of-all") as user,
    ):
        puts = [PutOp((name, "notes"), "k", {"file": "tea"}) for name in ("other", "own", "third")]
        StatehouseStore(admin, index=INDEX).batch(puts)
        logged = len(admin.auth.audit_log())
        for index, query in product([None, INDEX], [None, "tea"]):
            (item,) = StatehouseStore(user, index=index).search((), query=query)
            assert item.namespace == ("own", "notes")
        assert StatehouseStore(user).list_namespaces() == [("own", "notes")]
        assert len(admin.auth.audit_log()) == logged


def test_namespaces_whose_shortened_keys_begin_alike_are_told_apart(client):
    store, (own, other) = StatehouseStore(client), [("docs", "x" * 1100 + end) for end in "ab"]
    store.batch([PutOp(own, str(n), {"file": "tea"}) for n in range(3)])
    store.batch([PutOp(other, str(n), {"file": "tea"}) for n in range(100)])
    for query in (None, "tea"):
        page = store.search(own, query=query, filter={"file": "tea"}, offset=1)
        assert [item.namespace for item in page] == [own] * 2
