"""A `transact` function that writes through the client, not its transaction, gets a warning."""

import asyncio
import linecache
import warnings
from contextlib import contextmanager

import pytest
from statehouse.errors import OutsideTransactionWarning
from statehouse.integrations._base.conflicts import retry_conflicts

from statehouse import AsyncStatehouse, ConflictError, Statehouse
from tests.fixtures import clients

client = clients.of_cluster_for_the_file


@contextmanager
def warned_lines():
    """Yield a list that has the source line of each warning after the block."""
    lines = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", OutsideTransactionWarning)
        yield lines
    lines += [linecache.getline(each.filename, each.lineno).strip() for each in caught]


def test_each_kind_of_write_is_named_by_its_line(client, agent_id):
    view = client.with_options(stale=False)

    def pay(_tx):
        client.put(agent_id, "paid", 10)
        view.increment(agent_id, "count")
        client.transact(lambda inner: inner.put(agent_id, "nested", 1))
        client.labels.set(agent_id, "paid")

    with warned_lines() as lines:
        client.transact(pay)
    assert [line.partition("(")[0] for line in lines] == [
        "client.put",
        "view.increment",
        "client.transact",
        "client.labels.set",
    ]


def test_as_an_error_the_warning_prevents_the_write(client, agent_id):
    with pytest.raises(OutsideTransactionWarning):
        client.transact(lambda _: client.put(agent_id, "paid", 10))
    assert client.get(agent_id, "paid") is None


def test_other_clients_leases_and_effects_are_not_reported(cluster, client, agent_id):
    def work(tx):
        other.put(agent_id, "log", 1)
        with client.lease(agent_id, "lock"):
            tx.put(agent_id, "receipt", client.effect(agent_id, "run", "pay", lambda: 17))

    with Statehouse(cluster.endpoints) as other, warned_lines() as lines:
        client.transact(work)
        client.put(agent_id, "afterwards", 1)
    assert lines == []


def run_async(cluster, test):
    async def main():
        async with AsyncStatehouse(cluster.endpoints) as client:
            await test(client)

    with warned_lines() as lines:
        asyncio.run(main())
    return lines


def test_writes_of_the_function_and_of_the_tasks_that_it_awaits_are_reported(cluster, agent_id):
    async def test(client):
        async def helper():
            await client.put(agent_id, "b", 1)

        async def pay(_tx):
            await client.put(agent_id, "a", 1)
            await asyncio.gather(helper())
            await asyncio.gather(client.put(agent_id, "c", 1))

        await client.transact(pay)

    assert run_async(cluster, test) == [
        'await client.put(agent_id, "a", 1)',
        'await client.put(agent_id, "b", 1)',
        "await client.transact(pay)",  # No line of the application is on that task's stack.
    ]


def test_a_task_that_outlives_the_function_is_not_reported(cluster, agent_id):
    async def test(client):
        has_written, has_returned = asyncio.Event(), asyncio.Event()

        async def background():
            await client.put(agent_id, "during", 1)
            has_written.set()
            await has_returned.wait()
            await client.put(agent_id, "after", 1)

        async def start(_tx):
            tasks = [asyncio.create_task(background())]
            await has_written.wait()
            return tasks

        (task,) = await client.transact(start)
        has_returned.set()
        await task

    assert run_async(cluster, test) == []


def test_retry_conflicts_is_not_reported_after_a_conflict(cluster, agent_id):
    async def test(client):
        async def attempt():
            if await client.increment(agent_id, "attempts") < 3:
                raise ConflictError("again")

        await retry_conflicts(client, attempt)
        assert await client.get(agent_id, "attempts") == 3

    assert run_async(cluster, test) == []
