"""The health check says whether a caller would be served."""

import asyncio

import pytest
from statehouse._client.transport import channel, probes
from statehouse.gateway.database import Database

from tests.fakes.fake_cluster import FakeCluster


def test_silent_node_does_not_delay_the_health_check(monkeypatch):
    async def is_ready(address, _ca, _timeout_s):
        return await asyncio.Event().wait() if address == "silent:1" else address == "ready:1"

    monkeypatch.setattr(probes, "is_ready", is_ready)

    def check(url):
        database = Database(url, None, 1.0, {"STATEHOUSE_CA": "-----BEGIN CERTIFICATE-----"})
        return asyncio.run(asyncio.wait_for(database.is_ready(), 20))

    assert check("silent:1,down:1,ready:1")
    assert not check("down:1,down:2")


@pytest.mark.parametrize(("setting", "expected"), [(None, 512 * 2**20), (0, 0), (1000, 1000)])
def test_the_search_cache_of_each_caller_can_be_set(setting, expected):
    database = Database("localhost:1", None, 1.0, {}, setting)
    for client in (database._connect("token"), database.console_client("default")):
        assert client._config.search_cache_bytes == expected
        asyncio.run(client.close())


def test_health_returns_after_a_restore(monkeypatch):
    monkeypatch.setattr(channel, "CONNECTED_S", 0.0)
    fake = FakeCluster(1)

    async def scenario():
        database = Database(fake.url, None, 20.0, {})
        async with database.callers(print):
            assert await database.is_ready()
            fake.cluster_id = "restored"
            await database.is_ready()  # This one notices it.
            assert await database.is_ready()

    try:
        asyncio.run(scenario())
    finally:
        fake.stop()
