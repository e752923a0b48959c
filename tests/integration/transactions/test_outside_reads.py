"""A key that a transaction's block has read or found, and then writes, must be unchanged."""

import asyncio

import pytest

from statehouse import AsyncStatehouse, ConflictError, Get, Scan
from tests.fixtures import clients

READS = {
    "get": lambda c, _, agent: c.get(agent, "balance"),
    "get, stale": lambda c, _, agent: c.with_options(stale=True).get(agent, "balance"),
    "get_state": lambda c, _, agent: c.get_state(agent, "balance", preview_bytes=1),
    "get_many": lambda c, _, agent: c.get_many(agent, ["balance"]),
    "list_keys": lambda c, _, agent: c.list_keys(agent),
    "list_keys, folders": lambda c, _, agent: c.list_keys(agent, delimiter="/"),
    "scan_prefix": lambda c, _, agent: c.scan_prefix(agent, "b", limit=1),
    "scan_prefix, reversed": lambda c, _, agent: c.scan_prefix(agent, "", reverse=True, limit=2),
    "snapshot": lambda c, _, agent: c.snapshot(agent),
    "read, a key": lambda c, _, agent: c.read(Get(agent, "balance")),
    "read, a scan": lambda c, _, agent: c.read(Scan(agent)),
    "search": lambda c, _, agent: c.search(agent, "balance"),
    "tx.search": lambda _, tx, agent: tx.search(agent, "balance"),
}

READS_THAT_DO_NOT_COUNT = {
    "at": lambda c, agent: c.get(agent, "balance", at=c.head().commit_ts),
    "version": lambda c, agent: c.get_state(agent, "balance", version=1),
    "as_of": lambda c, agent: c.as_of(None).scan_prefix(agent, ""),
    "history": lambda c, agent: list(c.history(agent, "balance")),
    "a query's at": lambda c, agent: c.read(Get(agent, "balance", at=c.head().commit_ts)),
    "another key": lambda c, agent: c.get(agent, "name"),
    "another page": lambda c, agent: c.scan_prefix(agent, "", reverse=True, limit=1),
    "a later page": lambda c, agent: c.scan_prefix(agent, "", after="balance"),
    "a namesake": lambda c, agent: c.with_options(namespace=agent).get(agent, "balance"),
}


client = clients.of_cluster_for_the_file
other = clients.of_cluster_for_the_file


@pytest.fixture
def agent(client, agent_id):
    client.put(agent_id, "balance", 100)
    client.put(agent_id, "name", "Ada")
    return agent_id


def a_conflict():
    return pytest.raises(ConflictError, match="balance")


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("is_delete", [False, True])
def test_a_concurrent_update_is_not_lost(client, other, agent, read, is_delete):
    with a_conflict(), client.begin_transaction() as tx:
        read(client, tx, agent)
        other.increment(agent, "balance", 50)
        tx.delete(agent, "balance") if is_delete else tx.put(agent, "balance", 90)
    assert client.get(agent, "balance") == 150


@pytest.mark.parametrize("name", [name for name in READS if "stale" not in name])
def test_it_commits_if_only_what_it_does_not_overwrite_has_changed(client, other, agent, name):
    for balance in (90, 80):  # The second search has a cached index.
        with client.begin_transaction() as tx:
            READS[name](client, tx, agent)
            other.put(agent, "name", "Ada's balance")
            tx.put(agent, "balance", balance)
    assert client.get(agent, "balance") == 80


@pytest.mark.parametrize("read", READS_THAT_DO_NOT_COUNT.values(), ids=READS_THAT_DO_NOT_COUNT)
def test_other_reads_make_no_condition(client, other, agent, read):
    with client.begin_transaction() as tx:
        read(client, agent)
        other.increment(agent, "balance", 50)
        tx.put(agent, "balance", 0)
    assert client.get(agent, "balance") == 0


@pytest.mark.parametrize("name", ["get", "snapshot"])
def test_a_key_that_was_missing_counts(client, other, agent_id, name):
    with a_conflict(), client.begin_transaction() as tx:
        READS[name](client, tx, agent_id)
        other.increment(agent_id, "balance", 50)
        tx.put(agent_id, "balance", 10)


def test_transact_retries_with_the_new_value(cluster, other, agent):
    async def main():
        async with AsyncStatehouse(cluster.endpoints) as client:
            deposits = [50]

            async def withdraw(tx):
                (balance,) = await asyncio.gather(client.get(agent, "balance"))
                if deposits:
                    other.increment(agent, "balance", deposits.pop())
                tx.put(agent, "balance", balance - 10)

            await client.transact(withdraw, reason="withdrawal")

    asyncio.run(main())
    assert other.get(agent, "balance") == 140


def test_an_increment_a_later_read_and_a_read_before_the_block_are_free(client, other, agent):
    client.get(agent, "earlier")
    with client.begin_transaction() as tx:
        tx.put(agent, "name", "Grace")
        client.get_many(agent, ["balance", "name"])
        for key in ("balance", "name", "earlier"):
            other.put(agent, key, 1)
        tx.increment(agent, "balance")
        tx.put(agent, "earlier", 2)
    assert [record.value for record in client.scan_prefix(agent, "")] == [2, 2, "Grace"]


@pytest.mark.parametrize("name", ["get", "snapshot", "tx.search"])
@pytest.mark.parametrize(
    "write",
    [
        lambda c, agent: (c.put(agent, "balance", 1), c.increment(agent, "balance")),
        lambda c, agent: c.delete(agent, "balance"),
        lambda c, agent: c.create(agent, "balance", 1),
        lambda c, agent: c.rollback(agent, 0),
        lambda c, agent: c.erase(agent, key="balance", timeout=0),
        lambda c, agent: c.remove_agent(agent),
    ],
)
def test_the_blocks_own_writes_are_no_conflict(client, agent, name, write):
    with client.begin_transaction() as tx:
        READS[name](client, tx, agent)
        tx.put(agent, "balance", 90)
        write(client, agent)
    assert client.get(agent, "balance") == 90


@pytest.mark.parametrize("name", ["get", "snapshot"])
@pytest.mark.parametrize("has_balance", [True, False])
@pytest.mark.parametrize(
    "write",
    [
        lambda c, agent: c.increment(agent, "balance"),
        lambda c, agent: c.create(agent, "balance", 0),
        lambda c, agent: c.erase(agent, key="name", timeout=0),
    ],
)
def test_an_own_write_does_not_hide_anothers(client, other, agent_id, name, has_balance, write):
    client.put(agent_id, "name", "Ada")
    if has_balance:
        client.put(agent_id, "balance", 100)
    with a_conflict(), client.begin_transaction() as tx:
        READS[name](client, tx, agent_id)
        other.increment(agent_id, "balance", 50)
        write(client, agent_id)
        tx.put(agent_id, "balance", 90)


def test_a_key_that_the_block_has_appended_is_its_own(client, agent):
    with client.begin_transaction() as tx:
        client.list_keys(agent, prefix="log/")
        tx.put(agent, client.append(agent, "log/", "draft"), "final")
    assert [record.value for record in client.scan_prefix(agent, "log/")] == ["final"]


def test_a_repeat_with_an_idempotency_key_is_still_a_duplicate(client, agent):
    for is_duplicate in (False, True):
        with client.begin_transaction(idempotency_key=agent) as tx:
            client.get(agent, "balance")
            tx.put(agent, "balance", 0)
        assert tx.is_duplicate == is_duplicate
