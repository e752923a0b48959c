"""The leader trims history that no rule keeps, and the space is reclaimed."""

import asyncio
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from statehouse_server.core import codec, limits
from statehouse_server.core.apply.retention.watermarks import Sweep
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import Rule
from statehouse_server.node import clock, clock_jumps, reclaimer, retention

from tests.helpers.served_node import CallError, cursor, label, rule, serving
from tests.helpers.waiting import TIMEOUT_S
from tests.oracle.writing import Writer, system_operation, write

DAY_US = 24 * 60 * 60 * 1_000_000


@pytest.mark.parametrize(
    ("sweep", "trimmable_ts", "now_us", "due"),
    [
        (Sweep(through=7), 0, 0, True),
        (Sweep(kept=100, ended_through=500), 550, 0, False),
        (Sweep(kept=100, ended_through=500), 551, 0, True),
        (Sweep(kept=100, ended_through=500, ended_at_us=1), 500, DAY_US + 2, True),
    ],
    ids=["in progress", "too few new commits", "enough new commits", "a day later"],
)
def test_conditions_that_trigger_a_retention_pass(sweep, trimmable_ts, now_us, due):
    assert retention.is_due(sweep, trimmable_ts, now_us) == due


def test_low_disk_space_triggers_a_sweep_even_without_new_events():
    sweep = Sweep(kept=100, ended_through=500, ended_at_us=1)
    assert not retention.is_due(sweep, 500, 60_000_000)
    assert retention.is_due(sweep, 500, 60_000_000, is_low_on_space=True)
    assert not retention.is_due(sweep, 500, 1_000_000, is_low_on_space=True)


@pytest.mark.parametrize("last_batch", [1, 20])
def test_an_idle_node_that_is_nearly_empty_runs_one_pass(tmp_path, monkeypatch, last_batch):
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    now_us = 1_900_000_000_000_000

    async def scenario():
        nonlocal now_us
        async with serving(tmp_path, now_us=lambda: now_us) as server:
            for task in server.node._work:
                task.cancel()
            await server.commit(rule("a", duration_us=30 * DAY_US))
            writer, responses = Writer(), asyncio.Queue()
            submissions = [writer.submit(write(f"k{n}")) for n in range(last_batch)]
            server.node.submit(
                [(codec.decode_submission(each), responses.put_nowait) for each in submissions]
            )
            for _ in submissions:
                assert isinstance(await responses.get(), Committed)
            now_us += 2 * limits.DEDUP_WINDOW_US
            worker = server.node._retention
            steps = 0
            while worker._must_trim() and steps < 10:
                await worker._step()
                steps += 1
            assert 1 <= steps <= 2

    asyncio.run(scenario())


def test_running_node_trims_and_reclaims_space(tmp_path, monkeypatch):
    asyncio.run(_trim_on_a_running_node(tmp_path, monkeypatch))


async def _trim_on_a_running_node(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(reclaimer, "_POLL_S", 0.01)
    monkeypatch.setattr(reclaimer, "is_due", lambda *_, **__: True)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    clock_offset_us = 0

    def now_us():
        return time.time_ns() // 1000 + clock_offset_us

    async with serving(tmp_path, now_us=now_us) as server:
        store = server.node._store
        reclaimed = asyncio.Event()
        loop, reclaim = asyncio.get_running_loop(), store.compact_trimmed

        def reclaim_and_notify():
            files = reclaim()
            loop.call_soon_threadsafe(reclaimed.set)
            return files

        monkeypatch.setattr(store, "compact_trimmed", reclaim_and_notify)
        await server.commit(rule("a", versions=1))
        for beat in range(50):
            await server.commit(("a", "heartbeat", str(beat)))
        clock_offset_us = 2 * limits.DEDUP_WINDOW_US
        await server.commit(("a", "other", "1"))
        async with asyncio.timeout(TIMEOUT_S):
            await reclaimed.wait()
        with store.view() as view:
            assert [event.commit_ts for event in view.events() if event] == [1, 51, 52]
        error = await server.expect_error(
            "state", "Get", namespace="ns", agent_id="a", key="heartbeat", at={"commit_ts": 9}
        )
        assert (error.reason, error.details.earliest) == ("REASON_TRIMMED", 51)
        (result,) = (await server.call("history", "Verify"))[-1:]
        assert (result.fault, result.trimmed) == ("", 49)


def test_the_age_of_the_last_pass_grows_until_one_finishes(tmp_path, monkeypatch):
    asyncio.run(_fall_behind(tmp_path, monkeypatch))


async def _fall_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    is_due, days = False, 0
    monkeypatch.setattr(retention, "is_due", lambda *_, **__: is_due)

    async def wait_for_age(expected_days):
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                age_s = server.node.status().retention_pass_age_s
                if age_s is not None and age_s // 86_400 == expected_days:
                    return
                await asyncio.sleep(0.01)

    async with serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + days * DAY_US) as server:
        await server.commit(("a", "k", "1"))
        days = 10
        assert server.node.status().retention_pass_age_s is None

        await server.commit(rule("a", versions=1))
        await wait_for_age(0)
        days = 13
        await wait_for_age(3)

        is_due = True
        await wait_for_age(0)
        is_due, days = False, 16
        # A change of the rules restarts the pass, but does not hide that none has finished.
        await server.commit(rule("b", versions=1))
        server.node._retention._note_last_pass()
        assert (await server.call("cluster", "Status")).retention_pass_age_s > 2 * 86_400


def test_trimming_uses_at_most_an_eighth_of_the_time_under_write_load():
    asyncio.run(_trim_during_commits())


async def _trim_during_commits():
    loop, started_s = asyncio.get_running_loop(), []
    store = SimpleNamespace(head=SimpleNamespace(commit_ts=0), trimming_s=0.01)
    store.view = lambda: nullcontext(SimpleNamespace(sweep=Sweep()))

    async def commit(_submission):
        started_s.append(loop.time())
        store.head.commit_ts += 1  # Another client's commit.

    worker = retention.RetentionWorker(SimpleNamespace(commit=commit), store, None)
    for _ in range(4):
        await worker._step()
    assert started_s[-1] - started_s[0] >= 3 * 8 * store.trimming_s


def test_leader_with_clock_skew_trims_nothing(tmp_path, monkeypatch):
    asyncio.run(_lead_with_a_wrong_clock(tmp_path, monkeypatch))


async def _lead_with_a_wrong_clock(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    async with serving(tmp_path) as server:
        server.consensus.clocks_ahead = {"n2": 60.0}
        await server.commit(rule("a", versions=1))
        assert not server.node._retention.start_if_due()
        with server.node._store.view() as view:
            assert view.sweep == Sweep()
        server.consensus.clocks_ahead = {"n2": 0.0}
        assert server.node._retention.start_if_due()


def test_after_a_clock_was_a_month_ahead_nothing_is_trimmed_too_early(tmp_path, monkeypatch):
    asyncio.run(_lead_after_a_wrong_clock(tmp_path, monkeypatch))


async def _lead_after_a_wrong_clock(tmp_path, monkeypatch):
    now_us, monotonic_ns = 1_900_000_000_000_000, 0
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic_ns=lambda: monotonic_ns))

    def pass_an_hour():
        nonlocal now_us, monotonic_ns
        now_us += 3600 * 10**6
        monotonic_ns += 3600 * 10**9

    async with serving(tmp_path, now_us=lambda: now_us) as server:
        worker, consensus = server.node._retention, server.consensus
        for task in server.node._work:
            task.cancel()
        await server.commit(rule("a", duration_us=30 * DAY_US))
        for text in "12":
            await server.commit(("a", "k", text))
        now_us += 2 * limits.DEDUP_WINDOW_US
        # It is not known yet whether the old or the new time is correct.
        assert not worker._must_trim()
        pass_an_hour()
        assert worker._must_trim()
        consensus.clocks_ahead = {"n2": -40 * DAY_US / 1e6}
        now_us += 40 * DAY_US
        # The other clocks disagree, so this commit is not dated next month.
        assert (await server.commit(("a", "k", "3"))).committed_at_us == now_us - 40 * DAY_US
        consensus.clocks_ahead = {"n2": 0.0}
        await server.commit(("a", "k", "4"))
        now_us -= 40 * DAY_US
        assert not worker._must_trim()
        status = await server.call("cluster", "Status")
        assert "dated 40 days, 0:00:00 later than the clock of n1" in status.expiry_fault
        now_us += 40 * DAY_US
        assert not worker._must_trim()
        pass_an_hour()
        assert worker._must_trim()


def test_full_disk_accepts_commits_that_free_space(tmp_path):
    asyncio.run(_free_space_on_a_full_disk(tmp_path))


async def _free_space_on_a_full_disk(tmp_path):
    async with serving(tmp_path) as server:
        await server.commit(("a", "k", "1"))
        server.consensus.set_full_disks("n1")
        with pytest.raises(CallError) as caught:
            await server.commit(("a", "k", "2"))
        assert caught.value.reason == "REASON_STORAGE_FULL"
        assert (await server.commit(rule("a", versions=1))).commit_ts == 2
        # Even in a batch with a commit that is rejected.
        writer, responses = Writer(), asyncio.Queue()
        operations = [write("k"), system_operation(Rule("a", versions=2)), write("k")]
        server.node.submit(
            [
                (codec.decode_submission(writer.submit(operation)), responses.put_nowait)
                for operation in operations
            ]
        )
        outcomes = [await responses.get() for _ in operations]
        assert [outcome.commit_ts for outcome in outcomes if isinstance(outcome, Committed)] == [3]


def test_full_disk_accepts_deletes_that_unblock_retention(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            await server.commit(("a", "k", "1"))
            await server.commit(label("a", "old", 1))
            await server.commit(cursor("reader", 1))
            server.consensus.set_full_disks("n1")
            for operation in (label("a", "new", 1), cursor("other", 1)):
                with pytest.raises(CallError) as caught:
                    await server.commit(operation)
                assert caught.value.reason == "REASON_STORAGE_FULL"
            assert (await server.commit(label("a", "old", 0))).commit_ts == 4
            assert (await server.commit(cursor("reader", deleted=True))).commit_ts == 5

    asyncio.run(scenario())


def test_a_leader_with_a_corrupt_file_does_not_trim(tmp_path):
    async def scenario():
        async with serving(tmp_path) as server:
            store, worker = server.node._store, server.node._retention
            await server.commit(rule("a", versions=1))
            file = store.database_path / "000012.sst"
            store._corruption.add(file, "it is corrupt")
            assert not worker.start_if_due()
            store.forget_corruption(file)
            assert worker.start_if_due()

    with patch.object(retention, "is_due", return_value=True):
        asyncio.run(scenario())
