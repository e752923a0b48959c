"""Writes find their keys without reading other items, whatever other clients do to the agent."""

from __future__ import annotations

import asyncio
import json

import pytest
from statehouse._client.calls import selection
from statehouse._client.session import downloads
from statehouse._client.wire import decode
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.mcp_server.importer import GraphImporter
from statehouse.integrations.mcp_server.lookup import look_up
from statehouse.integrations.mcp_server.memory import Memory
from statehouse.limits import PART_BYTES_MAX

from statehouse import AsyncStatehouse, ConflictError, NotFoundError


def with_client(use):
    async def run():
        async with AsyncStatehouse() as client:
            await use(client)

    asyncio.run(run())


def entity(name, *observations):
    return {"name": name, "entityType": "person", "observations": list(observations)}


def test_a_write_does_not_read_other_items(statehouse, monkeypatch):
    rows_read, result_of = [], decode.result_of

    def counting_result_of(record, *arguments):
        rows_read.append(record)
        return result_of(record, *arguments)

    async def use(client):
        memory, graph = Memory(client, "memory"), Graph(client, "memory")
        await graph.create_entities([entity(str(number)) for number in range(100)])
        await graph.create_entities([entity("first")])
        await memory.remember("first", 1)
        monkeypatch.setattr(decode, "result_of", counting_result_of)
        await memory.remember("first", 2)
        await memory.remember("second", 2)
        await memory.forget("first")
        await graph.create_entities([entity("second")])
        await graph.create_relations([{"from": "1", "to": "2", "relationType": "knows"}])
        await graph.add_observations([{"entityName": "1", "contents": ["tall"]}])
        await graph.delete_entities(["2"])

    with_client(use)
    assert 0 < len(rows_read) < 50


def test_a_large_value_is_downloaded_once_for_its_name(statehouse, monkeypatch):
    large, parts, download = "x" * PART_BYTES_MAX, [], downloads._download

    def counting_download(get_part, request, scope, digests):
        parts.extend(digests)
        return download(get_part, request, scope, digests)

    async def use(client):
        memory, graph = Memory(client, "memory"), Graph(client, "memory")
        await memory.remember("large", large)
        (key,) = statehouse.list_keys("memory")
        await graph.create_entities([entity("large", large)])
        monkeypatch.setattr(downloads, "_download", counting_download)
        for name in ("a", "b", "c"):
            await memory.remember(name, 1)
            await graph.create_entities([entity(name)])
        assert len(parts) == 4, "two values of two parts"

        assert await graph.create_entities([entity("large")]) == {"entities": []}
        await client.put("memory", key, {"key": "renamed", "value": large})
        await memory.forget("renamed")
        assert await client.get("memory", key) is None

    with_client(use)


def test_an_import_reads_each_line_a_few_times(statehouse, monkeypatch):
    rows_read, result_of = [], decode.result_of
    lines = [json.dumps({"type": "entity", **entity(str(number))}) for number in range(2500)]

    def counting_result_of(record, *arguments):
        rows_read.append(record)
        return result_of(record, *arguments)

    async def use(client):
        for count in (len(lines), 0):
            assert (await GraphImporter(client, "memory").load(lines)).entities == count

    monkeypatch.setattr(decode, "result_of", counting_result_of)
    monkeypatch.setattr(selection, "select", lambda *_: pytest.fail("it filters the whole graph"))
    with_client(use)
    assert len(lines) <= len(rows_read) < 2.5 * len(lines)


def test_an_import_finds_inherited_entities_and_those_of_another_writer(statehouse, monkeypatch):
    names = ["inherited", *map(str, range(600)), "late"]
    lines = [json.dumps({"type": "entity", **entity(name, "imported")}) for name in names]
    import_batch = GraphImporter._import

    def after_another_writer(importer, batch, tx):
        if batch[0][0] > 1:
            statehouse.put("memory", "entity/late", entity("late", "other"))
        return import_batch(importer, batch, tx)

    async def use(client):
        await Graph(client, "source").create_entities([entity("inherited", "other")])
        await client.fork("source", "memory")
        monkeypatch.setattr(GraphImporter, "_import", after_another_writer)
        assert (await GraphImporter(client, "memory").load(lines)).entities == 600
        found = await Graph(client, "memory").open_nodes(["inherited", "late"])
        assert [each["observations"] for each in found["entities"]] == [["other", "imported"]] * 2

    with_client(use)
    assert len(statehouse.list_keys("memory")) == len(names)


def test_two_creations_of_one_name_conflict(statehouse):
    async def no_keys():
        return []

    async def use(client):
        for name in ("a", "b"):
            first, second = client.begin_transaction(), client.begin_transaction()
            for tx in (first, second):
                lookup = await look_up(tx, "memory", ["fact/"], no_keys)
                tx.write("memory", lookup.new_key("fact/"), name)
            await first.commit()
            with pytest.raises(ConflictError):
                await second.commit()

    with_client(use)


def test_a_write_follows_other_writers_removal_forks_and_erasure(statehouse):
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


def test_more_names_than_fit_in_one_condition_are_all_found(statehouse):
    names = [f'{number} "ü" ' * 20 for number in range(300)]
    entities = [{"name": name, "entityType": "person", "observations": []} for name in names]
    relations = [{"from": name, "to": names[0], "relationType": "knows"} for name in names]

    async def use(client):
        graph = Graph(client, "memory")
        for count in (len(names), 0):
            assert len((await graph.create_entities(entities))["entities"]) == count
            assert len((await graph.create_relations(relations))["relations"]) == count
        await graph.delete_entities(names[:1])
        assert (await graph.read_graph())["relations"] == []

    with_client(use)


def test_the_newest_facts_are_found_behind_other_keys(statehouse):
    async def use(client):
        memory = Memory(client, "memory")
        assert await memory.recall(prefix="a") == []
        for name in ("a", "b"):
            await memory.remember(name, 1)
        await client.labels.set("memory", "then")
        for number in range(10):
            await client.put("memory", f"entity/{number:032x}", "no fact")
        assert [fact["key"] for fact in await memory.recall(limit=2)] == ["b", "a"]
        assert await memory.recall(limit=0) == []
        await memory.remember("a", 2)
        assert [fact["value"] for fact in await memory.recall(prefix="a", at="then")] == [1]

    with_client(use)
