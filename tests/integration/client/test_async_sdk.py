"""Hundreds of tasks share one asyncio client; no call is lost, duplicated or misrouted."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import TypeVar

import pytest
from statehouse.testing import LocalCluster

from statehouse import (
    AsyncStatehouse,
    ConflictError,
    OutcomeUnknownError,
    Statehouse,
    StatehouseError,
    TooLargeError,
    TransactionError,
)
from tests.conftest import StartCluster
from tests.helpers.waiting import TIMEOUT_S
from tests.helpers.workload import AGENT, WriterOutcomes, check_history

TASKS = 64

T = TypeVar("T")


async def put(client: AsyncStatehouse, agent_id: str, key: str, value: object) -> int:
    async with client.begin_transaction() as tx:
        tx.write(agent_id, key, value)
    assert tx.commit_ts is not None
    return tx.commit_ts


async def until(condition: Callable[[], T], *, description: str) -> T:
    """Return the first truthy result of `condition`."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not (value := condition()):
                await asyncio.sleep(0.02)
            return value
    except TimeoutError:
        raise AssertionError(f"{description} did not happen within {TIMEOUT_S:g} s") from None


def run_scenario(
    cluster: LocalCluster, scenario: Callable[[AsyncStatehouse], Coroutine[None, None, None]]
) -> None:
    """Run the scenario and check that it leaks no tasks."""

    async def main() -> None:
        async with AsyncStatehouse(cluster.endpoints, timeout=60) as client:
            await scenario(client)
        leaked = asyncio.all_tasks() - {asyncio.current_task()}
        if leaked:
            _, leaked = await asyncio.wait(leaked, timeout=60)
        assert not leaked

    asyncio.run(main())


def test_each_task_gets_its_own_responses(cluster: LocalCluster, agent_id: str) -> None:
    async def scenario(client: AsyncStatehouse) -> None:
        async def work(number: int) -> list[int]:
            commit_timestamps = []
            for iteration in range(5):
                at = await put(client, agent_id, f"k{number}", [number, iteration])
                record = await client.get_state(agent_id, f"k{number}")
                assert (record.value, record.version, record.commit_ts) == (
                    [number, iteration],
                    iteration + 1,
                    at,
                )
                assert record.served_at >= at
                commit_timestamps.append(at)
            return commit_timestamps

        commit_timestamps = await asyncio.gather(*[work(number) for number in range(256)])
        all_timestamps = [at for timestamps in commit_timestamps for at in timestamps]
        assert len(set(all_timestamps)) == 256 * 5

    run_scenario(cluster, scenario)


def test_errors_affect_only_the_failing_calls_of_a_batch(
    cluster: LocalCluster, agent_id: str
) -> None:
    async def scenario(client: AsyncStatehouse) -> None:
        await put(client, agent_id, "taken", 1)

        async def work(number: int) -> int:
            if number == 7:
                async with client.begin_transaction() as tx:
                    tx.write(agent_id, "taken", 2, if_absent=True)
            if number == 8:
                # Only the server enforces this limit.
                async with client.begin_transaction(reason="x" * 20_000) as tx:
                    tx.write(agent_id, "large", 2)
            return await put(client, agent_id, f"k{number}", number)

        tasks = [work(number) for number in range(TASKS)]
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        conflict, rejected = outcomes[7:9]
        assert isinstance(conflict, ConflictError)
        assert conflict.conflicts[0].key == "taken"
        assert isinstance(rejected, TransactionError)
        assert isinstance(rejected.cause, TooLargeError)
        others = [outcome for number, outcome in enumerate(outcomes) if number not in (7, 8)]
        assert all(isinstance(outcome, int) for outcome in others), others
        assert len(await client.list_keys(agent_id)) == TASKS - 2 + 1

    run_scenario(cluster, scenario)


def test_large_and_small_values_are_sent_concurrently(cluster: LocalCluster, agent_id: str) -> None:
    async def scenario(client: AsyncStatehouse) -> None:
        async def work(number: int) -> bool:
            value = bytes([number]) * (900_000 if number % 16 == 0 else 10)
            await put(client, agent_id, f"k{number}", value)
            return (await client.get_state(agent_id, f"k{number}")).value == value

        outcomes = await asyncio.gather(*[work(number) for number in range(TASKS)])
        assert outcomes == [True] * TASKS

    run_scenario(cluster, scenario)


@pytest.mark.slow
def test_calls_beyond_the_servers_concurrency_limit_all_complete(
    cluster: LocalCluster, agent_id: str
) -> None:
    async def scenario(client: AsyncStatehouse) -> None:
        await put(client, agent_id, "k", 1)
        reads = [client.get_state(agent_id, "k") for _ in range(3000)]
        assert {result.value for result in await asyncio.gather(*reads)} == {1}

    run_scenario(cluster, scenario)


def test_concurrent_increments_are_not_lost(cluster: LocalCluster, agent_id: str) -> None:
    async def scenario(client: AsyncStatehouse) -> None:
        async def add(tx):
            tx.write(agent_id, "n", ((await tx.get(agent_id, "n")) or 0) + 1)

        async def work() -> None:
            for _ in range(10):
                await client.transact(add, attempts=300, timeout=60)

        await asyncio.gather(*[work() for _ in range(8)])
        record = await client.get_state(agent_id, "n")
        assert (record.value, record.version) == (80, 80)

    run_scenario(cluster, scenario)


class Writers:
    """Tasks that each write 1, 2, 3, ... to their own key until stopped.

    A commit is cancelled in flight with `cancel_probability`, and retried by `stop`.
    """

    def __init__(
        self, client: AsyncStatehouse, count: int, cancel_probability: float = 0.0
    ) -> None:
        self.outcomes = {f"writer-{number}": WriterOutcomes() for number in range(count)}
        self.in_doubt = []
        self._client = client
        self._cancel_probability = cancel_probability
        self._rng = random.Random(7)
        self._stopped = False
        self._tasks = [
            asyncio.create_task(self._write(key, outcomes))
            for key, outcomes in self.outcomes.items()
        ]

    async def stop(self) -> None:
        """Stop the writers after their current write, then retry the in-doubt commits."""
        self._stopped = True
        await asyncio.gather(*self._tasks)
        for tx, value, outcomes in self.in_doubt:
            outcomes.acknowledged[value] = await tx.commit()

    @property
    def acknowledged_count(self) -> int:
        return sum(len(outcomes.acknowledged) for outcomes in self.outcomes.values())

    async def _write(self, key: str, outcomes: WriterOutcomes) -> None:
        value = 0
        while not self._stopped:
            value += 1
            tx = self._client.begin_transaction()
            tx.write(AGENT, key, {"value": value})
            try:
                outcomes.acknowledged[value] = await self._commit(tx)
            except asyncio.CancelledError:
                self.in_doubt.append((tx, value, outcomes))
            except OutcomeUnknownError:
                outcomes.unknown.add(value)
            except StatehouseError:
                outcomes.rejected.add(value)

    async def _commit(self, tx) -> int:
        commit_task = asyncio.create_task(tx.commit())
        if self._rng.random() < self._cancel_probability:
            await asyncio.sleep(self._rng.uniform(0, 0.01))
            commit_task.cancel()
        return await commit_task


def test_leader_failure_loses_and_duplicates_nothing(fresh_cluster: StartCluster) -> None:
    cluster = fresh_cluster(nodes=3)

    async def scenario(client: AsyncStatehouse) -> None:
        writers = Writers(client, TASKS)
        for kill in (True, True, False):
            before = writers.acknowledged_count
            await until(
                lambda before=before: writers.acknowledged_count > before + 500,
                description="500 more commits",
            )
            if kill:
                leader = await until(cluster.leader, description="a leader")
                cluster.kill(leader)
                cluster.spawn(leader)
        await writers.stop()
        rejected = {value for outcomes in writers.outcomes.values() for value in outcomes.rejected}
        assert rejected == set()
        check(cluster, writers)

    run_scenario(cluster, scenario)


def test_retried_cancelled_commits_are_applied_exactly_once(
    fresh_cluster: StartCluster,
) -> None:
    cluster = fresh_cluster(nodes=3)

    async def scenario(client: AsyncStatehouse) -> None:
        writers = Writers(client, TASKS, cancel_probability=0.2)
        await until(lambda: len(writers.in_doubt) > 100, description="100 cancelled commits")
        leader = await until(cluster.leader, description="a leader")
        cluster.kill(leader)
        cluster.spawn(leader)
        before = writers.acknowledged_count
        await until(
            lambda: writers.acknowledged_count > before + 300,
            description="more commits",
        )
        await writers.stop()
        check(cluster, writers)

    run_scenario(cluster, scenario)


def check(cluster: LocalCluster, writers: Writers) -> None:
    cluster.wait(lambda reports: all(report.serving for report in reports), timeout=TIMEOUT_S)
    with Statehouse(cluster.endpoints) as client:
        check_history(client, writers.outcomes)
