"""A filter gives the result of LangGraph's stores, the right one where they fail, or an error."""

import operator
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from itertools import product
from uuid import UUID, uuid4

import orjson
import pytest
from langgraph.store.base import PutOp
from langgraph.store.postgres import PostgresStore
from statehouse.integrations.langgraph import StatehouseStore

from statehouse import InvalidRequestError, Statehouse

WARES = ("wares",)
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


@pytest.mark.parametrize("query", [None, "at"])
def test_a_range_matches_only_what_it_can_compare(store, query):
    values = ["", "heavy", "12 kg", 12, "12", "2026-03-01", None, [12], True]
    fill(store, [{"in": {"at": value}} for value in values] + [{}, {"in": 5}])
    assert found(store, {"in.at": {"$lt": 50}}, query=query) == [3, 4]
    assert found(store, {"in.at": {"$lt": float("inf")}}, query=query) == [3, 4]
    assert found(store, {"in.at": {"$lt": NOON}}, query=query) == [5]
    assert found(store, {"in.at": {"$gt": "4"}}, query=query) == [1, 3, 4]
    assert found(store, {"in.at": {"$contains": 12}}, query=query) == [3, 7]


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
