import asyncio
import json
from types import SimpleNamespace

from statehouse.console.live import Live, moved_since

from statehouse import Operation, ReplayEvent, StatehouseError

WELL = "3 of 3 nodes, n1 leads", True


class Cluster:
    """Commits to agents a and b in turns; the stream breaks once."""

    def __init__(self, commits=1000):
        self.commits, self.starts = commits, []

    async def as_of(self, at, **_):
        return SimpleNamespace(commit_ts=0)

    async def replay(self, agent_id, start, limit=None, **_):
        self.starts.append(start)
        for commit_ts in range(start, self.commits + 1):
            yield ReplayEvent("t", commit_ts, [Operation("k", 1, 1, agent_id="ab"[commit_ts % 2])])
            if len(self.starts) == 1 and commit_ts == self.commits // 2:
                raise StatehouseError("the node went away")
            if limit and commit_ts == start + limit - 1:
                return
        if limit is None:
            await asyncio.Event().wait()


async def heard(cluster, commits, monkeypatch):
    """The messages until all commits were told, and the live stream."""
    monkeypatch.setattr("statehouse.console.live.RETRY_S", 0.01)
    live, sums, messages = Live(cluster, "default"), {}, []
    stream = live.messages(lambda: WELL)
    async for message in stream:
        messages.append(message)
        if message.startswith("data: "):
            for agent, count in json.loads(message.removeprefix("data: ")).items():
                sums[agent] = sums.get(agent, 0) + count
        if sum(sums.values()) == commits:
            break
    await stream.aclose()
    return messages, sums, live


def test_a_thousand_commits_are_a_few_messages_and_none_is_missed(monkeypatch):
    cluster = Cluster()
    messages, sums, live = asyncio.run(heard(cluster, 1000, monkeypatch))
    assert sums == {"a": 500, "b": 500}
    assert cluster.starts == [1, 501]
    assert messages[1] == f"event: health\ndata: {json.dumps(WELL)}\n\n"
    assert len(messages) <= 5
    assert live._reading is None


def test_streams_end_when_the_console_does():
    async def listen():
        live = Live(Cluster(0), "default")
        stream = live.messages(lambda: WELL)
        messages = [await anext(stream), await anext(stream)]
        asyncio.get_running_loop().call_later(0.01, live.end)
        async with asyncio.timeout(30):
            return [*messages, *[message async for message in stream]]

    assert [one.partition(":")[0] for one in asyncio.run(listen())][:2] == ["retry", "event"]


def test_what_moved_before_anybody_listened_is_told(monkeypatch):
    cluster = Cluster(6)
    cluster.starts.append(0)  # this stream does not break
    assert asyncio.run(moved_since(cluster, "default", 3)) == {"a": 2, "b": 1}
    monkeypatch.setattr("statehouse.console.live.COUNTED_MAX", 2)
    assert asyncio.run(moved_since(cluster, "default", 3)) == {"*": 1}


def test_a_listener_hears_from_when_on_it_is_told_of_everything():
    async def listen():
        live = Live(Cluster(0), "default")
        first = live.messages(lambda: WELL)
        begun = [await anext(first) for _ in range(3)]
        second = live.messages(lambda: WELL)
        return begun[-1], [await anext(second) for _ in range(3)][-1]

    assert asyncio.run(listen()) == ("data: {}\n\n", "data: {}\n\n")
