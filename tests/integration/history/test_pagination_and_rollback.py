"""Pagination, the put and get shortcuts, revert and rollback."""

import pytest
from statehouse._client.calls import undo

from statehouse import ConflictError, InvalidRequestError, TooLargeError
from tests.fixtures import clients
from tests.helpers.waiting import eventually

client = clients.of_cluster_for_the_file


def test_pagination_in_both_directions(client, agent_id):
    names = [f"episode/{number:03}" for number in range(7)]
    with client.begin_transaction() as tx:
        for number, name in enumerate(names):
            tx.write(agent_id, name, number)
        tx.write(agent_id, "goal", "water")
    newest = client.scan_prefix(agent_id, "episode/", limit=3, reverse=True)
    assert [record.value for record in newest] == [6, 5, 4]
    client.put(agent_id, "episode/0035", "later")
    rest = client.scan_prefix(
        agent_id, "episode/", reverse=True, after=newest[-1].key, at=newest[-1].served_at
    )
    assert [record.value for record in rest] == [3, 2, 1, 0]
    assert client.list_keys(agent_id, after="episode/006") == ["goal"]
    assert client.list_keys(agent_id, limit=0) == []
    assert agent_id in client.list_agents(prefix=agent_id, limit=1)
    with pytest.raises(InvalidRequestError, match="does not start with the prefix"):
        client.list_keys(agent_id, prefix="episode/", after="goal")


def test_put_and_get(client, agent_id):
    first = client.put(agent_id, "mood", {"is": "good"}, reason="sunshine")
    assert client.get(agent_id, "mood") == {"is": "good"}
    assert client.get(agent_id, "none") is None
    assert client.get(agent_id, "none", 7) == 7
    (event,) = client.replay(agent_id)
    assert (event.commit_ts, event.metadata.reason) == (first, "sunshine")


def test_revert_undoes_a_commit_unless_its_keys_changed_since(client, agent_id):
    with client.begin_transaction() as first:
        first.write(agent_id, "kept", 1)
        first.write(agent_id, "gone", 1)
    with client.begin_transaction() as mistake:
        mistake.write(agent_id, "kept", 2)
        mistake.write(agent_id, "new", 2)
        mistake.delete(agent_id, "gone")
    revert_ts = client.revert(agent_id, mistake.commit_ts, reason="")
    assert {key: record.value for key, record in client.snapshot(agent_id).records.items()} == {
        "kept": 1,
        "gone": 1,
    }
    metadata = next(client.replay(agent_id, last=1)).metadata
    assert metadata.caused_by == (first.commit_ts, mistake.commit_ts)
    assert metadata.reason == f"revert of commit {mistake.commit_ts}"
    with pytest.raises(ConflictError) as raised:
        client.revert(agent_id, mistake.commit_ts)
    assert {conflict.key for conflict in raised.value.conflicts} == {"kept", "new", "gone"}
    assert client.revert(agent_id, revert_ts) > revert_ts
    with pytest.raises(InvalidRequestError, match="wrote no key"):
        client.revert(f"{agent_id}-other", revert_ts)


def test_erased_values_cannot_be_restored(client, agent_id):
    first = client.put(agent_id, "name", "Ada")
    mistake = client.put(agent_id, "name", "Eve")
    client.erase(agent_id, key="name", before=mistake, timeout=60)
    with pytest.raises(InvalidRequestError, match="was erased"):
        client.revert(agent_id, mistake)
    with pytest.raises(InvalidRequestError, match="was erased"):
        client.rollback(agent_id, first)
    assert client.get(agent_id, "name") == "Eve"


def test_rollback_restores_an_earlier_state(client, agent_id):
    first = client.put(agent_id, "plan/1", "dig")
    point = client.put(agent_id, "mood", "calm")
    client.put(agent_id, "plan/1", "run")
    client.put(agent_id, "plan/2", "hide")
    client.put(agent_id, "mood", "afraid")
    assert client.rollback(agent_id, point, prefix="plan/", actor="keeper") is not None
    assert client.get(agent_id, "plan/1") == "dig"
    assert first in client.explain(agent_id, "plan/1").commits
    assert client.list_keys(agent_id) == ["mood", "plan/1"]
    assert client.get(agent_id, "mood") == "afraid"
    assert client.rollback(agent_id, point, prefix="plan/") is None


def test_rollback_conflicts_with_a_concurrent_write(client, agent_id, monkeypatch):
    point = client.put(agent_id, "plan/1", "dig")
    client.put(agent_id, "plan/1", "run")
    compare = undo.plan_rollback

    async def diff_then_write(*arguments):
        result = await compare(*arguments)
        client.put(agent_id, "plan/2", "hide")
        return result

    monkeypatch.setattr(undo, "plan_rollback", diff_then_write)
    with pytest.raises(ConflictError, match="plan/2"):
        client.rollback(agent_id, point)
    assert client.rollback(agent_id, point, prefix="plan/1") is not None
    monkeypatch.undo()
    client.rollback(agent_id, point)
    assert client.list_keys(agent_id) == ["plan/1"]


def test_restored_value_keeps_its_ttl(client, agent_id):
    first = client.put(agent_id, "token", "abc", ttl=5)
    revert_ts = client.revert(agent_id, client.put(agent_id, "token", "lost"))
    assert client.get_state(agent_id, "token", at=revert_ts).value == "abc"
    assert client.tooling.get_ttls(agent_id, ["token"])["token"].seconds == 5
    client.delete(agent_id, "token")
    rollback_ts = client.rollback(agent_id, first)
    assert client.get_state(agent_id, "token", at=rollback_ts).value == "abc"
    eventually(lambda: client.get(agent_id, "token") is None)


def test_rollback_larger_than_one_transaction_is_rejected_atomically(client, agent_id):
    before = client.put(agent_id, "first", 0)
    for begin in (0, 600):
        with client.begin_transaction() as tx:
            for number in range(begin, begin + 600):
                tx.write(agent_id, f"k{number:04}", number)
    with pytest.raises(TooLargeError):
        client.rollback(agent_id, before)
    assert client.rollback(agent_id, before, prefix="k0", partial_names=True) is not None
    assert client.list_keys(agent_id, limit=2) == ["first", "k1000"]


def test_revert_of_a_removed_generation_leaves_an_inherited_value_alone(cluster, agent_id):
    with cluster.client(namespace=agent_id) as client:
        old = client.put("copy", "goal", "of the removed generation")
        client.put("parent", "goal", "inherited, also as version 1")
        client.remove_agent("copy")
        client.fork("parent", "copy")
        with pytest.raises(ConflictError, match="write the correct values") as raised:
            client.revert("copy", old)
        assert "retry" not in str(raised.value)
        assert client.get("copy", "goal") == "inherited, also as version 1"


def test_revert_detects_a_removal_if_the_same_commit_wrote_the_inherited_value(cluster, agent_id):
    with cluster.client(namespace=agent_id) as client:
        with client.begin_transaction() as both:
            both.write("copy", "goal", "of the removed generation")
            both.write("parent", "goal", "inherited, with the same version and commit_ts")
        client.remove_agent("copy")
        client.fork("parent", "copy")
        with pytest.raises(ConflictError):
            client.revert("copy", both.commit_ts)
        assert client.get("copy", "goal") == "inherited, with the same version and commit_ts"
