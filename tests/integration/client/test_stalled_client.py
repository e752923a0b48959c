"""A client that was not running when its deadline passed still learns the outcome of its calls."""

import asyncio
import signal
import subprocess
import sys
import time
from dataclasses import replace

import pytest
from statehouse._client.transport import proxy

from statehouse import AsyncStatehouse, Statehouse
from tests.helpers.waiting import eventually

TIMEOUT_S = 4.0
STALL_S = TIMEOUT_S + 0.5

pytestmark = pytest.mark.serial


@pytest.fixture(params=["cluster", "directory"])
def url(request, cluster, tmp_path):
    return cluster.endpoints if request.param == "cluster" else str(tmp_path / "data")


def test_calls_survive_a_blocked_event_loop(url, agent_id):
    async def start_calls(client, turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        return await asyncio.gather(
            client.increment(agent_id, "count", 1),
            client.get(agent_id, "missing"),
            client.list_keys(agent_id),
            client.health(),
        )

    async def scenario():
        warm, cold = (AsyncStatehouse(url, timeout=TIMEOUT_S) for _ in range(2))
        async with warm, cold:
            await warm.put(agent_id, "count", 0)
            # Enough calls to fill the client's queue, and in each stage when the stall begins.
            calls = [start_calls(client, n % 8) for client in (warm, cold) for n in range(100)]
            finished = asyncio.gather(*calls)
            for _ in range(8):
                await asyncio.sleep(0)
            time.sleep(STALL_S)  # The fault: a blocking call in async code.
            await finished
            assert await warm.get(agent_id, "count") == 200

    asyncio.run(scenario())


def test_commits_survive_a_suspended_process(url, agent_id):
    program = f"""
from concurrent.futures import ThreadPoolExecutor
from statehouse import Statehouse

def count(_):
    commits = 0
    while not client.get({agent_id!r}, "stop"):
        client.increment({agent_id!r}, "count", 1)
        commits += 1
    return commits

with Statehouse({url!r}, timeout={TIMEOUT_S}) as client, ThreadPoolExecutor(8) as pool:
    print(sum(pool.map(count, range(8))))
"""
    command = [sys.executable, "-c", program]
    with (
        Statehouse(url) as client,
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process,
    ):
        try:
            eventually(lambda: client.get(agent_id, "count"), description="the first commit")
            process.send_signal(signal.SIGSTOP)
            time.sleep(STALL_S)  # The fault.
        finally:
            process.send_signal(signal.SIGCONT)
            client.put(agent_id, "stop", True)
        assert int(process.communicate(timeout=60)[0]) == client.get(agent_id, "count")


def test_the_proxy_tries_another_node_after_a_stall(cluster, monkeypatch):
    monkeypatch.setattr(proxy, "_CONNECT_WAIT_S", 0.2)
    with Statehouse(cluster.endpoints) as client:
        live = client._config.endpoints[0]
        config = replace(client._config, endpoints=("127.0.0.1:1", live))

    async def scenario():
        forwarder = proxy.Proxy(config)
        connecting = asyncio.create_task(forwarder._connected_channel())
        await asyncio.sleep(0)
        time.sleep(0.3)  # The fault.
        try:
            assert (await connecting).address == live
        finally:
            await forwarder._transport.close()

    asyncio.run(scenario())
