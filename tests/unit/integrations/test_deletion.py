"""An erasing delete leaves nothing behind after a crash, and does not affect later writes."""

import asyncio

import pytest
from statehouse.errors import ManagedKeyError
from statehouse.integrations._base.clients import Clients
from statehouse.integrations._base.deletion import (
    delete_agent,
    erase_values,
    finish_erasures,
    schedule_erasure,
)

from statehouse import AsyncStatehouse


def run(client, operation, *arguments, **options):
    Clients(client).run(lambda async_client: operation(async_client, *arguments, **options))


def stored_values(client):
    return [op.value for event in client.replay() for op in event.operations if op.value]


@pytest.mark.parametrize("erase", [False, True])
def test_delete_agent_removes_it_and_can_be_repeated(statehouse, erase):
    run(statehouse, delete_agent, "session", erase=erase)
    statehouse.put("session", "item", "secret")
    for _ in range(2):
        run(statehouse, delete_agent, "session", erase=erase)
    assert statehouse.list_agents() == []
    assert stored_values(statehouse) == ([] if erase else ["secret"])


def test_delete_agent_erases_an_agent_that_was_removed_earlier(statehouse):
    statehouse.put("session", "item", "secret")
    statehouse.remove_agent("session")

    async def delete():
        async with AsyncStatehouse() as client:
            await delete_agent(client, "session", erase=True)

    asyncio.run(delete())
    assert stored_values(statehouse) == []


def test_delete_agent_erases_and_removes_in_one_commit_including_forks(statehouse):
    statehouse.put("session", "item", "secret")
    statehouse.fork("session", "copy")
    statehouse.put("copy", "summary", "of the secret")
    run(statehouse, delete_agent, "session", erase=True)
    (last,) = statehouse.replay("session", last=1)
    assert [operation.system_change.kind for operation in last.operations] == ["erasure", "removal"]
    assert (statehouse.list_agents(), stored_values(statehouse)) == ([], [])


def test_erase_values_skips_unknown_names_and_spares_newer_values(statehouse):
    run(statehouse, erase_values, "store", keys=["a"], prefixes=["b/"])
    statehouse.put("store", "a", "old")
    statehouse.put("store", "b/1", "old")
    rewritten = statehouse.put("store", "a", "new")
    run(statehouse, erase_values, "store", keys=["?", "a"], prefixes=["?/", "b/"], before=rewritten)
    assert stored_values(statehouse) == ["new"]
    assert statehouse.list_keys("store") == ["a"]


def test_a_scheduled_erasure_is_finished_later_and_spares_newer_values(statehouse):
    statehouse.put("store", "a", "old")
    with statehouse.begin_transaction() as tx:
        tx.delete("store", "a")
        schedule_erasure(tx, "store", keys=["a"])
    statehouse.put("store", "a", "new")
    for _ in range(2):
        run(statehouse, finish_erasures, "store")
    assert "old" not in stored_values(statehouse)
    assert statehouse.list_keys("store") == ["a"]
    assert statehouse.get("store", "a") == "new"
    # A copy of the job would erase everything older than the copy.
    with pytest.raises(ManagedKeyError):
        statehouse.rollback("store", tx.commit_ts)
