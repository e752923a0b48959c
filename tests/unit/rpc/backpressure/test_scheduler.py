"""Long reads run in time slices (turns), and are throttled while commits are in flight."""

import asyncio
from contextvars import copy_context
from types import SimpleNamespace

import pytest
from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import (
    THROTTLE_AFTER_S,
    THROTTLE_FACTOR,
    THROTTLE_S_MAX,
    Pacer,
)

from tests.helpers.waiting import TIMEOUT_S


class Clock:
    """A clock that advances only with simulated work and sleeps."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.slept_s = []
        original = asyncio.sleep

        async def sleep(seconds):
            if seconds:
                self.slept_s.append(seconds)
                self.now_s += seconds
            await original(0)

        monkeypatch.setattr(scheduler.asyncio, "sleep", sleep)

    def __call__(self):
        return self.now_s

    @property
    def pauses_s(self):
        """The sleeps other than short waits for commits."""
        return [seconds for seconds in self.slept_s if seconds > scheduler._COMMIT_WAIT_S]


@pytest.fixture
def clock(monkeypatch):
    return Clock(monkeypatch)


@pytest.fixture
def nothing_saved(monkeypatch):
    """As beside reads that never end."""
    monkeypatch.setattr(scheduler, "_SAVED_S_MAX", 0.0)


def pacer_of(clock, *, busy):
    return Pacer(lambda: busy, ResponseBudget(print), now_s=clock, cpu_time_s=clock)


async def read(pacer, clock, turns, cpu_used_s):
    """Run a read that uses `cpu_used_s` per turn; return how many waits for a turn timed out."""
    long_read, timeouts = pacer.start(), 0
    for _ in range(turns):
        while not await long_read.resume():
            timeouts += 1
        clock.now_s += cpu_used_s
        long_read.pause()
    return timeouts


def test_read_that_fails_at_the_start_of_its_turn_releases_it(clock):
    async def scenario():
        pacer = pacer_of(clock, busy=False)
        original = pacer._response_budget.wait_for_node

        async def broken():
            raise OSError("too many open files")

        pacer._response_budget.wait_for_node = broken
        with pytest.raises(OSError, match="too many"):
            await pacer.start().resume()
        pacer._response_budget.wait_for_node = original
        assert await pacer.start().resume()

    asyncio.run(scenario())


def test_read_is_throttled_only_after_its_initial_allowance(clock, nothing_saved):
    cpu_used_s = THROTTLE_AFTER_S / 4.9
    asyncio.run(read(pacer_of(clock, busy=True), clock, 5, cpu_used_s))
    assert clock.pauses_s == []
    asyncio.run(read(pacer_of(clock, busy=True), clock, 7, cpu_used_s))
    assert clock.pauses_s == pytest.approx([THROTTLE_FACTOR * cpu_used_s] * 2)


def test_throttled_read_pauses_for_half_of_its_run_time(clock):
    asyncio.run(read(pacer_of(clock, busy=True), clock, 50, 0.003))
    assert clock.pauses_s == []
    assert sum(clock.slept_s) == pytest.approx(0.15 / 2, abs=0.003)


def test_an_occasional_long_read_does_not_wait_but_endless_ones_get_a_tenth(clock):
    pacer = pacer_of(clock, busy=True)

    def duration_s(cpu_s):
        started_s = clock.now_s
        asyncio.run(read(pacer, clock, round(cpu_s / 0.01), 0.01))
        return clock.now_s - started_s

    # It still waits for the commits in flight, half as long as it runs.
    assert duration_s(3) == pytest.approx(4.5, rel=0.02)
    assert duration_s(10) == pytest.approx(100, rel=0.1)
    assert duration_s(3) > 25
    clock.now_s += 3600
    assert duration_s(3) == pytest.approx(4.5, rel=0.02)
    assert duration_s(3) > 20, "an hour saves no more than half a minute"


def test_no_throttling_without_commits(clock):
    asyncio.run(read(pacer_of(clock, busy=False), clock, 100, THROTTLE_AFTER_S))
    assert clock.slept_s == []


def test_throttling_pauses_add_up_to_a_maximum(clock, nothing_saved):
    async def scenario():
        pacer = pacer_of(clock, busy=True)
        reads = [pacer.start(throttle_after_s=0) for _ in range(50)]
        for long_read in reads:
            assert await long_read.resume()
            clock.now_s += 0.01
            long_read.pause()
        pauses_s = [long_read._throttle_until_s - clock.now_s for long_read in reads]
        assert pauses_s == sorted(pauses_s)
        assert THROTTLE_S_MAX - 0.01 <= pauses_s[-1] <= THROTTLE_S_MAX
        return await read(pacer, clock, 1, 0)

    asyncio.run(scenario())


def test_waiting_read_times_out_so_that_it_can_send_a_keepalive(clock, nothing_saved):
    pacer = pacer_of(clock, busy=True)

    async def scenario():
        long_read = pacer.start(throttle_after_s=0)
        assert await long_read.resume()
        clock.now_s += 1
        long_read.pause()
        assert not await long_read.resume()
        assert await long_read.resume()
        long_read.pause()

    asyncio.run(scenario())


def test_one_read_runs_per_event_loop_iteration():
    async def scenario():
        iterations, read_iterations = 0, []

        async def count_iterations():
            nonlocal iterations
            while True:
                iterations += 1
                await asyncio.sleep(0)

        async def work(pacer):
            long_read = pacer.start()
            for _ in range(20):
                assert await long_read.resume()
                read_iterations.append(iterations)
                long_read.pause()

        counter = asyncio.create_task(count_iterations())
        pacer = Pacer(lambda: False, ResponseBudget(print))
        await asyncio.gather(*[work(pacer) for _ in range(10)])
        counter.cancel()
        assert len(set(read_iterations)) == len(read_iterations) == 200

    asyncio.run(scenario())


def test_short_reads_finish_in_order_and_overtake_a_long_one(clock):
    async def scenario():
        pacer, finished = pacer_of(clock, busy=False), []

        async def work(name, turns):
            await read(pacer, clock, turns, 0.002)
            finished.append(name)

        reads = [work("long", 100), *[work(name, 10) for name in "abc"]]
        await asyncio.gather(*reads)
        assert finished == ["a", "b", "c", "long"]

    asyncio.run(scenario())


def test_repeatedly_waiting_reads_keep_their_queue_positions(monkeypatch):
    monkeypatch.setattr(scheduler, "KEEPALIVE_INTERVAL_S", 0.001)

    async def scenario():
        pacer, order = Pacer(lambda: False, ResponseBudget(print)), []

        async def work(name, turns):
            while not await turns.resume():
                pass
            order.append(name)
            turns.pause()

        first, *others = [pacer.start() for _ in range(20)]
        assert await first.resume()
        tasks = [
            asyncio.create_task(work(name, long_read)) for name, long_read in enumerate(others)
        ]
        await asyncio.sleep(0.05)
        first.pause()
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*tasks)
        assert sorted(order) == list(range(19))

    asyncio.run(scenario())


def test_a_cancelled_read_passes_its_turn_on():
    async def scenario():
        pacer = Pacer(lambda: False, ResponseBudget(print))
        first, second, third = [pacer.start() for _ in range(3)]
        assert await first.resume()
        tasks = [asyncio.create_task(long_read.resume()) for long_read in (second, third)]
        await asyncio.sleep(0.01)
        first.pause()
        # The second read is cancelled just as it is granted its turn.
        tasks[0].cancel()
        async with asyncio.timeout(TIMEOUT_S):
            assert await tasks[1]
        third.pause()
        assert await first.resume()

    asyncio.run(scenario())


def test_user_with_many_reads_does_not_delay_the_read_of_another(clock):
    budget, finished = ResponseBudget(print), []

    async def read_as(pacer, user):
        budget.charge_to(SimpleNamespace(tenant=user))
        await read(pacer, clock, 1, 0.002)
        finished.append(user)

    async def scenario():
        pacer = Pacer(lambda: False, budget, now_s=clock, cpu_time_s=clock)
        await asyncio.gather(*[read_as(pacer, user) for user in ["eve"] * 100 + ["ada"]])

    asyncio.run(scenario())
    assert finished.index("ada") == 2


@pytest.mark.parametrize("others", [1, 16])
def test_throttled_users_share_a_tenth_of_the_time_equally(clock, nothing_saved, others):
    budget, turn_s, turns = ResponseBudget(print), 0.0005, {"ada": 0, "eve": 0}
    pacer = Pacer(lambda: True, budget, now_s=clock, cpu_time_s=clock)
    due = [(0.0, user) for user in ["eve"] * others + ["ada"]]

    def simulate():
        while clock.now_s < 20:
            due.sort()
            due_s, user = due.pop(0)
            clock.now_s = max(clock.now_s, due_s) + turn_s
            turns[user] += 1
            budget.charge_to(SimpleNamespace(tenant=user))
            due.append((pacer.throttle_until_s(turn_s), user))

    copy_context().run(simulate)
    shares = [count * turn_s / clock.now_s for count in turns.values()]
    assert shares == pytest.approx([0.05, 0.05], rel=0.1)


def test_throttled_read_takes_short_turns_until_the_writers_have_gone(clock):
    commits_in_flight = [1]
    pacer = Pacer(
        lambda: bool(commits_in_flight), ResponseBudget(print), now_s=clock, cpu_time_s=clock
    )

    async def turn_s(long_read):
        assert await long_read.resume()
        length_s = long_read.pause_at_s - clock.now_s
        clock.now_s += length_s
        long_read.pause()
        return length_s

    async def scenario():
        throttled, full_s = pacer.start(throttle_after_s=0), pytest.approx(scheduler.TURN_S)
        assert await turn_s(throttled) == full_s
        commits_in_flight.clear()
        assert await turn_s(throttled) < scheduler.TURN_S / 2
        assert await turn_s(pacer.start()) == full_s
        clock.now_s += 2
        assert await turn_s(throttled) == full_s

    asyncio.run(scenario())
