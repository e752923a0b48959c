"""Large replies get the time that a slow link needs, and cross it once."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from statehouse._client.transport import channel
from statehouse.limits import PART_BYTES_MAX
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.relay import Relay

DOWNLOAD_S = 2.0
"""Longer than the first attempt of a small call."""
VALUE = os.urandom(200_000)

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A single node, which never redirects a client past the relay."""
    with LocalCluster(tmp_path_factory.mktemp("slow-link") / "nodes", nodes=1, base_port=0) as node:
        yield node


@pytest.fixture
def relay(node):
    with Relay(node.endpoints) as relay:
        yield relay


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def far_client(request, relay):
    with request.param(relay.address) as client:
        yield client


def test_concurrent_gets(far_client, relay, agent_id):
    count = 2 * channel.LARGE_REPLIES_MAX
    far_client.put(agent_id, "k", VALUE)
    relay.response_bytes_per_s = count * len(VALUE) / DOWNLOAD_S
    with ThreadPoolExecutor(count) as pool:
        values = list(pool.map(lambda _: far_client.get(agent_id, "k"), range(count)))
    assert values == [VALUE] * count
    assert 1 <= relay.response_bytes / (count * len(VALUE)) < 1.1


def test_a_burst_of_gets_that_are_each_small_enough_for_the_exchange(far_client, relay, agent_id):
    count, value = 16, VALUE[:100_000]
    far_client.put(agent_id, "k", value)
    relay.response_bytes_per_s = count * len(value) / DOWNLOAD_S
    with ThreadPoolExecutor(count) as pool:
        values = list(pool.map(lambda _: far_client.get(agent_id, "k"), range(count)))
    # Its reply follows those to any repeated gets, so that the relay has counted them.
    assert far_client.get(agent_id, "missing") is None
    assert values == [value] * count
    assert 1 <= relay.response_bytes / (count * len(value)) < 1.1


def test_get_many(far_client, relay, agent_id):
    keys = ["a", "b", "c"]
    for key in keys:
        far_client.put(agent_id, key, VALUE)
    relay.response_bytes_per_s = len(keys) * len(VALUE) / DOWNLOAD_S
    results = far_client.get_many(agent_id, keys)
    assert [results[key].value for key in keys] == [VALUE] * len(keys)
    assert 1 <= relay.response_bytes / (len(keys) * len(VALUE)) < 1.1


def test_large_value(far_client, relay, agent_id):
    value = os.urandom(PART_BYTES_MAX + 1)
    far_client.put(agent_id, "k", value)
    relay.response_bytes_per_s = len(value) / DOWNLOAD_S
    assert far_client.get(agent_id, "k") == value
    assert 1 <= relay.response_bytes / len(value) < 1.1


def test_a_fast_link_carries_large_replies_on_the_exchange_until_it_slows_down(
    far_client, relay, agent_id, monkeypatch
):
    downloads, download = [], channel.NodeChannel.download
    monkeypatch.setattr(
        channel.NodeChannel, "download", lambda *call: downloads.append(call) or download(*call)
    )
    monkeypatch.setattr(channel, "FAST_BYTES_PER_S", 1)
    far_client.put(agent_id, "k", VALUE)
    assert [far_client.get(agent_id, "k") for _ in range(3)] == [VALUE] * 3
    assert len(downloads) == 1

    relay.response_bytes_per_s = len(VALUE) / DOWNLOAD_S
    assert far_client.get(agent_id, "k") == VALUE
    assert len(downloads) == 2
