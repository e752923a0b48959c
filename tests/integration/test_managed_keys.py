"""Generic operations reject keys that an integration manages, before they write anything."""

import pytest

from statehouse import ManagedKeyError, Statehouse
from tests.helpers.shell import Shell

KEY = "langgraph/checkpoint//1"


@pytest.fixture(scope="module")
def client(cluster):
    with Statehouse(cluster.endpoints) as client:
        yield client


def test_rollback_and_revert_reject_managed_keys_only(client, agent_id):
    first = client.put(agent_id, "notes/1", "old")
    checkpoint = client.put(agent_id, KEY, {})
    last = client.put(agent_id, "notes/1", "new")
    with pytest.raises(ManagedKeyError, match=r"nothing was written.*update_state"):
        client.rollback(agent_id, first)
    with pytest.raises(ManagedKeyError):
        client.rollback(agent_id, first, prefix="langgraph/")
    with pytest.raises(ManagedKeyError):
        client.revert(agent_id, checkpoint)
    assert [event.commit_ts for event in client.replay(agent_id, last=1)] == [last]
    client.rollback(agent_id, first, prefix="notes/")
    assert client.get(agent_id, "notes/1") == "old"


@pytest.mark.parametrize("options", [{}, {"strategy": "target"}, {"dry_run": True}])
def test_merge_rejects_managed_keys_only(client, agent_id, options):
    fork = f"{agent_id}-fork"
    client.put(agent_id, KEY, "base")
    client.fork(agent_id, fork)
    client.put(agent_id, KEY, "target")
    client.put(fork, KEY, "source")
    client.put(fork, "notes/1", "new")
    with pytest.raises(ManagedKeyError):
        client.merge(fork, agent_id, **options)
    assert client.list_keys(agent_id) == [KEY]
    client.merge(fork, agent_id, prefix="notes/")
    assert (client.get(agent_id, KEY), client.get(agent_id, "notes/1")) == ("target", "new")


def test_load_rejects_managed_keys(cluster, client, agent_id):
    shell = Shell(cluster)
    client.put(agent_id, KEY, {})
    result = shell("load", f"{agent_id}-copy", "-", stdin=shell.output("dump", agent_id))
    assert result.returncode != 0
    assert "part of a LangGraph thread" in result.stderr
    assert client.list_keys(f"{agent_id}-copy") == []


def test_pending_writes_are_only_erased_with_their_thread(client, agent_id):
    key = "langgraph/write//1/task/+00000001"
    client.put(agent_id, key, b"value")
    for target in ({"key": key}, {"prefix": "langgraph/write//1/"}, {"prefix": "langgraph/w"}):
        with pytest.raises(ManagedKeyError, match="erase_on_delete"):
            client.erase(agent_id, **target)
    assert client.get(agent_id, key) == b"value"
    client.erase(agent_id, prefix="langgraph/", timeout=0)
    assert client.list_keys(agent_id) == []


@pytest.mark.parametrize("target", [{"everything": True}, {"prefix": "langgraph/"}])
def test_an_erasure_by_age_does_not_separate_a_checkpoint_from_its_writes(client, agent_id, target):
    key = "langgraph/write//1/task/+00000001"
    client.put(agent_id, key, b"value")
    checkpoint = client.put(agent_id, KEY, {})
    later = client.put(agent_id, "langgraph/checkpoint//2", {})
    with pytest.raises(ManagedKeyError, match="inside a run"):
        client.erase(agent_id, **target, before=checkpoint, timeout=0)
    assert client.get(agent_id, key) == b"value"
    client.erase(agent_id, **target, before=later, timeout=0)
    assert client.list_keys(agent_id) == ["langgraph/checkpoint//2"]
