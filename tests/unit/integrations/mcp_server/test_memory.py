"""Tests the MCP memory tools on a real node, without the mcp package."""

from __future__ import annotations

import asyncio
import sys
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from statehouse._client.calls.search import search_index
from statehouse.errors import ManagedKeyError
from statehouse.integrations.mcp_server import cli
from statehouse.integrations.mcp_server.memory import Memory, point

from statehouse import AsyncStatehouse, InvalidRequestError, NotFoundError
from tests.fixtures import nodes
from tests.helpers.searches import search_with_an_index

server = nodes.server


@pytest.fixture
def with_memory(server, agent_id):
    """Runs `use(memory)` on a new event loop."""

    async def run(use):
        async with AsyncStatehouse(server.url) as client:
            await use(Memory(client, agent_id))

    return lambda use: asyncio.run(run(use))


def test_recall_searches_newest_first_and_reads_the_past(with_memory):
    async def use(memory):
        first = await memory.remember("user/name", "Ada", "she said so")
        await memory.remember("user/city", {"name": "Zürich"})
        await memory.remember("user/name", "Ada Lovelace")

        assert [fact["key"] for fact in await memory.recall()] == ["user/name", "user/city"]
        assert [fact["key"] for fact in await memory.recall("ZÜRICH city")] == ["user/city"]
        assert [fact["value"] for fact in await memory.recall(limit=1)] == ["Ada Lovelace"]
        assert await memory.recall("ada", prefix="team/") == []
        for at in (first["change"], str(first["change"])):
            assert [fact["value"] for fact in await memory.recall(at=at)] == ["Ada"]

    with_memory(use)


def test_the_node_finds_the_facts_that_an_index_finds(with_memory, server, agent_id, monkeypatch):
    searches = [("tea", "", 5), ("tea 7", "b/", 3), ("plain", "", 5), ("", "a/", 2), ("", "z", 9)]

    async def recalled(memory):
        found = [await memory.recall(query, prefix, limit=n) for query, prefix, n in searches]
        return [[fact["key"] for fact in facts] for facts in found]

    async def use(memory):
        await memory.remember("a/old", "coffee", "a plain reason")
        with server.client() as client:
            client.put(agent_id, "a/sdk", "plain tea")
            client.put(agent_id, f"entity/{'0' * 32}", "tea")
        for number in range(30):
            await memory.remember(f"b/{number}", "tea " * (number % 4) + f"and {number}")
        with monkeypatch.context() as patch:
            patch.delattr(search_index, "SharedIndex")
            found = await recalled(memory)
        assert found[2:] == [["a/sdk"], ["a/sdk", "a/old"], []]
        search_with_an_index(monkeypatch)
        assert found == await recalled(memory)

    with_memory(use)


@pytest.mark.parametrize("key", ["drink", f"fact/{'0' * 32}"])
def test_only_the_last_written_key_of_a_fact_is_recalled(with_memory, server, agent_id, key):
    async def use(memory):
        await memory.remember("drink", "tea")
        with server.client() as client:
            fact = {"key": "drink", "value": "coffee"}
            client.put(agent_id, key, "coffee" if key == "drink" else fact)
        assert await memory.recall("tea") == []
        for facts in (await memory.recall("drink"), await memory.recall(prefix="dr")):
            assert [fact["value"] for fact in facts] == ["coffee"]

    with_memory(use)


def test_a_key_that_ends_with_a_slash_gets_a_new_entry_each_time(with_memory):
    async def use(memory):
        keys = [(await memory.remember("diary/", day))["key"] for day in ("sun", "rain")]
        facts = {fact["key"]: fact["value"] for fact in await memory.recall(prefix="diary/")}
        assert facts == dict(zip(keys, ("sun", "rain"), strict=True))

    with_memory(use)


def test_deleted_fact_stays_in_history_and_can_be_restored(with_memory):
    async def use(memory):
        await memory.remember("user/phone", "555-0199")
        deleted = await memory.forget("user/phone", reason="moved")
        assert "history keeps" in deleted["outcome"]
        assert await memory.recall() == []
        last, first = await memory.history("user/phone")
        assert (last["deleted"], last["reason"], first["value"]) == (True, "moved", "555-0199")

        await memory.undo(deleted["change"])
        assert [fact["value"] for fact in await memory.recall()] == ["555-0199"]

    with_memory(use)


def test_erased_fact_is_removed_from_history(with_memory):
    async def use(memory):
        original = await memory.remember("user/phone", "555-0199")
        erased = await memory.forget("user/phone", erase=True, reason="asked for it")
        assert erased["outcome"] == (
            "erased, also from history; this cannot be undone; backups are not affected"
        )
        assert await memory.recall() == []
        past = await memory.recall(at=original["change"]), await memory.history("user/phone")
        assert "555-0199" not in str(past)
        assert "user/phone" not in str(await memory.history())

        repeated = await memory.remember("user/phone", "555-0100")
        await memory.undo(repeated["change"])
        assert await memory.recall() == []

    with_memory(use)


def test_forget_rejects_an_unknown_fact(with_memory):
    async def use(memory):
        for erase in (False, True):
            with pytest.raises(NotFoundError, match="user/shoes"):
                await memory.forget("user/shoes", erase=erase)
        assert await memory.history() == []

    with_memory(use)


def test_undo_is_rejected_after_a_later_change(with_memory):
    async def use(memory):
        first = await memory.remember("goal", "water")
        await memory.remember("goal", "shade")
        with pytest.raises(InvalidRequestError, match="goal changed since"):
            await memory.undo(first["change"])
        assert [fact["value"] for fact in await memory.recall()] == ["shade"]

    with_memory(use)


def with_client(use, **options):
    """Runs `use(memory)` in the namespace of the `statehouse` fixture."""

    async def run():
        async with AsyncStatehouse() as client:
            await use(Memory(client, "memory", **options))

    asyncio.run(run())


def everything_stored(client):
    """All names, values and metadata in history, and the keys that transactions read."""
    return str([event.to_dict() for event in client.replay(with_reads=True)])


@pytest.mark.parametrize("by_flag", [False, True])
def test_erasing_a_fact_leaves_neither_its_key_nor_any_reason(statehouse, by_flag):
    async def use(memory):
        await memory.remember("kept", "tea", "a reason that stays")
        await memory.remember("ada/illness", "first", "Ada said so")
        await memory.forget("ada/illness", reason="Ada recovered")
        await memory.remember("ada/illness", "second", "Ada said so again")
        assert [change["reason"] for change in await memory.history("ada/illness")] == [
            "Ada said so again",
            "Ada recovered",
            "Ada said so",
        ]

    async def erase(memory):
        erased = await memory.forget("ada/illness", erase=not by_flag, reason="Ada asked")
        with pytest.raises(ManagedKeyError):
            await memory.undo(erased["change"])
        with pytest.raises(NotFoundError):
            await memory.forget("ada/unknown", erase=True)

    with_client(use)
    with_client(erase, erase_on_delete=by_flag)
    stored = everything_stored(statehouse)
    assert [word for word in ("ada/", "Ada", "first", "second") if word in stored] == []
    assert "a reason that stays" in stored


def test_history_names_the_facts_that_changed(statehouse):
    async def use(memory):
        await memory.remember("goal", "water", "thirsty")
        await memory.forget("goal", reason="found")
        assert [(change["reason"], change["facts"]) for change in await memory.history()] == [
            ("found", [{"key": "goal", "deleted": True}]),
            ("thirsty", [{"key": "goal", "deleted": False}]),
        ]

    with_client(use)


def test_undo_does_not_replace_a_fact_that_was_remembered_again(statehouse):
    async def use(memory):
        await memory.remember("goal", "water")
        deleted = await memory.forget("goal")
        await memory.remember("goal", "shade")
        with pytest.raises(InvalidRequestError, match="goal changed since"):
            await memory.undo(deleted["change"])

    with_client(use)


def test_facts_under_plain_keys_stay_usable(statehouse):
    statehouse.put("memory", "user/name", "Ada", reason="she said so")
    statehouse.put("memory", "user/city", "London")

    async def use(memory):
        moved = await memory.remember("user/name", "Ada Lovelace")
        deleted = await memory.forget("user/city", reason="moved")
        assert [fact["value"] for fact in await memory.recall()] == ["Ada Lovelace"]
        changes = await memory.history("user/name")
        assert [change["value"] for change in changes] == ["Ada Lovelace", "Ada"]
        assert (await memory.history("user/city"))[0]["reason"] == "moved"
        for change in (moved, deleted):
            await memory.undo(change["change"])
        assert {fact["value"] for fact in await memory.recall()} == {"Ada", "London"}
        assert "its key" in (await memory.forget("user/name", erase=True))["outcome"]

    with_client(use)
    assert "Ada" not in everything_stored(statehouse)


@pytest.mark.parametrize("edited", ["Paris", {"value": "Paris"}, {"key": 7, "city": "Paris"}])
def test_a_fact_that_is_edited_to_have_no_key_is_named_by_its_id(statehouse, edited):
    async def use(memory):
        await memory.remember("user/city", "London")
        (key,) = statehouse.list_keys("memory")
        statehouse.put("memory", key, edited)
        for query in ("", "paris"):
            facts = await memory.recall(query)
            assert [(fact["key"], fact["value"]) for fact in facts] == [(key, edited)]
        deleted = await memory.forget(key, reason="moved")
        assert await memory.recall() == []
        await memory.undo(deleted["change"])
        await memory.remember(key, "Rome")
        assert [fact["value"] for fact in await memory.recall()] == ["Rome"]

    with_client(use)


def test_a_key_from_the_model_cannot_reach_another_integration(statehouse):
    key, file = f"/memories/{'0' * 32}", {"path": "/memories/a.md", "text": "water"}
    statehouse.put("memory", key, file)

    async def use(memory):
        with pytest.raises(NotFoundError):
            await memory.forget(key, erase=True)
        await memory.remember(key, "sand")
        await memory.forget(key, erase=True)

    with_client(use)
    assert statehouse.get("memory", key) == file


def test_duplicate_fact_from_a_merge_reads_as_its_last_write(statehouse):
    async def use(memory):
        await memory.remember("other", 1)
        statehouse.fork("memory", "fork")
        await memory.remember("goal", "water")
        async with AsyncStatehouse() as client:
            await Memory(client, "fork").remember("goal", "shade")
        statehouse.merge("fork", "memory")
        assert [fact["value"] for fact in await memory.recall("goal")] == ["shade"]
        await memory.forget("goal")
        assert await memory.recall("goal") == []

    with_client(use)


def test_a_point_is_a_change_a_time_or_a_label():
    noon = datetime(2026, 5, 1, 12, tzinfo=UTC)
    for text in ("2026-05-01T12:00", "2026-05-01T14:00+02:00"):
        assert point(text) == noon
    assert [point(at) for at in (None, 7, "7", "spring")] == [None, 7, 7, "spring"]


def test_missing_mcp_package_reports_the_install_command(monkeypatch):
    # Python would still find a submodule that another test has imported.
    for name in {"mcp", *(name for name in sys.modules if name.startswith("mcp."))}:
        monkeypatch.setitem(sys.modules, name, None)
    result = CliRunner().invoke(cli.main, [])
    assert result.exit_code == 1
    assert result.output.startswith("Error: this feature requires the 'mcp' extra")
    assert result.output.endswith('pip install -e "./sdk[mcp]"\n')
