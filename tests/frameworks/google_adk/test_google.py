"""Applies the same operations to our session service and ADK's for SQLite and PostgreSQL."""

import asyncio
import random
import re
import runpy
from datetime import UTC, date, datetime

import pytest
from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events.event import Event
from google.adk.events.event_actions import EventActions
from google.adk.sessions import DatabaseSessionService, Session
from google.adk.sessions.base_session_service import GetSessionConfig, ListSessionsConfig
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.genai import types
from pydantic import BaseModel
from statehouse.integrations.google_adk import StatehouseSessionService, records, sessions

from statehouse import AsyncStatehouse

STEPS = 150
KEYS = ["plain", "a/b ü", "user:name", "app:limit", "temp:scratch", "记" * 120]
USERS = ["a", "b", "记" * 120]


class Profile(BaseModel):
    name: str = "Ada"
    city: str | None = None


def plain(session):
    """A session without its update time, which comes from the clock if it has no events."""
    return session.model_dump(mode="json", exclude={"last_update_time"}) if session else None


def random_state(rng):
    values = [None, 1, 0.5, "ü", [1, {"x": None}], Profile(), datetime(2026, 3, 1, tzinfo=UTC)]
    values += [b"text", b"\xfb\xff", (1, 2), {1: "a"}, len]
    return {key: rng.choice(values) for key in rng.sample(KEYS, rng.randint(0, 3))}


def random_event(rng, number):
    parts = [
        types.Part(text=f"event {number}"),
        types.Part.from_bytes(data=b"\xff\0", mime_type="a/b"),
    ]
    return Event(
        author="user",
        invocation_id=f"run-{number}",
        timestamp=4e9 + number,
        content=types.Content(role="user", parts=parts),
        actions=EventActions(state_delta=random_state(rng)),
    )


def random_steps(seed, count):
    rng = random.Random(seed)
    kinds = ["create", "append", "get", "list", "delete"]
    for number in range(count):
        names = {
            "app_name": "app/1",
            "user_id": rng.choice(USERS),
            "session_id": rng.choice(["s", "t/1", "話" * 120]),
        }
        config = GetSessionConfig(
            num_recent_events=rng.choice([None, 0, 1, 3]),
            after_timestamp=rng.choice([None, 4e9 - 10 + number]),
        )
        kind = rng.choices(kinds, [15, 50, 20, 10, 5])[0]
        argument = {
            "create": random_state(rng),
            "append": random_event(rng, number),
            "get": config,
            "list": rng.choice([None, names["user_id"]]),
        }
        yield kind, names, argument.get(kind)


async def step(service, kind, names, argument):
    match kind:
        case "create":
            try:
                return plain(await service.create_session(**names, state=argument))
            except AlreadyExistsError:
                return "exists"
        case "append":
            if session := await service.get_session(**names):
                event = argument.model_copy(deep=True)
                await service.append_event(session, event)
            return plain(await service.get_session(**names))
        case "get":
            return plain(await service.get_session(**names, config=argument))
        case "list":
            response = await service.list_sessions(app_name=names["app_name"], user_id=argument)
            return sorted(
                map(plain, response.sessions), key=lambda item: (item["user_id"], item["id"])
            )
        case "delete":
            return await service.delete_session(**names)


@pytest.mark.parametrize("database", [pytest.param("SQLite", marks=pytest.mark.slow), "PostgreSQL"])
async def test_service_matches_the_database_services(
    statehouse, database, request, tmp_path, report_conformance
):
    if database == "SQLite":
        theirs = SqliteSessionService(str(tmp_path / "adk.db"))
    else:
        url = request.getfixturevalue("postgres_database")
        theirs = DatabaseSessionService(url.replace("postgresql:", "postgresql+asyncpg:"))
    async with StatehouseSessionService() as ours:
        for kind, names, argument in random_steps(database, STEPS):
            expected = await step(theirs, kind, names, argument)
            assert await step(ours, kind, names, argument) == expected, (kind, argument)
            user = {"app_name": names["app_name"], "user_id": names["user_id"]}
            assert await ours.get_user_state(**user) == await theirs.get_user_state(**user)
    await theirs.close()
    report_conformance(
        "google-adk", f"differential test with its service for {database}", passed=STEPS
    )


def test_lone_surrogate_round_trips_and_repeated_event_is_stored_once(statehouse):
    async def check(service):
        text = "half an emoji: \ud83d"
        session = await service.create_session(**NAMES, state={"first": text})
        content = types.Content(role="user", parts=[types.Part(text=text)])
        event = Event(author="user", content=content, actions=EventActions(state_delta={"b": text}))
        for _ in range(2):
            await service.append_event(session, event)
        stored = await service.get_session(**NAMES)
        assert (stored.state, stored.events) == ({"first": text, "b": text}, [event])

    with_service(check)


NAMES = {"app_name": "shop", "user_id": "ada", "session_id": "s"}


def with_service(check):
    async def run():
        async with AsyncStatehouse() as client:
            return await check(StatehouseSessionService(client))

    return asyncio.run(run())


@pytest.mark.parametrize("deserialized", [False, True])
def test_a_stale_writer_is_rejected_as_by_sqlite(statehouse, tmp_path, deserialized):
    async def outcomes(service):
        await service.create_session(**NAMES, state={"credit": 100})
        copies = [await service.get_session(**NAMES) for _ in range(2)]
        results = []
        for number, writer in enumerate([0, 1, 0, 1, 1, 0]):
            if number == 4:
                copies[1] = await service.get_session(**NAMES)
            if deserialized:
                copies[writer] = Session.model_validate(copies[writer].model_dump())
            session = copies[writer]
            actions = EventActions(state_delta={"credit": session.state["credit"] - 10})
            event = Event(author="clerk", timestamp=4e9 + number, actions=actions)
            try:
                await service.append_event(session, event)
                results.append((dict(session.state), len(session.events)))
            except StaleSessionError:
                results.append(("stale", len(session.events)))
        return results, (await service.get_session(**NAMES)).state

    expected = asyncio.run(outcomes(SqliteSessionService(str(tmp_path / "adk.db"))))
    assert expected[1] == {"credit": 70}
    assert with_service(outcomes) == expected


def test_session_is_stale_after_a_rollback_or_id_reuse(statehouse):
    async def check(service):
        session = await service.create_session(**NAMES)
        created = statehouse.as_of(None).commit_ts
        await service.append_event(session, Event(author="user"))
        statehouse.rollback("google-adk/shop/ada/s", created)
        with pytest.raises(StaleSessionError):
            await service.append_event(session, Event(author="user"))
        session = await service.get_session(**NAMES)
        await service.delete_session(**NAMES)
        await service.create_session(**NAMES)
        with pytest.raises(StaleSessionError):
            await service.append_event(session, Event(author="user"))

    with_service(check)


def test_an_append_whose_response_was_lost_can_be_repeated(statehouse):
    async def check(service):
        session, event = await service.create_session(**NAMES), Event(author="user")
        await service.append_event(session.model_copy(deep=True), event)
        await service.append_event(session, event)
        await service.append_event(session, Event(author="user"))
        assert (await service.get_session(**NAMES)).events == session.events
        assert len(session.events) == 2

    with_service(check)


def test_a_new_session_does_not_adopt_the_events_of_a_partly_erased_one(statehouse):
    async def check(service):
        await service.append_event(await service.create_session(**NAMES), Event(author="user"))
        statehouse.erase("google-adk/shop/ada/s", key="session", timeout=0)
        assert await service.get_session(**NAMES) is None
        with pytest.raises(AlreadyExistsError, match="partly erased"):
            await service.create_session(**NAMES)
        await service.delete_session(**NAMES)
        assert (await service.create_session(**NAMES)).events == []

    with_service(check)


def test_no_id_deletes_another_session_or_shared_state(statehouse):
    async def check(service):
        session = await service.create_session(**NAMES, state={"user:a": 1, "app:b": 2})
        for user_id, session_id in [
            ("ada", ""),
            ("", ""),
            ("ada/s", ""),
            ("", "ada"),
            ("ada", "."),
        ]:
            await service.delete_session(app_name="shop", user_id=user_id, session_id=session_id)
        assert await service.get_session(**NAMES) == session

    with_service(check)


def test_only_one_concurrent_writer_wins_unless_they_share_the_session_object(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            service, names = StatehouseSessionService(client), {"app_name": "a", "user_id": "u"}
            await service.create_session(**names, session_id="s")
            copies = [await service.get_session(**names, session_id="s") for _ in range(6)]
            appends = [
                StatehouseSessionService(client).append_event(copy, Event(author="user"))
                for copy in copies
            ]
            results = await asyncio.gather(*appends, return_exceptions=True)
            assert sum(isinstance(result, StaleSessionError) for result in results) == 5
            session = await service.get_session(**names, session_id="s")
            await asyncio.gather(
                *(service.append_event(session, Event(author="user")) for _ in range(3))
            )
            assert len((await service.get_session(**names, session_id="s")).events) == 4
            await service.delete_session(**names, session_id="s")
            with pytest.raises(SessionNotFoundError):
                await service.append_event(session, Event(author="user"))

    asyncio.run(run())


def test_large_event_round_trips(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            service = StatehouseSessionService(client)
            session = await service.create_session(app_name="a", user_id="u")
            part = types.Part.from_bytes(data=b"\xff\0" * 1_000_000, mime_type="image/png")
            event = Event(author="user", content=types.Content(role="user", parts=[part]))
            for _ in range(2):
                await service.append_event(session, event)
            names = {"app_name": "a", "user_id": "u", "session_id": session.id}
            assert (await service.get_session(**names)).events == [event]

    asyncio.run(run())


def test_listing_spans_several_reads(statehouse):
    async def run():
        async with AsyncStatehouse() as client:
            for user in range(2):
                async with client.begin_transaction() as tx:
                    for number in range(350):
                        tx.write(f"google-adk/a/u{user}/{number}", "session", 1.0 + number)
            response = await StatehouseSessionService(client).list_sessions(app_name="a")
            assert len({(session.user_id, session.id) for session in response.sessions}) == 700

    asyncio.run(run())


@pytest.mark.parametrize("user_id", [None, "a", "nobody"])
@pytest.mark.parametrize("size", [None, 1, 4, 6])
def test_pages_of_sessions_equal_those_of_sqlite(statehouse, tmp_path, user_id, size):
    async def pages_of(service):
        for number in range(12):
            names = {"user_id": "ab"[number % 2], "session_id": f"s{number}"}
            session = await service.create_session(app_name="app", **names)
            await service.append_event(session, Event(author="user", timestamp=4e9 + number % 5))
        pages, token = [], None
        while token or not pages:
            config = size and ListSessionsConfig(page_size=size, page_token=token)
            listing = service.list_sessions_advanced(app_name="app", user_id=user_id, config=config)
            page = await listing
            token = page.next_page_token
            pages.append((list(map(plain, page.sessions)), token))
        config = ListSessionsConfig(page_token="cut off")
        with pytest.raises(ValueError, match="token"):
            await service.list_sessions_advanced(app_name="app", config=config)
        return pages

    async def run():
        async with AsyncStatehouse() as client:
            ours = await pages_of(StatehouseSessionService(client))
        assert ours == await pages_of(SqliteSessionService(str(tmp_path / "sessions.db")))

    asyncio.run(run())


def test_a_page_of_sessions_reads_the_state_of_only_that_page(statehouse, monkeypatch):
    received, read = [], AsyncStatehouse.read

    async def recording_read(self, *queries, **options):
        results = await read(self, *queries, **options)
        received.append(repr(results))
        return results

    async def run():
        async with AsyncStatehouse() as client:
            service = StatehouseSessionService(client)
            for number in range(7):
                state = {"note": f"<note {number}>"}
                await service.create_session(
                    app_name="app", user_id="a", session_id=f"s{number}", state=state
                )
            monkeypatch.setattr(AsyncStatehouse, "read", recording_read)
            token = None
            for expected in ([6, 5, 4], [3, 2, 1], [0]):
                received.clear()
                config = ListSessionsConfig(page_size=3, page_token=token)
                page = await service.list_sessions_advanced(app_name="app", config=config)
                notes = [f"<note {number}>" for number in expected]
                assert [session.state["note"] for session in page.sessions] == notes
                assert re.findall(r"<note \d>", "".join(received)) == notes
                token = page.next_page_token
            assert token is None

    monkeypatch.setattr(sessions, "_LIST_BATCH_SIZE", 2)
    asyncio.run(run())


def test_state_is_converted_alike_if_adk_drops_its_private_function(monkeypatch):
    state = {"snake_case": {"due_at": date(2020, 1, 2)}, "bytes": b"\xff", "none": None}
    monkeypatch.delattr("google.adk.sessions._session_util.make_json_safe_state")
    without = runpy.run_path(records.__file__)
    assert without["json_safe_state"](state) == records.json_safe_state(state)
