"""The clean-up after a cancellation, mostly anyio's, which comes again at every `await`."""

import asyncio
import signal
from collections import Counter
from contextlib import suppress
from functools import partial, wraps
from unittest.mock import patch

import anyio
import pytest
from statehouse._client.calls.transactions import sending
from statehouse._values import cleanup
from statehouse.errors import EffectUnknownError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.limits import PART_BYTES_MAX

from statehouse import AsyncStatehouse, NotFoundError, Statehouse, StatehouseError
from tests.helpers.interruptions import before_commit
from tests.helpers.waiting import TIMEOUT_S

TTL_S = 300
"""Longer than any test, so that only a release ends a lease."""


def on_event_loop(test):
    """Run an async test, which fails if a task's error is never retrieved."""

    @wraps(test)
    def run(*arguments, **fixtures):
        problems = []

        async def main():
            asyncio.get_running_loop().set_exception_handler(lambda _, it: problems.append(it))
            async with asyncio.timeout(TIMEOUT_S):
                await test(*arguments, **fixtures)

        asyncio.run(main())
        assert not problems

    return run


async def cancel(scope):
    scope.cancel()
    await asyncio.sleep(TTL_S)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.002)


async def other_tasks_end():
    await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})


def after_call(client, method, action):
    """Await `action(request)` after each call of this method, before its caller goes on."""
    unary = client._session.unary

    async def observed(name, request, **options):
        response = await unary(name, request, **options)
        if name == method:
            await action(request)
        return response

    client._session.unary = observed


async def assert_released(cluster, agent_id):
    async with AsyncStatehouse(cluster.endpoints) as other, other.claim(agent_id, timeout=20):
        assert len(await other.leases.list(agent_id)) == 1


def test_an_error_that_nobody_retrieves_fails_these_tests():
    async def fail():
        raise RuntimeError("Event loop is closed")

    @on_event_loop
    async def abandon_a_task():
        await asyncio.wait([asyncio.create_task(fail())])

    with pytest.raises(AssertionError, match="never retrieved"):
        abandon_a_task()


@on_event_loop
async def test_a_claim_is_released(cluster, agent_id):
    async with AsyncStatehouse(cluster.endpoints) as client:
        with anyio.CancelScope() as scope:
            async with client.claim(agent_id, ttl=TTL_S):
                await cancel(scope)
        assert scope.cancelled_caught
        await assert_released(cluster, agent_id)


@pytest.mark.parametrize("is_embedded", [False, True])
@on_event_loop
async def test_a_client_releases_its_leases_and_then_closes(
    cluster, agent_id, tmp_path, is_embedded
):
    url = str(tmp_path / "data") if is_embedded else cluster.endpoints
    with anyio.CancelScope() as scope:
        async with (
            AsyncStatehouse(url) as client,
            client.lease(agent_id, "outer", ttl=TTL_S),
            client.lease(agent_id, "inner", ttl=TTL_S),
        ):
            await cancel(scope)
    await other_tasks_end()
    with pytest.raises(StatehouseError, match="closed"):
        await client.head()
    async with AsyncStatehouse(url) as other:
        assert await other.leases.list(agent_id) == []


@on_event_loop
async def test_an_interrupted_acquisition_is_undone_before_the_client_closes(cluster, agent_id):
    async def cancel_once(_):
        if not scope.cancel_called:
            await cancel(scope)

    with anyio.CancelScope() as scope:
        async with AsyncStatehouse(cluster.endpoints) as client:
            after_call(client, "Commit", cancel_once)
            await client.claim(agent_id, ttl=TTL_S).acquire()
    assert scope.cancelled_caught
    await assert_released(cluster, agent_id)
    await other_tasks_end()


@on_event_loop
async def test_the_release_of_a_revoked_claim_fails_quietly(cluster, agent_id):
    async with AsyncStatehouse(cluster.endpoints) as client:
        with anyio.CancelScope() as scope:
            async with client.claim(agent_id, ttl=TTL_S):
                await client.leases.revoke(agent_id)
                await cancel(scope)
    assert scope.cancelled_caught
    await other_tasks_end()


@on_event_loop
async def test_an_outage_delays_neither_the_cancellation_nor_closing(
    fresh_cluster, agent_id, monkeypatch
):
    monkeypatch.setattr(cleanup, "CLOSE_WAIT_S_MAX", 0.1)
    node = await asyncio.to_thread(fresh_cluster, nodes=1)
    async with AsyncStatehouse(node.endpoints, timeout=TTL_S) as client:
        with anyio.CancelScope() as scope:
            async with client.claim(agent_id, ttl=TTL_S):
                await asyncio.to_thread(node.stop)
                await cancel(scope)
    assert scope.cancelled_caught
    await other_tasks_end()


@on_event_loop
async def test_a_cancelled_effect_releases_its_lease(cluster, agent_id):
    async def action():
        await cancel(scope)

    async with AsyncStatehouse(cluster.endpoints) as client:
        with anyio.CancelScope() as scope:
            await client.effect(agent_id, "run", "charge", action, ttl=TTL_S)
    async with AsyncStatehouse(cluster.endpoints) as other:
        assert await other.leases.list(agent_id) == []
        assert len(await other.effects.list_unknown(agent_id)) == 1


@on_event_loop
async def test_the_outcome_of_an_effect_that_has_run_is_recorded(cluster, agent_id):
    async def action():
        scope.cancel()
        # Like a payment in a thread, which anyio does not interrupt.
        with anyio.CancelScope(shield=True):
            await asyncio.sleep(0)
        return "receipt"

    async with AsyncStatehouse(cluster.endpoints) as client:
        with anyio.CancelScope() as scope:
            await client.effect(agent_id, "run", "charge", action)
        assert scope.cancelled_caught
    async with AsyncStatehouse(cluster.endpoints) as other:
        assert await other.effect(agent_id, "run", "charge", pytest.fail) == "receipt"


@on_event_loop
async def test_a_cancelled_upload_is_discarded(cluster, agent_id):
    parts = []

    async def cancel_after_one(request):
        parts.append(request)
        await cancel(scope)

    async with AsyncStatehouse(cluster.endpoints) as client:
        after_call(client, "UploadPart", cancel_after_one)
        with anyio.CancelScope() as scope:
            await client.put(agent_id, "key", bytes(2 * PART_BYTES_MAX))
    async with AsyncStatehouse(cluster.endpoints) as other:
        with pytest.raises(NotFoundError):
            await other._session.unary("UploadPart", parts[0])


@on_event_loop
async def test_replaced_channels_are_closed(cluster):
    async with AsyncStatehouse(cluster.endpoints) as client:
        await client.put("replaced", "key", 1)
        transport = client._session._channels
        channels = list(transport._channels.values())
        transport._channels.clear()
        with anyio.CancelScope() as scope:
            scope.cancel()
            await transport.end(*channels)
        await other_tasks_end()
        assert {channel.grpc_channel.get_state().name for channel in channels} == {"SHUTDOWN"}


@on_event_loop
async def test_an_integration_closes_both_of_its_clients(cluster):
    saver = StatehouseSaver(cluster.endpoints)
    config = {"configurable": {"thread_id": "closing"}}
    await asyncio.to_thread(saver.get_tuple, config)
    await saver.aget_tuple(config)
    blocking, aio = saver._clients.blocking, saver._clients.aio
    with anyio.CancelScope() as scope:
        async with saver:
            await cancel(scope)
    await other_tasks_end()
    with pytest.raises(StatehouseError, match="closed"):
        await aio.head()
    with pytest.raises(StatehouseError, match="closed"):
        await asyncio.to_thread(blocking.head)


def hold_back_commits(client):
    """Make the client's commits wait, as in an outage, until the returned event is set."""
    unary, is_back = client._session.unary, asyncio.Event()

    async def held_back(name, request, **options):
        if name == "Commit":
            await is_back.wait()
        return await unary(name, request, **options)

    client._session.unary = held_back
    return is_back


@on_event_loop
async def test_a_timeout_ends_its_block_while_the_clean_up_goes_on(cluster, agent_id):
    outage = []

    async def action():
        outage.append(hold_back_commits(client))
        deadline.reschedule(0)
        return "receipt"

    async with AsyncStatehouse(cluster.endpoints) as client:
        with pytest.raises(TimeoutError):
            async with (
                asyncio.timeout(None) as deadline,
                client.claim(agent_id, ttl=TTL_S) as claim,
                claim.client.lease(agent_id, "inner", ttl=TTL_S),
            ):
                await claim.client.effect(agent_id, "run", "charge", action, ttl=TTL_S)
        assert len(await client.leases.list(agent_id)) == 3
        outage[0].set()
    async with AsyncStatehouse(cluster.endpoints) as other:
        assert await other.leases.list(agent_id) == []
        assert await other.effect(agent_id, "run", "charge", pytest.fail) == "receipt"


@on_event_loop
async def test_a_cancelled_waiter_does_not_release_the_lease_object_it_shares(cluster, agent_id):
    async with AsyncStatehouse(cluster.endpoints) as client:
        lease = client.lease(agent_id, "lock", ttl=TTL_S)
        tasks = [asyncio.create_task(lease.acquire()) for _ in range(2)]
        _, (waiter,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        waiter.cancel()
        await asyncio.wait([waiter])
        assert [held.commit_ts for held in await client.leases.list(agent_id)] == [lease.commit_ts]
        await lease.release()


def test_nested_leases_share_one_wait(monkeypatch):
    monkeypatch.setattr(cleanup.time, "monotonic", lambda: 100.0)
    assert [cleanup.cancelled_wait_s(starts) for starts in ([100], [99.5, 100], [90, 100])] == [
        1,
        0.5,
        0,
    ]


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
def test_close_waits_for_the_clean_up_of_its_cancelled_caller(cluster, agent_id, library):
    async def main():
        with suppress(TimeoutError), anyio.CancelScope() as scope:
            async with (
                asyncio.timeout(None) as deadline,
                AsyncStatehouse(cluster.endpoints) as client,
                client.claim(agent_id, ttl=TTL_S),
            ):
                # Longer than a cancelled caller waits, and shorter than `close` does.
                asyncio.get_running_loop().call_later(2.2, hold_back_commits(client).set)
                scope.cancel() if library == "anyio" else deadline.reschedule(0)
                await asyncio.sleep(TTL_S)

    asyncio.run(main())  # Its end cancels whatever is left.
    with Statehouse(cluster.endpoints) as other:
        assert other.leases.list(agent_id) == []


def test_an_effect_can_run_after_ctrl_c_and_close(cluster, agent_id):
    client, commits = Statehouse(cluster.endpoints), []

    async def interrupted_then_slow(name, request, **options):
        if name == "Commit" and len(commits) == 1:
            await client._session.sleep(1.5)  # Longer than the interrupted caller waits.
        response = await unary(name, request, **options)
        if name == "Commit":
            commits.append(request)
            if len(commits) == 1:
                raise KeyboardInterrupt
        return response

    unary, client._session.unary = client._session.unary, interrupted_then_slow
    with pytest.raises(KeyboardInterrupt), client:
        client.effect(agent_id, "run", "charge", pytest.fail, ttl=TTL_S)
    with Statehouse(cluster.endpoints) as other:
        assert (other.leases.list(agent_id), other.effects.list_unknown(agent_id)) == ([], [])
        assert other.effect(agent_id, "run", "charge", lambda: "receipt") == "receipt"


def test_a_commit_whose_response_met_ctrl_c_is_not_denied_in_an_outage(cluster, agent_id):
    with Statehouse(cluster.endpoints) as client:
        tx = client.begin_transaction()
        tx.put(agent_id, "paid", 10)
        with (
            patch.object(sending, "_record_commit", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            tx.commit()
        commit_ts = client.get_state(agent_id, "paid").commit_ts
    assert tx.commit() == commit_ts  # The closed client reaches no node.


def test_an_effect_releases_its_lease_if_reading_its_result_raises(cluster, agent_id):
    class LazyResponse(dict):
        def __iter__(self):
            raise ConnectionError

        items = values = __iter__

    with Statehouse(cluster.endpoints) as client, pytest.raises(ConnectionError):
        client.effect(agent_id, "run", "charge", lambda: LazyResponse(id=1), ttl=TTL_S)
    with Statehouse(cluster.endpoints) as other:
        assert other.leases.list(agent_id) == []
        assert len(other.effects.list_unknown(agent_id)) == 1


@on_event_loop
async def test_a_start_is_not_withdrawn_once_another_worker_has_taken_over(cluster, agent_id):
    async def cancel_once(_):
        if not scope.cancel_called:
            await cancel(scope)

    async def take_over():
        await other.leases.revoke(agent_id, "effects/run/charge")
        with pytest.raises(ZeroDivisionError):
            await other.effect(agent_id, "run", "charge", lambda: 1 / 0, on_unknown="retry")

    async with AsyncStatehouse(cluster.endpoints) as other:
        with before_commit(2, take_over):  # After the start and its repeat comes the withdrawal.
            async with AsyncStatehouse(cluster.endpoints) as client:
                after_call(client, "Commit", cancel_once)
                with anyio.CancelScope() as scope:
                    await client.effect(agent_id, "run", "charge", pytest.fail)
        with pytest.raises(EffectUnknownError, match="ZeroDivisionError"):
            await other.effect(agent_id, "run", "charge", pytest.fail)


@pytest.mark.slow
@pytest.mark.parametrize("fatal_commit", ["start", "outcome"])
def test_deadlines_in_a_failover_neither_block_nor_repeat_effects(fresh_cluster, fatal_commit):
    cluster, keys = fresh_cluster(), [str(number) for number in range(40)]
    leader = cluster.node(cluster.leader())
    follower = cluster.node(leader.number % 3 + 1)
    calls, deadlines, timeouts, is_killed = Counter(), [], [], asyncio.Event()

    def kill_leader():
        if not is_killed.is_set():
            follower.signal(signal.SIGSTOP)  # Otherwise a quick election beats the deadlines.
            leader.signal(signal.SIGKILL)
            is_killed.set()

    async def allow_an_election():
        try:
            while sum(deadline.expired() for deadline in deadlines) < len(keys):
                await asyncio.sleep(0.01)
        finally:
            follower.signal(signal.SIGCONT)

    async def request(client, key):
        async def action():
            calls[key] += 1
            if not is_killed.is_set():
                if len(calls) == len(keys):
                    kill_leader()
                await is_killed.wait()
                deadline.reschedule(asyncio.get_running_loop().time() + 0.25)
            return key

        effect = partial(client.effect, "bank", "run", "pay", action, key=key)
        try:
            async with asyncio.timeout(0.25 if fatal_commit == "start" else None) as deadline:
                deadlines.append(deadline)
                await effect()
        except TimeoutError:
            timeouts.append(key)
        return await effect()

    async def main():
        async with AsyncStatehouse(cluster.endpoints) as client:
            await client.effect("bank", "run", "connect", lambda: None)
            unary = client._session.unary

            def killing(name, *arguments, **options):
                if name == "Commit" and fatal_commit == "start":
                    kill_leader()
                return unary(name, *arguments, **options)

            client._session.unary = killing
            requests = [request(client, key) for key in keys]
            *results, _ = await asyncio.gather(*requests, allow_an_election())
            return results

    assert asyncio.run(main()) == keys
    assert calls == Counter(timeouts) == Counter(keys)
