"""A watch with a time limit neither hangs nor misses what was committed in time."""

import time
from datetime import timedelta

import pytest
from statehouse._client.calls import replay
from statehouse.errors import WatchTimeoutError
from statehouse.testing import Server

from statehouse import InvalidRequestError, Statehouse, UnavailableError
from tests.helpers.blocking_adapter import BlockingAdapter


@pytest.fixture(scope="module", params=["cluster", "directory"])
def url(request, cluster, tmp_path_factory):
    if request.param == "cluster":
        return cluster.endpoints
    return str(tmp_path_factory.mktemp("watch") / "data")


@pytest.fixture(scope="module", params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def client(request, url):
    with request.param(url) as client:
        yield client


def commits_until_timeout(events):
    commits = []
    with pytest.raises(WatchTimeoutError) as timeout:
        commits.extend(event.commit_ts for event in events)
    assert timeout.value.commit_ts >= max(commits, default=0)
    return commits


@pytest.mark.parametrize("after", [None, 0])
def test_a_quiet_watch_waits_for_its_whole_timeout(client, agent_id, after):
    started_s = time.monotonic()
    assert commits_until_timeout(client.watch(agent_id, after=after, timeout=0.1)) == []
    assert time.monotonic() - started_s >= 0.1


@pytest.mark.parametrize("timeout", [0, timedelta(seconds=0.2)])
def test_a_quick_reply_is_delivered_once(client, agent_id, timeout):
    request = client.put(agent_id, "request", 1)
    reply = client.put(agent_id, "approval", True)
    assert commits_until_timeout(client.watch(agent_id, after=request, timeout=timeout)) == [reply]


def test_events_do_not_extend_the_timeout(client, agent_id):
    written = [client.put(agent_id, "k", 0)]

    def echoed():
        for event in client.watch(agent_id, after=0, timeout=0.2):
            written.append(client.put(agent_id, "k", 0))
            yield event

    assert commits_until_timeout(echoed()) == written[:-1]


def test_a_subscription_continues_after_its_timeout(client, agent_id):
    with client.subscribe(agent_id, agent_id, timeout=0.05) as subscription:
        for _ in range(2):
            reply = client.put(agent_id, "approval", True)
            assert commits_until_timeout(subscription) == [reply]
            subscription.ack(reply)


def test_a_quiet_watch_does_not_wait_for_the_limit_of_its_stream(url, agent_id, monkeypatch):
    monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 3600)
    with Statehouse(url, timeout=3600) as client:
        request = client.put(agent_id, "request", 1)
        assert commits_until_timeout(client.watch(agent_id, after=request, timeout=0.1)) == []


def test_an_invalid_timeout_creates_no_cursor(client, agent_id):
    with pytest.raises(InvalidRequestError, match="timeout"):
        client.subscribe(agent_id, timeout=-1)
    assert agent_id not in [cursor.name for cursor in client.cursors.list()]


def test_an_outage_is_not_reported_as_silence(monkeypatch):
    monkeypatch.setattr(replay, "GRACE_S", 0.2)
    with Server() as server:
        client = Statehouse(server.url, timeout=3600)
        request = client.put("desk", "request", 1)
    with client, pytest.raises(UnavailableError):
        next(client.watch("desk", after=request, timeout=0.2))
