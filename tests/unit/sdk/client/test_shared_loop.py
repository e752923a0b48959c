"""One asyncio client on many event loops and threads."""

import asyncio
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from statehouse import AsyncStatehouse, StatehouseError
from tests.fakes.fake_cluster import Stall
from tests.helpers.waiting import eventually


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def test_concurrent_loops_commit_exactly_once(fake):
    client = AsyncStatehouse(fake.url)

    async def write():
        return await asyncio.gather(*[client.put("a", "k", 1) for _ in range(10)])

    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(asyncio.run, write()) for _ in range(4)]
        commits = asyncio.run(write()) + [ts for future in futures for ts in future.result()]
    asyncio.run(client.close())
    assert sorted(commits) == list(range(1, 51))


def test_other_loop_is_served_while_the_first_is_blocked(fake):
    async def main():
        async with AsyncStatehouse(fake.url) as client:
            await client.put("a", "k", 1)
            return in_thread(asyncio.run, client.get("a", "k"))

    assert asyncio.run(main()) == 1


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_abandoned_loop_is_not_kept(fake):
    client = AsyncStatehouse(fake.url)

    def request():
        loop = asyncio.new_event_loop()
        loop.run_until_complete(client.put("a", "k", 1))
        return weakref.ref(loop)

    loop = in_thread(request)
    eventually(lambda: gc.collect() >= 0 and loop() is None, description="the loop to be freed")
    asyncio.run(client.close())


def test_discarded_client_closes_its_connections(fake):
    client = AsyncStatehouse(fake.url)
    in_thread(asyncio.run, client.put("a", "k", 1))
    transport = client._session._shared._transport
    assert transport._channels
    del client
    eventually(lambda: gc.collect() >= 0 and not transport._channels)


def test_cancelled_call_leaves_the_client_usable(fake):
    async def main():
        async with AsyncStatehouse(fake.url) as client:
            await client.put("a", "k", 1)
            fake.leader.script("Replay", Stall())
            read_task = asyncio.ensure_future(anext(client.replay("a")))
            await asyncio.to_thread(eventually, lambda: fake.leader.count("Replay"))
            read_task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await read_task
            return await client.get("a", "k")

    assert in_thread(asyncio.run, main()) == 1


def test_closed_client_is_closed_for_every_loop(fake):
    client = AsyncStatehouse(fake.url)
    asyncio.run(client.put("a", "k", 1))
    in_thread(asyncio.run, client.close())
    with pytest.raises(StatehouseError, match="this client is closed"):
        in_thread(asyncio.run, client.get("a", "k"))
