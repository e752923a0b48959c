"""Excess calls wait in the client, and fail with a typed error if their turn does not come."""

import asyncio

import pytest
from statehouse._session.concurrency import LIMIT_FIRST, LIMIT_MIN, ConcurrencyLimit
from statehouse._session.session import Session
from statehouse.config import ClientConfig
from statehouse.errors import OverloadedError, TransactionAbortedError


def full_limit(**options):
    limit = ConcurrencyLimit(**options)
    assert all(limit.try_acquire() for _ in range(LIMIT_FIRST))
    assert not limit.try_acquire()
    return limit


async def queued(limit, *timeouts_s):
    tasks = [asyncio.create_task(limit.acquire(timeout_s)) for timeout_s in timeouts_s]
    await asyncio.sleep(0)
    return tasks


def test_limit_halves_once_per_round_trip_down_to_a_minimum():
    limit = full_limit()
    limit.record_response(0.0, 0.01)
    for _ in range(10):
        limit.record_response(0.0, 1.0)
    assert limit.limit == LIMIT_FIRST / 2
    for started_s in range(1, 10):
        limit.record_response(started_s, started_s + 1)
    assert limit.limit == LIMIT_MIN


def test_limit_goes_lower_only_while_calls_wait():
    async def scenario():
        limit = full_limit(minimum=1)
        for started_s in range(10):
            limit.record_overload(started_s, started_s + 1)
        assert limit.limit == LIMIT_MIN
        await queued(limit, 60)
        for started_s in range(10, 20):
            limit.record_overload(started_s, started_s + 1)
        assert limit.limit == 1

    asyncio.run(scenario())


def test_distant_cluster_is_not_mistaken_for_a_congested_one():
    async def scenario():
        limit = full_limit()
        await queued(limit, 60)
        for _ in range(LIMIT_FIRST):
            limit.record_response(0.0, 0.8)
        assert limit.limit == 2 * LIMIT_FIRST

    asyncio.run(scenario())


def test_calls_are_admitted_in_order_and_cancelled_ones_leak_no_slot():
    async def scenario():
        limit = full_limit()
        waiting, admitted, third, fourth = await queued(limit, 60, 60, 60, 60)
        waiting.cancel()
        await asyncio.wait([waiting])
        limit.release()
        admitted.cancel()
        assert await third
        assert not fourth.done()
        limit.release()
        assert await fourth
        limit.release()
        assert limit.try_acquire()

    asyncio.run(scenario())


def test_new_calls_share_the_slots_with_a_long_backlog():
    async def scenario():
        limit = full_limit()
        oldest, middle, newest = await queued(limit, 60, 60, 60)
        for waiter in limit._waiting:
            limit._waiting[waiter] = 0.0
        limit.release()
        limit.release()
        assert await newest
        assert await oldest
        assert not middle.done()

    asyncio.run(scenario())


def test_slot_passes_to_another_event_loop():
    async def scenario():
        limit = full_limit()
        (waiter,) = await queued(limit, 60)
        await asyncio.to_thread(limit.release)
        assert await waiter

    asyncio.run(scenario())


def test_commit_that_gets_no_slot_is_never_sent():
    sent = []

    async def stall(*call):
        sent.append(call)
        await asyncio.Future()

    async def scenario():
        session = Session(ClientConfig(endpoints=("node:1",), timeout_s=0.05), None)
        tasks = [
            asyncio.create_task(session.unary("Commit", b"", attempt=stall))
            for _ in range(LIMIT_FIRST + 1)
        ]
        with pytest.raises(TransactionAbortedError) as caught:
            await asyncio.wait_for(tasks[-1], 30)
        assert isinstance(caught.value.cause, OverloadedError)
        assert len(sent) == LIMIT_FIRST

    asyncio.run(scenario())
