"""Integrations accept a client or a URL, verify every read, and close only their own clients."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from statehouse.errors import HistoryRewrittenError
from statehouse.integrations._base.clients import Clients, HeadFile, verifying
from statehouse.models import Head

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    Statehouse,
    StatehouseError,
    Transaction,
)


def test_each_call_uses_the_latest_saved_head(statehouse, tmp_path):
    statehouse.put("a", "k", 1)
    head_file = HeadFile(tmp_path / "head.json")
    clients = Clients(statehouse, head_file=head_file)
    assert clients.run(AsyncStatehouse.get, "a", "k") == 1
    head_file.advance(Head(statehouse.head().commit_ts, bytes(32)))
    with pytest.raises(HistoryRewrittenError):
        clients.run(AsyncStatehouse.get, "a", "k")


def test_head_of_the_callers_client_is_still_checked(statehouse, tmp_path):
    head_file = HeadFile(tmp_path / "head.json")
    statehouse.put("a", "k", 1)
    head_file.advance(statehouse.head())
    scoped = statehouse.with_options(verified=Head(statehouse.put("a", "k", 2), bytes(32)))
    for clients in (Clients(scoped), Clients(scoped, head_file=head_file)):
        with pytest.raises(HistoryRewrittenError):
            clients.run(AsyncStatehouse.get, "a", "k")


def test_client_of_the_other_kind_keeps_the_scope(statehouse):
    scoped = statehouse.with_options(namespace=f"{statehouse.namespace}-2")
    pinned = scoped.as_of(scoped.put("a", "k", 1))
    scoped.put("a", "k", 2)

    async def scenario():
        clients = Clients(pinned)
        try:
            return await clients.aio.get("a", "k")
        finally:
            await clients.aclose()

    assert asyncio.run(scenario()) == 1


def test_head_file_persists_and_never_regresses(tmp_path):
    first = HeadFile(tmp_path / "head.json")
    assert first.head is None
    latest_head = Head(7, b"7" * 32)
    for head in (Head(5, b"5" * 32), latest_head, Head(6, b"6" * 32)):
        first.advance(head)
    assert first.head == HeadFile(tmp_path / "head.json").head == latest_head


def test_verifying_client_returns_real_transactions(statehouse):
    with verifying(statehouse).begin_transaction() as tx:
        assert isinstance(tx, Transaction)
        tx.write("a", "k", 1)
    assert verifying(statehouse).transact(lambda tx: tx.get("a", "k")) == 1


def test_head_file_can_be_shared(tmp_path):
    def advance_repeatedly(head_file):
        for commit_ts in range(1, 200):
            head_file.advance(Head(commit_ts, b"7" * 32))

    with ThreadPoolExecutor() as pool:
        list(pool.map(advance_repeatedly, [HeadFile(tmp_path / "head.json") for _ in range(4)]))
    assert HeadFile(tmp_path / "head.json").head is not None
    assert len(list(tmp_path.iterdir())) == 1


def test_lagging_process_keeps_the_later_head(tmp_path):
    first, second = (HeadFile(tmp_path / "head.json") for _ in range(2))
    for head_file, commit_ts in ((first, 5), (second, 9), (first, 6)):
        head_file.advance(Head(commit_ts, b"7" * 32))
    assert HeadFile(tmp_path / "head.json").head == first.head == Head(9, b"7" * 32)


def test_corrupt_head_file_is_rejected(tmp_path):
    (tmp_path / "head.json").touch()
    with pytest.raises(InvalidRequestError, match="not a valid head file"):
        HeadFile(tmp_path / "head.json")


@pytest.mark.parametrize("borrows", [False, True])
def test_one_asyncio_client_serves_every_event_loop(statehouse, borrows):
    clients = Clients(AsyncStatehouse() if borrows else None)

    async def count():
        await clients.aio.increment("a", "k")
        return await clients.aio.get("a", "k")

    assert [asyncio.run(count()) for _ in range(3)] == [1, 2, 3]
    asyncio.run(clients.aio.close())


async def read_value(client):
    return await client.get("a", "k")


def test_a_blocking_client_serves_both_kinds_of_call_and_stays_open(statehouse, monkeypatch):
    with Statehouse(namespace="other") as client:
        monkeypatch.delenv("STATEHOUSE_URL")
        client.put("a", "k", 1)
        clients = Clients(client)

        async def use():
            values = [await read_value(clients.aio), clients.run(read_value)]
            await clients.aclose()
            return values

        assert asyncio.run(use()) == [1, 1]
        assert client.get("a", "k") == 1


def test_an_asyncio_client_serves_both_kinds_of_call_and_stays_open(statehouse):
    async def use():
        async with AsyncStatehouse(namespace="other") as client:
            await client.put("a", "k", 1)
            clients = Clients(client)
            assert [await read_value(clients.aio), clients.run(read_value)] == [1, 1]
            await clients.aclose()
            assert await client.get("a", "k") == 1

    asyncio.run(use())


def test_a_client_created_from_a_url_is_closed(statehouse):
    statehouse.put("a", "k", 1)
    clients = Clients(os.environ["STATEHOUSE_URL"], namespace=statehouse.namespace)
    assert clients.run(read_value) == 1
    client = clients.blocking
    clients.close()
    with pytest.raises(StatehouseError, match="closed"):
        client.get("a", "k")


def test_options_cannot_be_combined_with_a_client(statehouse):
    with pytest.raises(InvalidRequestError, match="existing client with namespace"):
        Clients(statehouse, namespace="other")


@pytest.mark.filterwarnings("ignore::statehouse.errors.OutsideTransactionWarning")
def test_synchronous_calls_retry_conflicts_and_stream_without_an_event_loop(statehouse):
    values_read = []

    async def increment(tx):
        values_read.append(await tx.get("a", "k", 0))
        if len(values_read) == 1:
            statehouse.put("a", "k", 10)
        tx.write("a", "k", values_read[-1] + 1)

    async def use(client):
        await client.transact(increment)
        return [version.value async for version in client.history("a", "k")]

    assert Clients(statehouse).run(use) == [10, 11]
    assert values_read == [0, 10]


def test_head_file_may_be_in_the_home_directory_and_have_a_byte_order_mark(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    file, head = tmp_path / "head.json", Head(7, b"7" * 32)
    HeadFile("~/head.json").advance(head)
    file.write_text(file.read_text(), "utf-8-sig")
    assert HeadFile("~/head.json").head == head
