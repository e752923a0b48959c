"""Listings match the official implementations, and read little more than they return."""

import random
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from uuid import uuid4

import pytest
from google.adk.events.event import Event
from google.adk.sessions.base_session_service import GetSessionConfig
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.store.base import PutOp
from pydantic_ai.conversation import Conversation
from statehouse._wire import decode
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph.store_layout import item_address
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import AsyncStatehouse, Statehouse

SIZES = (30, 100)


@pytest.fixture
def client(url):
    with Statehouse(url, f"test-{uuid4()}") as client:
        yield client


@pytest.fixture
def records_read(monkeypatch):
    """A function that returns how many records the SDK has decoded since its last call."""
    records, result_of = [], decode.result_of

    def counting(record, *arguments):
        records.append(record)
        return result_of(record, *arguments)

    def count():
        total = len(records)
        records.clear()
        return total

    monkeypatch.setattr(decode, "result_of", counting)
    return count


def assert_constant(costs):
    assert 0 < costs[1] <= costs[0], costs


def put_checkpoint(saver, thread, checkpoint_id, ns="", **metadata):
    config = {"configurable": {"thread_id": thread, "checkpoint_ns": ns}}
    saver.put(config, empty_checkpoint() | {"id": checkpoint_id}, metadata, {})


def test_random_checkpoint_listings_match_sqlite(client):
    """The ids are random, as if the writers' clocks disagreed. Another saver does the writing."""
    rng = random.Random(11)
    ids = [f"{number:04}" for number in rng.sample(range(10_000), 150)]
    threads, namespaces = [f"thread {number}" for number in range(14)], ["", "", "-a", "0", "b:1|c"]
    filters = [None, None, {"user_id": "ada"}, {"user_id": 1, "step": 2}, {"tags": [1]}]
    writer, reader = StatehouseSaver(client), StatehouseSaver(client)
    with SqliteSaver.from_conn_string(":memory:") as sqlite:
        for checkpoint_id in ids:
            thread, ns, is_deleted = (
                rng.choice(threads),
                rng.choice(namespaces),
                rng.random() < 0.05,
            )
            metadata = {
                "user_id": rng.choice(["ada", "bob", 1, ["ada"]]),
                "step": rng.randint(1, 2),
            }
            metadata["tags"] = [rng.randint(1, 3)]
            for saver in (writer, sqlite):
                put_checkpoint(saver, thread, checkpoint_id, ns, **metadata)
                if is_deleted:
                    saver.delete_thread(thread)
            names = {"thread_id": rng.choice(threads)} | rng.choice([{}, {"checkpoint_ns": ns}])
            config = rng.choice([None, None, {"configurable": names}])
            before = rng.choice([None, {"configurable": {"checkpoint_id": rng.choice(ids)}}])
            query = {"filter": rng.choice(filters), "before": before}
            query["limit"] = rng.choice([0, 1, 2, 7, None])
            results = [
                [row.config for row in saver.list(config, **query)] for saver in (reader, sqlite)
            ]
            assert results[0] == results[1], (config, query)


def test_copies_and_threads_with_large_metadata_are_found(client):
    saver = StatehouseSaver(client)

    def threads():
        rows = saver.list(None, filter={"user_id": "ada"}, limit=10)
        return [row.config["configurable"]["thread_id"] for row in rows]

    put_checkpoint(saver, "a", "1", user_id="ada")
    assert threads() == ["a"]
    client.fork("a", "copy")
    put_checkpoint(saver, "large", "2", user_id="ada", text="x" * 300_000)
    assert threads() == ["large", "copy", "a"]
    client.erase("a", everything=True, timeout=0)
    assert threads() == ["large"]


def test_checkpoint_page_cost_is_independent_of_thread_count(url, records_read):
    costs = []
    for size in SIZES:
        with StatehouseSaver(url, namespace=f"test-{uuid4()}") as saver:
            for number in range(size):
                put_checkpoint(
                    saver, f"thread {number}", f"{number:04}", user_id=f"u{number // 10}"
                )
                put_checkpoint(saver, "long", f"-{number:04}", user_id="long")
            long_thread = {"configurable": {"thread_id": "long"}}
            queries = [
                (None, {}),
                (None, {"before": {"configurable": {"checkpoint_id": "0025"}}}),
                (None, {"filter": {"user_id": "u1"}}),
                (long_thread, {}),
                (long_thread, {"before": {"configurable": {"checkpoint_id": "-0020"}}}),
                (long_thread, {"filter": {"user_id": "long"}}),
            ]
            list(saver.list(None, limit=1))
            list(saver.list(None, limit=1, filter={"user_id": "another user"}))
            put_checkpoint(saver, "new", "9999", user_id="new")
            records_read()
            for config, options in queries:
                assert len(list(saver.list(config, limit=10, **options))) == 10
            costs.append(records_read())
    assert_constant(costs)


def test_store_pages_are_in_order_of_updates(client):
    """Imports and TTL renewals make update order differ from commit order."""
    rng, warm_store, model = random.Random(2), StatehouseStore(client), {}
    namespaces = [("u",), ("u", "a"), ("u", "b"), ("v",)]
    for _ in range(60):
        names = [
            (rng.choice(namespaces), str(rng.randint(0, 12))) for _ in range(rng.randint(1, 4))
        ]
        value = {"n": rng.randint(0, 2)}
        if rng.random() < 0.3:
            updated_at = datetime(2020, 1, 1, tzinfo=UTC) + timedelta(days=rng.randint(0, 9))
            record = {"value": value, "updated_at": updated_at.isoformat()}
            client.put(*item_address(*names[0]), record)
            names = names[:1]
        else:
            warm_store.batch(
                [PutOp(*name, rng.choice([value, value, None]), ttl=60) for name in names]
            )
        model |= {name: warm_store.get(*name, refresh_ttl=False) for name in names}
        warm_store.get(*rng.choice(list(model)), refresh_ttl=True)
        prefix, filter = rng.choice([*namespaces, ()]), rng.choice([None, None, {"n": 1}])
        items = [
            item for item in model.values() if item and item.namespace[: len(prefix)] == prefix
        ]
        items = [item for item in items if filter in (None, item.value)]
        items.sort(key=lambda item: item_address(item.namespace, item.key))
        items.sort(key=lambda item: item.updated_at, reverse=True)
        offset, limit = rng.choice([0, 0, 1, 5]), rng.randint(0, 4)
        for store in (warm_store, StatehouseStore(client)):
            page = store.search(prefix, filter=filter, offset=offset, limit=limit)
            assert [(item.namespace, item.key) for item in page] == [
                (item.namespace, item.key) for item in items[offset : offset + limit]
            ]


def test_store_page_cost_is_independent_of_item_count(url, records_read):
    first_costs, later_costs = [], []
    for size in (300, 1500):
        with StatehouseStore(url, namespace=f"test-{uuid4()}") as store:
            store.batch([PutOp(("docs", f"d{number}"), "k", {"n": 1}) for number in range(size)])
            records_read()
            assert len(store.search(("docs",), limit=10)) == 10
            assert len(store.search(("docs",), limit=10, offset=20, filter={"n": 1})) == 10
            assert store.list_namespaces(prefix=("docs", "d7")) == [("docs", "d7")]
            first_costs.append(records_read())
            for number in range(2):
                store.put(("docs", "new"), str(number), {"n": 1})
                records_read()
                assert len(store.search(("docs",), limit=10, offset=size - 20)) == 10
                assert len(store.search((), limit=10)) == 10
                assert len(store.list_namespaces(limit=10)) == 10
                assert store.list_namespaces(max_depth=1) == [("docs",)]
            later_costs.append(records_read())
            # Paginate like deepagents' `ls`. A page renews no TTL and reads only its own items.
            for offset in range(0, size, 100):
                store.search(("docs",), limit=100, offset=offset)
            assert records_read() == size
    assert_constant(first_costs)
    assert_constant(later_costs)


async def adk(client, size):
    service, names = StatehouseSessionService(client), {"app_name": "app", "user_id": "ada"}
    session = await service.create_session(**names)
    for number in range(size):
        await service.create_session(app_name="app", user_id=f"ada{number}")
        await service.append_event(session, Event(author="user"))

    async def read():
        assert len((await service.list_sessions(**names)).sessions) == 1
        config = GetSessionConfig(num_recent_events=10)
        return (await service.get_session(**names, session_id=session.id, config=config)).events

    return read


async def openai_agents(client, size):
    session = StatehouseSession("session", client)
    await session.add_items([{"role": "user", "content": "hello"}] * size)
    return lambda: session.get_items(10)


async def claude(client, size):
    store = StatehouseSessionStore(client)
    for number in range(size):
        key = {"project_key": f"p{number // 10}", "session_id": str(number)}
        await store.append(key, [{"type": "user"}])
    return lambda: store.list_session_summaries("p1")


async def pydantic_ai(client, size):
    store = StatehouseConversationStore(client)
    for number in range(size):
        await store.save(Conversation(conversation_id=str(number)), scope=str(number % 2))

    async def read():
        assert (await store.read_records(limit=1))[0].conversation_id == str(size - 1)
        return await store.read_records(scope="0", limit=10)

    return read


async def mcp(client, size):
    memory = Memory(client, "memory")
    for number in range(size):
        await memory.remember(f"fact {number}", number)
    return lambda: memory.recall(prefix="fact 1", limit=10)


@pytest.mark.parametrize("populate", [adk, openai_agents, claude, pydantic_ai, mcp])
async def test_other_page_costs_are_independent_of_data_size(url, records_read, populate):
    costs = []
    for size in SIZES:
        async with AsyncStatehouse(url, f"test-{uuid4()}") as client:
            read = await populate(client, size)
            await read()
            records_read()
            assert len(await read()) == 10
            costs.append(records_read())
    assert_constant(costs)


def test_viewing_a_memory_file_reads_only_that_file(client, records_read):
    tool = StatehouseMemoryTool(client)
    with client.begin_transaction() as tx:
        for number in range(100):
            tx.write(
                "memory", f"/memories/{number}", {"path": f"/memories/f{number}", "text": "hi"}
            )
    command = SimpleNamespace(command="view", path="/memories/f1", view_range=None)
    tool.view(command)
    records_read()
    assert tool.view(command).endswith("hi")
    assert records_read() == 1
