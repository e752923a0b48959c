"""Applies the same random operations to our OpenAI session and the SDK's SQLite one."""

import asyncio
import math
import random

import pytest
from agents import SQLiteSession
from agents.memory import Session, SessionSettings
from statehouse._client.calls.transactions import uploads
from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse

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
        yield kind, items if kind == "add" else rng.choice([None, -1, 0, 1, 3, 50])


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
