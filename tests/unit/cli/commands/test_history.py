"""The `history`, `blame`, `explain`, `diff` and `label` commands."""

import json

import pytest
from statehouse._values.formatting import format_ts


@pytest.fixture
def sample_data(ctl):
    ctl("put", "a", "goal", '{"find": "water", "where": "north"}', "--reason", "it is dry")
    ctl("put", "a", "goal", '{"find": "water", "where": "south"}')
    ctl("put", "a", "draft", 1)
    ctl("delete", "a", "draft")


def test_history_has_one_line_per_version(ctl, client, ts, sample_data):
    first, second = (format_ts(version.committed_at) for version in client.history("a", "goal"))
    assert ctl("history", "a", "goal").lines == [
        f'v=1  commit={ts(1)}  {first}  {{"find":"water","where":"north"}}'
        "  statehousectl: it is dry",
        f'v=2  commit={ts(2)}  {second}  {{"find":"water","where":"south"}}  statehousectl',
    ]
    assert ctl("history", "a", "draft").lines[-1].endswith("  deleted  statehousectl")


def test_history_reverse_with_a_limit(ctl, sample_data):
    lines = ctl("history", "a", "goal", "--reverse", "--limit", 1, "-o", "json").lines
    assert [json.loads(line)["version"] for line in lines] == [2]


def test_history_of_an_unknown_key_fails(ctl, client):
    result = ctl("history", "a", "missing")
    assert (result.code, result.out) == (1, "")
    assert (
        result.err
        == f"Key not found: agent 'a' in namespace {client.namespace!r} never had 'missing'\n"
    )


def test_blame_shows_the_commit_of_each_key_and_field(ctl, ts, sample_data):
    assert [line.split()[:3] for line in ctl("blame", "a").lines] == [
        ["KEY", "VERSION", "COMMIT"],
        ["goal", "2", str(ts(2))],
        [".find", "1", str(ts(1))],
        [".where", "2", str(ts(2))],
    ]
    assert len(ctl("blame", "a", "--no-fields").lines) == 2
    document = json.loads(ctl("blame", "a", "--at", ts(1), "-o", "json").out)
    assert [(key["key"], key["last"]["version"]) for key in document] == [("goal", 1)]


def test_blame_names_nobody_for_a_field_that_an_erased_version_may_have_set(ctl, client):
    client.put("a", "loan", {"title": "Emma"}, actor="lender")
    renewed = client.put("a", "loan", {"title": "Emma", "days": 7}, actor="renewer")
    client.put("a", "loan", {"title": "Emma", "days": 14}, actor="extender")
    client.erase("a", key="loan", before=renewed, reason="asked", timeout=0)

    title, days = client.blame("a")[0].fields.values()
    assert (title.is_uncertain, title.commit_ts, title.metadata.actor) == (True, renewed, "")
    assert (days.is_uncertain, days.metadata.actor) == (False, "extender")
    *_, title_line, days_line = ctl("blame", "a").lines
    assert "unknown: set then or earlier" in title_line
    assert "renewer" not in title_line
    assert "extender" in days_line


def test_blame_without_keys(ctl):
    result = ctl("blame", "a", "--prefix", "x")
    assert result.out == "Agent 'a' has no keys with prefix 'x' at that point.\n"
    assert json.loads(ctl("blame", "a", "-o", "json").out) == []


def test_explain_follows_reads_up_to_the_limit(ctl, client, ts, sample_data):
    with client.begin_transaction() as tx:
        tx.write("a", "step", tx.get("a", "goal")["where"])
    assert "goal" in ctl("explain", "a", "step").out
    document = json.loads(ctl("explain", "a", "step", "-o", "json").out)
    assert [commit["commit_ts"] for commit in document["commits"]] == [ts(5), ts(2)]
    assert "earlier commits" in "".join(ctl("explain", "a", "step", "--limit", 1).lines)
    assert "earlier commits" not in ctl("explain", "a", "step", "--limit", 2).out


def test_explain_of_an_unknown_key_fails(ctl):
    result = ctl("explain", "a", "missing")
    assert (result.code, result.out) == (1, "")
    assert "Key not found" in result.err


def test_diff_marks_added_removed_and_changed_keys(ctl, ts, sample_data):
    text = ctl("diff", "a", ts(1), ts(3)).out
    assert all(part in text for part in ("+ draft", "~ goal", "where"))
    assert "find" not in text
    assert "- draft" in ctl("diff", "a", ts(3)).out


def test_diff_exit_code(ctl, ts, sample_data):
    same = ctl("diff", "a", ts(2), "--exit-code")
    assert (same.code, same.err) == (0, "no differences\n")
    assert ctl("diff", "a", ts(1), "--exit-code").code == 1
    assert ctl("diff", "a", ts(1)).code == 0
    future = ctl("diff", "a", ts(99), "--exit-code")
    assert (future.code, str(ts(99)) in future.err) == (2, True)
    assert ctl("diff", "a", ts(99)).code == 1


def test_diff_of_two_agents(ctl, ts, sample_data):
    ctl("put", "b", "goal", 1)
    document = json.loads(ctl("diff", "a", "--with", "b", "-o", "json").out)
    assert (document["agent_id"], document["other"]) == ("a", "b")
    assert [key["key"] for key in document["keys"]] == ["goal"]
    assert json.loads(ctl("diff", "a", ts(1), "--prefix", "z", "-o", "json").out)["keys"] == []


def test_label_can_be_used_as_a_point(ctl, ts, sample_data):
    result = ctl("label", "set", "a", "before", "--at", ts(1))
    assert result.out == f"before is commit {ts(1)}\n"
    assert json.loads(ctl("get", "a", "goal", "--at", "before", "-o", "json").out)["version"] == 1
    assert "~ goal" in ctl("diff", "a", "before").out
    rows = [line.split()[:2] for line in ctl("label", "list", "a").lines]
    assert rows == [["NAME", "COMMIT"], ["before", str(ts(1))]]
    assert json.loads(ctl("label", "list", "a", "-o", "json").out)[0]["name"] == "before"
    assert ctl("label", "delete", "a", "before").out == "deleted label before\n"
    result = ctl("get", "a", "goal", "--at", "before")
    assert (result.code, "has no label 'before'" in result.err) == (1, True)


def test_label_list_without_labels(ctl):
    assert ctl("label", "list", "a").out == "Agent 'a' has no labels.\n"
    assert json.loads(ctl("label", "list", "a", "-o", "json").out) == []


@pytest.mark.parametrize(
    "command", ["get a k --at", "blame a --at", "explain a k --at", "replay a --until", "diff a"]
)
def test_a_printed_time_names_the_commit_that_it_just_misses(ctl, client, command):
    commit_ts = client.put("a", "k", 1)
    printed = ctl("history", "a", "k").lines[0].split("  ")[2]
    assert f"{printed} is just before commit {commit_ts}," in ctl(*command.split(), printed).err
    exact = client.head(commit_ts).committed_at.isoformat()
    assert "just before" not in ctl(*command.split(), exact).err
    assert "just before" not in ctl("keys", "another", "--at", printed).err


def test_diff_does_not_take_a_mistyped_id_for_an_empty_agent(ctl, client):
    client.put("ticket-7", "state", "open")
    for arguments in (("ticket-7", "--with", "typo"), ("typo", "--with", "ticket-7")):
        result = ctl("diff", *arguments, "--exit-code")
        assert (result.code, result.out) == (2, "")
        assert "'typo' not found" in result.err


def test_diff_compares_agents_that_were_emptied_erased_or_only_forked(ctl, client):
    for agent in ("ticket-7", "emptied", "erased"):
        client.put(agent, "state", "open")
    client.delete("emptied", "state")
    client.erase("erased", everything=True)
    client.fork("ticket-7", "fork")
    codes = {
        other: ctl("diff", "ticket-7", "--with", other, "--exit-code").code
        for other in ("emptied", "erased", "fork")
    }
    assert codes == {"emptied": 1, "erased": 1, "fork": 0}
