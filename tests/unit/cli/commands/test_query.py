"""`statehousectl query`."""

import json

import pytest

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


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--where", "status=open"], "it is not JSON"),
        (["--where", "[1]"], "no JSON object"),
        (["--count", "--limit", 5], "--count takes no"),
    ],
)
def test_a_mistake_is_a_usage_error(ctl, options, message):
    result = ctl(*CLAIMS, *options)
    assert (result.code, message in result.err) == (2, True)
