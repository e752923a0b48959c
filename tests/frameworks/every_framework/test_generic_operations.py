"""Checks each integration with fork, merge, rollback, erasure and other client operations.

Data must read exactly as it was written, or the operation is rejected before it writes, or the read
raises a typed error or skips exactly what was erased. LangGraph has its own tests.
"""

import json
import re

import pytest
from click.testing import CliRunner
from google.adk.events.event import Event
from google.genai import types
from pydantic_ai.conversation import Conversation
from pydantic_ai.messages import ModelRequest, UserPromptPart
from statehouse.cli.main import cli
from statehouse.errors import LostValueError, ManagedKeyError
from statehouse.integrations.anthropic_memory import AsyncStatehouseMemoryTool
from statehouse.integrations.chat import AsyncChat
from statehouse.integrations.claude import StatehouseSessionStore
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.pydantic_ai import StatehouseConversationStore

from tests.fixtures import clients
from tests.helpers.selection import slow

LARGE = "large" * 220_000


class Driver:
    """Adds texts to, reads them from, and deletes the data that one integration calls `name`.

    Drivers of conversations also set `items`, the key prefix of their messages.
    """

    prefix = ""
    """The prefix of the agent id."""

    def __init__(self, client, name, **options):
        self.client, self.name, self.options = client, name, options
        self.agent_id = self.prefix + name


class OpenAI(Driver):
    prefix, items = "openai-agents/", "item/"

    def store(self):
        return StatehouseSession(self.name, self.client, **self.options)

    async def add(self, text):
        await self.store().add_items([{"role": "user", "content": text}])

    async def read(self):
        return [item["content"] for item in await self.store().get_items()]

    async def delete(self):
        await self.store().clear_session()


class OpenAIPop(OpenAI):
    async def delete(self):
        while await self.store().pop_item():
            pass


class Chat(Driver):
    prefix, items = "chat/", "item/"

    def store(self):
        return AsyncChat(self.name, self.client, **self.options)

    async def add(self, text):
        async with self.store().step() as step:
            await step.get("policy", "limit")
            step.append({"role": "user", "content": text})

    async def read(self):
        return [message["content"] for message in await self.store().messages()]

    async def delete(self):
        await self.store().delete()


class ChatPop(Chat):
    async def delete(self):
        while await self.store().pop():
            pass


class Adk(Driver):
    prefix, items = "google-adk/app/user/", "event/"

    def store(self):
        return StatehouseSessionService(self.client, **self.options)

    def ids(self):
        return {"app_name": "app", "user_id": "user", "session_id": self.name}

    async def add(self, text):
        service = self.store()
        session = await service.get_session(**self.ids())
        session = session or await service.create_session(**self.ids())
        content = types.Content(role="user", parts=[types.Part(text=text)])
        await service.append_event(session, Event(author="user", content=content))

    async def read(self):
        session = await self.store().get_session(**self.ids())
        return [event.content.parts[0].text for event in session.events] if session else []

    async def delete(self):
        await self.store().delete_session(**self.ids())


class Claude(Driver):
    prefix, items, subpath = "claude/project/", "entry/", None

    def store(self):
        return StatehouseSessionStore(self.client, **self.options)

    def key(self):
        return {"project_key": "project", "session_id": self.name, "subpath": self.subpath}

    async def add(self, text):
        anchor = {"type": "user", "uuid": "anchor"}
        await self.store().append(self.key(), [anchor, {"type": "tag", "tag": text}])

    async def read(self):
        entries = await self.store().load(self.key()) or []
        return [entry["tag"] for entry in entries if "tag" in entry]

    async def delete(self):
        await self.store().delete(self.key())


class ClaudeSubagent(Claude):
    subpath = "subagents/1"


class Pydantic(Driver):
    prefix, items = "pydantic-ai/", "line/"

    def store(self):
        return StatehouseConversationStore(self.client, **self.options)

    async def add(self, text):
        conversation = await self.store().load(self.name) or Conversation(conversation_id=self.name)
        conversation.messages.append(ModelRequest(parts=[UserPromptPart(content=text)]))
        await self.store().save(conversation)

    async def read(self):
        conversation = await self.store().load(self.name)
        return (
            [message.parts[0].content for message in conversation.messages] if conversation else []
        )

    async def delete(self):
        await self.store().delete(self.name)


class AnthropicFiles(Driver):
    def store(self):
        return AsyncStatehouseMemoryTool(self.client, self.agent_id, **self.options)

    async def add(self, text):
        path = f"/memories/d/{text[:20]}"
        await self.store().call({"command": "create", "path": path, "file_text": text})

    async def read(self):
        listing = await self.store().call({"command": "view", "path": "/memories"})
        paths = re.findall(r"/memories/d/\w+", listing)
        views = [await self.store().call({"command": "view", "path": path}) for path in paths]
        return [view.rpartition("\t")[2] for view in views]

    async def delete(self):
        if await self.read():
            await self.store().call({"command": "delete", "path": "/memories/d"})
        else:
            await self.store().clear_all_memory()


class McpMemory(Driver):
    def store(self):
        return Memory(self.client, self.agent_id, **self.options)

    async def add(self, text):
        await self.store().remember(text[:20], text, reason=text)

    async def read(self):
        return sorted(fact["value"] for fact in await self.store().recall())

    async def delete(self):
        for fact in await self.store().recall():
            await self.store().forget(fact["key"], reason=fact["key"])


class McpGraph(Driver):
    def store(self):
        return Graph(self.client, self.agent_id, **self.options)

    async def add(self, text):
        await self.store().create_entities([{"name": text, "entityType": "", "observations": []}])

    async def read(self):
        return [entity["name"] for entity in (await self.store().read_graph())["entities"]]

    async def delete(self):
        await self.store().delete_entities(await self.read())


CONVERSATIONS = [Chat, OpenAI, Adk, Claude, ClaudeSubagent, Pydantic]
COLLECTIONS = [AnthropicFiles, McpMemory, McpGraph]
ALL = [*CONVERSATIONS, *COLLECTIONS]


client = clients.async_beside_statehouse


async def add_texts(driver, *texts):
    """Adds texts; returns the commit_ts after each."""
    commits = []
    for text in texts:
        await driver.add(text)
        commits.append((await driver.client.as_of(None)).commit_ts)
    return commits


def everything_stored(statehouse):
    """All names, values and metadata in history, and the keys that transactions read."""
    events = list(statehouse.replay(with_reads=True))
    values = [operation.value for event in events for operation in event.operations]
    return str([event.to_dict() for event in events]) + str(values)


@pytest.mark.parametrize("kind", ALL)
async def test_fork_and_rollback_read_as_written(client, kind):
    original, fork = kind(client, "s"), kind(client, "fork")
    _, second, _ = await add_texts(original, "a", LARGE, "x")
    await client.fork(original.agent_id, fork.agent_id, at=second)
    await fork.add("y")
    assert await fork.read() == ["a", LARGE, "y"]
    assert await original.read() == ["a", LARGE, "x"]
    await client.rollback(original.agent_id, second)
    await original.add("z")
    assert await original.read() == ["a", LARGE, "z"]


@pytest.mark.parametrize("kind", CONVERSATIONS)
async def test_operations_that_would_mix_conversations_are_rejected(client, kind):
    original, fork = kind(client, "s"), kind(client, "fork")
    first, second = await add_texts(original, "a", "b")
    await client.fork(original.agent_id, fork.agent_id)
    await fork.add("c")
    (last,) = await add_texts(original, "d")
    with pytest.raises(ManagedKeyError, match="fork or roll back"):
        await client.merge(fork.agent_id, original.agent_id, strategy="source")
    with pytest.raises(ManagedKeyError):
        await client.revert(original.agent_id, second)
    with pytest.raises(ManagedKeyError):
        await client.rollback(original.agent_id, first, prefix=kind.items)
    assert [event async for event in client.replay(original.agent_id, last)][1:] == []
    assert await original.read() == ["a", "b", "d"]


@pytest.mark.parametrize("kind", COLLECTIONS)
async def test_collections_can_be_merged_and_reverted(client, kind):
    original, fork = kind(client, "s"), kind(client, "fork")
    _, second = await add_texts(original, "a", "b")
    await client.fork(original.agent_id, fork.agent_id)
    await fork.add("c")
    await original.add("d")
    await client.merge(fork.agent_id, original.agent_id)
    await client.revert(original.agent_id, second)
    assert await original.read() == ["a", "c", "d"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ALL)
async def test_a_dump_of_an_older_cluster_continues_in_order(client, kind, tmp_path):
    original, copy = kind(client, "s"), kind(client, "copy")
    await add_texts(original, "a", LARGE)
    dump = CliRunner().invoke(cli, ["dump", original.agent_id, "--format", "json"]).stdout
    # Appended keys hold the commit_ts; these are now a billion commits ahead of this cluster.
    shifted_dump = {
        re.sub(r"/0{7}(\d{9}-)", r"/0000001\1", k): v for k, v in json.loads(dump).items()
    }
    (tmp_path / "dump.json").write_text(json.dumps(shifted_dump))
    result = CliRunner().invoke(cli, ["load", copy.agent_id, str(tmp_path / "dump.json")])
    assert result.exit_code == 0, result.output
    await add_texts(copy, "x", "y")
    assert await copy.read() == ["a", LARGE, "x", "y"]


@pytest.mark.parametrize("kind", ALL)
async def test_a_removed_name_starts_empty(client, kind):
    driver = kind(client, "s")
    await add_texts(driver, "a", LARGE)
    await client.remove_agent(driver.agent_id)
    assert await driver.read() == []
    await add_texts(driver, LARGE, "x")
    assert await driver.read() == [LARGE, "x"]


@pytest.mark.parametrize("kind", ALL)
async def test_reads_need_no_version_that_retention_may_trim(client, kind):
    """Simulates retention deterministically, by erasing every superseded version."""
    driver = kind(client, "s")
    await add_texts(driver, "a", LARGE, "x")
    for row in await client.scan_prefix(driver.agent_id, ""):
        await client.erase(driver.agent_id, key=row.key, before=row.commit_ts, timeout=0)
    assert await driver.read() == ["a", LARGE, "x"]


@pytest.mark.parametrize("kind", CONVERSATIONS)
@pytest.mark.parametrize("erased", ["b", *slow(["a", "c"])])
async def test_an_erased_message_is_skipped_or_a_typed_error(client, kind, erased):
    driver = kind(client, "s")
    await add_texts(driver, "a", "b", "c")
    rows = await client.scan_prefix(driver.agent_id, kind.items)
    (key,) = [row.key for row in rows if f"'{erased}'" in str(row.value)]
    await client.erase(driver.agent_id, key=key, timeout=0)
    if kind is Pydantic:
        with pytest.raises(LostValueError):
            await driver.read()
    else:
        assert await driver.read() == [text for text in "abc" if text != erased]


@pytest.mark.parametrize("kind", [*ALL, ChatPop, OpenAIPop])
async def test_erase_on_delete_leaves_no_content_and_keeps_other_data(statehouse, client, kind):
    driver, other = kind(client, "s", erase_on_delete=True), kind(client, "s2")
    await driver.delete()
    await other.add("kept")
    # A reused name reports every key as deleted, even one that it never had.
    await driver.add("x")
    await client.remove_agent(driver.agent_id)
    await add_texts(driver, "secret", "secret" * 1000)
    assert "secret" in everything_stored(statehouse)
    await driver.delete()
    assert "secret" not in everything_stored(statehouse)
    assert (await driver.read(), await other.read()) == ([], ["kept"])
    await driver.add("later")
    assert await driver.read() == ["later"]


@pytest.mark.parametrize("kind", [*ALL, ChatPop, OpenAIPop])
async def test_a_plain_delete_keeps_history(client, kind):
    driver, past = kind(client, "s"), kind(client, "past")
    (commit_ts,) = await add_texts(driver, "a")
    await driver.delete()
    await client.fork(driver.agent_id, past.agent_id, at=commit_ts)
    assert (await driver.read(), await past.read()) == ([], ["a"])


@pytest.mark.parametrize("kind", [ChatPop, OpenAIPop, ClaudeSubagent, AnthropicFiles, McpGraph])
async def test_the_next_delete_finishes_an_interrupted_erasure(
    statehouse, client, kind, monkeypatch
):
    def crash(*_, **__):
        raise OSError("killed")

    await add_texts(kind(client, "s"), "secret" * 1000)
    with monkeypatch.context() as patch:
        patch.setattr(type(client), "erase", crash)
        with pytest.raises(OSError, match="killed"):
            await kind(client, "s", erase_on_delete=True).delete()
    assert await kind(client, "s").read() == []
    await kind(client, "s", erase_on_delete=True).delete()
    assert "secret" not in everything_stored(statehouse)


@pytest.mark.parametrize("kind", [Adk, *COLLECTIONS])
async def test_no_key_name_is_an_unsalted_hash_of_content(client, kind):
    """Equal content in two agents must get different names, unless the name is only an id."""
    names = []
    for name in ("s", "s2"):
        driver = kind(client, name)
        await add_texts(driver, "a", LARGE)
        names.append(
            set(re.findall(r"[0-9a-f]{32,}", str(await client.list_keys(driver.agent_id))))
        )
    assert names[0]
    assert names[0].isdisjoint(names[1])
