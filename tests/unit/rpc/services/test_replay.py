import asyncio
import hashlib

import grpc
import pytest
from statehouse_server.core import limits
from statehouse_server.rpc.services import events, replay, watch
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.views import StateView

from tests.helpers.served_node import CLIENT, drain, fork, label, operation, run, serving
from tests.helpers.waiting import TIMEOUT_S

AGENT = {"namespace": "ns", "agent_id": "a"}


def commit_timestamps(pages):
    return [event.commit_ts for page in pages for event in page.events]


async def write_history(node):
    """Six commits: to agent a, to b, to both, an empty one, to a, and to another namespace."""
    await node.commit(("a", "k", "1"), metadata={"actor": "me", "extra": {"z": "1", "y": "2"}})
    await node.commit(("b", "k", "2"))
    await node.commit(("a", "x", "3"), ("b", "x", None), ("a", "k", b"raw"))
    await node.commit()
    last = await node.commit(("a", "k", None))
    await node.call(
        "state",
        "Commit",
        op_id={"client_id": CLIENT, "sequence": 90},
        operations=[operation("a", "k", "6", namespace="other")],
    )
    return last


def test_an_agents_replay_has_only_its_own_operations_in_staging_order(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            pages = await node.call("state", "Replay", **AGENT)
            assert commit_timestamps(pages) == [1, 3, 5]
            events = [event for page in pages for event in page.events]
            assert [(o.agent_id, o.key, o.version) for o in events[1].operations] == [
                ("a", "x", 1),
                ("a", "k", 2),
            ]
            assert events[1].operations[1].value.raw == b"raw"
            assert not events[2].operations[0].HasField("value")
            assert events[0].metadata.actor == "me"
            assert dict(events[0].metadata.extra) == {"z": "1", "y": "2"}
            assert len({event.hash for event in events}) == 3
            assert pages[-1].served_at == 6

    run(scenario)


def test_a_namespace_and_everything_can_be_replayed(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            assert commit_timestamps(await node.call("state", "Replay", namespace="ns")) == [
                1,
                2,
                3,
                5,
            ]
            assert commit_timestamps(await node.call("state", "Replay")) == [1, 2, 3, 4, 5, 6]

    run(scenario)


def test_bounds_are_inclusive_by_commit_ts_and_by_time(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            times = []
            for number in range(5):
                times.append((await node.commit(("a", "k", str(number)))).committed_at_us)
                await asyncio.sleep(0.002)
            for start, end in (
                ({"commit_ts": 2}, {"commit_ts": 4}),
                ({"time_us": times[1]}, {"time_us": times[3]}),
                ({"time_us": times[0] + 1}, {"time_us": times[4] - 1}),
            ):
                pages = await node.call("state", "Replay", **AGENT, start=start, end=end)
                assert commit_timestamps(pages) == [2, 3, 4]
                assert pages[-1].served_at == 4
            assert (
                commit_timestamps(await node.call("state", "Replay", start={"commit_ts": 9})) == []
            )
            assert commit_timestamps(
                await node.call("state", "Replay", end={"commit_ts": 2**64 - 1})
            ) == [
                1,
                2,
                3,
                4,
                5,
            ]

    run(scenario)


def test_replay_can_be_limited_to_the_first_or_last_events(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            pages = await node.call("state", "Replay", **AGENT, limit=2)
            assert (commit_timestamps(pages), pages[-1].served_at) == ([1, 3], 3)
            assert commit_timestamps(await node.call("state", "Replay", **AGENT, last=2)) == [3, 5]
            assert commit_timestamps(await node.call("state", "Replay", **AGENT, last=99)) == [
                1,
                3,
                5,
            ]

    run(scenario)


def test_long_history_is_sent_in_bounded_messages_without_gaps_or_duplicates(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CHUNK_ROWS_MAX", 16)

    async def scenario():
        async with serving(tmp_path) as node:
            for _ in range(100):
                await node.commit(("a", "k", "1"))
            pages = await node.call("state", "Replay", **AGENT)
            assert commit_timestamps(pages) == list(range(1, 101))
            assert max(len(page.events) for page in pages) == 16
            assert [page.served_at for page in pages[:-1]] == [
                page.events[-1].commit_ts for page in pages[:-1]
            ]

    run(scenario)


def test_watcher_gets_every_event_once_under_concurrent_writes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "0"))
            watcher = node.stream("state", "Replay", **AGENT, follow=True)
            received = []

            async def read():
                while len(received) < 101:
                    page = await watcher.read()
                    received.extend(event.commit_ts for event in page.events)

            reader = asyncio.create_task(read())
            for number in range(100):
                await node.commit(("a", "k", "1"), ("b", "k", "2"))
                if number % 10 == 0:
                    await asyncio.sleep(0.001)
            await reader
            assert received == list(range(1, 102))
            watcher.cancel()

    run(scenario)


def test_hundreds_of_watchers_do_not_starve_other_calls(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "0"))
            streams = [node.stream("state", "Replay", **AGENT, follow=True) for _ in range(300)]
            for watcher in streams:
                while not (await watcher.read()).events:
                    pass  # A keepalive.
            # Each waits for the next commit; commits and reads must get through in between.
            async with asyncio.timeout(TIMEOUT_S):
                for number in range(1, 6):
                    await node.commit(("a", "k", str(number)))
                    await node.call("state", "Get", namespace="ns", agent_id="a", key="k")
                for watcher in streams:
                    received = [1]
                    while received[-1] < 6:
                        received += [event.commit_ts for event in (await watcher.read()).events]
                    assert received == [1, 2, 3, 4, 5, 6]
                    watcher.cancel()

    run(scenario)


def test_watcher_may_start_after_the_end_or_with_the_last_events(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            future_watcher = node.stream(
                "state",
                "Replay",
                **AGENT,
                follow=True,
                start={"commit_ts": 8},
                consistency="CONSISTENCY_STALE",
            )
            tail_watcher = node.stream("state", "Replay", **AGENT, follow=True, last=1)
            assert [event.commit_ts for event in (await tail_watcher.read()).events] == [5]
            await future_watcher.read()
            await node.commit(("a", "k", "7"))
            await node.commit(("a", "k", "8"))
            received = []
            while not received:
                received = [event.commit_ts for event in (await future_watcher.read()).events]
            assert received == [8]
            tail_received = []
            while len(tail_received) < 2:
                tail_received += [event.commit_ts for event in (await tail_watcher.read()).events]
            assert tail_received == [7, 8]
            future_watcher.cancel()
            tail_watcher.cancel()

    run(scenario)


def test_watcher_resumes_after_a_commit_but_not_in_the_future(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            options = {**AGENT, "follow": True}
            error = await node.expect_error("state", "Replay", **options, start={"commit_ts": 8})
            assert error.code is grpc.StatusCode.OUT_OF_RANGE
            assert error.reason == "REASON_FUTURE_POINT"
            assert "7" in error.text
            assert "6" in error.text
            resumed = node.stream("state", "Replay", **options, start={"commit_ts": 7})
            assert (await resumed.read()).served_at == 6
            await node.commit(("a", "k", "7"))
            assert [event.commit_ts for event in (await resumed.read()).events] == [7]
            resumed.cancel()

    run(scenario)


def test_range_without_matching_events_reports_progress_promptly(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            watcher = node.stream(
                "state",
                "Replay",
                **AGENT,
                follow=True,
                progress_notify=True,
                start={"commit_ts": 2},
            )
            await watcher.read()
            for _ in range(20):
                await node.commit(("b", "k", "1"))
            clock = asyncio.get_running_loop().time
            committed_at_s = clock()
            page = await watcher.read()
            while page.served_at < 21:
                page = await watcher.read()
            assert not page.events
            assert clock() - committed_at_s < 3
            watcher.cancel()

    run(scenario)


def test_idle_watcher_gets_progress_reports(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "PROGRESS_INTERVAL_S", 0.05)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            watcher = node.stream("state", "Replay", **AGENT, follow=True, start={"commit_ts": 2})
            await watcher.read()
            await node.commit(("b", "k", "1"))
            page = await watcher.read()
            while page.served_at < 2:
                page = await watcher.read()
            assert not page.events
            watcher.cancel()

    run(scenario)


@pytest.mark.parametrize("after", [1, 2])
def test_watcher_started_before_a_fork_gets_inherited_events(tmp_path, monkeypatch, after):
    monkeypatch.setattr(watch, "PROGRESS_INTERVAL_S", 0.01)
    scope = {"namespace": "ns", "agent_id": "f", "prefix": "k", "follow": True}

    async def scenario():
        async with serving(tmp_path) as node:
            for number in range(3):
                await node.commit(("a", f"k{number}", "1"))
            early_watcher = node.stream("state", "Replay", **scope, start={"commit_ts": after})
            # Its position is unchanged, so resuming from there would not miss any event.
            assert (await early_watcher.read()).served_at == after - 1
            await node.commit(("b", "k", "1"))
            await node.commit(fork("f", "a", 2))
            await node.commit(("f", "k", "1"))
            late_watcher = node.stream("state", "Replay", **scope, start={"commit_ts": after})
            for stream in (early_watcher, late_watcher):
                received = []
                while 6 not in received:
                    message = await stream.read()
                    received += [event.commit_ts for event in message.events]
                assert received == [*range(after, 3), 5, 6]  # 5 is the fork's system record
                stream.cancel()

    run(scenario)


def test_resumed_watcher_sees_the_end_of_the_previous_generation(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            for number in range(3):
                await node.commit(("a", "k", str(number)))
            removal = {"namespace": "ns", "agent_id": "a", "system_change": {"removal": {}}}
            for _ in range(2):
                await node.commit(removal)
                await node.commit(("a", "new", "1"))
            assert commit_timestamps(await node.call("state", "Replay", **AGENT)) == [7]
            stream = node.stream("state", "Replay", **AGENT, follow=True, start={"commit_ts": 3})
            received = []
            while 7 not in received:
                received += commit_timestamps([await stream.read()])
            assert received == [3, 4, 5, 6, 7]
            # The watcher reads both commits in one batch, as it would on a busy node.
            async with asyncio.TaskGroup() as group:
                group.create_task(node.commit(removal))
                group.create_task(node.commit(("a", "new", "2")))
            while 9 not in received:
                received += commit_timestamps([await stream.read()])
            assert received == [3, 4, 5, 6, 7, 8, 9]
            stream.cancel()

    run(scenario)


def test_linearizable_watcher_is_redirected_on_leadership_loss(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            watcher = node.stream("state", "Replay", **AGENT, follow=True)
            stale = node.stream(
                "state", "Replay", **AGENT, follow=True, consistency="CONSISTENCY_STALE"
            )
            await watcher.read()
            assert (await stale.read()).events
            node.consensus.follow(node.consensus.other)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await drain(watcher)
            assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
            stale.cancel()

    run(scenario)


async def write_runs(node):
    """Five commits: three in run r1, one in r2, one without a run. 3 and 4 have causes."""
    await node.commit(("a", "x/1", "1"), metadata={"run_id": "r1"})
    await node.commit(("a", "y/1", "2"), ("b", "x/1", "2"), metadata={"run_id": "r1"})
    await node.commit(("b", "x/2", "3"), metadata={"run_id": "r1", "caused_by": [1]})
    await node.commit(("a", "x/1", "4"), metadata={"run_id": "r2", "caused_by": [2, 1]})
    await node.commit(("a", "z", "5"))


def test_events_are_found_by_prefix_by_run_and_by_cause(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_runs(node)
            for expected, fields in (
                ([1, 4], {**AGENT, "prefix": "x/"}),
                ([1, 2, 3, 4], {"namespace": "ns", "prefix": "x/"}),
                ([1, 2, 3, 4], {"prefix": "x/"}),
                ([1, 2, 3], {"namespace": "ns", "run_id": "r1"}),
                ([1, 2], {**AGENT, "run_id": "r1"}),
                ([3, 4], {"caused_by": 1}),
                ([4], {**AGENT, "caused_by": 1}),
                ([], {"namespace": "ns", "run_id": "nobody"}),
                ([2], {**AGENT, "run_id": "r1", "last": 1}),
                ([1], {**AGENT, "run_id": "r1", "limit": 1}),
                ([2, 3], {"namespace": "ns", "run_id": "r1", "start": {"commit_ts": 2}}),
            ):
                pages = await node.call("state", "Replay", **fields)
                assert commit_timestamps(pages) == expected, fields
            pages = await node.call("state", "Replay", namespace="ns", prefix="y/")
            assert [operation.key for operation in pages[0].events[0].operations] == ["y/1"]

    run(scenario)


@pytest.mark.parametrize(
    "fields",
    [
        {"run_id": "r"},
        {"namespace": "ns", "run_id": "r", "caused_by": 1},
        {"namespace": "ns", "run_id": "r", "follow": True},
        {"caused_by": 1, "follow": True},
        {"prefix": "\n"},
        {"namespace": "ns", "start": {"label": "x"}},
        {"namespace": "ns", "start": {}},
    ],
)
def test_invalid_filters_are_rejected(tmp_path, fields):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            error = await node.expect_error("state", "Replay", **fields)
            assert error.code is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario)


def test_watcher_of_a_prefix_gets_commits_under_it(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            watcher = node.stream("state", "Replay", namespace="ns", prefix="x/", follow=True)
            await watcher.read()
            await write_runs(node)
            received = []
            while len(received) < 4:
                received += [event.commit_ts for event in (await watcher.read()).events]
            assert received == [1, 2, 3, 4]
            watcher.cancel()

    run(scenario)


def test_proof_allows_recomputing_the_chain_and_is_sent_only_on_request(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            pages = await node.call("state", "Replay", with_proof=True)
            previous = bytes(32)
            events = [event for page in pages for event in page.events]
            for event in events:
                assert event.previous_hash == previous
                body_hash = hashlib.sha256(event.body).digest()
                previous = hashlib.sha256(previous + body_hash).digest()
                assert event.hash == previous
            pages = await node.call("state", "Replay", **AGENT)
            assert not any(event.body for page in pages for event in page.events)

    run(scenario)


def test_proof_only_covers_all_events_without_their_content(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            await node.commit(label("a", "then", 2))
            complete = await node.call("state", "Replay", with_proof=True)
            proof_only = await node.call("state", "Replay", proof_only=True)
            links = [link for page in proof_only for link in page.events]
            assert [
                (event.commit_ts, event.hash, event.previous_hash, event.body)
                for page in complete
                for event in page.events
            ] == [(event.commit_ts, event.hash, event.previous_hash, event.body) for event in links]
            assert not any(
                event.txn_id or event.operations or event.committed_at_us for event in links
            )
            bounds = {"start": {"commit_ts": 2}, "end": {"commit_ts": 3}}
            pages = await node.call("state", "Replay", proof_only=True, **bounds)
            assert [link for page in pages for link in page.events] == links[1:3]
            first = await node.call("state", "Replay", proof_only=True, limit=1)
            assert [link for page in first for link in page.events] == links[:1]
            for filters in (AGENT, {"prefix": "a"}, {"caused_by": 1}, {"last": 1}):
                error = await node.expect_error("state", "Replay", proof_only=True, **filters)
                assert error.reason == "REASON_INVALID_ARGUMENT"
            error = await node.expect_error("state", "Replay", proof_only=True, follow=True)
            assert "omit" in error.text

    run(scenario)


def test_a_range_may_be_bounded_by_labels(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_history(node)
            await node.commit(label("a", "from", 2), label("a", "to", 3))
            bounds = {"start": {"label": "from"}, "end": {"label": "to"}}
            assert commit_timestamps(await node.call("state", "Replay", **AGENT, **bounds)) == [3]
            error = await node.expect_error("state", "Replay", **AGENT, start={"label": "nowhere"})
            assert error.reason == "REASON_LABEL_NOT_FOUND"

    run(scenario)


def test_events_with_large_metadata_respect_the_message_limit(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            for _ in range(400):
                await node.commit(("a", "k", "1"), metadata={"reason": "r" * 16_000})
            pages = await node.call("state", "Replay", **AGENT)
            assert commit_timestamps(pages) == list(range(1, 401))
            assert max(page.ByteSize() for page in pages) < 300_000

    run(scenario)


def test_wide_scan_reports_progress_and_yields(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "_WINDOW_COMMITS", 4)
    monkeypatch.setattr(replay, "_PROGRESS_INTERVAL_S", 0.0)

    async def scenario():
        async with serving(tmp_path) as node:
            for _ in range(10):
                await node.commit(("b", "k", "1"))
            await node.commit(("a", "k", "1"))
            pages = await node.call("state", "Replay", **AGENT, prefix="k")
            assert [page.served_at for page in pages] == [4, 8, 11]
            assert commit_timestamps(pages) == [11]

    run(scenario)


def test_an_agents_events_share_a_message_however_far_apart_they_are(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "_WINDOW_COMMITS", 4)

    async def scenario():
        async with serving(tmp_path) as node:
            for agent_id in "abbbbbbabbbbbba":
                await node.commit((agent_id, "k", "1"))
            pages = await node.call("state", "Replay", **AGENT)
            assert commit_timestamps(pages) == [1, 8, 15]
            assert len(pages) == 1

    run(scenario)


def test_scan_for_the_last_events_sends_keepalives(tmp_path, monkeypatch):
    monkeypatch.setattr(replay, "_COUNT_BATCH_SIZE", 1)
    monkeypatch.setattr(replay, "KEEPALIVE_INTERVAL_S", 0.0)
    monkeypatch.setattr("statehouse_server.rpc.backpressure.scheduler.TURN_S", 0.0)

    async def scenario():
        async with serving(tmp_path) as node:
            for number in range(5):
                await node.commit(("a", "k", str(number)))
            pages = await node.call("state", "Replay", **AGENT, last=3, start={"commit_ts": 2})
            assert [page.served_at for page in pages] == [1, 1, 5]
            assert commit_timestamps(pages) == [3, 4, 5]

    run(scenario)


def test_slow_reader_holds_no_resources(tmp_path, monkeypatch):
    open_views = set()
    open_view, close = StateStore.view, StateView.close

    def tracking_view(store):
        view = open_view(store)
        open_views.add(id(view))
        return view

    def tracking_close(view):
        open_views.discard(id(view))
        close(view)

    monkeypatch.setattr(StateStore, "view", tracking_view)
    monkeypatch.setattr(StateView, "close", tracking_close)

    async def scenario():
        async with serving(tmp_path) as node:
            watcher = node.stream("state", "Replay", **AGENT, follow=True)
            await watcher.read()
            # Much more than gRPC buffers for a client that is not reading.
            for _ in range(300):
                await node.commit(("a", "k", b"x" * 100_000))
            assert not open_views
            for _ in range(100):
                await node.commit(("b", "k", "1"))
            assert not open_views
            received = []
            while len(received) < 300:
                received += [event.commit_ts for event in (await watcher.read()).events]
            assert received == list(range(1, 301))
            watcher.cancel()

    run(scenario)
