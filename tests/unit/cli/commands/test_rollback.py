"""`rollback` can be previewed, and says what to do if it is too large."""

import json

import pytest
from statehouse.models import Ownership


@pytest.mark.usefixtures("own_node")
def test_a_dry_run_shows_what_the_rollback_then_does(ctl, client):
    client.put("a", "changed", {"mood": "calm"})
    good = client.put("a", "deleted", 1)
    client.put("a", "changed", {"mood": "afraid"})
    client.delete("a", "deleted")
    last = client.put("a", "created", 2)

    preview = ctl("rollback", "a", "--at", good, "--dry-run")
    assert [line.split()[:2] for line in preview.lines if line[0] in "+-~"] == [
        ["~", "changed"],
        ["-", "created"],
        ["+", "deleted"],
    ]
    assert '"afraid" -> "calm"' in preview.out
    assert preview.lines[-1] == "would change 3 keys; nothing was written"
    document = json.loads(ctl("rollback", "a", "--at", good, "--dry-run", "-o", "json").out)
    assert client.head().commit_ts == last

    assert ctl("rollback", "a", "--at", good).code == 0
    assert document["keys"][0]["after"]["value"] == client.get("a", "changed")
    assert [(row["key"], row["kind"]) for row in document["keys"]] == [
        (change.key, change.kind) for change in client.diff("a", last).keys
    ]


def test_a_dry_run_fails_where_the_rollback_would(ctl, client):
    good = client.put("a", "user-10", 0)
    with client.begin_transaction() as tx:
        tx.own("a", Ownership("chat", ["turn/*"], allows=["rollback"]))
        tx.put("a", "turn/1", 1)
        tx.put("a", "user-10", 1)
    preview = "rollback", "a", "--at", good, "--dry-run", "--prefix"
    assert "would corrupt" in ctl(*preview, "turn/").err
    assert "--partial-names" in ctl(*preview, "user-1").err
    assert "would change 1 key" in ctl(*preview, "user-1", "--partial-names").out
    assert ctl("rollback", "typo", "--at", good, "--dry-run").code == 1


@pytest.mark.parametrize(("count", "name_length"), [(750, 1), (500, 1000)])
@pytest.mark.usefixtures("own_node")
def test_too_many_changes_are_counted_and_fit_by_prefix(ctl, client, count, name_length):
    agent = "a" * name_length

    def write(value):
        for part in "ab":
            with client.begin_transaction() as tx:
                for number in range(count):
                    tx.put(agent, f"{part}/{number:0{name_length}}", value)
        return tx.commit_ts

    good, bad = write(1), write(0)
    result = ctl("rollback", agent, "--at", good)
    assert (result.code, client.head().commit_ts) == (1, bad)
    assert f"{2 * count:,} keys" in result.err
    assert "--prefix" in result.err
    if name_length == 1:
        assert ctl("rollback", agent, "--at", good, "--dry-run").err == result.err
    for part in ("a/", "b/"):
        assert ctl("rollback", agent, "--at", good, "--prefix", part).code == 0
    assert not client.diff(agent, good)


@pytest.mark.extended
@pytest.mark.usefixtures("own_node")
def test_too_many_bytes_are_reported_by_the_dry_run_too(ctl, client):
    for key in "ab":
        good = client.put("a", key, bytes(34 * 1024 * 1024))
    for key in "ab":
        bad = client.put("a", key, 0)
    result = ctl("rollback", "a", "--at", good)
    assert (result.code, client.head().commit_ts) == (1, bad)
    assert "2 keys" in result.err
    assert "--prefix" in result.err
    assert ctl("rollback", "a", "--at", good, "--dry-run").err == result.err
    assert ctl("rollback", "a", "--at", good, "--dry-run", "--prefix", "a").code == 0
