"""Conditions and orders give the rows of PostgreSQL, and filters those of LangGraph's stores.

Each comparison runs with and without the pool. Some values are too large for the node to test, and
some filters have too many conditions for it, so that the client decides.
"""

import json
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import product
from random import Random
from typing import Any, TypedDict
from uuid import uuid4

import psycopg
import pytest
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore
from langgraph.store.postgres import PostgresStore
from statehouse.integrations.langgraph import StatehouseStore

from tests.helpers.seeds import seeds_of
from tests.helpers.shifted_cluster import ShiftedCluster

SEEDS = seeds_of("test_conditions_equal_postgresqls")
RANGES = {"$gt": ">", "$gte": ">=", "$lt": "<", "$lte": "<="}
CASTS = {"amount": "numeric", "at": "timestamptz", "wait": "interval", "name": "text"}
NAMES = ["", "01234", "1234", "10001-1234", "9", "10", "1.1", "1.10", "a", "B", "é", "😀", "PT1H"]
NAMES += ["2026-03-01", "2026-03-01T10:00:00+02:00", "2026-03-01T09:00:00Z"]
MISFITS = [None, "", "heavy", "12 kg", "1,200.00", "2026-02-30", "zebra", [7000], {"eur": 7}]
TAGS = [None, [], "a", 1, ["a"], ["a", "b"], ["b", 1], [["a"]], [True], {"a": ["b"]}, {"a": "b"}]
LARGE = {"padding": "-" * 70_000}
FILLERS = {f"absent{number}": {"$exists": False} for number in range(16)}
"""As many conditions as a node takes."""


class Row(TypedDict, total=False):
    amount: Any
    at: Any
    wait: Any
    name: str | None
    tags: Any


@pytest.fixture(scope="module", params=[0, 64], ids=["without the pool", "with the pool"])
def node(request):
    with ShiftedCluster(1, flags=["--page-pool-mib", str(request.param)]) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with node.client(namespace=f"test-{uuid4()}") as client:
        yield client


def random_number(rng):
    number = Decimal(rng.choice(["-10.5", "0", "0.1", "4", "7", "9.5", "50", "100", "1E+30"]))
    return number + rng.choice([0, 0, 0, 1, Decimal("1E-20")])


def spelled_number(rng):
    number = random_number(rng)
    texts = [str(number), f"{number:.2f}", f"{number:+}", f"{number:e}", f" {number:06}\n"]
    return rng.choice([rng.choice(texts), rng.choice(texts), int(number), float(number)])


def random_time(rng):
    day = datetime(2026, *rng.choice([(2, 28), (3, 1), (3, 2), (4, 1)]), tzinfo=UTC)
    time = day + timedelta(seconds=rng.choice([0, 0, 0, 0.5, 30, 9 * 3600, 23.5 * 3600]))
    return time.astimezone(timezone(timedelta(hours=rng.choice([0, 0, 2, -8, 5.5]))))


def spelled_time(rng):
    time = random_time(rng)
    layouts = ["%F", "%F", "%FT%H:%M", "%FT%T%z", "%F %T %z", "%F %T UTC", "%Ft%T.%f000z"]
    texts = [time.isoformat(), time.isoformat(timespec="minutes"), str(time).removesuffix(":00")]
    return rng.choice([*texts, *map(time.strftime, layouts), "9999-12-31T23:59:59-05:00"])


def random_duration(rng):
    return timedelta(seconds=rng.choice([0, 0.5, 9, 60, 7200, 86400, 200_000]))


def spelled_duration(rng):
    duration = random_duration(rng)
    seconds = duration.seconds + duration.microseconds / 10**6
    return rng.choice([f"P{duration.days}DT{seconds:g}S", f"PT{duration.seconds // 3600}H"])


def random_row(rng):
    row = {"amount": spelled_number(rng), "at": spelled_time(rng), "wait": spelled_duration(rng)}
    row = {field: rng.choice([value] * 5 + [rng.choice(MISFITS)]) for field, value in row.items()}
    row |= {"name": rng.choice([*NAMES, None]), "tags": rng.choice(TAGS)}
    return {field: value for field, value in row.items() if rng.random() < 0.95}


def random_operand(rng, field):
    match field:
        case "amount":
            return rng.choice([random_number(rng), spelled_number(rng)])
        case "at":
            return rng.choice([random_time(rng), random_time(rng).date(), spelled_time(rng)])
        case "wait":
            return rng.choice([random_duration(rng), spelled_duration(rng)])
    return rng.choice(NAMES)


def literal(value):
    text = f"{value.total_seconds()} seconds" if isinstance(value, timedelta) else str(value)
    return f"$${text}$$"


def random_condition(rng):
    """Return a field, a clause of `where`, and the same in SQL."""
    if rng.random() < 0.15:
        name, tags = rng.choice(["$contains", "$contains", "$ne"]), rng.choice(TAGS[1:])
        if name == "$ne":  # Python takes True for 1, and PostgreSQL does not.
            tags = rng.choice([None, "a", ["a"]])
        sign = {"$contains": "@>", "$ne": "<>"}[name]
        return "tags", {name: tags}, f"doc->'tags' {sign} {literal(json.dumps(tags))}::jsonb"
    field = rng.choice(list(CASTS))
    cast, operand = CASTS[field], random_operand(rng, field)
    value, bound = f"as_{cast}(doc->>'{field}')", f"{literal(operand)}::{cast}"
    # A string equals only itself, unless it is a time.
    if rng.random() < 0.25 and (field == "name" or isinstance(operand, Decimal | date | timedelta)):
        if rng.random() < 0.5:
            return field, operand, f"{value} = {bound}"
        return field, {"$nin": [operand]}, f"doc ? '{field}' AND {value} IS DISTINCT FROM {bound}"
    name, sign = rng.choice(list(RANGES.items()))
    sql = f"{value} {sign} {bound}"
    if isinstance(operand, str):
        is_text = f"jsonb_typeof(doc->'{field}') = 'string'"
        sql = f"coalesce({sql}, {is_text} AND doc->>'{field}' {sign} {literal(operand)})"
    return field, {name: operand}, sql


def sql_order(field, descending):
    """What cannot be cast follows as text, and null is last."""
    text, direction = f"doc->>'{field}'", "DESC" if descending else "ASC"
    value = f"as_{CASTS[field]}({text})"
    misfit = f"CASE WHEN {value} IS NULL THEN {text} END"
    return f"{text} IS NULL, {value} {direction}, {misfit} {direction}"


def create_table(postgres, rows):
    postgres.execute("SET timezone = 'UTC'")
    postgres.execute("CREATE TABLE rows (id text, doc jsonb)")
    for key, row in rows.items():
        postgres.execute("INSERT INTO rows VALUES (%s, %s)", [key, json.dumps(row)])
    # PostgreSQL would take the text of the list [7000] for an interval.
    for cast in CASTS.values():
        postgres.execute(
            f"CREATE FUNCTION as_{cast}(value text) RETURNS {cast} LANGUAGE plpgsql AS $$ BEGIN"
            " IF value LIKE '[%' THEN RETURN NULL; END IF;"
            f" RETURN value::{cast}; EXCEPTION WHEN data_exception THEN RETURN NULL; END $$"
        )


def all_pages(client, **options):
    rows = page = client.query("row/", **options)
    while len(page) == options["limit"]:
        page = client.query("row/", cursor=page[-1].cursor, **options)
        rows = rows + page
    return [row.key for row in rows]


@pytest.mark.parametrize("seed", SEEDS)
def test_conditions_equal_postgresqls(client, postgres_database, seed):
    rng, nonempty = Random(seed), 0
    rows = {f"{number:02}": random_row(rng) for number in range(60)}
    with client.begin_transaction() as tx:
        for number, (key, row) in enumerate(rows.items()):
            tx.put(f"row/{number // 20}", key, row if number % 10 else row | LARGE)
    with psycopg.connect(postgres_database, autocommit=True) as postgres:
        create_table(postgres, rows)
        for _ in range(120):
            drawn = [random_condition(rng) for _ in range(rng.choice([0, 1, 1, 1, 2]))]
            conditions = {field: (clause, sql) for field, clause, sql in drawn}
            where = {field: clause for field, (clause, _) in conditions.items()}
            order_by = rng.sample(list(CASTS), rng.choice([0, 1, 1, 2, 3]))
            descending = [rng.random() < 0.5 for _ in order_by]
            tests = " AND ".join(["true", *(sql for _, sql in conditions.values())])
            order = ", ".join([*map(sql_order, order_by, descending), "id"])
            statement = f"SELECT id FROM rows WHERE {tests} ORDER BY {order}"
            expected = [key for (key,) in postgres.execute(statement)]

            wanted = {"where": rng.choice([{}, {}, {}, FILLERS]) | where, "type": Row}
            paging = {"order_by": order_by, "descending": descending, "limit": rng.choice([11, 99])}
            assert all_pages(client, **wanted, **paging) == expected, statement
            assert client.count("row/", **wanted) == len(expected), statement
            nonempty += bool(expected)
    assert nonempty > 80


SCALARS = [None, True, False, 0, 1, 3, 7, 10, 7.0, -2.5, 0.1, "", "4", "7", "10", "9.50", "100.00"]
SCALARS += [" 7", "1e2", ".5", "high", "é", "2026-03-01", "2026-03-01T00:00:00Z"]
VALUES = [{}, *({"x": value} for value in [*SCALARS, [], [7], ["high"], {"k": 7}])]


def verdict_of(in_memory, number, filter):
    """InMemoryStore raises for a range on anything but a number. Return None then."""
    try:
        return bool(in_memory.search(("wares", f"{number:02}"), filter=filter))
    except (TypeError, ValueError):
        return None


def is_range_across_booleans(name, operand, value):
    """Both stores may match these, but one compares "true" as text, and the other 1.0."""
    return name in RANGES and isinstance(operand, bool) != isinstance(value.get("x"), bool)


@pytest.mark.parametrize("seed", SEEDS)
def test_filters_equal_both_stores_where_those_agree(client, postgres_database, seed):
    rng, store, in_memory, verdicts = Random(seed), StatehouseStore(client), InMemoryStore(), []
    clauses = [*product(["$eq", "$ne"], [*SCALARS, [7], []]), *product(RANGES, SCALARS[1:])]
    puts = [PutOp(("wares", f"{n:02}"), str(n), value) for n, value in enumerate(VALUES)]
    large = [put._replace(key=f"{put.key} large", value=put.value | LARGE) for put in puts]
    store.batch(puts + rng.sample(large, 6))
    keys = [item.key for item in store.search(("wares",), limit=99)]
    with PostgresStore.from_conn_string(postgres_database) as postgres:
        postgres.setup()
        for each in (postgres, in_memory):
            each.batch(puts)
        for name, operand in clauses:
            filter = {"x": {name: operand}}
            in_postgres = {item.key for item in postgres.search((), filter=filter, limit=99)}
            ours = rng.choice([{}, {}, FILLERS]) | filter
            query = rng.choice([None, None, None, "high"])
            found = {item.key for item in store.search((), filter=ours, query=query, limit=99)}
            for key in keys:
                number = int(key.removesuffix(" large"))
                expected = str(number) in in_postgres
                do_agree = verdict_of(in_memory, number, filter) == expected
                if do_agree and not is_range_across_booleans(name, operand, VALUES[number]):
                    assert (key in found) == expected, (filter, VALUES[number], key)
                    verdicts.append(expected)
    assert min(verdicts.count(True), verdicts.count(False)) > 1000
