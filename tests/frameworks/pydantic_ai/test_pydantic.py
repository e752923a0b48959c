"""Applies the same random operations to our conversation store and Pydantic AI's in-memory one."""

import asyncio
import random
from copy import deepcopy

import pytest
from pydantic_ai import BinaryContent
from pydantic_ai.conversation import Conversation
from pydantic_ai.conversation_store import (
    ConversationConflict,
    ConversationRecord,
    ConversationStore,
    InMemoryConversationStore,
)
from pydantic_ai.exceptions import UserError
from pydantic_ai.messages import (
    ModelRequest,
    ModelResponse,
    TextPart,
    ToolAvailabilityDeltaPart,
    UserPromptPart,
)
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import AsyncStatehouse, conversations

STEPS = 40
KINDS = ["turn", "rewrite", "branch", "fork", "title", "delete", "load"]


def turn(number):
    file = BinaryContent(data=b"\xff\0", media_type="application/pdf")
    question = ModelRequest(parts=[UserPromptPart(content=[f"question {number}", file])])
    return [question, ModelResponse(parts=[TextPart(content=f"answer {number}")])]


async def step(store, kind, name, at, messages):
    loaded = await store.load(name)
    match kind:
        case "turn":
            conversation = loaded or Conversation(conversation_id=name)
            conversation.messages.extend(deepcopy(messages))
            await store.save(conversation, scope="even" if len(name) % 2 == 0 else None)
        case "rewrite" if loaded:
            rewritten = [*loaded.messages[:at], *deepcopy(messages)]
            revision = loaded.revision
            await store.save(
                Conversation(conversation_id=name, messages=rewritten, revision=revision)
            )
        case "branch" if loaded:
            await store.branch(name, at=at, expected_revision=loaded.revision)
        case "fork":
            await store.fork(name, at=at, new_conversation_id=name + "/")
        case "title":
            await store.update(name, title=f"title {at}", metadata={"at": at}, expected_title=None)
        case "delete":
            await store.delete(name)


async def contents_of(store, limit):
    """The store's whole content, without generated ids."""
    records = await store.list_conversations()
    scoped = await store.list_conversations(scope="even", limit=limit)
    return [record.conversation_id for record in scoped], [
        (
            record.conversation_id,
            record.title,
            record.metadata,
            record.forked_from,
            len(record.branches),
            (await store.load(record.conversation_id)).messages,
            (await store.load(record.conversation_id, limit=limit)).messages,
        )
        for record in records
    ]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))]
)
def test_store_matches_the_in_memory_store(statehouse, seed, report_conformance):
    async def run():
        rng = random.Random(seed)
        async with AsyncStatehouse() as client:
            ours = StatehouseConversationStore(client, erase_on_delete=seed > 0)
            stores = [InMemoryConversationStore(), ours]
            for number in range(STEPS):
                kind = rng.choices(KINDS, [40, 15, 15, 15, 5, 5, 5])[0]
                name, at, messages = (
                    rng.choice(["a", "b", "a/"]),
                    rng.randint(0, 4),
                    turn(number),
                )
                results = []
                for store in stores:
                    try:
                        await step(store, kind, name, at, messages)
                        error = None
                    except UserError as rejection:
                        error = type(rejection)
                    results.append((error, await contents_of(store, limit=at)))
                assert results[0] == results[1], (number, kind, name, at)

    asyncio.run(run())
    report_conformance(
        "pydantic-ai-slim", "differential test with `InMemoryConversationStore`", passed=STEPS
    )


def test_one_of_two_concurrent_saves_is_rejected(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            store = StatehouseConversationStore(client)
            await store.save(Conversation(conversation_id="c", messages=turn(0)))
            copies = [await store.load("c") for _ in range(2)]
            for number, copy in enumerate(copies, 1):
                copy.messages.extend(turn(number))
            results = await asyncio.gather(*map(store.save, copies), return_exceptions=True)
            assert [isinstance(result, ConversationConflict) for result in results].count(True) == 1
            assert len((await store.load("c")).messages) == 4

    asyncio.run(run())


def test_long_conversation_is_saved_in_one_call(statehouse):
    async def run():
        messages = [message for number in range(600) for message in turn(number)]
        async with AsyncStatehouse() as client:
            store = StatehouseConversationStore(client)
            await store.save(Conversation(conversation_id="c", messages=messages))
            assert (await store.load("c")).messages == messages
            await store.fork("c", new_conversation_id="fork")
            assert (await store.load("fork")).messages == messages

    asyncio.run(run())


async def test_an_entry_is_found_by_its_id_alone(statehouse):
    async with StatehouseConversationStore() as store:
        await store.save(Conversation(conversation_id="a", messages=turn(0)))
        entries = await store.save(Conversation(conversation_id="b", messages=turn(1)))
        assert await store.read_entry(entries[0].id) == entries[0]
        assert await store.read_history(entries[1].id) == entries
        await store.delete("b")
        with pytest.raises(LookupError):
            await store.read_entry(entries[0].id)


async def test_loading_saving_and_forking_search_no_other_conversation(statehouse, monkeypatch):
    monkeypatch.setattr(StatehouseConversationStore, "read_history", None)
    async with StatehouseConversationStore() as store:
        for kind in ("turn", "turn", "rewrite", "branch", "fork"):
            await step(store, kind, "a", 2, turn(0))
        assert len((await store.load("a/")).messages) == 2


def test_large_file_round_trips(statehouse):
    async def run():
        file = BinaryContent(data=b"\xff\0" * 1_000_000, media_type="application/pdf")
        messages = [ModelRequest(parts=[UserPromptPart(content=["What is it?", file])]), *turn(1)]
        async with AsyncStatehouse() as client:
            store = StatehouseConversationStore(client)
            await store.save(Conversation(conversation_id="c", messages=messages))
            assert (await store.load("c")).messages == messages

    asyncio.run(run())


def stored_questions(statehouse):
    stored = str([event.to_dict() for event in statehouse.replay()])
    return [number for number in range(5) if f"question {number}" in stored]


@pytest.mark.parametrize(("first", "remaining"), [("a", [0, 3]), ("b", [0, 1, 2])])
async def test_erase_on_delete_leaves_the_other_side_of_a_fork(statehouse, first, remaining):
    async with AsyncStatehouse() as client:
        store = StatehouseConversationStore(client, erase_on_delete=True)
        await store.save(Conversation(conversation_id="a", messages=[*turn(0), *turn(1)]))
        await store.fork("a", at=2, new_conversation_id="b")
        await step(store, "rewrite", "a", 2, turn(2))
        await step(store, "turn", "b", 0, turn(3))
        other = "b" if first == "a" else "a"
        messages = (await store.load(other)).messages
        await store.delete(first)
        assert stored_questions(statehouse) == remaining
        assert (await store.load(other)).messages == messages
        await store.delete(other)
        assert stored_questions(statehouse) == []


async def test_a_fork_that_loses_the_race_with_a_delete_is_rejected(statehouse):
    async with AsyncStatehouse() as client:
        store = StatehouseConversationStore(client)
        await store.save(Conversation(conversation_id="a", messages=turn(0)))
        head_id = (await store.read_record("a")).head_id
        await store.delete("a")
        fork = ConversationRecord(conversation_id="b", head_id=head_id, forked_from="a")
        with pytest.raises(ConversationConflict):
            await store.write_record(fork, expected_revision=None)


async def test_a_change_of_the_available_tools_is_no_message(statehouse):
    change = ToolAvailabilityDeltaPart(tools_removed=["refund"])
    messages = [
        ModelRequest(parts=[UserPromptPart(content="Hello"), change]),
        ModelRequest(parts=[change]),
        ModelResponse(parts=[TextPart(content="Hi")]),
    ]
    async with AsyncStatehouse() as client:
        store = StatehouseConversationStore(client)
        await store.save(Conversation(conversation_id="tools", messages=messages))
        (agent_id,) = await client.list_agents()
        conversation = await conversations.read(client, agent_id)
    assert [message.text for message in conversation.messages] == ["Hello", "Hi"]


async def test_a_new_option_of_the_private_history_method_goes_to_the_base_class(
    statehouse, monkeypatch
):
    history_of = ConversationStore._history_of

    async def with_new_option(self, record, *, newest_first, **options):
        return (await history_of(self, record, **options))[::-1]

    async with AsyncStatehouse() as client:
        store = StatehouseConversationStore(client)
        question, answer = turn(1)
        await store.save(Conversation(conversation_id="c", messages=[question, answer]))
        monkeypatch.setattr(ConversationStore, "_history_of", with_new_option)
        history = await store._history_of(await store.read_record("c"), newest_first=True)
    assert [entry.message for entry in history] == [answer, question]


async def test_a_missing_entry_is_a_key_error(statehouse):
    with pytest.raises(KeyError, match=r"^no conversation has an entry"):
        await StatehouseConversationStore(statehouse).read_entry("absent")
