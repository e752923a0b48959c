"""Forgetting a customer's ADK sessions and Pydantic AI conversations."""

import asyncio

import pytest
from google.adk.events import Event, EventActions
from google.genai.types import Content, Part
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart
from statehouse.forgetting import ExportIncompleteError, export_customer
from statehouse.integrations.google_adk import StatehouseMemoryService, StatehouseSessionService
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from statehouse import (
    AsyncStatehouse,
)
from tests.fixtures import clients
from tests.frameworks.support.forget_support import EMAIL, JSON, history_of, names, recipe

client = clients.in_new_namespace


def test_adks_state_and_memory_of_the_user_are_proposed(url, ctl, client):
    async def write(user):
        async with AsyncStatehouse(url, namespace=client.namespace) as connected:
            service = StatehouseSessionService(connected)
            session = await service.create_session(app_name="app", user_id=user, session_id="s")
            actions = EventActions(state_delta={"user:phone": f"phone-{user}."})
            content = Content(role="user", parts=[Part(text=f"phone-{user}.")])
            await service.append_event(
                session, Event(author="user", actions=actions, content=content)
            )
            await StatehouseMemoryService(connected).add_session_to_memory(session)

    for user in ("u1", "u2"):
        asyncio.run(write(user))
    proposed = names(ctl("user_id=u1", *JSON, code=1), "proposed")
    assert proposed == ["google-adk-memory/app/u1", "google-adk/app/u1"]
    ctl("user_id=u1", *JSON, *(f"--erase={name}" for name in proposed))
    assert ("phone-u1." in history_of(client), "phone-u2." in history_of(client)) == (False, True)


@pytest.mark.parametrize("condition", ["user_id=u1", "scope=u1"])
@pytest.mark.slow
def test_pydantic_ai_conversations_are_erased(url, ctl, client, condition, monkeypatch):
    if condition.startswith("scope"):
        monkeypatch.setenv("STATEHOUSE_USER_METADATA", "scope")

    def turn(text):
        return [ModelRequest.user_text_prompt(text), ModelResponse([TextPart("Noted.")])]

    async def with_store(function):
        async with AsyncStatehouse(url, namespace=client.namespace) as connected:
            return await function(StatehouseConversationStore(connected))

    async def write(store):
        for name, user in (("live", "u1"), ("deleted", "u1"), ("other", "u10")):
            text = EMAIL if user == "u1" else "hello"
            await store.save(Conversation(conversation_id=name, messages=turn(text)), scope=user)
            await store.update(name, metadata={"user_id": user})
        await store.delete("deleted", scope="u1")
        await store.fork("live", new_conversation_id="copy", scope="u2", source_scope="u1")
        await store.update("copy", metadata={"user_id": "u2"})

    def first_text(name, scope):
        conversation = asyncio.run(with_store(lambda store: store.load(name, scope=scope)))
        return conversation.messages[0].parts[0].content

    asyncio.run(with_store(write))
    for _ in range(2):
        report = ctl(condition, *JSON, code=1)
        assert names(report, "erased") == ["pydantic-ai/deleted", "pydantic-ai/live"]
        assert names(report, "shared") == ["pydantic-ai/copy"]
    assert (first_text("copy", "u2"), history_of(client).count(EMAIL)) == (EMAIL, 1)
    for options in (["--dry-run", "-o", "json"], JSON, JSON):
        report = ctl(condition, "--include-shared", f"--check={EMAIL}", *options)
        assert report["check"]["findings"] == []
    assert EMAIL not in history_of(client)
    assert first_text("other", "u10") == "hello"


async def test_the_adk_guide_deletes_accounts_with_and_without_state_and_memories(url, client):
    guide = {}
    exec(recipe("docs/integrations/google-adk.md", "def delete_account"), guide)
    users = {
        "stays": ("state", "memory"),
        "ada@example.com": ("state", "memory"),
        "stays/x": ("state",),
        "cyd": ("memory",),
        "bob": (),
    }
    async with AsyncStatehouse(url, namespace=client.namespace) as app:
        sessions, memory = StatehouseSessionService(app), StatehouseMemoryService(app)
        for number, (user, kinds) in enumerate(users.items()):
            session = await sessions.create_session(app_name="shop", user_id=user)
            state = {"user:city": f"marker-{number}"} if "state" in kinds else {}
            content = Content(role="user", parts=[Part(text=f"marker-{number}")])
            event = Event(author="user", content=content, actions=EventActions(state_delta=state))
            await sessions.append_event(session, event)
            if "memory" in kinds:
                await memory.add_session_to_memory(session)
        kept = history_of(client).count("marker-0")
        for user in [*list(users)[1:], "ada@example.com", "never-chatted"]:
            await guide["delete_account"](app, "shop", user)
    history = history_of(client)
    assert history.count("marker-") == history.count("marker-0") == kept > 2


async def test_a_customers_copy_has_their_sessions_but_not_the_apps_state(url, client, tmp_path):
    ada, file = {"metadata": {"user_id": "ada"}}, tmp_path / "copy.jsonl"
    async with AsyncStatehouse(url, namespace=client.namespace) as connected:
        session = StatehouseSession("s", connected, **ada)
        for text in ("own-cleared", "own-openai"):
            await session.clear_session()
            await session.add_items([{"role": "user", "content": text}])
        service = StatehouseSessionService(connected)
        adk = await service.create_session(app_name="shop", user_id="ada")
        state = {"cart": "own-cart", "user:city": "own-city", "app:all-orders": "foreign"}
        content = Content(role="user", parts=[Part(text="own-adk")])
        event = Event(author="user", content=content, actions=EventActions(state_delta=state))
        await service.append_event(adk, event)
        await StatehouseMemoryService(connected).add_session_to_memory(adk)
        with pytest.raises(ExportIncompleteError) as raised:
            await export_customer(connected, file, **ada)
    copy = file.read_text("utf-8")
    assert all(f"own-{text}" in copy for text in ("cleared", "openai", "cart", "city", "adk"))
    assert any('"type": "memory"' in line and "own-adk" in line for line in copy.splitlines())
    assert ("foreign" in copy, raised.value.report.gaps) == (False, {})
