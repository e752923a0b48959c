"""A watch without `after` delivers what is committed after it was opened, and nothing earlier."""

import asyncio
import socket

import pytest

from statehouse import AsyncStatehouse, Statehouse, TransactionError, UnavailableError


@pytest.fixture
def other(cluster, agent_id):
    with Statehouse(cluster.endpoints) as other:
        other.put(agent_id, "approval", "old")
        yield other


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


def run(url, test, **options):
    async def main():
        async with AsyncStatehouse(url, **options) as client:
            return await test(client)

    return asyncio.run(main())


async def first_value(events):
    event = await anext(events)
    await events.aclose()
    return event.operations[0].value


def test_a_blocking_watch_starts_when_it_is_opened(cluster, other, agent_id):
    with Statehouse(cluster.endpoints) as client:
        events = client.watch(agent_id, timeout=20)
        other.put(agent_id, "approval", "new")
        assert next(events).operations[0].value == "new"
        events.close()


def test_an_async_watch_delivers_its_clients_next_commit(cluster, other, agent_id):
    async def test(client):
        watches = [client.watch(agent_id, timeout=20) for _ in range(3)]
        await client.put(agent_id, "request", "mine")
        return [await first_value(events) for events in watches]

    assert run(cluster.endpoints, test) == ["mine"] * 3


def test_an_awaited_watch_delivers_anyones_next_commit(cluster, other, agent_id):
    async def test(client):
        events = await client.watch(agent_id, timeout=20)
        other.put(agent_id, "approval", "new")
        return await first_value(events)

    assert run(cluster.endpoints, test) == "new"


def test_commits_go_on_beside_watches_that_are_closed_or_never_read(cluster, other, agent_id):
    async def test(client):
        await client.watch(agent_id).aclose()
        client.watch(agent_id)
        await client.put(agent_id, "note", 1)
        assert not client._session.watch_starts

    run(cluster.endpoints, test)
    assert other.get(agent_id, "note") == 1


def test_a_watch_that_could_not_start_raises_when_it_is_read(closed_port):
    with Statehouse(closed_port, timeout=0.2) as client:
        events = client.watch("scout")
        with pytest.raises(UnavailableError):
            next(events)


def test_in_an_outage_a_commit_beside_a_new_watch_fails_as_usual(closed_port):
    async def test(client):
        events = client.watch("scout")
        with pytest.raises(TransactionError, match="nothing was committed") as caught:
            await client.put("scout", "note", 1)
        assert isinstance(caught.value.cause, UnavailableError)
        with pytest.raises(UnavailableError):
            await events

    run(closed_port, test, timeout=0.2)
