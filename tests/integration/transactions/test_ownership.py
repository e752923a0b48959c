"""Generic operations reject keys that an integration owns, before they write anything."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
from statehouse.errors import ManagedKeyError
from statehouse.integrations.langgraph._format.layout import OWNERSHIP
from statehouse.models import Ownership

from statehouse import InvalidRequestError, TransactionAbortedError, check_events
from tests.fixtures import clients
from tests.helpers.shell import Shell

KEY = "langgraph/checkpoint//1"
CHAT = Ownership("Parrot chat", keys=["turn/*"])


client = clients.of_cluster_for_the_file


def put_owned(client, agent_id, key, value, ownership=OWNERSHIP):
    with client.begin_transaction() as tx:
        tx.put(agent_id, key, value)
        tx.own(agent_id, ownership)
    return tx.commit_ts


def test_names_alone_protect_nothing(client, agent_id):
    client.revert(agent_id, client.put(agent_id, KEY, {}))
    assert (client.list_keys(agent_id), client.ownerships.list(agent_id)) == ([], [])


def test_only_a_changed_declaration_adds_a_version(client, agent_id):
    changed = replace(CHAT, allows=["edit"])
    for ownership in (CHAT, CHAT, changed, changed):
        with client.begin_transaction() as tx:
            tx.own(agent_id, ownership)
            tx.increment(agent_id, "turn/count")
        assert tx.results[0] is None
    events = list(client.replay(agent_id, with_proof=True))
    changes = [op.system_change for event in events for op in event.operations if not op.key]
    assert changes == [CHAT, changed]
    assert check_events(events).ok
    assert client.ownerships.list(agent_id) == [changed]
    assert client.ownerships.list(agent_id, at=events[1].commit_ts) == [CHAT]


def test_declaration_outlasts_erasure_and_follows_forks_and_restored_keys(client, agent_id):
    fork = f"{agent_id}-fork"
    first = put_owned(client, agent_id, "turn/1", "hello", CHAT)
    client.fork(agent_id, fork)
    client.erase(fork, everything=True, timeout=0)
    client.remove_agent(agent_id)
    assert (client.ownerships.list(agent_id), client.ownerships.list(fork)) == ([], [CHAT])
    with pytest.raises(ManagedKeyError):
        client.rollback(agent_id, first, prefix="turn/")
    client.rollback(agent_id, first)
    assert client.ownerships.list(agent_id) == [CHAT]


@pytest.mark.parametrize("allows", [[], ["merge"]])
def test_merge_follows_a_declaration_that_only_the_source_has(client, agent_id, allows):
    fork, ownership = f"{agent_id}-fork", replace(CHAT, allows=allows)
    client.put(agent_id, "notes", 1)
    client.fork(agent_id, fork)
    put_owned(client, fork, "turn/1", "hello", ownership)
    with nullcontext() if allows else pytest.raises(ManagedKeyError):
        client.merge(fork, agent_id)
    assert client.ownerships.list(agent_id) == ([ownership] if allows else [])


def test_invalid_declarations_are_rejected(client, agent_id):
    with pytest.raises(InvalidRequestError, match="pass a list"):
        Ownership("chat", keys="turn/*")
    for fields in ({"allows": ["fork"]}, {"advice": "x" * 5000}, {"child_prefix": "a"}):
        with pytest.raises(TransactionAbortedError, match="ownership"):
            put_owned(client, agent_id, "turn/1", "hello", replace(CHAT, **fields))
    assert client.list_keys(agent_id) == []


def test_editing_command_rejects_an_owned_key(cluster, client, agent_id):
    put_owned(client, agent_id, "turn/1", "hello", CHAT)
    result = Shell(cluster)("put", agent_id, "turn/1", '"edited"')
    assert "part of its Parrot chat" in result.stderr
    assert client.get(agent_id, "turn/1") == "hello"


def test_rollback_and_revert_reject_managed_keys_only(client, agent_id):
    first = client.put(agent_id, "notes/1", "old")
    checkpoint = put_owned(client, agent_id, KEY, {})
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
    put_owned(client, agent_id, KEY, "base")
    client.fork(agent_id, fork)
    client.put(agent_id, KEY, "target")
    client.put(fork, KEY, "source")
    client.put(fork, "notes/1", "new")
    with pytest.raises(ManagedKeyError):
        client.merge(fork, agent_id, **options)
    assert client.list_keys(agent_id) == [KEY]
    client.merge(fork, agent_id, prefix="notes/")
    assert (client.get(agent_id, KEY), client.get(agent_id, "notes/1")) == ("target", "new")


def test_pending_writes_are_only_erased_with_their_thread(client, agent_id):
    key = "langgraph/write//1/task/+00000001"
    put_owned(client, agent_id, key, b"value")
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
    checkpoint = put_owned(client, agent_id, KEY, {})
    later = client.put(agent_id, "langgraph/checkpoint//2", {})
    with pytest.raises(ManagedKeyError, match="inside a run"):
        client.erase(agent_id, **target, before=checkpoint, timeout=0)
    assert client.get(agent_id, key) == b"value"
    client.erase(agent_id, **target, before=later, timeout=0)
    assert client.list_keys(agent_id) == ["langgraph/checkpoint//2"]
