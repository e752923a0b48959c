"""A filter gives the result of LangGraph's stores, the right one where they fail, or an error."""

import math
import operator
import random
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import product
from uuid import UUID, uuid4

import orjson
import pytest
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import InvalidRequestError, Statehouse

WARES = ("wares",)
TEXTS = ["", "a", "B", "é", "😀", "5", "05", "5.0", "40 kg", " 7", "1e2", "-", "true"]
TEXTS += ["2026-03-02T09:00:00Z", "2026-03-02T10:00:00+01:00", "2026-03-02", "PT1H"]
SCALARS = [*TEXTS, 0, 1, -3, 5, 5.0, 0.1, 40, 1e30, True, False]
ORDERS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
OPERATORS = ORDERS | {"$eq": operator.eq, "$ne": operator.ne}
NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)


class Size(Enum):
    SMALL = "s"
    UNKNOWN = 0


@pytest.fixture
def store(url):
    with Statehouse(url, f"test-{uuid4()}") as client:
        yield StatehouseStore(client)


def fill(store, values):
    store.batch([PutOp(WARES, str(number), value) for number, value in enumerate(values)])


def found(store, filter, **options):
    return sorted(
        int(item.key) for item in store.search(WARES, filter=filter, limit=999, **options)
    )


def random_clause(rng):
    operand = rng.choice([*SCALARS, math.inf, -math.inf, math.nan])
    name = rng.choice([None, *OPERATORS])
    if name not in ORDERS and rng.random() < 0.1:
        operand = None
    return operand if name is None else {name: operand}


def test_random_filters_match_the_sqlite_store(store):
    rng, stored = random.Random(1), [*SCALARS, None, [], [5, "a"], {"k": 5}]
    values = [{"x": each, "in": {"y": rng.choice(stored)}} for each in stored] + [{}, {"in": 5}]
    nonempty = 0
    with SqliteStore.from_conn_string(":memory:") as sqlite:
        sqlite.setup()
        for each in (store, sqlite):
            fill(each, values)
        for _ in range(400):
            fields = rng.sample(["x", "in.y", "x.k"], rng.choice([1, 1, 1, 2]))
            filter = {field: random_clause(rng) for field in fields}
            query = rng.choice([None] * 7 + ["a"])
            expected = found(sqlite, filter, query=query)
            assert found(store, filter, query=query) == expected, filter
            nonempty += bool(expected)
    assert nonempty > 150


@pytest.mark.parametrize(
    "values",
    [
        [Decimal(text) for text in ("-1", "0.10", "0.1", "5.00", "40", "1E+2")],
        [NOON, NOON + timedelta(seconds=0.5), NOON.astimezone(timezone(timedelta(hours=-5)))],
        [timedelta(seconds=9), timedelta(minutes=10), timedelta(days=2)],
    ],
    ids=["Decimal", "datetime", "timedelta"],
)
def test_typed_operands_compare_as_in_python(store, values):
    """The official stores refuse these, or compare their text."""
    fill(store, [{"x": value} for value in values])
    for (name, compare), operand in product(OPERATORS.items(), values):
        expected = [number for number, value in enumerate(values) if compare(value, operand)]
        assert found(store, {"x": {name: operand}}) == expected, (name, operand)


@pytest.mark.parametrize("query", [None, "price"])
def test_a_decimal_is_compared_with_stored_numbers(store, query):
    fill(store, [{"price": price} for price in (3, 40, 0.1, None)])
    assert found(store, {"price": {"$lt": Decimal("5.00")}}, query=query) == [0, 2]
    assert found(store, {"price": {"$gt": Decimal("5.00")}}, query=query) == [1]
    assert found(store, {"price": {"$in": (Decimal("0.10"), 40)}}, query=query) == [1, 2]


@pytest.mark.parametrize("query", [None, "at"])
def test_a_datetime_is_compared_with_times_that_str_has_written(store, query):
    times = [NOON + timedelta(hours=hours) for hours in (-1, 0, 1)]
    fill(store, [{"at": str(time), "text": "at"} for time in times])
    for name, compare in OPERATORS.items():
        expected = [number for number, time in enumerate(times) if compare(time, NOON)]
        assert found(store, {"at": {name: NOON}}, query=query) == expected, name


def test_what_works_in_the_postgres_store_is_not_refused(store, postgres_database):
    first, second = UUID(int=1), UUID(int=2)
    values = [
        {"id": first, "at": NOON, "day": NOON.date(), "size": Size.SMALL, "$or": "x", "$gt": 1},
        {"id": second, "at": NOON + timedelta(days=2), "tags": ["a"], "$and": [1], "a b": {"k": 1}},
    ]
    filters = [{"id": first}, {"id": {"$gt": first}}, {"size": Size.SMALL}, {"at": NOON}]
    filters += [{"at": {"$gt": NOON + timedelta(days=1)}}, {"day": {"$lte": date(2026, 3, 2)}}]
    filters += [{"tags": ("a",)}, {"tags": {"$ne": []}}, {"a b": {"$eq": {"k": 1}}}]
    filters += [{"$or": "x"}, {"$gt": 1}, {"$and": {"$eq": [1]}}]
    with PostgresStore.from_conn_string(postgres_database) as postgres:
        postgres.setup()
        for each in (store, postgres):
            fill(each, orjson.loads(orjson.dumps(values)))
        for filter in filters:
            (expected,) = found(postgres, filter)
            assert found(store, filter) == [expected], filter


@pytest.mark.parametrize("query", [None, "tea"])
@pytest.mark.parametrize(
    ("filter", "message"),
    [
        ({"$or": [{"x": 1}, {"x": 2}]}, r"there is no \$or"),
        ({"$and": ({"x": 1},)}, r"there is no \$and"),
        ({"$not": {"x": 1}}, r"there is no \$not"),
        ({"x": {"$regex": "a"}}, "Unsupported operator"),
        ({"x": {"$lt": None}}, "needs a number, a string or a time"),
        ({"x": {"$gt": [1]}}, "needs a number, a string or a time"),
        ({"x": {"$in": "ab"}}, "needs a list"),
        ({"x": {"$exists": "false"}}, "needs True or False"),
    ],
)
def test_a_filter_without_a_meaning_is_refused(store, filter, message, query):
    with pytest.raises(InvalidRequestError, match=message):
        store.search(WARES, filter=filter, query=query)
