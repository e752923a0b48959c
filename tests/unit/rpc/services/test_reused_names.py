"""A transaction that read a removed agent conflicts, even if a fork reuses the name."""

import pytest

from statehouse import AsyncStatehouse, ConflictError
from tests.helpers.served_node import run, serving


def test_a_transaction_conflicts_when_a_fork_with_the_same_version_replaces_its_agent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            await client.put("main", "plan", "first")
            await client.fork("main", "branch")
            await client.put("main", "plan", "of main")
            await client.put("branch", "plan", "of the branch")
            stale_tx = client.begin_transaction()
            record = await stale_tx.get_state("main", "plan")
            await client.remove_agent("main")
            await client.fork("branch", "main")
            assert (await client.get_state("main", "plan")).version == record.version
            stale_tx.write("main", "plan", "based on main")
            with pytest.raises(ConflictError):
                await stale_tx.commit()
            async with client.begin_transaction() as fresh_tx:
                plan = await fresh_tx.get_state("main", "plan")
                fresh_tx.write("main", "plan", plan.value + ", revised")
            assert await client.get("main", "plan") == "of the branch, revised"

    run(scenario)
