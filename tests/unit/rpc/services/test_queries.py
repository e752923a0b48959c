"""ReadMany finds the same records with `values_after`, and omits only the older values."""

from tests.helpers.served_node import fork, run, serving

REMOVAL = {"namespace": "ns", "agent_id": "a", "system_change": {"removal": {}}}


async def read(node, values_after, **what):
    """Return each key of agent "a" with its value, or the commit that wrote an omitted one."""
    query = {"namespace": "ns", "agent_id": "a", "values_after": values_after, **what}
    (response,) = await node.call("state", "ReadMany", queries=[query], verified={})
    return [
        (result.omitted.key, result.omitted.commit_ts, result.omitted.committed_at_us)
        if result.HasField("omitted")
        else (result.record.key, result.record.value.json)
        for result in response.results
    ]


def test_only_values_up_to_the_commit_are_omitted(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            first = await node.commit(("a", "gone", "1"), ("a", "new", "1"), ("a", "old", "1"))
            await node.commit(("a", "gone", None))
            last = await node.commit(("a", "new", "2"))
            old = "old", first.commit_ts, first.committed_at_us
            assert await read(node, 0, prefix="") == [("new", b"2"), ("old", b"1")]
            assert await read(node, first.commit_ts, prefix="") == [("new", b"2"), old]
            assert await read(node, first.commit_ts, key="old") == [old]
            assert await read(node, first.commit_ts, key="new") == [("new", b"2")]
            assert await read(node, last.commit_ts, key="gone") == [("gone", b"")]

    run(scenario)


def test_nothing_is_omitted_from_a_fork_that_has_replaced_the_agent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            both = await node.commit(("a", "key", "1"), ("b", "key", "2"))
            await node.commit(REMOVAL)
            await node.commit(fork("a", "b", both.commit_ts))
            for what in ({"prefix": ""}, {"key": "key"}):
                assert await read(node, both.commit_ts, **what) == [("key", b"2")]

    run(scenario)
