"""After retention, a rerun is exact or fails. It never gets another answer."""

import asyncio

from statehouse.errors import RerunError

from tests.frameworks.races.node import Node

READS = {
    "get": lambda tx: tx.get("rules", "k/limit"),
    "scan": lambda tx: tx.scan_prefix("rules", "k/"),
    "listing of a deleted key": lambda tx: tx.list_keys("rules", prefix="gone/"),
    "search": lambda tx: tx.search("rules", "one", prefix="k/"),
    "overwritten result": lambda tx: tx.get("rules", "stable"),
    "untouched": lambda tx: tx.get("rules", "stable"),
}


async def decide(tx, name):
    tx.put("decisions", name, 1)
    return await READS[name](tx)


async def rerun_after_trimming(directory):
    async with Node(directory).running() as node:
        client, commits = node.client, []
        for key in ("k/limit", "stable", "gone/1"):
            await client.put("rules", key, "one")
        for name in READS:
            async with client.begin_transaction(run_id=name) as tx:
                await decide(tx, name)
            commits.append(tx.commit_ts)
        await client.put("rules", "k/limit", "two")
        await client.delete("rules", "gone/1")
        await client.put("decisions", "overwritten result", 2)
        await node.trim([client])
        return await client.rerun(commits, lambda tx, event: decide(tx, event.metadata.run_id))


def test_a_trimmed_input_or_result_fails_only_its_own_run(tmp_path):
    *trimmed, untouched = asyncio.run(rerun_after_trimming(tmp_path))
    assert [type(run.error) for run in trimmed] == [RerunError] * len(trimmed)
    assert (untouched.result, untouched.diffs) == ("one", ())
