"""The shared tick of a node's polling jobs."""

import asyncio

import pytest
from statehouse_server.ticks import TICK_S, until_tick_s


@pytest.mark.parametrize("interval_s", [TICK_S, 4 * TICK_S])
@pytest.mark.parametrize("now_s", [7.76, 7.875, 7.999])
def test_jobs_wake_together_whenever_they_went_to_sleep(now_s, interval_s):
    async def wakeup_s():
        asyncio.get_running_loop().time = lambda: now_s
        return now_s + until_tick_s(interval_s)

    assert asyncio.run(wakeup_s()) == pytest.approx(8.0)
