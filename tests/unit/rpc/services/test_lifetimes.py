"""Which expiries a merge carries to the parent, and which values count as expired."""

import time
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import pytest
from statehouse._client.calls import reads
from statehouse.errors import MergeConflictError

from statehouse import AsyncStatehouse
from tests.helpers.served_node import run, serving

HOUR = timedelta(hours=1)


@asynccontextmanager
async def forked(directory):
    """Yields a client and `pass_time`. The fork `draft` has inherited `k`, with a TTL."""
    clock = SimpleNamespace(now_us=time.time_ns() // 1000)
    async with (
        serving(directory, lambda: clock.now_us) as node,
        AsyncStatehouse(node.address, namespace="ns") as client,
    ):

        async def pass_time(hours):
            clock.now_us += int(hours * 3600 * 10**6)
            await node.node._expiry.catch_up()

        await client.put("main", "k", 1, ttl=HOUR)
        await client.fork("main", "draft")
        await pass_time(0.6)
        yield client, pass_time


async def attach(client):
    await client.tooling.attach("draft", [(await client.get_state("draft", "k"), b"vector")])


USES = {
    "none": lambda client: client.get("draft", "k"),
    "attach": attach,
    "increment": lambda client: client.increment("draft", "k"),
}
PARENTS = {
    "touches": (lambda client: client.touch("main", "k"), 1),
    "makes it permanent": (lambda client: client.put("main", "k", 1), 1),
    "replaces it": (lambda client: client.put("main", "k", 7), 7),
}


@pytest.mark.parametrize(
    ("use", "parent"),
    [*(("none", name) for name in PARENTS), *zip(list(USES)[1:], PARENTS, strict=False)],
)
def test_a_merge_keeps_the_parents_value_when_an_inherited_ttl_ends(tmp_path, use, parent):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            change, expected = PARENTS[parent]
            await change(client)
            await USES[use](client)
            before_expiry = await client.put("draft", "plan", "new")
            await pass_time(0.6)
            assert await client.get("draft", "k") is None
            for source_at in (before_expiry, None):
                await client.merge("draft", "main", source_at=source_at)
                assert await client.get("main", "k") == expected
            assert await client.get("main", "plan") == "new"
            differences = await client.diff("main", other="draft")
            assert [change.key for change in differences.keys] == ["k"]

    run(scenario)


def test_an_inherited_ttl_that_ends_during_a_merge_deletes_nothing(tmp_path, monkeypatch):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            await client.put("main", "k", 1)
            await attach(client)
            lifetimes = reads.lifetimes

            async def after_the_expiry(session, namespace, agent_id, at, keys):
                if "k" in keys:
                    await pass_time(0.6)
                return await lifetimes(session, namespace, agent_id, at, keys)

            monkeypatch.setattr(reads, "lifetimes", after_the_expiry)
            await client.merge("draft", "main")
            assert [await client.get(name, "k") for name in ("main", "draft")] == [1, None]

    run(scenario)


@pytest.mark.parametrize("ending", ["delete", "own ttl"])
def test_a_merge_still_deletes_what_the_fork_itself_has_ended(tmp_path, ending):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            await client.touch("main", "k")
            if ending == "delete":
                await client.delete("draft", "k")
            else:
                await client.put("draft", "k", 2, ttl=60)
            await pass_time(0.6)
            assert await client.get("main", "k") == 1
            await client.merge("draft", "main")
            assert await client.get("main", "k") is None

    run(scenario)


class Story:
    """Steps in the fork `draft`, on the key `k`. Its inherited TTL has 0.4 hours left."""

    def __init__(self, client, pass_time):
        self.client, self.pass_time = client, pass_time

    async def tell(self, steps):
        for step in steps.split():
            await getattr(self, step)()

    async def mark(self):
        self.marked_at = (await self.client.head()).commit_ts

    async def same(self):
        await self.client.put("draft", "k", 1, ttl=HOUR / 2)

    async def other(self):
        self.last = await self.client.put("draft", "k", 2, ttl=HOUR)

    async def permanent(self):
        self.last = await self.client.put("draft", "k", 1)

    async def delete(self):
        self.last = await self.client.delete("draft", "k")

    async def delete_and_write(self):
        async with self.client.begin_transaction() as tx:
            tx.delete("draft", "k")
            tx.put("draft", "other", 1)
        self.last = tx.commit_ts

    async def increment(self):
        await self.client.increment("draft", "k")

    async def attach(self):
        await attach(self.client)

    async def rollback(self):
        await self.client.rollback("draft", self.marked_at)

    async def revert(self):
        await self.client.revert("draft", self.last)

    async def merge(self):
        await self.client.merge("draft", "main", strategy="source")

    async def keep(self):
        """The parent makes its value permanent."""
        await self.client.put("main", "k", await self.client.get("main", "k"))

    async def wait(self):
        await self.pass_time(1.1)


STORIES = {
    "other merge keep wait": 2,
    "other merge keep increment wait": 2,
    "increment merge keep wait": 2,
    "attach merge keep wait": 1,
    "keep attach merge wait": 1,
    "keep same wait": 1,
    "keep mark delete rollback wait": 1,
    "keep mark other rollback wait": 1,
    "keep other revert wait": 1,
    "keep delete revert wait": 1,
    "keep mark permanent wait rollback": 1,
    "keep permanent wait revert": 1,
    "keep wait other revert": 1,
    "keep wait other revert other revert": 1,
    "other merge keep mark permanent wait rollback": 2,
    "keep mark delete wait rollback": 1,
    "keep mark other wait rollback": 1,
    "keep delete_and_write wait revert": 1,
    "other merge keep mark delete wait rollback": 2,
    "keep other mark delete wait rollback": None,
    "other merge keep delete": None,
    "other merge keep same wait": None,
    "keep delete other revert": None,
    "keep other mark permanent wait rollback": None,
    "keep wait other delete": None,
    "permanent merge keep same wait": None,
}


@pytest.mark.parametrize(("steps", "expected"), STORIES.items())
def test_a_key_is_unchanged_if_the_value_of_the_merge_base_has_run_out(tmp_path, steps, expected):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            await Story(client, pass_time).tell(steps)
            assert await client.get("draft", "k") is None
            await client.put("draft", "note", "unrelated")
            await client.merge("draft", "main")
            assert await client.get("main", "k") == expected

    run(scenario)


def test_a_rollback_deletes_a_missing_key_again_only_for_the_sake_of_a_merge(tmp_path):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            await client.put("main", "k", 1, ttl=HOUR)
            await client.fork("main", "untouched")
            at = (await client.head()).commit_ts
            for agent_id in ("main", "draft"):
                await client.delete(agent_id, "k")
            await pass_time(1.1)
            assert await client.rollback("main", at) is None
            assert await client.rollback("untouched", at) is None
            assert await client.rollback("draft", at) is not None
            assert await client.rollback("draft", at) is None

    run(scenario)


def test_a_parents_own_expiry_is_a_change_unlike_that_of_its_inherited_copy(tmp_path):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            for parent in ("main", "draft"):
                await client.fork(parent, f"{parent}-child")
                await client.put(f"{parent}-child", "k", 2)
            await pass_time(0.6)
            with pytest.raises(MergeConflictError):
                await client.merge("main-child", "main")
            await client.merge("draft-child", "draft")
            assert await client.get("draft", "k") == 2

    run(scenario)


def test_a_value_that_a_fork_kept_alive_is_restored_there_although_its_parents_expired(tmp_path):
    async def scenario():
        async with forked(tmp_path) as (client, pass_time):
            assert await client.touch("draft", "k") == ["k"]
            await pass_time(0.6)
            assert await client.get("main", "k") is None
            await client.revert("draft", await client.delete("draft", "k"))
            assert await client.tooling.get_ttls("draft", ["k"]) == {"k": HOUR}

    run(scenario)


def test_a_fork_keeps_a_value_with_a_ttl_whose_key_was_trimmed_in_an_ancestor(tmp_path):
    clock = SimpleNamespace(now_us=time.time_ns() // 1000)

    async def scenario():
        async with (
            serving(tmp_path, lambda: clock.now_us) as node,
            AsyncStatehouse(node.address, namespace="ns") as client,
        ):
            await client.retention.set(agents="template", max_age=HOUR)
            await client.put("template", "plan", "good")
            await client.fork("template", "main")
            await client.put("template", "session", "old")
            await client.remove_agent("template")
            clock.now_us += 48 * 3600 * 10**6
            await client.put("other", "k", 1)
            for _ in range(4):
                await node.trim_step()

            await client.fork("main", "draft")
            await client.put("draft", "session", "open", ttl=HOUR)
            await client.merge("draft", "main")
            assert await client.get("main", "session") == "open"
            await client.revert("draft", await client.put("draft", "session", "a mistake"))
            assert await client.get("draft", "session") == "open"

    run(scenario)
