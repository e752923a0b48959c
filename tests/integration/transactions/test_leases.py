"""Leases, claims and expiring values, tested with both clients against one node."""

import asyncio
import sys
import threading
from datetime import timedelta
from unittest.mock import create_autospec

import pytest
from statehouse_server.node.expiry import ExpiryWorker

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    LeaseHeldError,
    LeaseLostError,
    StaleOwnerError,
    Statehouse,
    StatehouseError,
    TransactionAbortedError,
)
from tests.helpers.served_node import run, serving
from tests.helpers.waiting import TIMEOUT_S, eventually


def with_client(scenario):
    """Run the test in a thread, with a client of a node served on this thread."""

    async def serve(directory):
        async with serving(directory) as served_node:
            with Statehouse(served_node.address, timeout=TIMEOUT_S) as client:
                await asyncio.to_thread(scenario, client)

    def test(tmp_path):
        run(serve, tmp_path)

    test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
    return test


@with_client
def test_value_with_a_ttl_expires(client):
    client.put("a", "kept", 1, ttl=timedelta(seconds=1))
    client.put("a", "kept", 2)
    first = client.put("a", "k", 1, ttl=1)
    assert client.get_state("a", "k", at=first).value == 1
    eventually(lambda: not client.get_state("a", "k").exists)
    # Values expire in the order of their deadlines, and the replaced one had the earlier.
    assert client.get_state("a", "kept").value == 2


@pytest.fixture
def _counted_waits(monkeypatch):
    original = ExpiryWorker.wait_for_end
    monkeypatch.setattr(
        ExpiryWorker, "wait_for_end", create_autospec(original, side_effect=original)
    )


@pytest.mark.usefixtures("_counted_waits")
@with_client
def test_lease_has_one_holder_and_others_wait(client):
    order = []

    def second():
        with client.lease("a", "lock", holder="second"):
            order.append("second")

    # The TTL is far longer than the test, so only the release can free the lease.
    with client.lease("a", "lock", holder="first", ttl=3600) as lease:
        waiter = threading.Thread(target=second)
        waiter.start()
        eventually(lambda: ExpiryWorker.wait_for_end.called)
        (held,) = client.leases.list("a")
        assert (held.holder, held.commit_ts) == ("first", lease.token.commit_ts)
        order.append("first")
    waiter.join(TIMEOUT_S)
    assert order == ["first", "second"]
    assert client.leases.list() == []


@with_client
def test_held_lease_raises_an_error_naming_the_holder(client):
    with client.lease("a", "lock", holder="me"), pytest.raises(LeaseHeldError, match="'me'"):
        client.lease("a", "lock", timeout=0).acquire()


@with_client
def test_lease_is_renewed_in_the_background(client):
    with client.lease("a", "lock", ttl=5) as lease:
        acquired_s = lease.renewed_s
        eventually(lambda: lease.renewed_s > acquired_s + lease.ttl)
        with client.begin_transaction() as tx:
            tx.require(lease)
            tx.write("a", "k", 1)
    assert client.get_state("a", "k").value == 1


@with_client
def test_holder_of_an_expired_lease_is_fenced(client):
    lease = client.lease("a", "lock", ttl=3)
    lease.acquire()
    lease._stop_renewing()  # simulates a paused process
    tx = client.begin_transaction()
    tx.require(lease)
    tx.write("a", "k", 1)
    with client.lease("a", "lock", holder="next"):
        with pytest.raises(LeaseLostError, match="'next'"):
            tx.commit()
        with pytest.raises(LeaseLostError):
            client.begin_transaction().require(lease)
    assert not client.get_state("a", "k").exists


@with_client
def test_holder_is_notified_when_its_lease_is_revoked(client):
    # With this TTL, no renewal during the test could reveal the loss.
    lease = client.lease("a", "lock", ttl=3600)
    lease.acquire()
    client.leases.revoke("a", "lock")
    eventually(lambda: lease._lost is not None)
    with pytest.raises(LeaseLostError, match="it is free now"):
        lease.check()
    with pytest.raises(LeaseLostError):
        lease.release()
    lease.acquire()
    with pytest.raises(InvalidRequestError, match="already held"):
        lease.acquire()
    client.leases.revoke("a", "lock")
    eventually(lambda: lease._lost is not None)
    with lease:
        lease.check()


@with_client
def test_only_the_claim_holder_can_write_the_agent(client):
    with client.claim("a", holder="owner") as claim:
        claim.client.put(claim.agent_id, "k", 1)
        with claim.client.begin_transaction(reason="work") as tx:
            tx.write("a", "k", 2)
        claim.client.transact(lambda tx: tx.write("a", "k", tx.get("a", "k") + 1))
        commit_ts = claim.client.put(claim.agent_id, "k", 9)
        reverted_ts = claim.client.revert(claim.agent_id, commit_ts)
        assert client.get_state("a", "k").commit_ts == reverted_ts > commit_ts
        claim.client.put(claim.agent_id, "k", 9)
        claim.client.rollback(claim.agent_id, commit_ts + 1)
        with pytest.raises(StaleOwnerError, match="'owner'"):
            client.put("a", "k", 0)
        client.put("a", "inbox/1", "hello")
        client.put("b", "k", 0)
    assert client.get_state("a", "k").value == 3
    client.put("a", "k", 0)


@with_client
def test_revoked_claim_raises_stale_owner_error(client):
    claim = client.claim("a")
    claim.acquire()
    client.leases.revoke("a")
    with client.claim("a", holder="next"):
        with pytest.raises(
            StaleOwnerError, match="the claim of agent 'a' has expired or was released"
        ):
            claim.client.put(claim.agent_id, "k", 1)
        with pytest.raises(StaleOwnerError):
            claim.release()


@with_client
def test_out_of_range_ttl_is_rejected(client):
    for ttl in (0, 0.5, 100 * 366 * 24 * 3600, "soon", float("nan"), True):
        with pytest.raises(InvalidRequestError, match="ttl is"):
            client.put("a", "k", 1, ttl=ttl)
    for ttl in (0, timedelta(days=2)):
        with pytest.raises(InvalidRequestError, match="must be between 1 and 86,400 s"):
            client.lease("a", "lock", ttl=ttl)


@with_client
def test_revoking_an_unheld_lease_fails(client):
    with pytest.raises(LeaseLostError):
        client.leases.revoke("a", "lock")


def test_closed_client_stops_renewing(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            client = AsyncStatehouse(served_node.address)
            await client.lease("a", "lock", ttl=1).acquire()
            await client.close()
            other = AsyncStatehouse(served_node.address, timeout=60)
            async with other, other.lease("a", "lock") as lease:
                lease.check()

    run(scenario)


@with_client
def test_history_records_claims_and_expirations(client):
    with client.claim("a", holder="owner") as claim:
        claim.client.put(claim.agent_id, "k", 1, ttl=1)
    eventually(lambda: not client.get_state("a", "k").exists)
    events = list(client.replay("a", with_proof=True))
    (expired,) = [event for event in events if event.txn_id == "expired"]
    assert expired.operations[0].deleted
    acquired, _, released = [str(event) for event in events if event is not expired]
    assert ["claim acquired by owner" in acquired, "claim ended" in released] == [True, True]
    assert [version.exists for version in client.history("a", "k")] == [True, False]
    assert client.explain("a", "k").root.txn_id == "expired"
    assert [*client.integrity.verify()][-1].ok


@with_client
def test_a_client_may_be_closed_while_it_holds_a_lease(client):
    with pytest.raises(StatehouseError), client.lease("a", "lock", ttl=1):
        client.close()


FORK = """
import os, sys, time
from statehouse import Statehouse
from statehouse.errors import ForkedProcessError

client = Statehouse(sys.argv[1])
with client.lease("a", "lock", ttl=5) as lease:
    taken_s = lease.renewed_s
    child = os.fork()
    if child == 0:
        try:
            lease.release()
        except ForkedProcessError:
            os._exit(7)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    while lease.renewed_s <= taken_s + lease.ttl:
        time.sleep(0.1)
    with client.begin_transaction() as tx:
        tx.require(lease)
"""


def test_forked_child_cannot_release_its_parents_lease(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            command = [sys.executable, "-W", "ignore", "-c", FORK, served_node.address]
            child = await asyncio.create_subprocess_exec(*command)
            assert await child.wait() == 0

    run(scenario)


def test_v1_commit_to_a_claimed_agent_names_the_owner(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node, AsyncStatehouse(served_node.address) as client:
            async with client.claim("a", holder="owner"):
                txn_id = (await served_node.call("v1", "BeginTransaction")).txn_id
                await served_node.call(
                    "v1", "Write", txn_id=txn_id, agent_id="a", key="k", value={"string_value": "v"}
                )
                error = await served_node.expect_error("v1", "Commit", txn_id=txn_id)
                assert "'owner'" in error.text
            assert not (await client.get_state("a", "k")).exists

    run(scenario)


def test_lease_serializes_asyncio_tasks(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node, AsyncStatehouse(served_node.address) as client:
            held = []

            async def work(number):
                async with client.lease("a", "lock", holder=str(number)) as lease:
                    held.append(number)
                    async with client.begin_transaction() as tx:
                        tx.require(lease)
                        count = (await tx.get("a", "count")) or 0
                        tx.write("a", "count", count + 1)
                    assert held[-1] == number

            await asyncio.gather(*[work(number) for number in range(5)])
            assert (await client.get_state("a", "count")).value == 5
            async with client.claim("a") as claim:

                async def add(tx):
                    tx.write("a", "count", (await tx.get("a", "count")) + 1)

                await claim.client.transact(add)
                await claim.client.put(claim.agent_id, "done", True)
                with pytest.raises(StaleOwnerError):
                    await client.put("a", "done", False)

    run(scenario)


def test_stale_owner_error_is_not_a_transaction_aborted_error():
    assert not issubclass(StaleOwnerError, TransactionAbortedError)
