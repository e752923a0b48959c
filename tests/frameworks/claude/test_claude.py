"""Runs the Claude Agent SDK's contract suite on our session store, plus further cases."""

import asyncio
from uuid import uuid4

import pytest
from claude_agent_sdk import InMemorySessionStore
from claude_agent_sdk.testing import run_session_store_conformance
from statehouse._client.calls.transactions import uploads
from statehouse.integrations.claude import StatehouseSessionStore

from statehouse import AsyncStatehouse, InvalidRequestError

CONTRACTS = 14
SUITE = "session store contract tests"
KEY = {"project_key": "-home-ada/ü", "session_id": "s/1"}
SUBAGENT = {**KEY, "subpath": "subagents/agent-1"}


def with_store(check):
    """Runs check(store) on an event loop of its own."""

    async def run():
        async with AsyncStatehouse() as client:
            await check(StatehouseSessionStore(client))

    asyncio.run(run())


def test_sdk_contract_suite_passes(statehouse, report_conformance):
    async def run():
        clients = []

        def make_store():
            clients.append(AsyncStatehouse(namespace=uuid4().hex))
            return StatehouseSessionStore(clients[-1])

        try:
            await run_session_store_conformance(make_store)
        finally:
            for client in clients:
                await client.close()
        assert len(clients) == CONTRACTS + 1  # Plus one that probes for optional methods.

    asyncio.run(run())
    report_conformance("claude-agent-sdk", SUITE, passed=CONTRACTS)


def test_sdk_contract_suite_passes_on_the_official_in_memory_store(report_conformance):
    asyncio.run(run_session_store_conformance(InMemorySessionStore))
    report_conformance("claude-agent-sdk", SUITE, "`InMemorySessionStore`", passed=CONTRACTS)


def test_a_repeated_batch_is_stored_once(statehouse):
    async def check(store):
        batch = [{"type": "user", "uuid": "a"}, {"type": "user", "uuid": "b"}]
        await store.append(KEY, [*batch, batch[0]])
        await store.append(KEY, batch)
        await store.append(SUBAGENT, batch)
        assert await store.load(KEY) == await store.load(SUBAGENT) == batch
        title = {"type": "custom-title", "customTitle": "water"}
        await store.append(KEY, [title])
        await store.append(KEY, [title])
        assert await store.load(KEY) == [*batch, title, title]
        for _ in range(2):
            await store.append(KEY, [title, {"type": "user", "uuid": "c"}, title, title])
        assert len(await store.load(KEY)) == 8

    with_store(check)


def test_concurrent_appends_lose_nothing(statehouse):
    async def check(store):
        batches = [
            [{"type": "user", "uuid": f"{writer}-{number}"} for number in range(3)]
            for writer in range(6)
        ]
        await asyncio.gather(*[store.append(KEY, batch) for batch in (*batches, *batches)])
        entries = await store.load(KEY)
        assert len(entries) == 18
        for batch in batches:
            index = entries.index(batch[0])
            assert entries[index : index + 3] == batch

    with_store(check)


def test_session_larger_than_a_transaction_keeps_its_order(statehouse):
    async def check(store):
        entries = [{"type": "user", "uuid": str(number)} for number in range(1100)]
        large = [{"type": "user", "uuid": f"large-{n}", "text": "x" * 900_000} for n in range(4)]
        await store.append(SUBAGENT, entries + large)
        assert await store.load(SUBAGENT) == entries + large
        assert await store.list_subkeys(KEY) == ["subagents/agent-1"]
        assert await store.list_sessions(KEY["project_key"]) == []
        await store.delete(SUBAGENT)
        assert await store.load(SUBAGENT) is None
        assert await store.list_subkeys(KEY) == []
        await store.append(SUBAGENT, entries[:1])
        assert await store.load(SUBAGENT) == entries[:1]

    with_store(check)


def test_large_entry_round_trips(statehouse):
    async def check(store):
        entries = [
            {"type": "user", "uuid": "before"},
            {"type": "user", "uuid": "image", "data": "é" * 4_000_000},
            {"type": "assistant", "uuid": "after"},
        ]
        for _ in range(2):
            await store.append(SUBAGENT, entries)
            assert await store.load(SUBAGENT) == entries
        await store.delete(SUBAGENT)
        assert await store.load(SUBAGENT) is None

    with_store(check)


def test_lone_surrogate_round_trips(statehouse):
    """JavaScript produces one when it truncates a string inside an emoji."""

    async def check(store):
        entry = {"type": "last-prompt", "lastPrompt": "water \ud83d"}
        large = {"type": "user", "uuid": "a", "text": "\ude00" + "x" * 2_000_000}
        await store.append(KEY, [entry, large])
        await store.append(KEY, [{"type": "user", "uuid": "b"}])
        assert (await store.load(KEY))[:2] == [entry, large]
        (summary,) = await store.list_session_summaries(KEY["project_key"])
        assert summary["data"]["last_prompt"] == entry["lastPrompt"]

    with_store(check)


@pytest.mark.parametrize("key", [KEY, SUBAGENT])
def test_a_transcript_that_is_deleted_while_it_grows_can_be_loaded(statehouse, monkeypatch, key):
    """The delete may happen before or after the commit that adopts a large entry's upload."""
    large = [{"type": "user", "uuid": str(number), "text": "x" * 1_100_000} for number in range(3)]
    upload = uploads.upload

    async def check(store):
        async def store_then_delete(*arguments):
            upload_id = await upload(*arguments)
            if deletions:
                await deletions.pop()
            return upload_id

        deletions = [store.delete(key)]
        monkeypatch.setattr(uploads, "upload", store_then_delete)
        await store.append(key, large[:1])
        assert await store.load(key) == large[:1]
        for _ in range(5):
            await asyncio.gather(store.append(key, large), store.delete(key))
            assert all(entry in large for entry in await store.load(key) or [])

    with_store(check)


def test_an_empty_subpath_does_not_delete_the_session(statehouse):
    async def check(store):
        await store.append(KEY, [{"type": "user", "uuid": "a"}])
        with pytest.raises(InvalidRequestError):
            await store.delete({**KEY, "subpath": ""})
        assert await store.load(KEY)

    with_store(check)
