"""Applies the same random operations to our OpenAI session and the SDK's SQLite one."""

import asyncio
import math
import random
from types import SimpleNamespace

import pytest
from agents import Agent, RunConfig, Runner, SQLiteSession
from agents.memory import OpenAIResponsesCompactionSession, Session, SessionSettings
from statehouse._calls import uploads
from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse
from tests.frameworks.quickstarts import OpenAIModel

STEPS = 100


async def step(session, kind, argument):
    match kind:
        case "add":
            return await session.add_items(argument)
        case "pop":
            return await session.pop_item()
        case "clear":
            return await session.clear_session()
        case "get":
            return await session.get_items(argument)


def random_steps(seed, count):
    rng = random.Random(seed)
    for _ in range(count):
        kind = rng.choices(["add", "pop", "clear", "get"], [40, 25, 5, 30])[0]
        items = [{"role": "user", "content": str(rng.random())} for _ in range(rng.randint(0, 4))]
        yield kind, items if kind == "add" else rng.choice([None, 0, 1, 3, 50])


@pytest.mark.parametrize("seed", range(3))
def test_session_matches_the_sqlite_session(statehouse, seed, report_conformance):
    async def run():
        async with AsyncStatehouse() as client:
            settings = [None, SessionSettings(limit=5), {"limit": 5}][seed]
            ours = StatehouseSession("a/ü 1", client, settings)
            theirs = SQLiteSession("a/ü 1", session_settings=settings)
            assert isinstance(ours, Session)
            for kind, argument in random_steps(seed, STEPS):
                expected = await step(theirs, kind, argument)
                assert await step(ours, kind, argument) == expected, (kind, argument)
            theirs.close()

    asyncio.run(run())
    report_conformance("openai-agents", "differential test with `SQLiteSession`", passed=STEPS)


def test_concurrent_pops_return_each_item_once(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            session = StatehouseSession("s", client)
            items = [{"role": "user", "content": str(number)} for number in range(5)]
            await session.add_items(items)
            popped = await asyncio.gather(*[session.pop_item() for _ in range(6)])
            assert popped.count(None) == 1
            assert sorted(item["content"] for item in popped if item) == list("01234")
            assert await session.get_items() == []

    asyncio.run(run())


def test_large_items_round_trip(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            session = StatehouseSession("s", client)
            items = [{"role": "user", "content": str(n) * 800_000} for n in range(5)]
            items[1:1] = [{"role": "user", "content": str(n) * 10_000} for n in range(100, 200)]
            items.append({"role": "user", "content": "é" * 2_000_000})
            items.insert(0, {"role": "user", "content": "half an emoji: \ud83d", "score": math.inf})
            await session.add_items(items)
            assert await session.get_items() == items
            assert await session.pop_item() == items[-1]
            assert await session.get_items(2) == items[-3:-1]

    asyncio.run(run())


def test_a_session_that_is_cleared_while_a_photo_is_added_can_be_read(statehouse, monkeypatch):
    upload = uploads.upload

    async def run():
        async with AsyncStatehouse() as client:
            session = StatehouseSession("s", client)

            async def store_then_clear(*arguments):
                upload_id = await upload(*arguments)
                if pending_clears:
                    await pending_clears.pop()
                return upload_id

            pending_clears = [session.clear_session()]
            monkeypatch.setattr(uploads, "upload", store_then_clear)
            photo = {"role": "user", "content": "x" * 2_000_000}
            await session.add_items([photo])
            assert await session.get_items() == [photo]

    asyncio.run(run())


class Compactor:
    """A fake OpenAI client that compacts to two messages, and calls `before_response` first."""

    def __init__(self, before_response=None):
        self.responses = self
        self._before_response = before_response

    async def compact(self, **_):
        if self._before_response:
            await self._before_response()
        items = [{"role": "user", "content": text} for text in ("before", "now")]
        return SimpleNamespace(output=items, usage=None)


async def compact_session(session, client, *, manually):
    """Have the SDK compact the session, manually or after a run, and return its items."""
    compacting = OpenAIResponsesCompactionSession(
        session.session_id, session, client=client, should_trigger_compaction=lambda _: True
    )
    if manually:
        await compacting.run_compaction({"force": True, "compaction_mode": "input"})
    else:
        scout, run_config = (
            Agent(name="Scout", model=OpenAIModel()),
            RunConfig(tracing_disabled=True),
        )
        await Runner.run(scout, "How far?", session=compacting, run_config=run_config)
    return [item["content"] for item in await session.get_items()]


@pytest.mark.parametrize("manually", [True, False])
def test_a_session_is_compacted_in_one_commit(statehouse, manually):
    """A crash therefore leaves either the old items or the new ones."""

    async def run():
        async with AsyncStatehouse() as client:
            session = StatehouseSession("s", client)
            await session.add_items([{"role": "user", "content": str(n)} for n in range(4)])
            assert await compact_session(session, Compactor(), manually=manually) == [
                "before",
                "now",
            ]
            for event in [event async for event in client.replay("openai-agents/s")]:
                view = await client.as_of(event.commit_ts)
                assert await view.list_keys("openai-agents/s", prefix="item/")

    asyncio.run(run())


@pytest.mark.parametrize("snapshot_class", ["missing", "changed"])
async def test_a_compaction_does_without_the_private_snapshot_class(
    statehouse, monkeypatch, snapshot_class
):
    if snapshot_class == "missing":
        monkeypatch.delattr("agents.memory.session._CompactionSnapshot")
    else:
        monkeypatch.setattr("agents.memory.session._CompactionSnapshot", lambda new_field: None)
    async with AsyncStatehouse() as client:
        session = StatehouseSession("s", client)
        assert await compact_session(session, Compactor(), manually=False) == ["before", "now"]


def test_long_session_survives_a_failed_compaction(statehouse, monkeypatch):
    async def run():
        async with AsyncStatehouse() as client:
            session = StatehouseSession("s", client)
            items = [{"role": "user", "content": str(number)} for number in range(1100)]
            await session.add_items(items)
            add_items, errors = session.add_items, [OSError("gone")]

            async def fail_once(new):
                if errors:
                    raise errors.pop()
                await add_items(new)

            monkeypatch.setattr(session, "add_items", fail_once)
            with pytest.raises(OSError, match="gone"):
                await compact_session(session, Compactor(), manually=True)
            assert await session.get_items() == items

    asyncio.run(run())


def test_concurrent_append_survives_a_compaction(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            session, message = StatehouseSession("s", client), {"role": "user", "content": "wait!"}
            compactor = Compactor(lambda: session.add_items([message]))
            assert "wait!" in await compact_session(session, compactor, manually=False)

    asyncio.run(run())


async def test_erase_on_delete_erases_what_a_compaction_replaced(statehouse):
    async with AsyncStatehouse() as client:
        session = StatehouseSession("s", client, erase_on_delete=True)
        await session.add_items([{"role": "user", "content": f"secret {n}"} for n in range(3)])
        assert await compact_session(session, Compactor(), manually=True) == ["before", "now"]
    assert "secret" not in str([event.to_dict() for event in statehouse.replay()])
