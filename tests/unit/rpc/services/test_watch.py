"""Many watchers cost little more than one, and a slow watcher loses no events."""

import asyncio
from contextlib import aclosing

import grpc
import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import Pacer
from statehouse_server.rpc.forwarding import Forwarder
from statehouse_server.rpc.services import watch
from statehouse_server.rpc.services.events import EventScope

from tests.helpers.served_node import run, serving
from tests.helpers.suspension import until_suspended_in
from tests.helpers.waiting import TIMEOUT_S

WATCHERS = 40


async def read_through(stream, commit_ts):
    """Read events until `commit_ts` arrives, and return the commit_ts of each."""
    received = []
    while not received or received[-1] < commit_ts:
        received += [event.commit_ts for event in (await stream.read()).events]
    return received


def test_event_is_encoded_once_for_all_watchers(tmp_path, monkeypatch):
    encoded, encode = [], watch.event_field

    def spy(event):
        encoded.append(event.commit_ts)
        return encode(event)

    monkeypatch.setattr(watch, "event_field", spy)

    async def scenario():
        async with serving(tmp_path) as node:
            streams = [
                node.stream("state", "Replay", namespace="ns", follow=True) for _ in range(WATCHERS)
            ]
            await asyncio.gather(*[stream.read() for stream in streams])
            for number in range(1, 6):
                await node.commit(("a", "k", str(number)))
            received = await asyncio.gather(*[read_through(stream, 5) for stream in streams])
            assert received == [[1, 2, 3, 4, 5]] * WATCHERS
            assert sorted(encoded) == [1, 2, 3, 4, 5]
            for stream in streams:
                stream.cancel()

    run(scenario)


def test_a_commit_reads_only_the_feeds_of_the_agents_it_writes_to(tmp_path, monkeypatch):
    agents_read, read_feed = [], watch.WatchHub._read_feed

    async def spy(self, feed, view):
        agents_read.append(feed.scope.agent_id)
        await read_feed(self, feed, view)

    monkeypatch.setattr(watch.WatchHub, "_read_feed", spy)

    async def scenario():
        async with serving(tmp_path) as node:
            streams = [
                node.stream("state", "Replay", namespace="ns", agent_id=f"a{number}", follow=True)
                for number in range(WATCHERS)
            ]
            await asyncio.gather(*[stream.read() for stream in streams])
            await node.commit(("a0", "k", "0"))
            assert await read_through(streams[0], 1) == [1]
            agents_read.clear()
            await node.commit(("a7", "k", "1"))
            assert await read_through(streams[7], 2) == [2]
            assert set(agents_read) == {"a7"}
            for stream in streams:
                stream.cancel()

    run(scenario)


@pytest.mark.extended
def test_slow_watcher_still_gets_every_event(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "_FEED_BYTES_MAX", 1)

    async def scenario():
        async with serving(tmp_path) as node:
            fast_watcher = node.stream("state", "Replay", namespace="ns", follow=True)
            slow_watcher = node.stream("state", "Replay", namespace="ns", follow=True)
            await asyncio.gather(fast_watcher.read(), slow_watcher.read())
            task = asyncio.create_task(read_through(fast_watcher, 60))
            for _ in range(60):
                await node.commit(("a", "k", b"x" * 50_000))
            assert await task == list(range(1, 61))
            assert await read_through(slow_watcher, 60) == list(range(1, 61))
            fast_watcher.cancel()
            slow_watcher.cancel()

    run(scenario)


def test_total_memory_of_all_feeds_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "_FEEDS_BYTES_MAX", 1_000_000)
    feeds, total_sizes, add = set(), [], watch._Feed.add

    def spy(feed, commit_ts, field):
        add(feed, commit_ts, field)
        feeds.add(feed)
        total_sizes.append(sum(feed.size_bytes for feed in feeds))

    monkeypatch.setattr(watch._Feed, "add", spy)

    async def scenario():
        async with serving(tmp_path) as node:
            fields = {"namespace": "ns", "follow": True}
            streams = [
                node.stream("state", "Replay", **fields, preview_bytes=1_000_000 + number)
                for number in range(20)
            ]
            await asyncio.gather(*[stream.read() for stream in streams])
            for _ in range(2):
                await node.commit(("a", "k", bytes(300_000)))
            received = await asyncio.gather(*[read_through(stream, 2) for stream in streams])
            assert received == [[1, 2]] * 20
            assert max(total_sizes) < 1_700_000
            for stream in streams:
                stream.cancel()

    run(scenario)


def test_watchers_at_many_positions_use_bounded_memory():
    feed = watch._Feed(EventScope(), 0)
    for commit_ts in range(1, 101):
        feed.add(commit_ts, b"\x0a\x00")
    for position in range(100):
        message, new_position = feed.message_after(position)
        response = state_pb2.ReplayResponse.FromString(message)
        assert (len(response.events), new_position) == (100 - position, 100)
    assert len(feed._messages) <= 16


def test_watchers_that_are_cancelled_together_end_one_at_a_time(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            hub = watch.WatchHub(node.node, Pacer(lambda: False, ResponseBudget(print)))
            streams = [
                hub.follow(EventScope("ns"), 0, applied=0, stale=False) for _ in range(WATCHERS)
            ]
            tasks = [asyncio.ensure_future(anext(stream)) for stream in streams]
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            while count := len(hub._watchers):
                await asyncio.sleep(0)
                assert len(hub._watchers) >= count - 1
            assert all(task.cancelled() for task in tasks)

    run(scenario)


def test_watcher_gets_commits_made_while_it_replayed_history(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            pacer = Pacer(lambda: False, ResponseBudget(print))
            hub = watch.WatchHub(node.node, pacer)
            hub_task = asyncio.create_task(hub.run())
            for number in range(1, 4):
                await node.commit(("a", "k", str(number)))

            async def first_events(scope, applied):
                stream = hub.follow(scope, applied, applied=applied, stale=False)
                async with aclosing(stream), asyncio.timeout(TIMEOUT_S):
                    async for message in stream:
                        events = state_pb2.ReplayResponse.FromString(message).events
                        if events:
                            return [event.commit_ts for event in events]

            # Nothing is committed meanwhile that would wake the second watcher.
            assert await first_events(EventScope("ns"), 2) == [3]
            assert await first_events(EventScope("ns", "a"), 1) == [2, 3]
            hub_task.cancel()

    run(scenario)


def test_unreadable_events_end_only_the_affected_streams(tmp_path, monkeypatch):
    read_feed, follow, scopes = watch.WatchHub._read_feed, watch.WatchHub.follow, []

    def spy(self, scope, *arguments, **options):
        scopes.append(scope.agent_id)
        return follow(self, scope, *arguments, **options)

    async def failing(self, feed, view):
        if feed.scope.agent_id == "broken" and view.commit_ts == 3:
            raise RequestError(Reason.NOT_READY, "values of this agent are being erased")
        await read_feed(self, feed, view)

    monkeypatch.setattr(watch.WatchHub, "follow", spy)
    monkeypatch.setattr(watch.WatchHub, "_read_feed", failing)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("broken", "k", "0"), ("healthy", "k", "0"))
            broken, healthy = (
                node.stream("state", "Replay", namespace="ns", agent_id=agent_id, follow=True)
                for agent_id in ("broken", "healthy")
            )
            assert [len((await stream.read()).events) for stream in (broken, healthy)] == [1, 1]
            while set(scopes) != {"broken", "healthy"}:
                await asyncio.sleep(0.01)
            await node.commit(("healthy", "k", "1"))
            assert await read_through(healthy, 2) == [2]
            await node.commit(("broken", "k", "2"), ("healthy", "k", "2"))
            with pytest.raises(grpc.aio.AioRpcError, match="being erased"):
                await read_through(broken, 3)
            assert await read_through(healthy, 3) == [3]
            healthy.cancel()

    run(scenario)


@pytest.mark.extended
def test_watchers_are_throttled_by_cpu_time_and_bytes_under_write_load(tmp_path, monkeypatch):
    slept_s, sleep, ticks_ms = [], asyncio.sleep, iter(range(1_000_000))

    async def spy(seconds):
        slept_s.append(round(seconds, 6))
        await sleep(0 if seconds > 0.25 else seconds)

    async def scenario(size_bytes, has_paused):
        async with serving(tmp_path / str(size_bytes)) as node:
            # This clock advances a millisecond on each call.
            pacer = Pacer(
                lambda: True, ResponseBudget(print), cpu_time_s=lambda: next(ticks_ms) / 1000
            )
            hub = watch.WatchHub(node.node, pacer)
            hub_task = asyncio.create_task(hub.run())
            monkeypatch.setattr(asyncio, "sleep", spy)
            async with aclosing(hub.follow(EventScope("ns"), 0, applied=0, stale=False)) as batches:
                await node.commit(("a", "k", bytes(size_bytes)))
                while not state_pb2.ReplayResponse.FromString(await anext(batches)).events:
                    pass
                while not has_paused():  # `run` has a timeout
                    await sleep(0.01)
            hub_task.cancel()

    run(scenario, 1, lambda: 0.001 * watch._THROTTLE_FACTOR in slept_s)
    run(
        scenario,
        1_000_000,
        lambda: max(slept_s) * watch._SENT_BYTES_PER_SECOND > 1_000_000,
    )


def test_watchers_pause_while_too_much_is_unread(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            response_budget = ResponseBudget(print)
            hub = watch.WatchHub(node.node, Pacer(lambda: False, response_budget))
            hub_task = asyncio.create_task(hub.run())
            async with aclosing(hub.follow(EventScope("ns"), 0, applied=0, stale=False)) as batches:
                response_budget.unsent_bytes = limits.UNSENT_BYTES_MAX + 1
                await node.commit(("a", "k", "1"))
                message = asyncio.create_task(anext(batches))
                await until_suspended_in(ResponseBudget.wait_for_node)
                assert not message.done()
                response_budget.unsent_bytes = 0
                assert state_pb2.ReplayResponse.FromString(await message).served_at == 1
            hub_task.cancel()

    run(scenario)


def test_follower_sends_no_event_without_a_read_barrier(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "_BARRIER_INTERVAL_S", 600)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            stream = node.stream("state", "Replay", namespace="ns", follow=True)
            await node.commit(("a", "k", "2"))
            assert await read_through(stream, 2) == [1, 2]
            # Like a lagging follower, the node applies a commit but cannot confirm its state.
            monkeypatch.setattr(node.node, "is_leader", lambda: False)
            monkeypatch.setattr(Forwarder, "target", lambda *_: None)
            node.consensus.confirms_reads = False
            await node.commit(("a", "k", "3"))
            with pytest.raises(grpc.aio.AioRpcError):
                await read_through(stream, 3)

    run(scenario)


def test_progress_report_identifies_the_members(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "PROGRESS_INTERVAL_S", 0.01)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            for agent_id in ("a", "absent"):
                stream = node.stream(
                    "state", "Replay", namespace="ns", agent_id=agent_id, follow=True
                )
                await stream.read()
                assert (await stream.read()).members_checksum == watch._checksum_of(
                    node.node.status().members
                )
                stream.cancel()

    run(scenario)


def test_a_watch_announces_a_longer_interval_if_there_are_many(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "_IDLE_REPORTS_PER_SECOND", 0.01)

    async def scenario():
        async with serving(tmp_path) as node:
            first = node.stream("state", "Replay", namespace="ns", follow=True)
            assert (await first.read()).progress_interval_ms == 5000
            await node.commit(("a", "k", "1"))
            # An event announces it too, because a busy watch gets no progress reports.
            event = await first.read()
            assert (len(event.events), event.progress_interval_ms) == (1, 18_000)
            second = node.stream("state", "Replay", namespace="ns", agent_id="new", follow=True)
            assert (await second.read()).progress_interval_ms == 18_000
            first.cancel()
            second.cancel()

    run(scenario)
