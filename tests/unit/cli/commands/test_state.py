"""Reading and writing keys, and listing agents and namespaces."""

import json
from datetime import timedelta, timezone

import pytest
from statehouse._values.formatting import format_ts
from statehouse.errors import OutcomeUnknownError
from statehouse.testing import Server

from statehouse import Transaction
from tests.helpers.commits import assert_nothing_written


@pytest.fixture
def sample_data(ctl):
    """Write key k of agent a twice and delete it, then write other/key."""
    ctl("put", "a", "k", '{"n": 1}')
    ctl("put", "a", "k", '{"n": 2}')
    ctl("delete", "a", "k")
    ctl("put", "a", "other/key", '"text"')


def test_get_shows_version_commit_and_value(ctl, ts, sample_data):
    result = ctl("get", "a", "other/key")
    assert result.lines[:3] == ["Key: other/key", "Version: 1", f"Commit TS: {ts(4)}"]
    assert result.out.endswith('Value:\n"text"\n')


@pytest.mark.parametrize("flag", [["--json-output"], ["-o", "json"]])
def test_get_as_json(ctl, ts, sample_data, flag):
    record = json.loads(ctl("get", "a", "k", "--version", 2, *flag).out)
    assert (record["key"], record["version"], record["commit_ts"]) == ("k", 2, ts(2))
    assert record["value"] == {"n": 2}


def test_get_at_a_commit_timestamp_or_version(ctl, client, ts, sample_data):
    def value(*point):
        return json.loads(ctl("get", "a", "k", "-o", "json", *point).out)["value"]["n"]

    first, second = (client.get_state("a", "k", version=n).committed_at for n in (1, 2))
    assert value("--at", ts(1)) == 1
    assert value("--at", second.isoformat()) == 2
    assert value("--at", first.astimezone(timezone(timedelta(hours=2))).isoformat()) == 1
    assert value("--version", 1) == 1


def test_get_truncates_to_preview_bytes(ctl):
    ctl("put", "a", "k", "--string", "x" * 998)
    assert ctl("get", "a", "k", "--preview-bytes", 3).out.endswith('"xx... (1000 bytes)\n')


def test_get_of_an_unknown_version(ctl, client, sample_data):
    result = ctl("get", "a", "k", "--version", 99)
    assert result.code == 1
    assert (
        result.err == f"Version not found: agent 'a' in namespace {client.namespace!r}"
        " has no version 99 of 'k'\n"
    )


def test_get_pretty_is_one_line(ctl, client, sample_data):
    timestamp = format_ts(client.get_state("a", "other/key").committed_at)
    assert ctl("get", "a", "other/key", "--pretty").out == f'{timestamp}  other/key  "text"\n'


def test_get_of_a_deleted_key_names_the_commit(ctl, client, ts, sample_data):
    result = ctl("get", "a", "k")
    assert (result.code, result.out) == (1, "")
    assert (
        result.err
        == f"Key not found: 'k' of agent 'a' in namespace {client.namespace!r} was deleted"
        f" by commit {ts(3)} (version 3)\n"
    )


def test_get_of_a_missing_key_fails_but_prints_valid_json(ctl):
    result = ctl("get", "a", "missing", "-o", "json")
    assert result.code == 1
    assert json.loads(result.out)["exists"] is False
    assert result.err.startswith("Key not found")


def test_get_shows_nested_values_and_bytes(ctl):
    ctl("put", "a", "deep", '{"a": [{"b": [1, null, 9007199254740993]}]}')
    assert "9007199254740993" in ctl("get", "a", "deep").out
    ctl("put", "a", "raw", "--bytes-file", "-", stdin=b"\x00\xff")
    assert "Value: 2 bytes" in ctl("get", "a", "raw").out
    assert json.loads(ctl("get", "a", "raw", "-o", "json").out)["value_base64"] == "AP8="


def test_keys_lists_live_keys(ctl, ts, sample_data):
    assert ctl("keys", "a").out == "Keys of agent a:\n  • other/key\nTotal: 1\n"
    assert json.loads(ctl("keys", "a", "--at", ts(2), "-o", "json").out) == ["k"]
    assert json.loads(ctl("keys", "a", "--prefix", "oth", "-o", "json").out) == ["other/key"]


def test_keys_paginates(ctl):
    for key in "abc":
        ctl("put", "a", key, 1)
    assert json.loads(ctl("keys", "a", "--limit", 2, "--reverse", "-o", "json").out) == ["c", "b"]
    assert json.loads(ctl("keys", "a", "--after", "b", "-o", "json").out) == ["c"]


def test_empty_lists_print_a_sentence_or_an_empty_json_list(ctl):
    with Server() as empty:
        for command in (["keys", "a"], ["agents"], ["namespaces"]):
            (line,) = ctl("--url", empty.url, *command).lines
            assert line.endswith(".")
            assert json.loads(ctl("--url", empty.url, *command, "-o", "json").out) == []


def test_agents_and_namespaces(ctl, client, sample_data):
    other = f"{client.namespace}-other"
    ctl("--namespace", other, "put", "b", "k", 1)
    assert ctl("agents").out == "a\n"
    assert ctl("agents", "--namespace", other).out == "b\n"
    assert {client.namespace, other} <= set(ctl("namespaces").lines)


@pytest.mark.parametrize(
    ("arguments", "stored"),
    [
        (['{"a": [1, 2.5, null]}'], {"a": [1, 2.5, None]}),
        (["9007199254740993"], 9007199254740993),
        (["--json", "true"], True),
        (["--string", "true"], "true"),
        (["--string", ""], ""),
    ],
)
def test_put_parses_the_value(ctl, client, arguments, stored):
    assert ctl("put", "a", "k", *arguments).code == 0
    assert client.get("a", "k") == stored


def test_put_reads_stdin(ctl, client):
    assert ctl("put", "a", "k", "-", stdin='{"from": "stdin"}').code == 0
    assert ctl("put", "a", "s", "-", "--string", stdin="ä text\n").code == 0
    assert (client.get("a", "k"), client.get("a", "s")) == ({"from": "stdin"}, "ä text\n")


def test_put_rejects_invalid_utf8_on_stdin(ctl, client):
    result = ctl("put", "a", "k", "-", stdin=b"\xff")
    assert (result.code, "--bytes-file -" in result.err) == (2, True)
    assert client.list_agents() == []


def test_put_reports_version_and_commit(ctl, ts):
    assert ctl("put", "a", "k", 1).out == f"wrote k: version 1, commit {ts(1)}\n"
    document = json.loads(ctl("put", "a", "k", 2, "-o", "json").out)
    assert document == {"agent_id": "a", "key": "k", "version": 2, "commit_ts": ts(2)}


def test_put_records_actor_and_reason(ctl, client):
    ctl("put", "a", "k", 1, "--reason", "manual fix")
    (event,) = client.replay("a")
    assert (event.metadata.actor, event.metadata.reason) == ("statehousectl", "manual fix")


@pytest.mark.parametrize("condition", [["--if-absent"], ["--if-version", 7]])
def test_failed_condition_writes_nothing(ctl, client, ts, condition):
    ctl("put", "a", "k", 1)
    result = ctl("put", "a", "k", 2, *condition)
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error: ")
    assert_nothing_written(client, after=ts(1))


def test_satisfied_conditions_write(ctl):
    assert ctl("put", "a", "k", 1, "--if-absent").code == 0
    assert ctl("put", "a", "k", 2, "--if-version", 1).code == 0
    assert ctl("delete", "a", "k", "--if-version", 2).code == 0
    assert ctl("put", "a", "k", 3, "--if-absent").code == 0


def test_unknown_outcome_explains_how_to_check(ctl, fail):
    fail(Transaction, "commit", OutcomeUnknownError("commit the same object again"))
    result = ctl("put", "a", "k", 1)
    assert (result.code, result.out) == (1, "")
    assert "may or may not" in result.err
    assert " get a k` before retrying" in result.err


def test_delete_leaves_a_tombstone(ctl, client, ts):
    ctl("put", "a", "k", 1)
    assert ctl("delete", "a", "k").out == f"deleted k: version 2, commit {ts(2)}\n"
    assert list(client.replay("a"))[1].operations[0].deleted


def test_delete_of_a_missing_key_fails_and_writes_nothing(ctl, client, ts):
    result = ctl("delete", "a", "k")
    assert (result.code, "Key not found" in result.err) == (1, True)
    assert_nothing_written(client, after=ts(0))


def test_increment_accepts_a_negative_amount(ctl, ts):
    assert ctl("increment", "a", "n").out == f"n is 1: version 1, commit {ts(1)}\n"
    assert json.loads(ctl("increment", "a", "n", -5, "-o", "json").out)["value"] == -4


def test_revert_reports_the_new_commit(ctl, client, ts, sample_data):
    result = ctl("revert", "a", ts(4), "--reason", "a mistake")
    assert result.out == f"reverted commit {ts(4)} of agent a: commit {ts(5)}\n"
    assert client.list_keys("a") == []
    assert json.loads(ctl("revert", "a", ts(5), "-o", "json").out) == {"commit_ts": ts(6)}
    assert ctl("revert", "a", 0).code == 2


def test_rollback_requires_a_point_and_reports_no_differences(ctl, ts):
    ctl("put", "a", "k", 1)
    assert "--at" in ctl("rollback", "a").err
    assert ctl("rollback", "a", "--at", ts(1)).out == "No differences; nothing was written.\n"
    assert ctl("rollback", "a", "--at", 0).out == f"rolled back agent a: commit {ts(2)}\n"


@pytest.mark.parametrize("command", ["get", "delete", "history", "explain"])
def test_a_missing_key_is_reported_with_its_namespace(ctl, client, command):
    client.put("a", "k", 1)
    result = ctl(command, "a", "missing")
    assert result.code == 1
    assert f"Key not found: agent 'a' in namespace {client.namespace!r}" in result.err


@pytest.mark.parametrize("number", ["-5", "-12.5"])
def test_a_negative_value_gets_advice_that_works(ctl, client, number):
    result = ctl("put", "shop", "delta", number)
    assert (result.code, "write -- before the number" in result.err) == (2, True)
    assert ctl("put", "shop", "delta", "--", number).code == 0
    assert client.get("shop", "delta") == float(number)
