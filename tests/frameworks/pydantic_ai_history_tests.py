"""The keys of each conversation in a Pydantic AI store, against the store's own reads."""

from uuid import uuid4

import pytest
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart
from statehouse.integrations.pydantic_ai import StatehouseConversationStore
from statehouse.integrations.pydantic_ai.history import StoreHistory

from statehouse import AsyncStatehouse


async def say(store, conversation, text):
    conversation.messages += [ModelRequest.user_text_prompt(text), ModelResponse([TextPart("ok")])]
    await store.save(conversation)
    return await store.load(conversation.conversation_id)


@pytest.mark.parametrize("is_removed", [False, True])
async def test_erasing_a_conversation_spares_only_what_others_use(url, is_removed):
    async with AsyncStatehouse(url, namespace=uuid4().hex) as client:
        store = StatehouseConversationStore(client)
        first = await say(store, Conversation(conversation_id="a"), "text-shared")
        head = (await store.read_record("a")).head_id
        fork = await store.fork("a")
        first = await say(store, first, "text-abandoned")
        first = await store.branch("a", from_entry=head, expected_revision=first.revision)
        await say(store, first, "text-own")
        fork = await say(store, fork, "text-fork")
        await store.delete("a")
        if is_removed:
            await client.remove_agent("pydantic-ai")
            await say(store, Conversation(conversation_id="later"), "hello")

        async def erase(conversation_id):
            history = await StoreHistory.read(client, "pydantic-ai")
            await history.read_lines()
            for keys in history.keys_of(conversation_id):
                await client.erase("pydantic-ai", **keys._asdict(), timeout=0)
            stored = str([event.to_dict() async for event in client.replay()])
            texts = [x for x in ("shared", "abandoned", "own", "fork") if f"text-{x}" in stored]
            return history.sharing(conversation_id), texts

        assert await erase("a") == ({fork.conversation_id}, ["shared", "fork"])
        if not is_removed:
            assert (await store.load(fork.conversation_id)).messages == fork.messages
        assert await erase(fork.conversation_id) == (set(), [])
