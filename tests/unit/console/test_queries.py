import asyncio
import time

from statehouse.console.queries import open_view
from statehouse_server.core import limits
from statehouse_server.node import clock_jumps, retention

from statehouse import AsyncStatehouse
from tests.helpers.served_node import rule, run, serving


def test_trimmed_input_does_not_hide_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    clock_offset_us = 0

    async def scenario():
        nonlocal clock_offset_us
        async with (
            serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + clock_offset_us) as node,
            AsyncStatehouse(node.address, namespace="ns") as client,
        ):
            await node.commit(rule("clock", versions=1))
            await node.commit(("clock", "time", "1"), ("notes", "goal", '"water"'))
            preconditions = [
                {"namespace": "ns", "agent_id": agent, "key": key, "version": 1}
                for agent, key in (("clock", "time"), ("notes", "goal"))
            ]
            plan = await node.commit(("planner", "plan", '"go"'), preconditions=preconditions)
            await node.commit(("clock", "time", "2"))
            clock_offset_us = 2 * limits.DEDUP_WINDOW_US
            await node.commit(("notes", "now", "1"))
            with node.node.applied() as view:
                sweep = view.sweep
            while sweep.ended_at_us == 0 or not sweep.removed:
                await asyncio.sleep(0.01)
                with node.node.applied() as view:
                    sweep = view.sweep
            namespace_view = await open_view(client, "ns")
            selection = await namespace_view.selection("planner", plan.commit_ts)
            time_read, goal_read = await namespace_view.inputs(selection.event)
            assert time_read.read.version == 1
            assert time_read.writer is None
            assert goal_read.value == "water"

    run(scenario)
