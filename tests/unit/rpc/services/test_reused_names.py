"""What a client read from a removed agent does not hold for a fork that reuses its name."""

import pytest

from statehouse import AsyncStatehouse, ConflictError
from tests.helpers.served_node import run, serving


def test_a_transaction_conflicts_when_a_fork_with_the_same_version_replaces_its_agent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served, AsyncStatehouse(served.address) as client:
            await client.put("main", "plan", "first")
            await client.fork("main", "branch")
            await client.put("main", "plan", "of main")
            await client.put("branch", "plan", "of the branch")
            outdated = client.begin_transaction()
            read = await outdated.get_state("main", "plan")
            await client.remove_agent("main")
            await client.fork("branch", "main")
            assert (await client.get_state("main", "plan")).version == read.version
            outdated.write("main", "plan", "based on main")
            with pytest.raises(ConflictError):
                await outdated.commit()
            async with client.begin_transaction() as current:
                plan = await current.get_state("main", "plan")
                current.write("main", "plan", plan.value + ", revised")
            assert await client.get("main", "plan") == "of the branch, revised"

    run(scenario)
