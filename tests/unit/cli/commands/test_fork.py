"""The `fork`, `lineage` and `merge` commands."""

import json

import pytest


@pytest.fixture
def sample_data(ctl):
    ctl("put", "a", "goal", '"north"')
    ctl("put", "a", "goal", '"south"')


def test_fork_starts_with_the_state_of_its_parent(ctl, client, ts, sample_data):
    assert ctl("fork", "a", "b", "--at", ts(1)).out == f"forked b from a at commit {ts(1)}\n"
    assert client.get("b", "goal") == "north"
    assert "agent=a" in ctl("history", "b", "goal").out
    fork = json.loads(ctl("fork", "b", "c", "-o", "json").out)
    assert (fork["parent_id"], fork["agent_id"]) == ("b", "c")


def test_fork_requires_a_new_name(ctl, sample_data):
    ctl("fork", "a", "b")
    result = ctl("fork", "a", "b")
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error: ")
    assert "'b'" in result.err


def test_lineage_lists_ancestors_and_forks(ctl, ts, sample_data):
    ctl("fork", "a", "b", "--at", ts(1))
    ctl("fork", "b", "c")
    assert ctl("lineage", "a").lines == [
        "Agent a is not a fork.",
        "Forks of a: 1",
        f"  • b at commit {ts(1)}",
    ]
    assert ctl("lineage", "c").lines == [
        f"c is a fork of b at commit {ts(3)}, created by commit {ts(4)}",
        f"b is a fork of a at commit {ts(1)}, created by commit {ts(3)}",
        "Forks of c: 0",
    ]
    document = json.loads(ctl("lineage", "c", "-o", "json").out)
    assert [fork["parent_id"] for fork in document["ancestry"]] == ["b", "a"]


@pytest.fixture
def forked(client, ts):
    """Fork b from a at the first commit, then delete one key of b and write another."""
    client.put("a", "draft", {"n": 1})
    client.fork("a", "b")
    client.delete("b", "draft")
    client.put("b", "goal", "south")


def test_merge_reports_what_it_wrote(ctl, client, ts, forked):
    base = f"common base: a at commit {ts(1)}"
    assert ctl("merge", "b", "a", "--dry-run").lines[-1] == f"would write 2 keys; {base}"
    assert client.list_keys("a") == ["draft"]
    result = ctl("merge", "b", "a", "--reason", "it was right")
    assert result.err == ""
    assert result.lines == [
        "  draft  deleted  (source)",
        '  goal  "south"  (source)',
        f"merged 2 keys of b into a, commit {ts(5)}; {base}",
    ]
    (event,) = client.replay("a", last=1)
    assert (event.metadata.actor, event.metadata.reason) == ("statehousectl", "it was right")
    assert ctl("merge", "b", "a").out.startswith("b has nothing new for a; common base: ")


def test_merge_of_a_prefix_at_an_earlier_point(ctl, client, ts, forked):
    client.put("b", "goal", "west")
    assert "--partial-names" in ctl("merge", "b", "a", "--prefix", "go").err
    assert ctl("merge", "b", "a", "--prefix", "go", "--partial-names", "--at", ts(4)).code == 0
    assert (client.get("a", "goal"), client.get("a", "draft")) == ("south", {"n": 1})


def test_no_atomic_merges_more_keys_than_one_transaction_holds(ctl, client, forked):
    for batch in range(2):
        with client.begin_transaction() as tx:
            for number in range(600):
                tx.write("b", f"k{batch}-{number}", 1)
    assert ctl("merge", "b", "a").code == 1
    assert ctl("merge", "b", "a", "--no-atomic").code == 0
    assert client.list_keys("a") == client.list_keys("b")


def test_strategies_apply_by_prefix(ctl, client, forked):
    keys = ("other", "plan/1", "a=b")
    for key in keys:
        client.put("a", key, ["a"])
        client.put("b", key, ["b"])
    options = ["--strategy=target", "--strategy=plan/=source", "--strategy=a=b=union"]
    assert ctl("merge", "b", "a", *options).code == 0
    assert [sorted(client.get("a", key)) for key in keys] == [["a"], ["b"], ["a", "b"]]


@pytest.mark.parametrize("dry_run", [(), ("--dry-run",)])
def test_conflicts_are_listed_and_fail_the_merge(ctl, client, forked, dry_run):
    client.put("a", "draft", {"n": 2})
    result = ctl("merge", "b", "a", *dry_run)
    assert (result.code, "--strategy" in result.err) == (1, True)
    assert result.out.splitlines()[-4:] == [
        "! draft",
        '    base: {"n":1}',
        "    source: absent",
        '    target: {"n":2}',
    ]
    document = json.loads(ctl("merge", "b", "a", "-o", "json", *dry_run).out)
    assert document["commit_ts"] is None
    assert [conflict["key"] for conflict in document["conflicts"]] == ["draft"]
