"""The `watch` and `cursor` commands."""

import json
import re

import pytest

from statehouse import Statehouse


@pytest.fixture(autouse=True)
def _write_keys(client, ts):
    for number in range(4):
        client.put("a", f"k{number}", number)
    client.put("b", "k", 1)


@pytest.fixture
def commits(ts):
    """Return the commits in JSON output, numbered from the start of the test."""
    return lambda result: [json.loads(line)["commit_ts"] - ts(0) for line in result.lines]


def test_watch_starts_after_a_commit(ctl, ts, commits):
    def watch(*arguments):
        return commits(ctl("watch", *arguments, "-o", "json"))

    assert watch("a", "--after", ts(2), "--limit", 2) == [3, 4]
    assert watch("--after", 0, "--limit", 5) == [1, 2, 3, 4, 5]
    assert watch("a", "--after", 0, "--prefix", "k3", "--limit", 1) == [4]
    assert "key=k3" in ctl("watch", "a", "--after", ts(3), "--limit", 1).out
    assert "payload" in ctl("watch", "a", "--after", ts(3), "--limit", 1, "--verbose").out


def test_watch_defaults_to_new_events_and_accepts_any_limit(ctl, monkeypatch):
    calls = []
    monkeypatch.setattr(Statehouse, "watch", lambda *_, **options: calls.append(options) or [])
    assert ctl("watch", "a", "--limit", 2**64).code == 0
    assert [(call["prefix"], call["after"]) for call in calls] == [("", None)]


def test_subscription_resumes_after_the_last_event_shown(ctl, client, commits):
    command = ("watch", "a", "--subscribe", "mailer", "-o", "json")
    assert commits(ctl(*command, "--after", 0, "--limit", 3)) == [1, 2, 3]
    resumed = ctl(*command, "--after", 0, "--limit", 1)
    assert commits(resumed) == [4]
    assert resumed.err.endswith(" cursor delete mailer\n")
    commit_ts = client.put("a", "new", 1)
    assert json.loads(ctl(*command, "--limit", 1).out)["commit_ts"] == commit_ts


def test_cursors_are_listed_and_deleted(ctl, client, ts):
    assert ctl("cursor", "list").out == f"Namespace {client.namespace!r} has no cursors.\n"
    ctl("watch", "a", "--subscribe", "mailer", "--after", 0, "--limit", 4)
    heading, row = (re.split("  +", line.strip()) for line in ctl("cursor", "list").lines)
    assert heading == ["NAME", "POSITION", "MOVED", "BLOCKS RETENTION", "AGENT", "PREFIX"]
    moved = f"{client.cursors.list()[0].set_at_time:%Y-%m-%d %H:%M:%S}Z"
    assert row == ["mailer", str(ts(4)), moved, "no", "a"]
    assert json.loads(ctl("cursor", "list", "-o", "json").out)[0]["position"] == ts(4)
    assert ctl("cursor", "delete", "mailer").out == "deleted cursor mailer\n"
    assert json.loads(ctl("cursor", "list", "-o", "json").out) == []
