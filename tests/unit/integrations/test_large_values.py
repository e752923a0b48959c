"""A value in parts behaves as one value, and leaves no parts behind."""

import subprocess
from datetime import timedelta

import pytest
from statehouse._values.parts import PARTS, REFERENCE
from statehouse.errors import LostValueError
from statehouse.integrations._base import large_values
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.large_values import ValueWriter, load_rows, sweep, transact

from statehouse import (
    ConflictError,
    ManagedKeyError,
    NotFoundError,
    Statehouse,
    TooLargeError,
    TrimmedError,
)
from tests.helpers.daemon import DAEMON
from tests.helpers.embedded import SharedDirectory
from tests.helpers.shell import Shell
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually

FIRST, SECOND = "first " * 500, "second " * 500


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(large_values, "PART_BYTES_MAX", 1000)


def put(client, value, key="key", agent_id="agent", **options):
    async def write(writer):
        writer.put(agent_id, key, value, **options)
        await writer.release_keys([(agent_id, key)])
        return writer.tx

    return (
        Clients(client)
        .run(lambda async_client: transact(async_client, write, actor="", attempts=2))
        .commit_ts
    )


def get(client, key="key", agent_id="agent", at=None):
    row = client.get_state(agent_id, key, at=at)
    return Clients(client).run(load_rows, agent_id, [row])[0].value


def uploads(client, agent_id="agent"):
    return {key.rpartition("/")[0] for key in client.list_keys(agent_id, prefix=PARTS)}


def history(client):
    return str([op.value for event in client.replay() for op in event.operations])


def after_upload(monkeypatch, action):
    """Run an action once, between the commits of the parts and the commit of their reference."""
    upload = ValueWriter.upload

    async def upload_then_act(*arguments):
        await upload(*arguments)
        monkeypatch.setattr(ValueWriter, "upload", upload)
        action()

    monkeypatch.setattr(ValueWriter, "upload", upload_then_act)


def test_every_version_is_readable_and_only_the_current_one_has_live_parts(statehouse):
    values = [FIRST, b"\xff" * 2500, {REFERENCE: ["forged", 1, True]}, "small"]
    commits = []
    for value in values:
        commits.append(put(statehouse, value))
        assert len(uploads(statehouse)) == (value != "small")
    assert [get(statehouse, at=commit_ts) for commit_ts in commits] == values
    visible = [get(statehouse, at=at) for at in range(commits[0], commits[1] + 1)]
    assert visible == [FIRST] * (len(visible) - 1) + [values[1]]


def test_a_fork_and_its_parent_replace_a_value_independently(statehouse):
    put(statehouse, FIRST)
    statehouse.fork("agent", "fork")
    put(statehouse, SECOND)
    assert get(statehouse, agent_id="fork") == FIRST
    put(statehouse, "small", agent_id="fork")
    assert (get(statehouse), uploads(statehouse, "fork")) == (SECOND, set())


def test_a_failed_write_leaves_no_parts(statehouse, monkeypatch):
    put(statehouse, "small")
    with pytest.raises(ConflictError):
        put(statehouse, FIRST, if_unchanged_since=0)
    monkeypatch.setattr(large_values, "LARGE_VALUE_BYTES_MAX", len(FIRST))
    with pytest.raises(TooLargeError):
        put(statehouse, SECOND)
    assert (get(statehouse), uploads(statehouse)) == ("small", set())


def test_the_parts_of_a_crashed_writer_are_deleted_once_they_are_old(statehouse, monkeypatch):
    def crash():
        raise KeyboardInterrupt

    after_upload(monkeypatch, crash)
    with pytest.raises(KeyboardInterrupt):
        put(statehouse, FIRST, "crashed")
    put(statehouse, FIRST)
    assert len(uploads(statehouse)) == 2
    monkeypatch.setattr(large_values, "UPLOAD_TIME_MAX", timedelta(seconds=-1))
    put(statehouse, SECOND)
    assert (get(statehouse), len(uploads(statehouse))) == (SECOND, 1)


def test_an_erasure_reaches_the_parts_of_a_key_that_a_crashed_writer_never_wrote(
    statehouse, monkeypatch
):
    def crash():
        raise KeyboardInterrupt

    after_upload(monkeypatch, crash)
    with pytest.raises(KeyboardInterrupt):
        put(statehouse, FIRST)
    with pytest.raises(NotFoundError):
        statehouse.erase("agent", key="ke", timeout=0)
    statehouse.erase("agent", key="key", timeout=0)
    assert "first" not in history(statehouse)


@pytest.mark.parametrize("interference", ["sweep", "erasure"])
def test_a_write_that_loses_its_parts_starts_again(statehouse, monkeypatch, interference):
    put(statehouse, "small")
    monkeypatch.setattr(large_values, "UPLOAD_TIME_MAX", timedelta(seconds=-1))
    actions = {
        "sweep": lambda: Clients(statehouse).run(sweep, "agent", ""),
        "erasure": lambda: statehouse.erase("agent", key="key", timeout=0),
    }
    after_upload(monkeypatch, actions[interference])
    put(statehouse, FIRST)
    assert (get(statehouse), len(uploads(statehouse))) == (FIRST, 1)


@pytest.mark.parametrize("key", ["key", "k" * 1024], ids=["short", "long"])
@pytest.mark.parametrize("selector", ["key", "prefix"])
def test_an_erasure_reaches_the_parts_of_all_versions_and_forks(statehouse, key, selector):
    put(statehouse, FIRST, key)
    statehouse.fork("agent", "fork")
    put(statehouse, SECOND, key)
    put(statehouse, SECOND, key, "fork")
    put(statehouse, "other " * 500, "other")
    selection = {"key": key} if selector == "key" else {"prefix": "k"}
    statehouse.erase("agent", **selection, forks=True, timeout=0)
    assert "first" not in history(statehouse)
    assert "second" not in history(statehouse)
    assert (get(statehouse, "other"), uploads(statehouse, "fork")) == ("other " * 500, set())


def test_an_erasure_of_older_versions_spares_the_parts_of_a_newer_one(statehouse, monkeypatch):
    put(statehouse, FIRST)
    after_upload(monkeypatch, lambda: put(statehouse, "other " * 500, "key2"))
    monkeypatch.setattr(large_values, "sweep", lambda *_: sweep(_[0], "nobody", ""))
    statehouse.erase("agent", prefix="key", before=put(statehouse, SECOND), timeout=0)
    assert get(statehouse) == SECOND
    assert "first" not in history(statehouse)
    assert "other" not in history(statehouse)


@pytest.mark.slow
def test_a_restore_repeats_the_erasure_of_the_parts(tmp_path):
    directory, restored = tmp_path / "data", tmp_path / "restored"
    backup, erasures_file = tmp_path / "backup", tmp_path / "erased"
    with Statehouse(directory) as client:
        put(client, FIRST)
        client.fork("agent", "fork")
        put(client, FIRST, agent_id="fork")
        put(client, FIRST, "old")
        before = put(client, SECOND, "old")
        Shell(SharedDirectory(directory)).output("backup", str(backup))
        # Erase the parts first, as retention would, so that the next erasure finds none.
        client.erase("agent", prefix=f"{PARTS}key", timeout=0)
        client.erase("agent", key="key", forks=True, timeout=0)
        client.erase("agent", prefix="ol", before=before, timeout=0)
        Shell(SharedDirectory(directory)).output("erasures", str(erasures_file))
    restore = [*DAEMON, "restore", backup, "--erased", erasures_file, "--data", restored]
    subprocess.run(restore, check=True, capture_output=True)
    with Statehouse(restored) as client:
        assert "first" not in history(client)
        assert get(client, "old") == SECOND
        assert list(client.integrity.verify())[-1].ok


def test_a_missing_part_is_a_typed_error(statehouse):
    put(statehouse, FIRST)
    statehouse.erase("agent", key=statehouse.list_keys("agent", prefix=PARTS)[0], timeout=0)
    with pytest.raises(LostValueError):
        get(statehouse)


def test_generic_operations_never_restore_a_reference_without_its_parts(statehouse):
    first, second = put(statehouse, FIRST), put(statehouse, "small")
    statehouse.fork("agent", "fork")
    put(statehouse, SECOND, agent_id="fork")
    for operation in [
        lambda: statehouse.revert("agent", second),
        lambda: statehouse.rollback("agent", first, prefix="key"),
        lambda: statehouse.merge("fork", "agent"),
        lambda: statehouse.merge("fork", "agent", prefix="key"),
    ]:
        with pytest.raises(ManagedKeyError):
            operation()
    statehouse.rollback("agent", first)
    assert get(statehouse) == FIRST


@pytest.mark.slow
def test_parts_expire_after_their_value(statehouse, monkeypatch):
    monkeypatch.setattr(large_values, "UPLOAD_TIME_MAX", timedelta(seconds=1))
    commit_ts = put(statehouse, FIRST, ttl=timedelta(seconds=1))
    expired = []
    for event in statehouse.watch("agent", after=commit_ts):
        expired += [operation.key for operation in event.operations]
        if not statehouse.list_keys("agent", at=event.commit_ts):
            break
    assert expired[0] == "key"


@pytest.mark.slow
def test_a_retention_rule_for_the_parts_trims_those_of_replaced_values(tmp_path):
    values = [f"value {number} " * 500 for number in range(5)]
    rules = {"versions": {"versions": 2}, "prefix": {"keys": "key", "versions": 1}}

    def stored(agent_id):
        events = client.replay(agent_id, prefix=PARTS)
        text = str([op.value for event in events for op in event.operations])
        return [number for number in range(5) if f"value {number} " in text]

    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            commits = {}
            for agent_id, rule in rules.items():
                client.retention.set(agents=agent_id, **rule)
                client.retention.set(agents=agent_id, keys=PARTS, max_age=timedelta(days=1))
                commits[agent_id] = [put(client, value, agent_id=agent_id) for value in values]
                assert stored(agent_id) == [0, 1, 2, 3, 4]
        node.kill()
        node.clock_offset_s = 2 * 24 * 3600
        node.start()
        with Statehouse(node.url) as client:
            client.put("other", "key", 1)
            for agent_id in rules:
                eventually(lambda agent_id=agent_id: stored(agent_id) == [4])
                assert get(client, agent_id=agent_id) == values[4]
                # The parts are trimmed even if the `versions` rule keeps their reference.
                with pytest.raises(TrimmedError):
                    get(client, agent_id=agent_id, at=commits[agent_id][3])
