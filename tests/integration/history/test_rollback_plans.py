"""A planned rollback writes what its plan lists, whatever is committed before it is applied."""

import pytest
from statehouse.models import Ownership

from statehouse import ConflictError
from tests.fixtures import clients

client = clients.of_cluster_for_the_file


@pytest.fixture
def plan(client, agent_id):
    good = client.put(agent_id, "turn/1", "good")
    client.put(agent_id, "turn/1", "a mistake")
    return client.tooling.plan_rollback(agent_id, good)


def test_a_later_write_to_another_key_neither_blocks_it_nor_is_undone(client, agent_id, plan):
    client.put(agent_id, "turn/2", "new")
    assert client.tooling.plan_rollback(agent_id, plan.at, as_of=plan.as_of).keys == ["turn/1"]
    client.tooling.apply_rollback(plan)
    assert [record.value for record in client.scan_prefix(agent_id, "")] == ["good", "new"]


def test_a_later_write_to_one_of_its_keys_is_a_conflict(client, agent_id, plan):
    client.put(agent_id, "turn/1", "newer")
    with pytest.raises(ConflictError):
        client.tooling.apply_rollback(plan)
    assert client.get(agent_id, "turn/1") == "newer"


def test_keys_that_allow_only_a_whole_rollback_conflict_with_any_write(client, agent_id, plan):
    with client.begin_transaction() as tx:
        tx.own(agent_id, Ownership("chat", ["turn/*"], allows=["rollback"]))
        tx.put(agent_id, "turn/2", "new")
    with pytest.raises(ConflictError):
        client.tooling.apply_rollback(plan)
    assert client.get(agent_id, "turn/1") == "a mistake"
