"""A transaction commits at most once per idempotency key, whichever client repeats it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import pytest
from statehouse.errors import IdempotencyKeyError
from statehouse.models import Attached

from statehouse import (
    AlreadyCommittedError,
    AsyncStatehouse,
    ConflictError,
    InvalidRequestError,
    Statehouse,
)
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import eventually


@pytest.fixture
def client(cluster):
    with Statehouse(cluster.endpoints, uuid4().hex) as client:
        yield client


@pytest.fixture
def other(cluster, client):
    with Statehouse(cluster.endpoints, client.namespace) as other:
        yield other


def withdraw(tx):
    balance = tx.get("bank", "balance")
    assert balance >= 60
    tx.put("bank", "balance", balance - 60)
    return balance - 60


def test_repeat_gets_the_original_results_and_writes_nothing(client, other):
    def commit(connection):
        with connection.begin_transaction(idempotency_key="k") as tx:
            tx.create("a", "taken", 2)
            tx.append("b", "log/", "x")
            tx.increment("a", "count", 2**62, ttl=600)
            tx.delete("a", "taken")
            tx.create("a", "taken", 3)
            tx.label("a", "paid")
            tx.create("c", "taken", 2)
        return tx

    client.put("a", "taken", 1)
    client.put("c", "taken", 1)
    first = commit(client)
    last_ts = client.put("a", "count", 0)
    second = commit(other)
    assert (first.is_duplicate, second.is_duplicate) == (False, True)
    for name in ("commit_ts", "committed_at_us", "results", "versions"):
        assert getattr(second, name) == getattr(first, name)
    assert [event.commit_ts for event in client.replay("a")][-1] == last_ts


def test_different_writes_are_rejected_and_namespaces_are_separate(client):
    commit_ts = client.put("a", "k", 1, idempotency_key="k")
    assert client.put("a", "k", 1, idempotency_key="k", reason="metadata may differ") == commit_ts
    for agent_id, value in (("a", 2), ("b", 1)):
        with pytest.raises(IdempotencyKeyError, match="different writes") as caught:
            client.put(agent_id, "k", value, idempotency_key="k")
        assert caught.value.commit_ts == commit_ts
    assert (client.get("a", "k"), client.get("b", "k")) == (1, None)
    assert (
        client.with_options(namespace=uuid4().hex).put("a", "k", 2, idempotency_key="k") > commit_ts
    )


def test_repeated_function_does_not_run_even_after_its_inputs_were_erased(client, other):
    client.put("bank", "balance", 100)
    assert client.transact(withdraw, idempotency_key="k") == 40
    commit_ts = client.get_state("bank", "balance").commit_ts
    client.erase("bank", key="balance", before=commit_ts)
    with pytest.raises(AlreadyCommittedError) as caught:
        other.transact(lambda _: pytest.fail("it ran again"), idempotency_key="k")
    assert caught.value.commit_ts == commit_ts
    with pytest.raises(AlreadyCommittedError), other.begin_transaction(idempotency_key="k") as tx:
        tx.scan_prefix("bank", "")
    assert client.get("bank", "balance") == 40


@pytest.mark.parametrize("deposit", [0, 100])
def test_overlapping_repeat_does_not_return_its_own_result(client, other, deposit):
    def withdraw_after_the_other(tx):
        other.increment("bank", "balance", deposit)
        other.transact(withdraw, idempotency_key="k")
        return withdraw(tx)

    client.put("bank", "balance", 100)
    with pytest.raises(AlreadyCommittedError):
        client.transact(withdraw_after_the_other, idempotency_key="k")
    assert client.get("bank", "balance") == 40 + deposit


def test_concurrent_clients_commit_once(cluster, client):
    async def increment():
        async with AsyncStatehouse(cluster.endpoints, client.namespace) as async_client:
            return await async_client.increment("a", "count", idempotency_key="k")

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: asyncio.run(increment()), range(4))) == [1] * 4
    assert client.get("a", "count") == 1


def test_failed_transaction_does_not_use_the_key(client):
    tx = client.begin_transaction(idempotency_key="k")
    tx.put("a", "k", 1, if_version=7)
    with pytest.raises(ConflictError):
        tx.commit()
    assert client.increment("a", "k", idempotency_key="k") == 1


def test_key_stays_used_after_rollback_erasure_and_removal(client):
    start = client.put("a", "k", 0)
    key = client.append("a", "log/", "x", idempotency_key="k")
    rollback, erase = partial(client.rollback, at=start), partial(client.erase, everything=True)
    for undo in (rollback, erase, client.remove_agent):
        undo("a")
        assert client.append("a", "log/", "x", idempotency_key="k") == key
    assert client.list_keys("a") == []


def test_erased_value_cannot_be_guessed_and_an_erased_sum_is_not_invented(client):
    commit_ts = client.put("a", "pin", 1234, idempotency_key="put")
    client.increment("a", "count", idempotency_key="add")
    added_ts = client.get_state("a", "count").commit_ts
    client.erase("a", everything=True)
    assert {client.put("a", "pin", pin, idempotency_key="put") for pin in (1, 1234)} == {commit_ts}
    with pytest.raises(AlreadyCommittedError, match="erased") as caught:
        client.increment("a", "count", idempotency_key="add")
    assert caught.value.commit_ts == added_ts
    assert (client.list_agents(), client.list_keys("a")) == (["a"], [])


def test_results_survive_the_reuse_of_the_name_by_a_fork(client):
    client.put("parent", "k", 0)
    assert client.create("a", "k", 1, idempotency_key="create")
    client.remove_agent("a")
    client.fork("parent", "a")
    assert client.create("a", "k", 1, idempotency_key="create")
    assert client.get("a", "k") == 0


def test_inbox_of_a_claimed_agent_accepts_a_keyed_write(client, other):
    with client.claim("a"):
        keys = {other.append("a", "inbox/", "hi", idempotency_key="k") for _ in range(2)}
    assert client.list_keys("a") == list(keys)


def test_invalid_uses_are_rejected(client):
    with pytest.raises(InvalidRequestError, match="idempotency_key"):
        client.begin_transaction(idempotency_key="")
    with pytest.raises(InvalidRequestError, match="cannot be combined"):
        client.begin_transaction(idempotency_key="k").remove_agent("a")


@pytest.mark.slow
def test_keys_after_a_restore_and_after_trimming(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            client.retention.set(versions=1)
            commit_ts = client.put("a", "count", 10, idempotency_key="put")
            client.increment("a", "count", idempotency_key="kept")
            client.increment("a", "count")
            node.ctl("backup", "backup")
            client.increment("a", "count", idempotency_key="lost")
        node.kill()
        node.restore("backup", "restored", "--no-erasures")
        node.clock_offset_s = 25 * 3600
        node.start()
        with Statehouse(node.url) as client:
            for _ in range(2):
                assert client.increment("a", "count", idempotency_key="lost") == 13

            def is_trimmed():
                client.put("clock", "tick", 1)
                return not any(version.value == 11 for version in client.history("a", "count"))

            eventually(is_trimmed)
            assert client.put("a", "count", 10, idempotency_key="put") == commit_ts
            with pytest.raises(AlreadyCommittedError, match="results"):
                client.increment("a", "count", idempotency_key="kept")
            assert client.get("a", "count") == 13


def test_large_value_is_compared_too(client):
    value = bytes(2_000_000)
    commit_ts = client.put("a", "k", value, idempotency_key="k")
    assert client.put("a", "k", value, idempotency_key="k") == commit_ts
    with pytest.raises(IdempotencyKeyError):
        client.put("a", "k", value[:-1] + b"x", idempotency_key="k")


def test_repeat_may_have_other_vectors(client):
    def put(text, attachment):
        return client.put("a", "pet", Attached(text, attachment), idempotency_key="k")

    assert put("dog", b"0.500") == put("dog", b"0.501")
    with pytest.raises(IdempotencyKeyError):
        put("cat", b"0.500")
