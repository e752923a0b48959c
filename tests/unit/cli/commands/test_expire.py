"""`expire`, with threads that are written before and after a planted moment."""

import json
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from statehouse._toolkit.cluster import ClusterTime
from statehouse.cli.commands import expire as command
from statehouse.conversations import find_threads, tag_thread
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import _expiry

from statehouse import ConflictError, InvalidRequestError, StaleOwnerError
from tests.helpers.commits import assert_nothing_written


def write(client, name, **tags):
    with client.begin_transaction() as tx:
        tx.write(name, "message", f"text of {name}")
        tag_thread(tx, name, "custom", **tags)
    return tx.commit_ts


@pytest.fixture
def wait_an_hour(client, monkeypatch):
    """After this call, exactly the earlier commits are more than an hour old."""

    def wait():
        now = client.head().committed_at + timedelta(hours=1, microseconds=1)
        monkeypatch.setattr(command, "_read_time", lambda _: ClusterTime(now, now))

    return wait


def listed(client):
    return sorted(thread.agent_id for thread in find_threads(client))


def report(ctl, *arguments):
    result = ctl("expire", "--idle", "1h", "--yes", "-o", "json", *arguments)
    document = json.loads("\n".join(result.lines))
    spared = {thread["agent_id"]: thread["reason"] for thread in document["spared"]}
    return [thread["agent_id"] for thread in document["threads"]], spared


@pytest.mark.parametrize("options", [(), ("--erase",)])
def test_only_idle_threads_expire(ctl, client, wait_an_hour, options):
    at = write(client, "idle")
    for name in ("parent", "root", "untagged-write", "claimed"):
        write(client, name)
    write(client, "waits", status="waiting")
    client.fork("root", "idle-fork")
    client.put("no-thread", "key", 1)
    claim_ends = pytest.raises(StaleOwnerError) if options else nullcontext()
    with claim_ends, client.claim("claimed", holder="worker", ttl=600):
        wait_an_hour()
        write(client, "active")
        client.fork("parent", "new-fork")
        client.put("untagged-write", "message", "more")
        head = client.head().commit_ts
        assert report(ctl, "--dry-run", *options)[0] == ["idle", "idle-fork", "root", "claimed"]
        assert_nothing_written(client, after=head)
        expired, spared = report(ctl, *options)
    if options:  # An erasure overrides the claim.
        assert expired.pop() == "claimed"
    else:
        assert spared.pop("claimed") == "claimed"
        client.remove_agent("claimed")
    assert expired == ["idle", "idle-fork", "root"]
    assert spared == {
        "new-fork": "active",
        "parent": "fork",
        "untagged-write": "active",
        "waits": "waiting",
    }
    assert listed(client) == sorted(["active", *spared])
    assert client.get("new-fork", "message") == "text of parent"
    assert client.get("no-thread", "key") == 1
    assert client.get("idle", "message", at=at) == (None if options else "text of idle")
    assert report(ctl, "--include-waiting", *options)[0] == ["waits"]


@pytest.mark.parametrize("erase", [False, True])
def test_thread_that_is_used_after_the_preview_is_spared(client, erase):
    for name in ("written", "tagged", "forked", "root", "reused", "idle"):
        write(client, name)
    client.fork("root", "fork")
    cutoff = datetime.now(UTC) + timedelta(hours=1)
    plan = _expiry.preview(client, cutoff, ThreadFilter(), print, erase=erase)
    assert len(plan.threads) == 7
    client.put("written", "other", 1)
    client.set_attributes("tagged", {"framework": "custom", "plan": "gold"})
    client.fork("forked", "copy")
    client.put("fork", "other", 1)
    client.remove_agent("reused")
    write(client, "reused")
    outcome = _expiry.expire(client, plan, print, wait_s=0, actor="test", reason="idle")
    assert [thread.agent_id for thread in outcome.threads] == ["idle"]
    for name in ("written", "tagged", "forked", "root", "reused"):
        assert client.get(name, "message") == f"text of {name}"
    assert client.get("copy", "message") == "text of forked"
    assert client.get("fork", "message") == "text of root"


def test_erasure_spares_what_a_distant_fork_inherits(ctl, client, wait_an_hour):
    write(client, "root")
    client.fork("root", "middle")
    write(client, "reused")
    client.fork("reused", "heir")
    client.remove_agent("reused")
    write(client, "reused")
    wait_an_hour()
    client.fork("middle", "leaf")
    client.remove_agent("middle")
    write(client, "heir")
    assert report(ctl, "--erase") == ([], {"root": "fork", "reused": "fork", "leaf": "active"})


def test_limit_and_filter_choose_the_oldest_matches(ctl, client, wait_an_hour, monkeypatch):
    monkeypatch.setattr(_expiry, "_PAGE_SIZE", 2)
    for name in "abcde":
        write(client, name, metadata={"plan": "gold" if name == "a" else "free"})
    wait_an_hour()
    assert report(ctl, "plan=free", "--limit", 3)[0] == ["b", "c", "d"]
    assert listed(client) == ["a", "e"]


def test_one_command_expires_threads_and_sets_the_rule(ctl, client, wait_an_hour):
    write(client, "a")
    client.retention.set(versions=5)
    wait_an_hour()
    arguments = ("expire", "--idle", "1h", "--keep-history", "520w")
    try:
        head = client.head().commit_ts
        preview = "\n".join(ctl(*arguments, "--dry-run").lines)
        trimmed_at = command._read_time(None).now + timedelta(weeks=520)
        assert f"stays readable until {trimmed_at:%Y-%m-%d}" in preview
        assert "in place of the rule that keeps the last 5 of each key" in preview
        assert_nothing_written(client, after=head)

        assert ctl(*arguments, "--yes").code == 0
        assert listed(client) == []
        (rule,) = client.retention.list()
        assert (rule.versions, rule.max_age) == (0, timedelta(weeks=520).total_seconds())

        # A daily job may repeat the option without the permission to set rules.
        head = client.head().commit_ts
        assert ctl(*arguments, "--yes").code == 0
        assert_nothing_written(client, after=head)
    finally:
        client.retention.delete()


def test_the_commands_take_a_max_age_below_a_day(ctl, client):
    assert ctl("retention", "set", "--max-age", "12h", "--dry-run").code == 0
    assert ctl("retention", "set", "--max-age", "9" * 20 + "w").code == 2
    try:
        assert ctl("retention", "set", "--max-age", "12h").code == 0
        assert [rule.max_age for rule in client.retention.list()] == [12 * 3600]
        assert ctl("expire", "--idle", "1h", "--keep-history", "6h", "--yes").code == 0
        assert [rule.max_age for rule in client.retention.list()] == [6 * 3600]
        client.retention.set(max_age=86_400)
    finally:
        client.retention.delete()


def test_a_host_whose_clock_is_ahead_expires_no_active_thread(ctl, client, monkeypatch):
    write(client, "active")
    next_year = datetime.now(UTC) + timedelta(days=365)
    monkeypatch.setattr(command, "datetime", SimpleNamespace(now=lambda _: next_year))
    assert "this host's clock says" in ctl("expire", "--idle", "1h", "--yes").err
    assert listed(client) == ["active"]


def test_it_says_when_the_history_goes(ctl, client, wait_an_hour):
    write(client, "a")
    wait_an_hour()
    preview = ("expire", "--idle", "1h", "--dry-run")
    assert "no retention rule" in ctl(*preview).lines[-1]
    result = ctl("retention", "set", "--max-age", "520w")
    try:
        assert "deletes no thread" in result.err
        trimmed_at = command._read_time(None).now + timedelta(weeks=520)
        assert f"stays readable until {trimmed_at:%Y-%m-%d}" in ctl(*preview).lines[-1]
        assert not ctl("retention", "set", "--keys", "message", "--all").err
        assert "no retention rule" in ctl(*preview).lines[-1]
    finally:
        for rule in client.retention.list():
            client.retention.delete(keys=rule.keys)


@pytest.mark.parametrize(
    "arguments",
    [
        ("--yes",),
        ("--idle", "0d", "--yes"),
        ("--idle", "1h"),
        ("--idle", "1h", "--yes", "gold"),
        ("--idle", "1h", "--yes", "plan="),
        ("--idle", "1h", "--yes", "--keep-history", "0d"),
        ("--idle", "1h", "--yes", "--keep-history", "30d", "plan=free"),
    ],
)
def test_incomplete_command_deletes_nothing(ctl, client, wait_an_hour, arguments):
    write(client, "a")
    wait_an_hour()
    assert ctl("expire", *arguments).code == 2
    assert listed(client) == ["a"]


def test_conditional_erasure_names_the_agent_that_changed(client):
    since = write(client, "a")
    client.labels.set("a", "reviewed")
    with pytest.raises(ConflictError, match=f"/a/: .* found a write or fork at .* {since + 1}"):
        client.erase("a", everything=True, if_unchanged_since=since)
    with pytest.raises(InvalidRequestError, match="forks=True"):
        client.erase("a", everything=True, forks=True, if_unchanged_since=since)
    assert client.get("a", "message") == "text of a"


def test_forget_finds_a_thread_that_was_deleted_for_being_idle(ctl, client, wait_an_hour):
    at = write(client, "a", metadata={"user_id": "ada"})
    wait_an_hour()
    assert report(ctl)[0] == ["a"]
    assert ctl("forget", "user_id=ada", "--yes", "--reason", "request").code == 0
    assert client.get("a", "message", at=at) is None
