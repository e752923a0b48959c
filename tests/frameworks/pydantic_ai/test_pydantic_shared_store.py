"""Conversations in the one agent of release 0.4.0 open, continue and are forgotten.

tests/frameworks/releases/test_frozen.py opens data that 0.4.0 itself wrote. The stores here have
more users, branches and forks, and are made by renaming the keys of today's conversations.
"""

import asyncio
from uuid import uuid4

import pytest
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, UserPromptPart
from statehouse.forgetting import ForgetIncompleteError
from statehouse.integrations.pydantic_ai import StatehouseConversationStore
from statehouse.integrations.pydantic_ai import store as store_module
from statehouse.models import Grant

from statehouse import AsyncStatehouse, conversations, forgetting
from tests.helpers.secure_cluster import SecureCluster

OLD = "pydantic-ai"


def turn(question):
    return [ModelRequest([UserPromptPart(question)]), ModelResponse([TextPart("noted")])]


async def contents(store):
    """Return each conversation's record, and the entries of all its branches."""
    found = []
    for record in await store.read_records():
        conversation = await store.load(record.conversation_id)
        branches = [await store.read_history(tip) for tip in record.branches]
        found.append((record, conversation.messages, branches))
    return found


async def write_shared_store(client):
    """Return the `contents` that it must have."""
    source = client.with_options(namespace=str(uuid4()))
    store = StatehouseConversationStore(source)
    for user in ("ada", "bob"):
        messages = [*turn(f"I am {user}@example.com"), *turn("first try")]
        await store.save(Conversation(conversation_id=user, messages=messages))
        revision = (await store.load(user)).revision
        await store.write_details(user, {"metadata": {"user_id": user}}, expected_revision=revision)
        edited = await store.branch(user, at=2, expected_revision=revision)
        edited.messages.extend(turn(f"second try of {user}"))
        await store.save(edited)
    fork = await store.fork("bob")
    revision = (await store.load(fork.conversation_id)).revision
    details = {"metadata": {"user_id": "cy"}}
    await store.write_details(fork.conversation_id, details, expected_revision=revision)

    for agent_id in await source.list_agents():
        async with client.begin_transaction() as tx:
            for row in await source.scan_prefix(agent_id, ""):
                is_record = row.key == "record"
                key = f"record/{row.value['conversation_id']}" if is_record else row.key
                tx.put(OLD, key, row.value)
            conversations.tag_thread(tx, OLD, "pydantic-ai")
    return await contents(store)


async def agents_with(client, text):
    pages = client.find_text(text, history=True)
    return {match.agent_id async for page in pages for match in page.matches}


@pytest.fixture
async def client(url):
    async with AsyncStatehouse(url, namespace=str(uuid4())) as client:
        yield client


async def test_several_workers_move_all_conversations_whole(client):
    expected = await write_shared_store(client)
    stores = [StatehouseConversationStore(client) for _ in range(3)]

    assert await asyncio.gather(*map(contents, stores)) == [expected] * 3
    threads = await conversations.find_threads(client)
    assert {thread.thread_id for thread in threads} == {
        item[0].conversation_id for item in expected
    }
    conversation = await stores[0].load("ada")
    conversation.messages.extend(turn("more"))
    await stores[0].save(conversation)
    assert len((await stores[1].load("ada")).messages) == 6


async def test_a_move_continues_after_a_crash(client, monkeypatch):
    expected = await write_shared_store(client)
    put_record = store_module._put_record

    def crash_at_the_fork(tx, record, tagged_as):
        if record.forked_from:
            raise ConnectionError
        put_record(tx, record, tagged_as)

    monkeypatch.setattr(store_module, "_put_record", crash_at_the_fork)
    with pytest.raises(ConnectionError):
        await StatehouseConversationStore(client).load("ada")
    monkeypatch.undo()
    assert await contents(StatehouseConversationStore(client)) == expected


async def test_an_erased_message_does_not_stop_the_move_of_the_others(client):
    await write_shared_store(client)
    rows = await client.scan_prefix(OLD, "line/")
    (key,) = [row.key for row in rows if "ada@example.com" in str(row.value)]
    await client.erase(OLD, key=key, timeout=0)
    store = StatehouseConversationStore(client)

    assert len((await store.load("bob")).messages) == 4
    with pytest.raises(LookupError):
        await store.load("ada")


async def test_forget_erases_the_old_copy_of_that_customer_alone(client):
    expected = await write_shared_store(client)
    request = {"metadata": {"user_id": "ada"}, "reason": "request"}
    with pytest.raises(ForgetIncompleteError, match=r"layout of release 0\.4\.0"):
        await forgetting.forget(client, **request)
    store = StatehouseConversationStore(client)
    await store.load("ada")

    await forgetting.forget(client, **request)
    assert await agents_with(client, "ada@example.com") == set()
    assert await agents_with(client, "second try of ada") == set()
    assert OLD in await agents_with(client, "bob@example.com")
    assert await contents(store) == [item for item in expected if item[0].conversation_id != "ada"]
    await forgetting.forget(client, **request)
    # The fork has Bob's messages, so it is not Cy's alone.
    report = await forgetting.forget(client, metadata={"user_id": "cy"}, dry_run=True)
    assert (len(report.shared), report.selected, report.proposed) == (1, (), ())


async def test_forget_reports_a_conversation_that_was_deleted_before_the_move(client):
    await write_shared_store(client)
    await client.delete(OLD, "record/ada")
    assert await StatehouseConversationStore(client).load("ada") is None

    request = {"metadata": {"user_id": "ada"}, "reason": "request"}
    with pytest.raises(ForgetIncompleteError, match=r"layout of release 0\.4\.0"):
        await forgetting.forget(client, **request)
    await client.erase(OLD, everything=True, remove=True, timeout=0)
    await forgetting.forget(client, **request)
    assert len((await StatehouseConversationStore(client).load("bob")).messages) == 4


async def test_erase_on_delete_erases_the_old_copy(client):
    await write_shared_store(client)
    await StatehouseConversationStore(client, erase_on_delete=True).delete("ada")
    assert await agents_with(client, "ada@example.com") == set()


async def test_a_client_of_the_past_reads_in_place(client):
    expected = await write_shared_store(client)
    past = await client.as_of(None, OLD)

    (messages,) = [item[1] for item in expected if item[0].conversation_id == "ada"]
    assert (await StatehouseConversationStore(past).load("ada")).messages == messages
    assert await client.list_agents() == [OLD]


async def test_a_user_who_may_only_read_gets_them_before_and_after_the_move(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        cluster.create_user("reader", Grant.on("default/pydantic-ai*", "read"))

        def connect(user):
            credentials = cluster.directory / f"certs/{user}.toml"
            return AsyncStatehouse(cluster.nodes[0].client_address, credentials=credentials)

        async with connect("admin") as admin, connect("reader") as reader:
            expected = await write_shared_store(admin)
            store = StatehouseConversationStore(reader)
            assert await contents(store) == expected
            assert await admin.list_agents() == [OLD]

            await StatehouseConversationStore(admin).load("ada")
            assert await contents(store) == expected
