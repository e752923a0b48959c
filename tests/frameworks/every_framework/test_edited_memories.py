"""Each integration still finds its memories after one was edited with `statehousectl put`."""

import json

import pytest
from click.testing import CliRunner
from google.adk.memory.memory_entry import MemoryEntry
from statehouse.cli.main import cli
from statehouse.integrations.anthropic_memory import StatehouseMemoryTool
from statehouse.integrations.google_adk import StatehouseMemoryService
from statehouse.integrations.langgraph import StatehouseStore
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.memories.store_layout import item_address

from statehouse import Embedder
from tests.fixtures import clients
from tests.helpers.embeddings import DIMS, bag_of_words

EDITS = {
    "same form": lambda value: json.loads(json.dumps(value).replace("Oslo", "Leeds")),
    "string": lambda _: "lives in Leeds",
    "other object": lambda _: {"text": "lives in Leeds"},
    "list": lambda _: ["lives in Leeds"],
}


client = clients.in_new_namespace
async_client = clients.async_beside_client


@pytest.fixture
def edit(url, client):
    """A function that changes the memory about Oslo."""

    def edit(change):
        (agent,) = client.list_agents()
        (row,) = [row for row in client.scan_prefix(agent, "") if "Oslo" in str(row.value)]
        command = ["put", agent, row.key, json.dumps(change(row.value))]
        result = CliRunner().invoke(cli, ["--url", url, *command, "--namespace", client.namespace])
        assert result.exit_code == 0, result.output

    return edit


@pytest.mark.parametrize("form", EDITS)
async def test_adk(async_client, edit, form):
    embedder = Embedder(bag_of_words, model="words", dims=DIMS)
    service = StatehouseMemoryService(async_client, embedder=embedder)
    user = {"app_name": "shop", "user_id": "ada"}
    texts = ("lives in Oslo", "has a dog")
    memories = [MemoryEntry(content={"parts": [{"text": text}]}) for text in texts]
    await service.add_memory(**user, memories=memories)

    async def search(query):
        found = await service.search_memory(**user, query=query)
        return [memory.content.parts[0].text for memory in found.memories]

    assert (await search("Oslo"))[0] == "lives in Oslo"
    edit(EDITS[form])
    assert any("lives in Leeds" in text for text in await search("Leeds"))
    await service.backfill_embeddings(**user)
    assert "lives in Leeds" in (await search("Leeds"))[0]
    assert (await search("dog"))[0] == "has a dog"


@pytest.mark.parametrize("form", EDITS)
def test_anthropic(client, edit, form):
    tool = StatehouseMemoryTool(client)
    tool.call({"command": "create", "path": "/memories/home", "file_text": "lives in Oslo"})
    edit(EDITS[form])
    path = tool.call({"command": "view", "path": "/memories"}).rpartition("\t")[2]
    assert path == ("/memories/home" if form == "same form" else client.list_keys("memory")[0])
    tool.call({"command": "str_replace", "path": path, "old_str": "Leeds", "new_str": "York"})
    assert "lives in York" in tool.call({"command": "view", "path": path})


@pytest.mark.parametrize("key", ["home", "long" * 300], ids=["short", "long"])
def test_langgraph(client, edit, key):
    plain, user = StatehouseStore(client), ("memories", "ada")
    plain.put(user, key, {"note": "lives in Oslo"}, index=["note"], ttl=60)
    store = StatehouseStore(client, index={"embed": bag_of_words, "dims": DIMS, "fields": ["text"]})
    assert store.backfill_embeddings().embedded == 1
    before = store.get(user, key)
    edit(EDITS["same form"])
    (item,) = store.search(user, query="Leeds")
    assert (item.key, item.value) == (key, {"note": "lives in Leeds"})
    assert item.created_at == before.created_at < item.updated_at
    assert client.touch(*item_address(user, key))


async def test_mcp(async_client, edit):
    memory = Memory(async_client, "memory")
    await memory.remember("home", "lives in Oslo")
    assert await memory.recall("Oslo")
    edit(EDITS["same form"])
    assert [fact["value"] for fact in await memory.recall("Leeds")] == ["lives in Leeds"]
    await memory.remember("home", "lives in York")
    assert [fact["value"] for fact in await memory.recall()] == ["lives in York"]
