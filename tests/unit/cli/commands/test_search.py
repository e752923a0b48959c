"""The search command."""

import json


def test_search_ranks_records_now_and_in_the_past(ctl, ts):
    ctl("put", "a", "home", '"Ada lives in Lisbon"')
    ctl("put", "a", "pet", '"Ada has a dog"')
    ctl("delete", "a", "home")

    past = ctl("search", "a", "where", "does", "Ada", "live?", "--at", str(ts(2)))
    assert [line.split()[1] for line in past.lines] == ["KEY", "home", "pet"]
    (hit,) = json.loads(ctl("search", "a", "Ada lives", "-o", "json").out)
    assert (hit["key"], hit["value"], hit["score"] > 0) == ("pet", "Ada has a dog", True)
    assert ctl("search", "a", "dog", "--prefix", "h", "--at", str(ts(2))).out == (
        "No record of agent 'a' matches.\n"
    )


def test_search_says_when_there_was_nothing_to_search(ctl, client):
    ctl("put", "a", "pet", '"Ada has a dog"')

    assert ctl("search", "b", "dog").lines == [
        "Agent 'b' has no records, so nothing was searched.",
        "To search all threads and memories, run:"
        f" statehousectl --namespace {client.namespace} threads --search TEXT",
    ]
    assert "no records with the prefix 'h'" in ctl("search", "a", "dog", "--prefix", "h").out


def test_search_without_an_agent_points_to_the_search_of_all_threads(ctl):
    result = ctl("search", "without a receipt")

    assert result.code == 2
    assert " threads --search TEXT" in result.err


def test_search_takes_the_conditions_of_query(ctl, client):
    for key, amount in {"small": 300, "large": 7000}.items():
        client.put("a", key, {"text": "hail", "amount": amount})

    found = ctl("search", "a", "hail", "--where", '{"amount": {"$lt": 5000}}', "--limit", 1)
    assert [line.split()[1] for line in found.lines] == ["KEY", "small"]
    assert ctl("search", "a", "hail", "--where", "amount<5000").code == 2
