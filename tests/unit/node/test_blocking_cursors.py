"""A cursor that keeps history beyond a rule's age is reported, and no other is."""

import asyncio
import time
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from statehouse._client.algorithms.problems import Survey, find_problems, is_healthy
from statehouse.cli.main import run as statehousectl
from statehouse.errors import TrimmedError
from statehouse_server.node import blocking_cursors, clock_jumps, retention

from statehouse import AsyncStatehouse
from tests.helpers.served_node import cursor, rule, run, serving

DAY_US = 86_400 * 1_000_000


class Site:
    def __init__(self, directory):
        self.directory, self.days = directory, 0

    @asynccontextmanager
    async def running(self):
        def now_us():
            return time.time_ns() // 1000 + self.days * DAY_US

        async with (
            serving(self.directory, now_us) as self.server,
            AsyncStatehouse(self.server.address, "ns") as self.client,
        ):
            yield
            await self.server.node.drain()
            await self.server.node.shutdown(1)

    async def replace_a_value(self):
        self.first = await self.client.put("a", "phone", "old")
        return await self.client.put("a", "phone", "new")

    async def pass_days(self, days):
        self.days += days
        await self.settle()

    async def settle(self):
        self.server.node._cursors._refresh()
        while self.server.node._retention.start_if_due():
            await asyncio.sleep(0.01)
        self.server.node._cursors._refresh()

    async def blocking(self):
        names = [each.name for each in await self.client.cursors.list() if each.blocks_retention]
        assert (await self.client.cluster.status()).blocking_cursors == len(names)
        return names


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(blocking_cursors, "_POLL_S", 0.01)
    return Site(tmp_path)


def test_an_abandoned_cursor_is_reported_until_its_deletion_starts_a_pass(site, capsys):
    async def scenario():
        async with site.running():
            await site.server.commit(rule(duration_us=DAY_US))
            await site.server.commit(cursor("abandoned", 1, prefix="item/"))
            await site.server.commit(cursor("of another agent", 1, agent_id="b"))
            await site.server.commit(cursor("up to date", await site.replace_a_value()))
            await site.settle()
            assert await site.blocking() == []
            await site.pass_days(3)
        async with site.running():
            await site.settle()
            assert await site.blocking() == ["abandoned"]
            status = await site.client.cluster.status()
            problems = find_problems(Survey(status, {"n1": status}, {}), now_s=0)
            (warning,) = [each for each in problems if "cursor" in each.message]
            assert is_healthy([warning])
            command = ["--url", site.server.address, "--namespace", "ns", "cursor", "list"]
            assert await asyncio.to_thread(statehousectl, command) == 0
            moved = (await site.client.cursors.list())[0].set_at_time
            assert abs(moved.timestamp() - time.time()) < timedelta(hours=1).total_seconds()
            line = capsys.readouterr().out.splitlines()[1]
            assert line.startswith("abandoned")
            assert " yes " in line
            assert f"{moved:%Y-%m-%d}" in line

            assert await site.client.get("a", "phone", at=site.first) == "old"
            await site.client.cursors.delete("abandoned")
            await site.settle()
            assert await site.blocking() == []
            with pytest.raises(TrimmedError):
                await site.client.get("a", "phone", at=site.first)

    run(scenario)


@pytest.mark.parametrize(
    "harmless",
    [
        rule(versions=1),
        rule(duration_us=30 * DAY_US),
        rule("b", duration_us=DAY_US),
        rule(duration_us=DAY_US) | {"namespace": "other"},
    ],
    ids=["no age", "a longer age", "another agent", "another namespace"],
)
def test_a_cursor_is_not_reported_without_a_rule_that_it_overrides(site, harmless):
    async def scenario():
        async with site.running():
            await site.server.commit(harmless)
            await site.server.commit(cursor("abandoned", 1))
            await site.replace_a_value()
            await site.pass_days(3)
            assert await site.blocking() == []

    run(scenario)


@pytest.mark.parametrize("remedy", ["read", "longer rule", "no rule"])
def test_the_report_ends_with_its_cause(site, remedy):
    async def scenario():
        async with site.running():
            await site.server.commit(rule(duration_us=DAY_US))
            await site.server.commit(cursor("slow", 1))
            last = await site.replace_a_value()
            await site.pass_days(3)
            assert await site.blocking() == ["slow"]
            if remedy == "read":
                async with await site.client.subscribe("slow") as subscription:
                    await subscription.ack(last)
            elif remedy == "longer rule":
                await site.client.retention.set(max_age=timedelta(days=30))
            else:
                await site.client.retention.delete()
            await site.settle()
            assert await site.blocking() == []

    run(scenario)
