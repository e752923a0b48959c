"""Behavior that is specific to the asyncio client: concurrency, cancellation and event loops."""

import asyncio
import subprocess
import sys
from unittest import mock

import pytest
from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.blocking.client import Statehouse
from statehouse._client.session.retry import RetryState
from statehouse._client.transport import framing
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    OutcomeUnknownError,
    StatehouseError,
    TransactionError,
    TransactionFinishedError,
    UnavailableError,
)
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from tests.fakes.fake_cluster import CHUNK_ROWS_MAX, Reject, Stall
from tests.helpers.waiting import TIMEOUT_S


async def put(client, key="k", value=1):
    async with client.begin_transaction() as tx:
        tx.write("a", key, value)
    return tx.commit_ts


async def until(condition):
    while not condition():
        await asyncio.sleep(0.002)


def with_client(scenario):
    """Run an async test with a client of `fake`, and check that it leaks no task."""

    def test(self, fake):
        async def main():
            async with asyncio.timeout(TIMEOUT_S):
                async with AsyncStatehouse(fake.url) as client:
                    await scenario(self, client, fake)
                await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

        asyncio.run(main())

    test.__name__ = scenario.__name__
    return test


class TestConcurrency:
    @with_client
    async def test_concurrent_first_reads_share_one_snapshot(self, client, fake):
        snapshots = iter((7, 8))

        async def unary(name, request):
            served_at = state.GetRequest.FromString(request).at.commit_ts or next(snapshots)
            await asyncio.sleep(0)
            return state.GetResponse(served_at=served_at)

        with mock.patch.object(client._session, "unary", unary):
            tx = client.begin_transaction()
            results = await asyncio.gather(tx.get_state("a", "x"), tx.get_state("a", "y"))
        assert [result.served_at for result in results] == [7, 7]

    @pytest.mark.extended
    @with_client
    async def test_tasks_share_a_stream_and_get_their_own_responses(self, client, fake):
        async def work(number):
            for step in range(10):
                await put(client, f"k{number}", [number, step])
                record = await client.get_state("a", f"k{number}")
                assert (record.value, record.version) == ([number, step], step + 1)

        await put(client)
        await asyncio.gather(*[work(number) for number in range(64)])
        assert fake.state.commit_ts == 641
        assert max(fake.state.executed.values()) == 1
        assert max(fake.nodes[0].messages) > 16

    @with_client
    async def test_conflict_fails_only_its_own_commit(self, client, fake):
        await put(client)
        fake.nodes[0].script("Commit", None, Reject(common.REASON_CONFLICT), None)
        puts = [put(client, f"k{number}") for number in range(3)]
        outcomes = await asyncio.gather(*puts, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [int, ConflictError, int]

    @with_client
    async def test_stalled_call_does_not_block_others(self, client, fake):
        await put(client)
        fake.nodes[0].script("Get", Stall())
        with mock.patch.object(RetryState, "_attempt_timeout_s", 30.0):
            stalled = asyncio.create_task(client.get_state("a", "k"))
            await until(lambda: fake.nodes[0].count("Get") == 1)
            assert await put(client, "j") == 2
        assert not stalled.done()
        stalled.cancel()
        await asyncio.wait([stalled])

    @with_client
    async def test_results_match_the_blocking_client(self, client, fake):
        with Statehouse(fake.url) as blocking:
            with blocking.begin_transaction(actor="me") as tx:
                tx.write("a", "k", {"n": 1})
            assert await client.get_state("a", "k") == blocking.get_state("a", "k")
            assert [event async for event in client.replay("a")] == list(blocking.replay("a"))
            assert [line async for line in client.replay_pretty("a")] == list(
                blocking.replay_pretty("a")
            )

    @with_client
    async def test_concurrent_commit_calls_commit_once(self, client, fake):
        tx = client.begin_transaction()
        tx.write("a", "k", 1)
        assert await asyncio.gather(tx.commit(), tx.commit()) == [1, 1]
        assert fake.state.commit_ts == 1

    @with_client
    async def test_transact_requires_a_coroutine_function(self, client, fake):
        with pytest.raises(InvalidRequestError, match="async def"):
            await client.transact(lambda tx: tx.write("a", "k", 1))
        assert fake.state.commit_ts == 0


class TestCancellation:
    @with_client
    async def test_cancelled_commit_is_in_doubt_until_retried(self, client, fake):
        await put(client)
        tx = client.begin_transaction()
        tx.write("a", "k", 2)
        fake.nodes[0].script("Commit", Stall(after=True))
        commit_task = asyncio.create_task(tx.commit())
        await until(lambda: fake.state.commit_ts == 2)
        commit_task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await commit_task
        with pytest.raises(OutcomeUnknownError):
            tx.abort()
        with pytest.raises(OutcomeUnknownError):
            tx.write("a", "k", 3)
        assert await tx.commit() == 2
        assert set(fake.state.executed.values()) == {1}

    @with_client
    async def test_timeout_during_commit_leaves_it_in_doubt(self, client, fake):
        await put(client)
        fake.nodes[0].script("Commit", Stall())
        tx = client.begin_transaction()

        async def commit_with_timeout():
            async with asyncio.timeout(None) as limit, tx:
                expiry = asyncio.create_task(expire(limit))
                tx.write("a", "k", 2)
            await expiry

        async def expire(limit):
            await until(lambda: fake.nodes[0].count("Commit") == 2)
            limit.reschedule(0)

        with pytest.raises(TimeoutError):
            await commit_with_timeout()
        assert await tx.commit() == 2
        assert tx.versions == [2]

    @with_client
    async def test_idempotency_key_of_a_cancelled_commit_is_not_reused(self, client, fake):
        await put(client)
        for number in range(5):
            fake.nodes[0].script("Commit", Stall())
            count = fake.nodes[0].count("Commit")
            cancelled = asyncio.create_task(put(client, f"cancelled {number}"))
            await until(lambda count=count: fake.nodes[0].count("Commit") > count)
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
            await put(client, f"k{number}")
        sequences = [sequence for _, sequence in fake.state.stored_results]
        assert sequences == [1, 3, 5, 7, 9, 11]

    @with_client
    async def test_cancellation_before_commit_aborts(self, client, fake):
        async def work():
            nonlocal tx
            async with client.begin_transaction() as tx:
                tx.write("a", "k", 1)
                await asyncio.sleep(60)

        tx = None
        task = asyncio.create_task(work())
        await until(lambda: tx is not None)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        with pytest.raises(TransactionFinishedError, match="aborted"):
            await tx.commit()
        assert fake.state.commit_ts == 0

    @with_client
    async def test_cancelled_read_does_not_affect_later_calls(self, client, fake):
        await put(client)
        fake.nodes[0].script("Get", *[Stall()] * 8)
        reads = [asyncio.create_task(client.get_state("a", "k")) for _ in range(8)]
        await until(lambda: fake.nodes[0].count("Get") == 8)
        for read in reads:
            read.cancel()
        await asyncio.wait(reads)
        assert all(read.cancelled() for read in reads)
        assert (await client.get_state("a", "k")).value == 1
        assert fake.nodes[0].messages[-1] == 1

    @with_client
    async def test_cancelled_list_releases_its_stream(self, client, fake):
        keys = [f"k{number}" for number in range(CHUNK_ROWS_MAX + 1)]
        for key in keys:
            await client.put("a", key, 1)
        fake.nodes[0].script("ListKeys", Stall())
        list_task = asyncio.create_task(client.list_keys("a"))
        await until(lambda: fake.nodes[0].count("ListKeys") == 1)
        list_task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await list_task
        assert await client.list_keys("a") == keys

    @with_client
    async def test_waiting_for_an_election_can_be_cancelled(self, client, fake):
        await put(client)
        fake.elect(None)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(put(client), 0.2)
        fake.elect(fake.nodes[1])
        # The cancelled commit may have been in flight, and may have been applied first.
        assert await put(client) == fake.state.commit_ts
        assert max(fake.state.executed.values()) == 1


class TestReplacedChannel:
    """This happens when credentials are reloaded twice while calls are in flight."""

    @with_client
    async def test_calls_in_flight_move_to_a_new_channel(self, client, fake):
        await put(client)
        fake.nodes[0].script("Scan", Stall())
        scan_task = asyncio.create_task(client.scan_prefix("a", ""))
        await until(lambda: fake.nodes[0].count("Scan") == 1)
        channels = client._session._channels
        await channels.end(channels._channels.pop(fake.nodes[0].address))
        assert [record.key for record in await scan_task] == ["k"]


class TestIterators:
    @with_client
    async def test_breaking_out_of_a_replay_releases_its_stream(self, client, fake):
        with mock.patch.object(framing, "IDLE_S", 0.05):
            await put(client)
            async for event in client.replay("a", follow=True):
                assert event.commit_ts == 1
                break
            # Idle streams close by themselves, but a leaked follow stream would not.
            await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    @with_client
    async def test_follow_survives_a_leader_change(self, client, fake):
        received = []

        async def follow():
            async for event in client.replay("a", follow=True):
                received.append(event.commit_ts)
                if len(received) == 20:
                    return

        task = asyncio.create_task(follow())
        for number in range(20):
            if number == 10:
                fake.elect(fake.nodes[1])
            await put(client, f"k{number}")
        await task
        assert received == list(range(1, 21))

    @with_client
    async def test_follow_can_be_cancelled(self, client, fake):
        async def follow():
            async for _ in client.replay("a", follow=True):
                pass

        task = asyncio.create_task(follow())
        await put(client)
        await until(lambda: fake.nodes[0].count("Replay") == 1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


class TestClosing:
    @with_client
    async def test_calls_in_flight_fail_with_a_clear_error(self, client, fake):
        await put(client)
        fake.nodes[0].script("Get", Stall())
        fake.nodes[0].script("Commit", Stall())
        fake.nodes[0].script("Scan", Stall())
        calls = [
            asyncio.create_task(call)
            for call in (client.get_state("a", "k"), put(client), client.scan_prefix("a", ""))
        ]
        await until(lambda: {"Get", "Scan"} <= set(fake.nodes[0].calls))
        await until(lambda: fake.nodes[0].count("Commit") == 2)
        await client.close()
        get_error, commit_error, scan_error = await asyncio.gather(*calls, return_exceptions=True)
        message = "this client is closed; create a new AsyncStatehouse()"
        assert str(get_error) == str(scan_error) == message
        assert isinstance(commit_error, OutcomeUnknownError)
        assert message in str(commit_error)

    @with_client
    async def test_follow_in_flight_fails_with_a_clear_error(self, client, fake):
        await put(client)
        events = client.replay("a", follow=True)
        assert (await anext(events)).commit_ts == 1
        task = asyncio.ensure_future(anext(events))
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(StatehouseError, match="closed"):
            await task

    @with_client
    async def test_closed_client_raises_and_close_is_idempotent(self, client, fake):
        await put(client)
        await client.close()
        await client.close()
        with pytest.raises(StatehouseError, match="create a new AsyncStatehouse"):
            await client.version()
        with pytest.raises(StatehouseError, match="closed"):
            await put(client)

    def test_unused_client_closes_cleanly(self):
        async def main():
            async with AsyncStatehouse("127.0.0.1:1"):
                pass

        asyncio.run(main())

    @pytest.mark.extended
    def test_unclosed_client_exits_without_warnings(self, external_url):
        code = (
            "import asyncio; from statehouse import AsyncStatehouse\n"
            "async def main():\n"
            # Avoid slow-callback warnings on a busy machine.
            "    asyncio.get_running_loop().slow_callback_duration = 60\n"
            f"    client = AsyncStatehouse({external_url!r})\n"
            "    async with client.begin_transaction() as tx:\n"
            "        tx.write('a', 'k', 1)\n"
            "    async for event in client.replay('a', follow=True):\n"
            "        break\n"
            "asyncio.run(main())\n"
        )
        process = subprocess.run(
            [sys.executable, "-X", "dev", "-W", "error", "-c", code],
            capture_output=True,
            text=True,
            check=False,
        )
        assert (process.returncode, process.stdout, process.stderr) == (0, "", "")


class TestEventLoops:
    def test_one_client_serves_successive_and_stopped_loops(self, fake):
        client = AsyncStatehouse(fake.url)
        first = asyncio.new_event_loop()
        assert first.run_until_complete(put(client)) == 1

        async def replay():
            return [event.commit_ts async for event in client.replay("a")]

        assert asyncio.run(put(client)) == 2
        assert asyncio.run(replay()) == [1, 2]
        assert first.run_until_complete(put(client)) == 3
        first.run_until_complete(client.close())
        first.close()

    def test_client_can_be_created_before_the_loop(self, fake):
        client = AsyncStatehouse(fake.url)
        tx = client.begin_transaction()
        tx.write("a", "k", 1)

        async def use():
            async with client:
                assert await tx.commit() == 1

        asyncio.run(use())

    def test_use_without_a_loop_is_rejected(self, fake):
        with pytest.raises(StatehouseError, match="no running event loop"):
            AsyncStatehouse(fake.url).replay("a")


def test_unavailable_cluster_raises_the_usual_errors(fake):
    async def main():
        async with AsyncStatehouse(fake.url) as client:
            await put(client)
            client._session.timeout_s = 1.2
            for node in fake.nodes:
                node.stop()
            with pytest.raises(UnavailableError, match="gave up after"):
                await client.get_state("a", "k")
            with pytest.raises(TransactionError):
                await put(client)

    asyncio.run(main())
