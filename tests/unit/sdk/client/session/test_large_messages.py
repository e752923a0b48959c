"""A stream gives up early on a message only once, because it may be large and the link slow."""

import time

import pytest
from statehouse._client.session import nodes, streams

WAIT_S = 0.2


@pytest.fixture
def slow_messages(client, fake, monkeypatch):
    """Three keys, and streams whose first message takes longer than any early timeout."""
    for key in "abc":
        client.put("a", key, 1)
    monkeypatch.setattr(nodes, "READER_IDLE_TIMEOUT_S", WAIT_S)
    for name in ("LEADER_IDLE_TIMEOUT_S", "STREAM_S_MAX"):
        monkeypatch.setattr(streams, name, WAIT_S)
    fake.followers_serve_reads = True
    for node in fake.nodes:
        monkeypatch.setattr(node, "handle_stream", delayed(node.handle_stream))


def delayed(handle_stream):
    def handle_slowly(*arguments):
        time.sleep(2 * WAIT_S)
        return handle_stream(*arguments)

    return handle_slowly


@pytest.mark.usefixtures("slow_messages")
@pytest.mark.parametrize("stale", [False, True])
class TestSlowFirstMessage:
    def test_scan(self, client, stale):
        results = client.with_options(stale=stale).scan_prefix("a", "")
        assert [result.key for result in results] == ["a", "b", "c"]

    def test_replay(self, client, stale):
        events = client.with_options(stale=stale).replay("a")
        assert [event.commit_ts for event in events] == [1, 2, 3]

    def test_watch(self, client, stale):
        events = client.with_options(stale=stale).replay("a", follow=True)
        assert next(events).commit_ts == 1
        events.close()
