"""Coalescing and limiting concurrent calls."""

import asyncio
from functools import wraps

import pytest
from statehouse._toolkit.batching import CONCURRENT_CALLS_MAX, ConcurrentCalls
from statehouse.errors import NoLeaderError


class Backend:
    """Doubles numbers, once `may_respond` is set."""

    def __init__(self):
        self.calls = ConcurrentCalls()
        self.batches = []
        self.started, self.may_respond = asyncio.Event(), asyncio.Event()

    async def read_all(self, requests):
        self.batches.append(requests)
        self.started.set()
        await self.may_respond.wait()
        for request in requests:
            if isinstance(request, Exception):
                raise request
        return [2 * request for request in requests]

    def start(self, request, key="key"):
        return asyncio.create_task(self.calls.read(key, request, self.read_all))

    async def results(self, *tasks):
        self.may_respond.set()
        return await asyncio.gather(*tasks, return_exceptions=True)


def in_event_loop(test):
    return wraps(test)(lambda **arguments: asyncio.run(test(**arguments)))


@pytest.fixture
def backend():
    return Backend()


@in_event_loop
async def test_requests_with_the_same_key_share_one_read(backend):
    tasks = [backend.start(1), backend.start(2, "other key"), backend.start(3)]
    assert await backend.results(*tasks) == [2, 4, 6]
    assert backend.batches == [[1, 3], [2]]


@in_event_loop
async def test_a_request_never_joins_a_read_that_has_started(backend):
    first = backend.start(1)
    await backend.started.wait()
    assert await backend.results(first, backend.start(2)) == [2, 4]
    assert backend.batches == [[1], [2]]


@in_event_loop
async def test_a_bad_request_fails_only_its_caller(backend):
    error = ValueError("bad")
    assert await backend.results(*map(backend.start, [1, error, 3])) == [2, error, 6]


@in_event_loop
async def test_reads_are_not_repeated_after_an_outage(backend):
    error = NoLeaderError("no leader")
    assert await backend.results(backend.start(1), backend.start(error)) == [error, error]
    assert len(backend.batches) == 1


@in_event_loop
async def test_cancelling_one_caller_does_not_affect_the_others(backend):
    first, second = backend.start(1), backend.start(2)
    await backend.started.wait()
    first.cancel()
    cancelled, result = await backend.results(first, second)
    assert isinstance(cancelled, asyncio.CancelledError)
    assert result == 4


@pytest.mark.parametrize("loop_iterations", [1, 2, 3, 4])
@in_event_loop
async def test_a_read_ends_with_its_last_caller(backend, loop_iterations):
    before, caller = asyncio.all_tasks(), backend.start(1)
    for _ in range(loop_iterations):
        await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait(asyncio.all_tasks() - before)
    assert await backend.results(backend.start(2)) == [4]


def test_a_burst_is_admitted_gradually_in_any_event_loop():
    calls, running, peaks = ConcurrentCalls(), set(), []

    async def call(number):
        async with calls.admitted():
            running.add(number)
            await asyncio.sleep(0)
            count = len(running)
            running.remove(number)
            return count

    async def burst():
        peaks.append(max(await asyncio.gather(*map(call, range(2 * CONCURRENT_CALLS_MAX)))))

    asyncio.run(burst())
    asyncio.run(burst())
    assert peaks == [CONCURRENT_CALLS_MAX] * 2
