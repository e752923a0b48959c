"""`chat_history` returns the turns that an OpenAI Agents session has compacted."""

from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse, conversations
from tests.helpers.chat_history import shown


async def test_an_openai_session_keeps_what_was_compacted(url, statehouse):
    async with AsyncStatehouse(url, namespace=statehouse.namespace) as client:
        session, texts = StatehouseSession("s", client), []
        for number in range(9):
            question = {"role": "user", "content": f"q{number}"}
            search = {"type": "file_search_call", "id": "f", "results": ["secret"]}
            await session.add_items(
                [question, search, {"role": "assistant", "content": f"a{number}"}]
            )
            texts += [f"q{number}", f"a{number}"]
            if number % 4 == 3:
                summary = {"type": "compaction", "encrypted_content": "x"}
                await session.get_items()  # The SDK reads it just before.
                assert await session._atomic_replace_items([question, summary])
        assert len(await session.get_items()) == 5
        for limit in (1, 3, 50):
            seen, before = [], None
            while not seen or before:
                page = await conversations.chat_history(
                    client, "openai-agents/s", limit=limit, before=before, include=["abandoned"]
                )
                seen, before = [page, *seen], page.earlier
            assert shown(seen) == " ".join(texts)
