"""`query` and `count`. The store's tests also compare them to scans and to PostgreSQL."""

import asyncio
import operator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from uuid import uuid4

import pytest
from pydantic import create_model
from statehouse._client.session.session import Session
from statehouse.errors import ProtocolError, TypeMismatchError
from statehouse.models import Grant, Preview
from statehouse_proto.v2 import state_pb2

from statehouse import AsyncStatehouse, ConflictError, InvalidRequestError
from tests.helpers.secure_cluster import SecureCluster

AMOUNTS = [7000, 300, 9000, 7000]


@dataclass
class Claim:
    amount: int


@pytest.fixture
def client(cluster):
    with cluster.client(namespace=f"test-{uuid4()}") as client:
        with client.begin_transaction() as tx:
            for number, amount in enumerate(AMOUNTS):
                tx.put(f"claim/{number}", "claim", Claim(amount))
                tx.put(f"claim/{number}", "claimant", "ada")
            tx.put("claims", "claim", Claim(1))
        yield client


def claims(client, **options):
    rows = client.query("claim/", key="claim", **options)
    return [int(row.agent_id.removeprefix("claim/")) for row in rows]


def test_a_query_selects_names_and_fields_in_either_order(client):
    large = {"amount": {"$gt": 5000}}
    assert claims(client, where=large, order_by="amount") == [0, 3, 2]
    assert claims(client, where=large, order_by="amount", descending=True, limit=2) == [2, 0]
    assert claims(client, limit=0) == []
    assert client.count("claim/", key="claim", where=large) == 3
    assert (client.count(""), client.count("claim/", key_prefix="claim")) == (9, 8)
    assert client.count("", where={"value": "ada"}) == 4
    (row,) = client.query("claims", type=Claim)
    assert (row.agent_id, row.key, row.value, row.record.version) == (
        "claims",
        "claim",
        Claim(1),
        1,
    )
    with pytest.raises(TypeMismatchError, match="key 'claimant' of agent 'claim/0'"):
        client.query("claim/", type=Claim)


def test_a_removed_agent_is_there_before_its_removal(client):
    before = client.head()
    client.remove_agent("claim/1")
    assert claims(client) == [0, 2, 3]
    assert claims(client, at=before.commit_ts) == [0, 1, 2, 3]
    assert claims(client, at=before.committed_at) == [0, 1, 2, 3]
    assert client.as_of(before.commit_ts).count("claim/", key="claim") == 4


def test_a_fork_is_not_there_before_it_was_made(client):
    before = client.head().commit_ts
    client.fork("claim/1", "claim/7")
    assert claims(client) == [0, 1, 2, 3, 7]
    assert claims(client, at=before) == [0, 1, 2, 3]


def test_all_pages_are_one_snapshot_and_an_erasure_hides_no_other_record(client):
    *_, last = client.query("claim/", key="claim", order_by="amount", limit=2)
    client.put("claim/2", "claim", Claim(0))
    client.put("claim/9", "claim", Claim(8000))
    client.erase(last.agent_id, everything=True, timeout=0)
    assert claims(client, order_by="amount", cursor=last.cursor) == [3, 2]


def test_operands_are_compared_as_they_would_be_stored(client):
    days = [datetime(2026, 3, day, tzinfo=UTC) for day in (1, 2)]
    client.put("claim/0", "claim", {"opened": days[0], "amount": Decimal("900.50")})
    client.put("claim/1", "claim", {"opened": days[1], "amount": Decimal("5000.10")})
    assert claims(client, where={"opened": {"$lt": days[1]}}) == [0]
    assert claims(client, where={"opened": {"$in": (days[1],)}}) == [1]
    assert claims(client, where={"amount": {"$gt": Decimal(5000), "$lt": 6000}}) == [1]
    assert claims(client, where={"amount": Decimal("900.50")}) == [0]
    assert claims(client, where={"amount": {"$gt": 8000, "$lt": float("inf")}}) == [2]


FINES = ["900.50", "5000.1", "-2", "-10.5", "0E-8", "0", "1E+3", "0.10", "9.5", "9.50"]
LONG_FINES = [f"{10**30}.02", f"{10**30}.01"]
TIMES = ["12:00:00.5Z", "12:00:00Z", "13:00:00+01:00", "13:30:00+05:30", "09:00:00-08:00"]
TYPED_VALUES = [
    [Decimal(text) for text in FINES + LONG_FINES],
    [datetime.fromisoformat(f"2026-03-02T{time}") for time in TIMES],
    [timedelta(hours=hours) for hours in (240, 48, 1.5, 0, -30, 24 * 400, 0.0001, 1.5)],
]
OPERATORS = {"$eq": operator.eq, "$ne": operator.ne, "$gt": operator.gt, "$lte": operator.le}


@pytest.mark.parametrize("values", TYPED_VALUES, ids=["Decimal", "datetime", "timedelta"])
def test_typed_fields_sort_and_compare_as_in_python(client, values):
    model = create_model("Loan", field=type(values[0]), scan=str)
    numbers = range(len(values))
    with client.begin_transaction() as tx:
        for number, value in enumerate(values):
            loan = {"field": value, "scan": "" if number else "x" * 100_000}
            tx.put(f"loan/{number:02}", "loan", model(**loan) if number % 2 else loan)

    def found(**options):
        return [int(row.agent_id[-2:]) for row in client.query("loan/", **options)]

    for descending in (False, True):
        order = {"order_by": "field", "descending": descending}
        expected = sorted(numbers, key=values.__getitem__, reverse=descending)
        assert found(**order) == expected
        cursor = client.query("loan/", limit=2, **order)[-1].cursor
        assert found(cursor=cursor, **order) == expected[2:]
    for operand in values:
        for name, test in OPERATORS.items():
            expected = [n for n in numbers if test(values[n], operand)]
            assert found(where={"field": {name: operand}}) == expected, (name, operand)


def test_a_number_equals_its_text_and_a_string_only_itself(client):
    for number, amount in enumerate(["7.00", "007", 0.1, "2026-03-02T13:00:00+01:00"]):
        client.put(f"claim/{number}", "claim", {"amount": amount})
    assert claims(client, where={"amount": 7}) == [0, 1]
    assert claims(client, where={"amount": "007"}) == [1]
    assert claims(client, where={"amount": {"$in": ["007", Decimal("0.10")]}}) == [1, 2]
    assert claims(client, where={"amount": {"$nin": ["007", Decimal("0.10")]}}) == [0, 3]
    assert claims(client, where={"amount": "2026-03-02T12:00:00Z"}) == [3]


MARCH = {"$gte": datetime(2026, 3, 1, tzinfo=UTC), "$lt": datetime(2026, 4, 1, tzinfo=UTC)}


@pytest.mark.parametrize(
    ("clause", "matching", "others"),
    [
        (MARCH, ["2026-03-01", "2026-04-01T01:00+02:00"], ["2026-04-01", "2026-03", 1772400000]),
        ({"$lt": date(2026, 3, 1)}, ["2026-03-01T01:00:00+0200"], ["", "2026-02-28T24:00:00Z"]),
        ({"$lt": {"$date": "2026-03-01T00:00:00.000Z"}}, ["2026-02-28"], ["", "2026-03-01"]),
        ({"$lt": "2026-03-01T00:00Z"}, ["2026-02-28", "2026-02-28#1"], ["2026-03-01", 5]),
        ({"$gte": "2026", "$lt": "2027"}, ["2026-03-01T12:00:00Z", 2026], ["2027-01-01", "20261"]),
        ({"$lt": "4"}, [3, "-10"], [7, "10", None]),
        ({"$gt": "50.00"}, ["100.00", 80], ["9.50"]),
        ({"$lt": 50}, ["12", "PT9S"], ["heavy", "12 kg", "PT2H", True, [7], {"eur": 7}]),
        ({"$gt": False}, [True], [False, 1, "true"]),
        ({"$gt": float("nan")}, [], [1, "1"]),
        (date(2026, 3, 1), ["2026-03-01", "2026-03-01T01:00+01:00"], ["2026-03-01T00:00:01Z"]),
        ("2026-03-01", ["2026-03-01"], ["2026-03-01T00:00:00Z"]),
        ({"$contains": "urgent"}, [["urgent", "billing"], "urgent"], [[["urgent"]], "urgently"]),
        ({"$contains": {"tags": "a"}}, [{"tags": "a"}], [{"tags": ["a"]}]),
        ({"$ne": "done"}, [None, "open"], ["done"]),
        ({"$nin": [7, None]}, ["open"], [None, "7.0"]),
    ],
)
def test_a_condition_matches_only_what_it_can_compare(client, clause, matching, others):
    with client.begin_transaction() as tx:
        tx.put("trial", "absent", {})
        for number, value in enumerate(matching + others):
            tx.put("trial", str(number), {"field": value})
    rows = client.query("trial", where={"field": clause})
    assert [row.value["field"] for row in rows] == matching


def test_a_field_that_is_declared_as_text_compares_by_value_only_with_a_number(client):
    model, codes = create_model("Seller", zip=str), ["02134-0001", "10001", "10001-1234", "9"]
    for code in codes:
        client.put(f"seller/{code[::-1]}", "seller", {"zip": code})

    def found(**options):
        return [row.value.zip for row in client.query("seller/", type=model, **options)]

    assert found(order_by="zip") == codes
    assert found(order_by="zip", where={"zip": {"$gt": "10001"}}) == codes[2:]
    assert found(order_by="zip", where={"zip": {"$gt": 10}}) == ["10001"]
    assert client.count("seller/", where={"zip": {"$gt": "10001"}}, type=model) == 2


def test_a_second_field_breaks_the_ties_of_the_first(client):
    for number, (status, amount) in enumerate([("paid", 1), ("open", 2), ("open", 10), (None, 5)]):
        client.put(f"claim/{number}", "claim", {"status": status, "amount": amount})
    fields = ["status", "amount"]
    assert claims(client, order_by=fields) == [1, 2, 0, 3]
    assert claims(client, order_by=fields, descending=True) == [0, 2, 1, 3]
    order = {"order_by": fields, "descending": [False, True]}
    (first,) = client.query("claim/", limit=1, **order)
    assert (first.agent_id, claims(client, cursor=first.cursor, **order)) == ("claim/2", [1, 0, 3])


def test_a_point_beside_a_cursor_must_be_the_cursors(client):
    first = client.head()
    (row,) = client.query("claim/", key="claim", limit=1)
    (row_at_time,) = client.query("claim/", key="claim", limit=1, at=first.committed_at)
    client.remove_agent("claim/1")
    for at in (first.commit_ts, first.committed_at):
        assert claims(client, cursor=row.cursor, at=at) == [1, 2, 3]
    assert claims(client, cursor=row_at_time.cursor, at=first.committed_at) == [1, 2, 3]
    for at in (client.head().commit_ts, client.head().committed_at):
        with pytest.raises(InvalidRequestError, match="leave out at"):
            claims(client, cursor=row.cursor, at=at)


@pytest.mark.parametrize("preview_bytes", [None, 5])
def test_values_that_the_node_does_not_test_take_their_places(client, preview_bytes):
    client.put("claim/4", "claim", {"amount": 500, "scan": "x" * 100_000})
    client.put("claim/5", "claim", {"amount": 8000, "scan": "x" * 1_500_000})
    client.put("claim/6", "claim", {"amount": "z" * 100_000})
    client.put("claim/7", "claim", {"amount": "y" * 2000})
    options = {"key": "claim", "order_by": "amount", "limit": 1, "preview_bytes": preview_bytes}
    rows, cursor = [], None
    while page := client.query("claim/", cursor=cursor, **options):
        rows, cursor = rows + page, page[-1].cursor
    assert [int(row.agent_id[-1]) for row in rows] == [1, 4, 0, 3, 5, 2, 7, 6]
    assert isinstance(rows[4].value, Preview if preview_bytes else dict)
    assert client.count("claim/", where={"amount": {"$gt": 7500}}) == 2


def test_conditions_that_the_node_does_not_take_are_tested_too(client):
    where = {"amount": {"$in": list(range(400, 9000))}}
    assert claims(client, where=where, order_by="amount", limit=1) == [0]
    assert client.count("claim/", where=where) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"where": {"amount": {"$over": 1}}}, r"Unsupported operator: \$over"),
        ({"where": {"amount": {"$in": "abc"}}}, r"\$in needs a list"),
        ({"where": {"$or": [{"amount": 300}]}}, r"there is no \$or"),
        ({"where": {"amount": {"$exists": "false"}}}, "needs True or False"),
        ({"where": lambda record: True}, "must be a dict"),
        ({"key": "claim", "key_prefix": "c"}, "not both"),
        ({"key": ""}, "key is empty"),
        ({"descending": True}, "needs order_by"),
        ({"where": {"at": {"$lt": {"$date": "soon"}}}}, "needs a time such as"),
        ({"order_by": ["a", 5]}, "order_by is"),
        ({"order_by": list("abcdefghi")}, "at most 8"),
        ({"order_by": ["a", "b"], "descending": [True]}, "for each field"),
        ({"order_by": "a", "descending": "false"}, "pass True or False"),
        ({"order_by": "-amount"}, "pass descending"),
        ({"at": "start"}, "belongs to one agent"),
        ({"limit": -1}, "limit"),
        ({"cursor": "17"}, "pass the cursor of a record"),
    ],
)
def test_a_mistake_is_named(client, options, message):
    with pytest.raises(InvalidRequestError, match=message):
        client.query("claim/", **options)


def test_an_empty_object_is_a_value_to_compare_with(client):
    client.put("cart/1", "cart", {"items": {}})
    client.put("cart/2", "cart", {"items": {"tea": 1}})
    assert [row.agent_id for row in client.query("cart/", where={"items": {}})] == ["cart/1"]


def test_a_cursor_of_another_order_is_refused(client):
    (row,) = client.query("claim/", limit=1)
    with pytest.raises(InvalidRequestError, match="another order"):
        client.query("claim/", order_by="amount", cursor=row.cursor)


def test_a_transaction_does_not_overwrite_a_record_that_changed_after_its_query(cluster, client):
    def raise_amount():
        with client.begin_transaction() as tx:
            (row,) = client.query("claims")
            other.put("claims", "claim", Claim(2))
            tx.put("claims", "claim", Claim(row.value["amount"] + 1))

    with cluster.client(namespace=client.namespace) as other, pytest.raises(ConflictError):
        raise_amount()


def test_the_asyncio_client(client):
    async def read():
        url = ",".join(client._config.endpoints)
        async with AsyncStatehouse(url, client.namespace, follower_reads=True) as other:
            rows = await other.query("claim/", key="claim", order_by="amount", verified=True)
            return [row.value["amount"] for row in rows], await other.count("claim/")

    assert asyncio.run(read()) == (sorted(AMOUNTS), 8)


def test_a_node_that_ignores_the_selection_is_refused(client, monkeypatch):
    collect = Session.collect

    def as_an_old_node(session, request, *arguments, **options):
        scan = state_pb2.ScanRequest()
        scan.CopyFrom(request)
        scan.ClearField("selection")
        return collect(session, scan, *arguments, **options)

    monkeypatch.setattr(Session, "collect", as_an_old_node)
    for call in (client.query, client.count, lambda agent_id: client.search(agent_id, "amount")):
        with pytest.raises(ProtocolError, match="upgrade all nodes"):
            call("claims")


def test_a_limited_user_gets_what_they_may_read_without_a_logged_denial(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        cluster.create_user("bob", Grant.on("default/claim/1", "read"))
        for number in range(3):
            admin.put(f"claim/{number}", "claim", {"amount": number, "scan": "x" * 1_500_000})
        logged = len(admin.auth.audit_log())
        with cluster.client("bob") as bob:
            assert (claims(bob, order_by="amount"), bob.count("")) == ([1], 1)
        assert len(admin.auth.audit_log()) == logged
