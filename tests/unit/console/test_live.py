import asyncio
import json
from types import SimpleNamespace

from statehouse.console.live import AGENTS_PER_MESSAGE_MAX, ChangeFeed, Listener, changes_since

from statehouse import Operation, ReplayEvent, StatehouseError

HEALTHY = "3 of 3 nodes, leader n1", True


class Cluster:
    """Replays commits that alternate between agents a and b. The first stream fails halfway."""

    def __init__(self, commits=1000):
        self.commits, self.starts = commits, []

    def with_options(self, **_):
        return self

    async def as_of(self, at):
        return SimpleNamespace(commit_ts=0)

    async def replay(self, agent_id, start, limit=None, **_):
        self.starts.append(start)
        for commit_ts in range(start, self.commits + 1):
            yield ReplayEvent("t", commit_ts, [Operation("k", 1, 1, agent_id="ab"[commit_ts % 2])])
            if len(self.starts) == 1 and commit_ts == self.commits // 2:
                raise StatehouseError("connection lost")
            if limit and commit_ts == start + limit - 1:
                return
        if limit is None:
            await asyncio.Event().wait()


async def collect(cluster, commits, monkeypatch):
    """Read messages until all commits are counted. Return them, the counts and the feed."""
    monkeypatch.setattr("statehouse.console.live.RETRY_S", 0.01)
    feed, counts, messages = ChangeFeed(cluster, "default"), {}, []
    stream = feed.messages(lambda: HEALTHY)
    async for message in stream:
        messages.append(message)
        if message.startswith("data: "):
            for agent, count in json.loads(message.removeprefix("data: ")).items():
                counts[agent] = counts.get(agent, 0) + count
        if sum(counts.values()) == commits:
            break
    await stream.aclose()
    return messages, counts, feed


def test_commits_are_coalesced_and_none_is_missed(monkeypatch):
    cluster = Cluster()
    messages, counts, feed = asyncio.run(collect(cluster, 1000, monkeypatch))
    assert counts == {"a": 500, "b": 500}
    assert cluster.starts == [1, 501]
    assert messages[1] == f"event: health\ndata: {json.dumps(HEALTHY)}\n\n"
    assert len([message for message in messages if message.startswith("data: ")]) <= 3
    assert feed._reading is None


def test_streams_end_when_the_console_does():
    async def listen():
        feed = ChangeFeed(Cluster(0), "default")
        stream = feed.messages(lambda: HEALTHY)
        messages = [await anext(stream), await anext(stream)]
        asyncio.get_running_loop().call_later(0.01, feed.end)
        async with asyncio.timeout(30):
            return [*messages, *[message async for message in stream]]

    assert [text.partition(":")[0] for text in asyncio.run(listen())][:2] == ["retry", "event"]


def test_changes_since_counts_commits_before_the_stream_started(monkeypatch):
    cluster = Cluster(6)
    cluster.starts.append(0)  # this stream does not break
    assert asyncio.run(changes_since(cluster, "default", 3)) == {"a": 2, "b": 1}
    monkeypatch.setattr("statehouse.console.live.COUNTED_MAX", 2)
    assert asyncio.run(changes_since(cluster, "default", 3)) == {"*": 1}


def test_empty_message_signals_that_the_watch_has_started():
    async def listen():
        feed = ChangeFeed(Cluster(0), "default")
        first = feed.messages(lambda: HEALTHY)
        received = [await anext(first) for _ in range(3)]
        second = feed.messages(lambda: HEALTHY)
        return received[-1], [await anext(second) for _ in range(3)][-1]

    assert asyncio.run(listen()) == ("data: {}\n\n", "data: {}\n\n")


def test_agents_beyond_the_limit_of_a_message_are_announced():
    listener = Listener()
    for count, has_others in ((AGENTS_PER_MESSAGE_MAX, False), (AGENTS_PER_MESSAGE_MAX + 1, True)):
        operations = [Operation("k", 1, 1, agent_id=f"a{number}") for number in range(count)]
        listener.note(ReplayEvent("t", 1, operations))
        assert ("*" in listener.take()) == has_others
