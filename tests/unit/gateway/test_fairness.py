"""One user cannot take all the slots, or all the time."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from statehouse.errors import OverloadedError
from statehouse.gateway import fairness
from statehouse.gateway.fairness import USER_SLOTS, Pacer, Slots


def test_a_user_has_slots_although_another_has_taken_the_total():
    slots = Slots("requests", 100)
    for _ in range(2):
        with ExitStack() as stack:
            for user, count in (("mallory", 100), ("ada", USER_SLOTS)):
                for _ in range(count):
                    stack.enter_context(slots.hold(user))
                with pytest.raises(OverloadedError, match=f"{count} of them yours"):
                    stack.enter_context(slots.hold(user))


@pytest.fixture
def clock(monkeypatch):
    """Time passes only when a test says so, and a sleep takes one turn of the loop."""
    clock = SimpleNamespace(now_s=0.0, sleeps=0)

    async def sleep(_):
        clock.sleeps += 1
        await asyncio.sleep(0)

    monkeypatch.setattr(fairness, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    monkeypatch.setattr(fairness, "asyncio", SimpleNamespace(sleep=sleep))
    return clock


def test_costly_requests_wait_for_the_requests_of_other_users(clock):
    finished = []

    async def request(user, cost_s, steps):
        clock.now_s += cost_s
        for _ in range(steps):
            await asyncio.sleep(0)
        finished.append(user)

    async def main():
        pacer = Pacer()
        costly = [pacer.run("mallory", request("mallory", 1, 0)) for _ in range(5)]
        await asyncio.gather(*costly, pacer.run("ada", request("ada", 0, 10)))

    asyncio.run(main())
    assert finished.index("ada") == 1
    # Once ada is served, each rest ends after its first step.
    assert clock.sleeps < 20


def test_results_errors_and_cancellation_pass_through():
    async def main():
        pacer = Pacer()
        assert await pacer.run("ada", asyncio.sleep(0, "result")) == "result"
        with pytest.raises(TimeoutError):
            await pacer.run("ada", asyncio.wait_for(asyncio.Event().wait(), 0.001))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pacer.run("ada", asyncio.Event().wait()), 0.001)

    asyncio.run(main())
