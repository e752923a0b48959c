"""History that retention has trimmed makes no live value count as expired."""

import time
from datetime import timedelta
from types import SimpleNamespace

from statehouse import AsyncStatehouse
from tests.helpers.served_node import run, serving

HOUR = timedelta(hours=1)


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
