"""What a lease's block fences, and what it spares. `test_scopes.py` tries every method in one."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from statehouse.integrations.chat import AsyncChat

from statehouse import AsyncStatehouse, LeaseLostError
from tests.fixtures import clients

client = clients.of_cluster_for_the_file
other = clients.of_cluster_for_the_file


def lost_at_the_end():
    return pytest.raises(LeaseLostError, match="What the block has committed stays")


def test_a_former_holder_cannot_overwrite_its_successor(client, other, agent_id):
    with lost_at_the_end(), client.lease(agent_id, "map"):
        client.put(agent_id, "route", "north")
        other.leases.revoke(agent_id, "map")
        with other.lease(agent_id, "map"):
            other.put(agent_id, "map", "new")
            with pytest.raises(LeaseLostError):
                client.with_options(stale=True).put(agent_id, "map", "stale")
    assert [record.value for record in client.scan_prefix(agent_id, "")] == ["new", "north"]


def test_a_transaction_that_also_writes_another_agent_is_fenced_whole(client, other, agent_id):
    with lost_at_the_end(), client.lease(agent_id, "map"):
        other.leases.revoke(agent_id, "map")
        tx = client.begin_transaction()
        tx.put(f"{agent_id}-log", "entry", 1)
        tx.put(agent_id, "map", "stale")
        with pytest.raises(LeaseLostError):
            tx.commit()
        client.with_options(namespace=agent_id).put(agent_id, "map", "a namesake")
    assert client.get(f"{agent_id}-log", "entry") is None


def test_an_effect_that_has_begun_records_its_outcome(client, other, agent_id):
    def charge():
        other.leases.revoke(agent_id, "map")
        return "receipt"

    with lost_at_the_end(), client.lease(agent_id, "map"):
        client.effect(agent_id, "run", "charge", charge)
    assert client.effect(agent_id, "run", "charge", lambda: "another receipt") == "receipt"


def test_a_release_ends_the_fence_and_acquiring_again_renews_it(client, other, agent_id):
    with lost_at_the_end(), client.lease(agent_id, "map") as lease:
        lease.release()
        client.put(agent_id, "map", "unlocked")
        lease.acquire()
        client.put(agent_id, "map", "locked")
        other.leases.revoke(agent_id, "map")
        with pytest.raises(LeaseLostError):
            client.put(agent_id, "map", "stale")
    client.put(agent_id, "map", "afterwards")


def test_a_block_can_remove_its_agent(client, agent_id):
    client.put(agent_id, "map", "old")
    with lost_at_the_end(), client.lease(agent_id, "map"):
        client.remove_agent(agent_id)
    assert client.list_keys(agent_id) == []


def test_another_thread_is_spared(client, other, agent_id):
    with ThreadPoolExecutor(1) as requests:
        requests.submit(client.health).result()
        with lost_at_the_end(), client.lease(agent_id, "map"):
            other.leases.revoke(agent_id, "map")
            requests.submit(client.put, agent_id, "note", True).result()
    assert client.get(agent_id, "note")


def test_the_blocks_tasks_stay_fenced_after_a_loss_and_others_never_are(cluster, other, agent_id):
    async def main(client):
        async def write(key, signal):
            await signal.wait()
            await client.put(agent_id, key, True)

        is_lost, has_ended = asyncio.Event(), asyncio.Event()
        unrelated = asyncio.create_task(write("unrelated", is_lost))
        with lost_at_the_end():
            async with client.lease(agent_id, "map"):
                later = asyncio.create_task(write("later", has_ended))
                other.leases.revoke(agent_id, "map")
                is_lost.set()
                await unrelated
                with pytest.raises(LeaseLostError):
                    await asyncio.gather(write("own", is_lost))
        has_ended.set()
        with pytest.raises(LeaseLostError):
            await later
        await client.put(agent_id, "afterwards", True)
        await client.close()

    asyncio.run(main(AsyncStatehouse(cluster.endpoints)))
    assert other.list_keys(agent_id) == ["afterwards", "unrelated"]


def test_a_release_fails_no_task_of_the_block(cluster, other, agent_id):
    async def main(client):
        async def write_on():
            for number in range(20):
                await client.put(agent_id, "count", number)

        async with client.lease(agent_id, "map"):
            tasks = [asyncio.create_task(client.put(agent_id, "photo", bytes(5_000_000)))]
            tasks.append(asyncio.create_task(write_on()))
            await asyncio.sleep(0)
        await asyncio.gather(*tasks)
        await client.close()

    asyncio.run(main(AsyncStatehouse(cluster.endpoints)))
    assert other.list_keys(agent_id) == ["count", "photo"]


def test_an_effect_is_not_retried_once_the_lease_is_lost(client, other, agent_id):
    def look_up():
        if other.leases.list(agent_id)[-1].name == "map":
            other.leases.revoke(agent_id, "map")

    with pytest.raises(ZeroDivisionError):
        client.effect(agent_id, "run", "charge", lambda: 1 / 0, ttl=1)
    with lost_at_the_end(), client.lease(agent_id, "map"), pytest.raises(LeaseLostError):
        client.effect(agent_id, "run", "charge", lambda: pytest.fail("ran"), on_unknown=look_up)


def test_an_integration_that_needs_the_other_kind_of_client_is_fenced(client, other, agent_id):
    chat = AsyncChat(agent_id, client)
    agent_id = chat.agent_id
    with lost_at_the_end(), client.lease(agent_id, "map"):
        other.leases.revoke(agent_id, "map")
        with pytest.raises(LeaseLostError):
            asyncio.run(chat.append({"role": "user", "content": "stale"}))
    assert other.list_keys(agent_id) == []


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_a_generators_consumer_can_acquire_again_and_its_earlier_tasks_stay_fenced(
    cluster, other, agent_id, is_closed_first
):
    async def lead(client):
        async with client.lease(agent_id, "leader"):
            yield

    async def main(client):
        async def write_late():
            await is_held_again.wait()
            await client.put(agent_id, "stale", True)

        is_held_again = asyncio.Event()
        await anext(first := lead(client))
        late = asyncio.create_task(write_late())
        other.leases.revoke(agent_id, "leader")
        with pytest.raises(LeaseLostError):
            await client.put(agent_id, "stale", True)
        if is_closed_first:  # asyncio closes an abandoned generator in a task of its own.
            await asyncio.ensure_future(first.aclose())
            await client.put(agent_id, "between", True)
        async for _ in lead(client):
            await client.put(agent_id, "fresh", True)
            is_held_again.set()
            with pytest.raises(LeaseLostError):
                await late
        await asyncio.ensure_future(first.aclose())
        await client.put(agent_id, "afterwards", True)
        await client.close()

    asyncio.run(main(AsyncStatehouse(cluster.endpoints)))
    assert set(other.list_keys(agent_id)) - {"between"} == {"afterwards", "fresh"}


def test_a_lost_block_is_fenced_again_after_a_new_acquisition_inside_it(client, other, agent_id):
    with lost_at_the_end(), client.lease(agent_id, "map"):
        other.leases.revoke(agent_id, "map")
        with client.lease(agent_id, "map"):
            client.put(agent_id, "map", "fresh")
        with pytest.raises(LeaseLostError):
            client.put(agent_id, "map", "stale")
    assert client.get(agent_id, "map") == "fresh"


FORKING_PROGRAM = """
import multiprocessing, sys
from statehouse import Statehouse
from statehouse._client.calls.transactions import outside_reads

def work():
    assert not outside_reads.blocks.get()
    assert is_released.wait(60)
    client.put("jobs", "result", "done")

processes = multiprocessing.get_context("fork")
is_released = processes.Event()
with Statehouse(sys.argv[1]) as client:
    with client.lease("jobs", "start"), client.begin_transaction():
        (worker := processes.Process(target=work)).start()
    is_released.set()
    worker.join()
    print(client.get("jobs", "result"))
"""


def test_a_forked_child_starts_without_blocks(tmp_path):
    command = [sys.executable, "-c", FORKING_PROGRAM, str(tmp_path / "data")]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.stdout == "done\n", result.stderr
