"""Excess calls wait in the client, and fail with a typed error if they get no slot in time."""

import asyncio
import time
from unittest.mock import Mock

import pytest
from statehouse._client.calls import leases
from statehouse._client.calls.transactions.commit import PendingCommit
from statehouse._client.session.concurrency import (
    BASELINE_AGE_S_MAX,
    LIMIT_FIRST,
    LIMIT_MIN,
    ConcurrencyLimit,
)
from statehouse._client.session.retry import ATTEMPT_TIMEOUT_S
from statehouse._client.session.session import Session
from statehouse._client.transport import status_codes
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse.config import ClientConfig
from statehouse.errors import OutcomeUnknownError, OverloadedError, TransactionAbortedError
from statehouse.models.leases import HeldLease
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.scripted_session import ScriptedSession


def saturated_limit(**options):
    limit = ConcurrencyLimit(**options)
    assert all(limit.try_acquire() for _ in range(LIMIT_FIRST))
    assert not limit.try_acquire()
    return limit


async def queued(limit, *timeouts_s):
    tasks = [asyncio.create_task(limit.acquire(timeout_s)) for timeout_s in timeouts_s]
    await asyncio.sleep(0)
    return tasks


def test_limit_halves_once_per_round_trip_down_to_a_minimum():
    limit = saturated_limit()
    limit.record_response(0.0, 0.01)
    for _ in range(10):
        limit.record_response(0.0, 1.0)
    assert limit.limit == LIMIT_FIRST / 2
    for started_s in range(1, 10):
        limit.record_response(started_s, started_s + 1)
    assert limit.limit == LIMIT_MIN


def test_limit_drops_to_one_before_calls_wait_and_a_prompt_response_restores_it():
    limit = ConcurrencyLimit(minimum=1)
    limit.record_response(0.0, 0.01)
    assert all(limit.try_acquire() for _ in range(3))
    limit.record_response(1.0, 2.0)
    assert limit.limit == 1
    limit.record_response(3.0, 3.01)
    assert limit.limit == LIMIT_MIN


def test_distant_cluster_is_not_mistaken_for_a_congested_one():
    async def scenario():
        limit = saturated_limit()
        await queued(limit, 60)
        for _ in range(LIMIT_FIRST):
            limit.record_response(0.0, 0.8)
        assert limit.limit == 2 * LIMIT_FIRST

    asyncio.run(scenario())


def test_long_scan_on_an_idle_client_is_not_mistaken_for_congestion():
    limit = ConcurrencyLimit()
    assert limit.try_acquire()
    limit.record_response(0.0, 0.01)
    limit.record_response(1.0, 5.0)
    assert limit.limit == LIMIT_FIRST


def test_limit_recovers_after_latency_has_risen_for_good():
    async def scenario():
        limit = saturated_limit(minimum=1)
        await queued(limit, 60)
        limit.record_response(0.0, 0.01)
        for started_s in range(int(BASELINE_AGE_S_MAX)):
            limit.record_response(started_s, started_s + 0.8)
        assert limit.limit == 1
        for started_s in range(int(BASELINE_AGE_S_MAX), 100):
            limit.record_response(started_s, started_s + 0.8)
        assert limit.limit > LIMIT_FIRST

    asyncio.run(scenario())


def test_calls_are_admitted_in_order_and_cancelled_ones_leak_no_slot():
    async def scenario():
        limit = saturated_limit()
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
        limit = saturated_limit()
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
        limit = saturated_limit()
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


def test_timeout_gives_later_calls_more_time():
    session = ScriptedSession()
    session.timeout_s = 30
    started_s = time.monotonic() - ATTEMPT_TIMEOUT_S
    session.admission.note_overload("Commit", started_s, status_codes.timed_out("node:1"))
    assert session.retry_state("Commit").timeout_s(time.monotonic()) > 2 * ATTEMPT_TIMEOUT_S


def test_lease_is_renewed_while_other_commits_wait():
    session = ScriptedSession(
        Commit=[state.CommitResponse(commit_ts=8, versions=[1])],
    )
    session.admission._limits["Commit"] = saturated_limit()
    lease = HeldLease("n", "a", "lock", "me", 10**6)
    lease._set_held(7, 0.0)
    assert session.run(leases.renew(session, lease)) == 0.0
    assert len(session.requests["Commit"]) == 1


def test_wait_for_a_lease_does_not_queue_behind_waits_for_other_leases():
    session = ScriptedSession(WaitForLease=[state.WaitForLeaseResponse(ended=True)])
    session.admission._limits["WaitForLease"] = saturated_limit()
    lease = HeldLease("n", "a", "lock", "me", 10**6)
    session.run(leases._wait_for_end(session, lease, float("inf")))
    assert session.unused() == {}


@pytest.mark.parametrize(
    ("name", "quota", "response"),
    [
        ("Commit", "user_leases_max", state.CommitResponse()),
        ("Commit", "user_expiry_backlog_max", state.CommitResponse()),
        ("Replay", "watchers", [state.ReplayResponse()]),
    ],
)
def test_call_that_waits_for_a_resource_holds_no_slot(name, quota, response):
    rejection = FailedAttempt(OverloadedError("", quota), True, Certainty.NOT_APPLIED)
    session = ScriptedSession(**{name: [rejection, response]})
    limit, in_flight = session.admission._limits[name], []

    async def sleep(_wait_s):
        in_flight.append(limit._in_flight)

    session.sleep = sleep
    if name == "Commit":
        session.run(session.unary(name, b""))
    else:
        position = Mock(next_request=state.ReplayRequest, new_items=lambda _: None)
        session.collect(session.resume(name, position, stale=False))
    assert (in_flight, limit._in_flight, limit.limit) == ([0], 0, LIMIT_FIRST)


def test_queued_commit_is_not_reported_as_aborted_if_a_concurrent_call_was_sent():
    async def scenario():
        session = ScriptedSession(Commit=[state.CommitResponse(commit_ts=8)])
        session.admission._limits["Commit"], session.timeout_s = saturated_limit(), 0.05
        commit = PendingCommit(session, [])
        first = asyncio.create_task(commit.send())
        await asyncio.sleep(0)
        assert (await commit.send(skips_queue=True)).commit_ts == 8
        with pytest.raises(OutcomeUnknownError):
            await first

    asyncio.run(scenario())
