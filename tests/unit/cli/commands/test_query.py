"""`statehousectl query`."""

import json
import sys
from random import Random

import pytest
from statehouse.cli.commands import query
from statehouse.cli.common import external_sort

from statehouse import Statehouse

CLAIMS = ("query", "claim/", "--key", "claim")


def test_it_pages_through_one_snapshot_and_counts(ctl, client, ts):
    for number, amount in enumerate([7000, 300, 9000]):
        client.put(f"claim/{number}", "claim", {"amount": amount})
    large = (*CLAIMS, "--where", '{"amount": {"$gt": 5000}}')
    ordered = (*large, "--order-by", "amount", "--descending")
    first = ctl(*ordered, "--limit", 1)
    assert first.lines[1].split()[:3] == ["claim/2", "claim", str(ts(3))]
    client.remove_agent("claim/0")
    rest = ctl(*ordered, "--cursor", first.err.split()[-1], "-o", "json")
    assert [(row["agent_id"], row["value"]) for row in json.loads(rest.out)] == [
        ("claim/0", {"amount": 7000})
    ]
    assert ctl(*large, "--count").lines == ["1"]
    assert ctl(*large, "--count", "--at", ts(3)).lines == ["2"]
    assert ctl("query", "", "--key", "other").lines == ["No record matches."]


def test_the_same_age_continues_in_the_snapshot_of_the_first_page(ctl, client):
    for number in range(3):
        client.put(f"claim/{number}", "claim", "open")
    page = (*CLAIMS, "--limit", 1, "-o", "json")
    cursor, seen = "", []
    for number in range(3):
        result = ctl(*page, "--at", "0s ago", "--cursor", cursor)
        assert result.code == 0, result.err
        (row,) = json.loads(result.out)
        cursor = row["cursor"]
        seen.append((row["agent_id"], row["value"]))
        client.put(f"claim/{number + 1}", "claim", "paid")
    assert seen == [(f"claim/{number}", "open") for number in range(3)]
    other = ctl(*page, "--at", "0.000001s ago", "--cursor", cursor)
    assert (other.code, "this cursor continues a query at commit" in other.err) == (1, True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--where", "status=open"], "it is not JSON"),
        (["--where", "[1]"], "no JSON object"),
        (["--at", 1_800_000_000], "looks like a Unix time"),
        (["--count", "--limit", 5], "--count takes no"),
        (["--count", "--export"], "--count takes no"),
        (["--export", "--limit", 5], "takes no --limit"),
    ],
)
def test_a_mistake_is_a_usage_error(ctl, options, message):
    result = ctl(*CLAIMS, *options)
    assert (result.code, message in result.err) == (2, True)


@pytest.fixture
def claims(client, monkeypatch):
    """The values by agent. They fill several pages, and several runs of a sort."""
    monkeypatch.setattr(query, "_EXPORT_PAGE_RECORDS", 10)
    monkeypatch.setattr(external_sort, "_RUN_BYTES", 4000)
    random = Random(1)
    values = {
        f"claim/{number:02}": {"city": random.choice("ABÇ"), "amount": random.randrange(12)}
        for number in range(40)
    }
    values["claim/07"]["note"] = "a long\nline \u2028 é" * 10_000
    with client.begin_transaction() as tx:
        for agent_id, value in values.items():
            tx.put(agent_id, "claim", value)
    return values


def exported(ctl, *options):
    rows = map(json.loads, ctl(*CLAIMS, "--export", *options).lines)
    return [(row["agent_id"], row.get("value")) for row in rows]


def test_an_export_has_every_row_of_one_snapshot(ctl, client, claims, monkeypatch):
    read_page = Statehouse.query

    def read_and_write(*arguments, **options):
        rows = read_page(*arguments, **options)
        for agent_id in ("claim/07", "claim/25", "claim/99"):
            client.put(agent_id, "claim", {"amount": -1})
        client.delete("claim/39", "claim")
        return rows

    before = client.head()
    monkeypatch.setattr(Statehouse, "query", read_and_write)
    assert exported(ctl) == list(claims.items())
    assert exported(ctl, "--at", before.committed_at.isoformat()) == list(claims.items())
    assert [name for name, _ in exported(ctl, "--where", '{"amount": -1}')] == [
        *("claim/07", "claim/25", "claim/99")
    ]


@pytest.mark.parametrize("descending", [(), ("--descending",)])
def test_several_fields_order_a_page_and_an_export(ctl, claims, descending):
    order = ("--order-by", "city", "--order-by", "amount", *descending)
    expected = sorted(
        claims.items(), key=lambda row: (row[1]["city"], row[1]["amount"]), reverse=bool(descending)
    )
    assert exported(ctl, *order) == expected
    page = json.loads(ctl(*CLAIMS, *order, "-o", "json").out)
    assert [(row["agent_id"], row["value"]) for row in page] == expected[:20]


@pytest.mark.parametrize("descending", [False, True])
def test_an_export_orders_every_kind_of_value_as_the_node_does(ctl, client, claims, descending):
    odd = [None, True, 0.1, "9.50", "10", "heavy", "2026-03-01", "2026-03-01T00:30+02:00", [1], {}]
    for number, amount in enumerate(odd):
        client.put(f"claim/{number}x", "claim", {"amount": amount})
    client.put("claim/bytes", "claim", b"\xff")
    rows = client.query("claim/", key="claim", order_by="amount", descending=descending)
    found = exported(ctl, "--order-by", "amount", *["--descending"] * descending)
    assert [agent_id for agent_id, _ in found] == [row.agent_id for row in rows]


def test_an_export_reports_its_progress_and_its_commit(ctl, client, claims, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    notes = [line.strip() for line in ctl(*CLAIMS, "--export").err.strip().splitlines()]
    assert notes == [
        *(f"Read {count} records" for count in (10, 20, 30, 40)),
        f"Exported 40 records as of commit {client.head().commit_ts}.",
    ]


@pytest.mark.parametrize("order", [["--descending"], ["--order-by=-amount"]])
def test_an_export_refuses_the_orders_that_a_page_does(ctl, order):
    result = ctl(*CLAIMS, "--export", *order)
    assert result.code != 0
    assert result == ctl(*CLAIMS, *order)
