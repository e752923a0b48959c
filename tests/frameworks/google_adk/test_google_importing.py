"""Imports the databases of ADK's own session services."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from click.testing import CliRunner
from google.adk.events import Event, EventActions
from google.adk.sessions import DatabaseSessionService
from google.adk.sessions.schemas import v0
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.genai.types import Blob, Content, Part
from sqlalchemy import create_engine
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.google_adk import records as google_adk_records
from statehouse.integrations.importers.cli import main

from statehouse import UnavailableError

ADA = {"app_name": "app", "user_id": "ada"}
CHAT = ADA | {"session_id": "chat"}
SESSIONS = [CHAT, ADA | {"session_id": "empty"}, {**CHAT, "user_id": "b/ü"}]
START = 1_700_000_000.1234567


async def run(source):
    result = await asyncio.to_thread(
        CliRunner().invoke, main, [str(source)], catch_exceptions=False
    )
    return result.exit_code, result.output


def summary(new_values, present_values, new_sessions, present_sessions):
    return (
        f"{new_values} app and user state values imported, {present_values} already present\n"
        f"{new_sessions} sessions imported, {present_sessions} already present\n"
    )


def event(name, second, delta=None, **fields):
    fields.setdefault("content", Content(role="user", parts=[Part(text=name)]))
    actions = EventActions(state_delta=delta or {})
    names = {"id": name, "invocation_id": f"run {name}", "author": "user"}
    return Event(**names, timestamp=START + second, actions=actions, **fields)


async def append(service, *events):
    for item in events:
        await service.append_event(await service.get_session(**CHAT), item)


async def fill(service):
    state = {"topic": "drinks", "app:plan": "free", "user:drink": "tea"}
    for names in SESSIONS:
        await service.create_session(**names, state=state)
    photo = Part(inline_data=Blob(data=b"\xff\x00", mime_type="image/png"))
    await append(
        service,
        event("z", 1, {"step": 1, "user:drink": "coffee", "temp:scratch": 1}),
        event("a", 1, {"none": None}, long_running_tool_ids={"x", "y", "z"}),
        event("photo", 3, {"step": 2}, content=Content(role="user", parts=[photo])),
        event("from a slow clock", 2, {"step": 3, "app:plan": "paid"}),
    )


async def check_equal(official, ours):
    for names in SESSIONS:
        expected, actual = await official.get_session(**names), await ours.get_session(**names)
        assert actual.model_dump() == expected.model_dump()
    listings = [await service.list_sessions(app_name="app") for service in (official, ours)]
    assert listings[0].model_dump() == listings[1].model_dump()


@pytest.fixture
async def ours(statehouse):
    async with StatehouseSessionService() as service:
        yield service


@pytest.fixture
async def file(tmp_path):
    await fill(SqliteSessionService(str(tmp_path / "session.db")))
    return tmp_path / "session.db"


@pytest.mark.parametrize("kind", ["file", "sqlalchemy", "postgres"])
async def test_sessions_equal_their_source_and_can_be_continued(kind, ours, tmp_path, request):
    source = str(tmp_path / "session.db")
    if kind == "sqlalchemy":
        source = f"sqlite+aiosqlite:///{source}"
    elif kind == "postgres":
        source = request.getfixturevalue("postgres_database").replace("://", "+asyncpg://")
    official = SqliteSessionService(source) if kind == "file" else DatabaseSessionService(source)
    await fill(official)

    assert await run(source) == (0, summary(3, 0, 3, 0))
    await check_equal(official, ours)
    assert await run(source) == (0, summary(0, 3, 0, 3))

    await append(official, event("later", 4, {"step": 4, "user:drink": "water"}))
    assert await run(source) == (0, summary(1, 2, 1, 2))
    await check_equal(official, ours)

    await append(ours, event("continued", 5, {"step": 5}))
    assert await run(source) == (0, summary(0, 3, 0, 3))
    assert (await ours.get_session(**CHAT)).state["step"] == 5
    await official.close()


async def test_large_events_and_large_state(ours, file):
    official = SqliteSessionService(str(file))
    many = {f"user:{number}": number for number in range(1100)}
    await append(official, event("large", 4, many | {"draft": "x" * 1_100_000}))

    assert await run(file) == (0, summary(1103, 0, 3, 0))
    await check_equal(official, ours)


async def test_each_event_is_a_commit_with_its_state(statehouse, file):
    await run(file)

    versions = statehouse.history("google-adk/app/ada/chat", "state/step")
    assert [(version.value, version.metadata.run_id) for version in versions] == [
        (1, "run z"),
        (3, "run from a slow clock"),
        (2, "run photo"),
        (3, ""),
    ]


async def test_an_interrupted_import_resumes(ours, file, monkeypatch):
    write_event = google_adk_records.write_event

    async def fail_at_the_photo(client, tx, agent_id, item, revision):
        if item["id"] == "photo":
            raise UnavailableError("no leader")
        await write_event(client, tx, agent_id, item, revision)

    with monkeypatch.context() as patch:
        patch.setattr(google_adk_records, "write_event", fail_at_the_photo)
        code, output = await run(file)
    assert (code, "repeat the import" in output) == (1, True)

    assert (await run(file))[0] == 0
    await check_equal(SqliteSessionService(str(file)), ours)


async def test_what_the_application_wrote_is_never_replaced(ours, file):
    await run(file)
    await append(ours, event("here", 4, {"user:drink": "juice"}))
    await append(SqliteSessionService(str(file)), event("there", 4))
    await ours.delete_session(**SESSIONS[1])
    await ours.create_session(**SESSIONS[1], state={"mine": 1})
    before = [await ours.get_session(**names) for names in SESSIONS]

    code, output = await run(file)
    assert code == 1
    assert "state of app/ada: not copied: Statehouse has a different 'drink'" in output
    assert "session app/ada/chat: Statehouse already has different events" in output
    assert "session app/ada/empty: it was continued in Statehouse" in output
    assert [await ours.get_session(**names) for names in SESSIONS] == before


async def test_a_session_with_a_corrupt_event_is_skipped(ours, file):
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute("UPDATE events SET event_data = '[' WHERE id = 'a'")

    code, output = await run(file)
    assert (code, summary(3, 0, 2, 0) in output, "event a is corrupt" in output) == (1, True, True)
    assert await ours.get_session(**CHAT) is None


async def test_the_pickled_schema_is_skipped_with_advice(statehouse, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/old.db")
    v0.Base.metadata.create_all(engine)
    engine.dispose()

    code, output = await run(tmp_path / "old.db")
    assert (code, "adk migrate session" in output) == (1, True)
    assert statehouse.list_agents() == []
