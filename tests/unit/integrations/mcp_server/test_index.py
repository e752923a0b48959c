"""Writes find their keys without a scan, whatever other clients do to the agent."""

from __future__ import annotations

import asyncio

import pytest
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.index import NameIndex
from statehouse.integrations.mcp_server.memory import Memory

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError, NotFoundError


def with_client(use):
    async def run():
        async with AsyncStatehouse() as client:
            await use(client)

    asyncio.run(run())


def test_a_write_does_not_read_other_items(statehouse, monkeypatch):
    rows_read = []

    def count(owner, name):
        original = getattr(owner, name)

        async def counting_call(*arguments, **options):
            results = await original(*arguments, **options)
            rows_read.extend(len(rows) if isinstance(rows, list) else 1 for rows in results)
            return results

        monkeypatch.setattr(owner, name, counting_call)

    def entity(name):
        return {"name": name, "entityType": "person", "observations": []}

    async def use(client):
        memory, graph = Memory(client, "memory"), Graph(client, "memory")
        await graph.create_entities([entity(str(number)) for number in range(100)])
        await graph.create_entities([entity("first")])
        await memory.remember("first", 1)
        for owner in (AsyncStatehouse, AsyncTransaction):
            for name in ("read", "scan_prefix"):
                count(owner, name)
        await memory.remember("first", 2)
        await memory.remember("second", 2)
        await memory.forget("first")
        await graph.create_entities([entity("second")])
        await graph.create_relations([{"from": "1", "to": "2", "relationType": "knows"}])
        await graph.add_observations([{"entityName": "1", "contents": ["tall"]}])
        await graph.delete_entities(["2"])

    with_client(use)
    assert 0 < sum(rows_read) < 50


def test_two_creations_of_one_name_conflict(statehouse):
    async def use(client):
        index = NameIndex(client, "memory", lambda version: version.value, [""], ["fact/"])
        for name in ("a", "b"):
            first, second = client.begin_transaction(), client.begin_transaction()
            for tx in (first, second):
                lookup = await index.read(tx, name.__eq__)
                tx.write("memory", lookup.new_key("fact/"), name)
            await first.commit()
            with pytest.raises(ConflictError):
                await second.commit()

    with_client(use)


def test_the_index_follows_other_writers_removal_forks_and_erasure(statehouse):
    async def use(client):
        memory, other = Memory(client, "memory"), Memory(client, "memory")
        for server in (memory, other, memory):
            await server.remember("a", 1)
        await other.remember("b", 1)
        await memory.remember("b", 2)
        assert len(statehouse.list_keys("memory")) == 2
        await Memory(client, "source").remember("inherited", 1)
        statehouse.remove_agent("memory")
        statehouse.fork("source", "memory")
        await memory.remember("inherited", 2)
        assert len(statehouse.list_keys("memory")) == 1
        await other.forget("inherited", erase=True)
        with pytest.raises(NotFoundError):
            await memory.forget("inherited")

    with_client(use)
