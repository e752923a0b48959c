"""Every node verifies its large agents without being asked, and reports what it finds."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from statehouse.errors import HistoryRewrittenError
from statehouse_server.core.keys import Table, agent_key, latest_key
from statehouse_server.core.pages import AgentScan, Scope
from statehouse_server.node import agent_verifier
from statehouse_server.node.agent_verifier import AgentVerifier
from statehouse_server.node.node import Node
from statehouse_server.storage.integrity import large_agents

from statehouse import AsyncStatehouse
from tests.helpers.corruption import flip_bit
from tests.helpers.served_node import serving
from tests.helpers.waiting import TIMEOUT_S
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import Writer, write

NAMES = ("default", "a")
GENERATIONS = ((agent_key(*NAMES), 0),)


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", 20)
    monkeypatch.setattr(agent_verifier, "_POLL_S", 0.001)
    # A test alters an agent before its check, which a second search would start.
    monkeypatch.setattr(agent_verifier, "_SEARCH_REST_S_MIN", 3600.0)


@pytest.fixture
def store(tmp_path):
    with closing(OnRocksDB(tmp_path)) as store:
        store.submit = Writer().submit
        store.commit(store.submit(write("k", agent="0-small"), write("k")))
        yield store


def grow(store):
    store.commit(store.submit(*(write(f"k{number}") for number in range(30))))


async def until(condition):
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(0.001)


@asynccontextmanager
async def verifying(store):
    """Runs the verifier of a node without clients. Yields the list of what it reports."""
    reports = []

    async def report(commit_ts):
        reports.append(commit_ts)

    task = asyncio.create_task(AgentVerifier(store.store, lambda: False, report).run())
    try:
        yield reports
        assert not task.done()
    finally:
        task.cancel()


def is_verified(store):
    agent = store.store.verified_agents.large(NAMES, GENERATIONS)
    return agent is not None and agent.is_verified


def test_agent_that_nobody_reads_is_verified_once_it_is_large(store, monkeypatch):
    monkeypatch.setattr(agent_verifier, "_SEARCH_REST_S_MAX", 0.0)
    examined = []
    is_large = large_agents.is_large
    monkeypatch.setattr(
        large_agents,
        "is_large",
        lambda *rest: examined.append(rest[-1][0].agent_id) or is_large(*rest),
    )

    async def scenario():
        async with verifying(store) as reports:
            await until(lambda: "a" in examined)
            grow(store)
            await until(lambda: is_verified(store))
            await until(lambda: store.store.page_pool.size_bytes)
            assert not reports
        assert examined == ["0-small", "a", "a"], "a search skips the agents that have not changed"

    asyncio.run(scenario())


@pytest.mark.parametrize(("work_s", "rest_s"), [(0.0001, 10), (0.2, 200), (60, 3600)])
def test_a_small_store_is_searched_often_and_a_large_one_hourly(monkeypatch, work_s, rest_s):
    monkeypatch.undo()
    assert agent_verifier._rest_s(work_s) == rest_s


def test_nothing_is_read_while_a_file_is_known_to_be_corrupt(store):
    grow(store)
    file = store.store.database_path / "000012.sst"
    store.store._corruption.add(file, "it is corrupt")
    # Such a finding is no reason to pause, because it stops no read.
    store.store.record_failed_verification(1)
    agents = store.store.verified_agents

    async def scenario():
        async with verifying(store) as reports:
            # Each report of a verified read's finding shows that the verifier has had a turn.
            for commit_ts in range(1, 20):
                agents.bad_commit_ts = commit_ts
                await until(lambda: not agents.bad_commit_ts)
            assert reports == list(range(1, 20))
            assert agents.large(NAMES, GENERATIONS) is None
            store.store.forget_corruption(file)
            await until(lambda: is_verified(store))

    asyncio.run(scenario())


def test_check_that_meets_a_corrupt_block_records_it_and_keeps_running(store):
    grow(store)
    database = store.store._database
    database.flush()
    (file,) = database.table_files(Table.RECORDS)
    flip_bit(database.path / f"{file.number:06}.sst", 10)

    async def scenario():
        async with verifying(store):
            await until(lambda: store.store.has_corrupt_file)

    asyncio.run(scenario())
    assert not is_verified(store)


def test_installed_snapshot_is_verified_again(store, tmp_path):
    grow(store)
    store.store.copy(tmp_path / "good")
    with closing(OnRocksDB(tmp_path / "other")) as other:
        other.store.install(tmp_path / "good")
        other.store._database.write([], [(Table.LIVE, latest_key(*NAMES, "k7"))])
        other.store.copy(tmp_path / "altered")

    async def scenario():
        async with verifying(store) as reports:
            await until(lambda: is_verified(store))
            store.store.install(tmp_path / "altered")
            assert not is_verified(store)
            await until(lambda: reports)
            assert reports == [2]

    asyncio.run(scenario())


def test_check_outlives_the_read_that_queued_it_and_its_failure_is_in_the_status(
    tmp_path, monkeypatch
):
    # It has no real peer to hand over to.
    monkeypatch.setattr(Node, "_step_down", lambda _: asyncio.sleep(0, False))

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            async with client.begin_transaction() as tx:
                for number in range(30):
                    tx.write("a", f"k{number:02}", "water")
            database = node.files.store._database
            key, row = database.first(Table.RECORDS, latest_key(*NAMES, "k29"))
            database.write([(Table.RECORDS, key, row.replace(b"water", b"wafer"))], [])
            # Without an await, so that the node cannot have begun its check.
            with node.files.store.view() as view:
                list(view.verify_agent(*NAMES))
                assert view.get(*NAMES, "k00").version == 1

            await until(lambda: node.node.status().failed_verification)
            with pytest.raises(HistoryRewrittenError, match="key 'k29' has the wrong hash"):
                await client.scan_prefix("a", "k0", verified=True)

    asyncio.run(scenario())


async def passes_verify(client):
    return [step async for step in client.integrity.verify()][-1].ok


@pytest.mark.parametrize("finder", ["the background check", "verify"])
def test_no_query_is_served_from_the_pool_after_a_finding(tmp_path, monkeypatch, finder):
    monkeypatch.setattr(Node, "_step_down", lambda _: asyncio.sleep(0, False))
    if finder == "verify":
        monkeypatch.setattr(AgentVerifier, "run", lambda _: asyncio.Event().wait())

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            async with client.begin_transaction() as tx:
                for number in range(30):
                    tx.write("a", f"k{number:02}", "water")
            await client.put("b", "k", "water")
            store, removed = node.files.store, latest_key(*NAMES, "k07")
            row = store._database.get(Table.LATEST, removed)
            store._database.write([], [(Table.LATEST, removed)])
            # Without an await, so that the node cannot have begun its check.
            with store.view() as view:
                spans = view.page_reader(view.commit_ts).spans(AgentScan(Scope(*NAMES, "")))
                assert sum(len(span.indexes) for span in spans if span) == 29

            if finder == "verify":
                assert not await passes_verify(client)
            await until(lambda: node.node.status().failed_verification)
            await until(lambda: not store.verified_agents.bad_commit_ts)
            if finder != "verify":
                with pytest.raises(HistoryRewrittenError):
                    await client.count("a")
            store._database.write([(Table.LATEST, removed, row)], [])
            if finder == "verify":
                assert await client.count("a") == 30
            assert await client.count("b") == 1
            assert not store.page_pool.counts.hits

            assert await passes_verify(client)
            assert not store.page_pool.size_bytes
            assert [await client.count("b") for _ in range(2)] == [1, 1]
            assert store.page_pool.counts.hits

    asyncio.run(scenario())
