"""`append`, `increment` and `create` on a real node."""

import asyncio
import pickle

import pytest
from statehouse.errors import InvalidRequestError, NotAnIntegerError, NotFoundError, TooLargeError
from statehouse_server.node.node import Node

from statehouse import AsyncStatehouse, check_events


def test_results_are_in_operation_order(run_with_client):
    async def scenario(client):
        await client.put("a", "existing", 1)
        async with client.begin_transaction() as tx:
            tx.write("a", "k", 1)
            tx.append("a", "log/", b"raw")
            tx.increment("a", "n", 5)
            tx.create("a", "existing", 2)
            tx.create("a", "new", 3)
            tx.delete("a", "k")
            assert tx.results == []
        key = "log/0000000000000002-0001"
        assert tx.results == [None, key, 5, False, True, None]
        assert tx.versions == [1, 1, 1, 1, 1, 2]
        assert await client.get("a", key) == b"raw"
        assert await client.get("a", "existing") == 1

    run_with_client(scenario)


def test_delete_keeps_history(run_with_client):
    async def scenario(client):
        write_ts = await client.put("a", "k", 1)
        delete_ts = await client.delete("a", "k", reason="over")
        assert await client.get("a", "k") is None
        assert (await client.get_state("a", "k", at=write_ts)).value == 1
        (event,) = [event async for event in client.replay("a", delete_ts)]
        assert event.metadata.reason == "over"
        async with client.claim("a") as claim:
            await claim.client.put(claim.agent_id, "mine", 1)
            await claim.client.delete(claim.agent_id, "mine")
        assert await client.list_keys("a") == []

    run_with_client(scenario)


def test_retried_increment_has_no_result_after_erasure(run_with_client, monkeypatch):
    async def scenario(client):
        async def commit_erase_and_retry(node, commits):
            await node.commit(commits[0][0])
            await client.erase("a", key="n", reason="asked for it", timeout=0)
            await client.get("a", "n")  # Waits until the erasure is complete.
            node.submit(commits)

        def submit_once(node, commits):
            monkeypatch.undo()
            tasks.append(asyncio.create_task(commit_erase_and_retry(node, commits)))

        tasks = []
        monkeypatch.setattr(Node, "submit", submit_once)
        with pytest.raises(NotFoundError, match="committed at commit 1, but its result was erased"):
            await client.increment("a", "n", 5)

    run_with_client(scenario)


def test_concurrent_operations_do_not_conflict(run_with_client):
    async def scenario(client):
        sums = await asyncio.gather(*[client.increment("a", "n") for _ in range(100)])
        assert sorted(sums) == list(range(1, 101))
        keys = await asyncio.gather(*[client.append("a", "log/", n) for n in range(100)])
        assert await client.list_keys("a", prefix="log/") == sorted(set(keys))
        assert len(set(keys)) == 100
        created = await asyncio.gather(*[client.create("a", "first", n) for n in range(100)])
        assert created.count(True) == 1
        assert await client.get("a", "first") == created.index(True)

    run_with_client(scenario)


def test_increment_of_a_non_integer_reports_key_and_type(run_with_client):
    async def scenario(client):
        await client.put("a", "words", ["x"])
        tx = client.begin_transaction()
        tx.write("a", "k", 1)
        tx.increment("a", "words", 1)
        with pytest.raises(NotAnIntegerError) as caught:
            await tx.commit()
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.agent_id, error.key, error.kind) == ("a", "words", "array")
        assert "nothing was written" in str(error)
        assert await client.list_keys("a") == ["words"]

    run_with_client(scenario)


def test_results_of_increment_and_create_cannot_be_read_before_commit(run_with_client):
    async def scenario(client):
        tx = client.begin_transaction()
        tx.increment("a", "n")
        tx.create("a", "k", 1)
        tx.append("a", "log/", 1)
        for key in ("n", "k"):
            with pytest.raises(InvalidRequestError, match="only known at commit"):
                await tx.get_state("a", key)
        assert await tx.list_keys("a", prefix="log/") == []
        tx.write("a", "n", 7)
        assert (await tx.get("a", "n")) == 7
        await tx.commit()
        assert tx.results == [1, True, "log/0000000000000001-0002", None]

    run_with_client(scenario)


@pytest.mark.parametrize("number", [True, 1.0, "1", None, 2**63, -(2**63) - 1])
def test_increment_requires_a_64_bit_integer(number):
    tx = AsyncStatehouse().begin_transaction()
    with pytest.raises(InvalidRequestError, match="signed 64-bit integer"):
        tx.increment("a", "n", number)


def test_operations_accept_a_ttl(run_with_client):
    async def scenario(client):
        key = await client.append("a", "log/", 1, ttl=60)
        assert await client.create("a", "k", 1, ttl=60)
        assert await client.increment("a", "n", 1, ttl=60) == 1
        async with client.begin_transaction() as tx:
            tx.write("a", key, 2)
            with pytest.raises(InvalidRequestError, match="ttl"):
                tx.append("a", "log/", 3, ttl=0)
        assert await client.get("a", key) == 2

    run_with_client(scenario)


def test_append_prefix_must_leave_space_for_the_suffix():
    tx = AsyncStatehouse().begin_transaction()
    with pytest.raises(InvalidRequestError, match="prefix is empty"):
        tx.append("a", "", 1)
    with pytest.raises(TooLargeError):
        tx.append("a", "x" * 1004, 1)
    tx.append("a", "x" * 1003, 1)


def test_events_record_and_hash_the_action(run_with_client):
    async def scenario(client):
        async with client.begin_transaction() as tx:
            tx.create("a", "k", 1)
            tx.create("a", "k", 2)
            tx.increment("a", "n", 1)
            tx.write("a", "n", 2)
            tx.append("a", "log/", 3)
        (event,) = [event async for event in client.replay("a", with_proof=True)]
        assert [op.action for op in event.operations] == ["create", "add", "", "append"]
        assert "by=append" in str(event)
        assert check_events([event]).ok
        event.operations[1].action = ""
        assert "version 1 of key 'n'" in check_events([event]).fault

    run_with_client(scenario)
