"""Every importer undoes nothing that happened in Statehouse, and still copies what is new.

Each row of `SOURCES` writes a framework's own database, in which every customer has one
conversation of their name.
"""

import asyncio
import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from importlib.util import find_spec
from pkgutil import iter_modules

import pytest
from agents import SQLiteSession
from click.testing import CliRunner
from google.adk.events import Event, EventActions
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.genai.types import Content, Part
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.sqlite import SqliteStore
from statehouse.conversations._settings.imports import is_copy_incomplete
from statehouse.integrations.google_adk import StatehouseSessionService
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.mcp_server import cli as mcp_cli
from statehouse.integrations.mcp_server.graph import Graph
from statehouse.integrations.openai_agents import StatehouseSession

from scripts.bench import checkout
from statehouse import (
    AsyncStatehouse,
    AsyncTransaction,
    Statehouse,
    conversations,
    forgetting,
    integrations,
    provenance,
)
from tests.frameworks.support.expiry_support import retention_runner


def with_client(use):
    async def run():
        async with AsyncStatehouse() as client:
            return await use(client)

    return asyncio.run(run())


class Source:
    code_after_erasure = 0

    def __init__(self, file):
        self.file = file

    def arguments(self):
        return main, [str(self.file)]

    def import_(self, *options, code=0):
        command, arguments = self.arguments()
        result = CliRunner().invoke(command, [*arguments, *options], catch_exceptions=False)
        assert code in (None, result.exit_code), result.output
        return result.output

    def import_with(self, environment):
        """Import with the client of another release."""
        command, arguments = self.arguments()
        package = command.callback.__module__.removesuffix(".cli")
        settings = {name: os.environ[name] for name in ("STATEHOUSE_URL", "STATEHOUSE_NAMESPACE")}
        line = [sys.executable, "-P", "-m", package, *arguments]
        subprocess.run(line, env=environment | settings, check=True)

    def forget(self, user, **options):
        with Statehouse() as client:
            forgetting.forget(client, metadata={"user_id": user}, reason="request", **options)


class LangGraph(Source):
    graph = StateGraph(MessagesState).add_node("bot", lambda _: {}).add_edge(START, "bot")

    def say(self, user, text):
        config = {"configurable": {"thread_id": user, "user_id": user}}
        with SqliteSaver.from_conn_string(str(self.file)) as saver:
            self.graph.compile(saver).invoke({"messages": [text]}, config)
        with SqliteStore.from_conn_string(str(self.file)) as store:
            store.setup()
            store.put(("memories", user), "last", {"text": text})

    def texts(self, user):
        with StatehouseSaver() as saver:
            state = self.graph.compile(saver).get_state({"configurable": {"thread_id": user}})
        return [message.text for message in state.values.get("messages", [])]

    def forget(self, user):
        super().forget(user, memories=[("memories", user)])

    def delete(self, user):
        with StatehouseSaver() as saver:
            saver.delete_thread(user)


class Adk(Source):
    def names(self, user):
        return {"app_name": "shop", "user_id": user, "session_id": user}

    def say(self, user, text, state=()):
        async def say():
            service, names = SqliteSessionService(str(self.file)), self.names(user)
            session = await service.get_session(**names) or await service.create_session(**names)
            content = Content(role="user", parts=[Part(text=text)])
            actions = EventActions(state_delta={"user:last": text, **dict(state)})
            event = Event(author="user", invocation_id="i", content=content, actions=actions)
            await service.append_event(session, event)

        asyncio.run(say())

    def session(self, user):
        names = self.names(user)
        return with_client(lambda client: StatehouseSessionService(client).get_session(**names))

    def texts(self, user):
        session = self.session(user)
        return [event.content.parts[0].text for event in session.events] if session else []

    def forget(self, user):
        super().forget(user, erase=[f"google-adk/shop/{user}"])

    def delete(self, user):
        names = self.names(user)
        with_client(lambda client: StatehouseSessionService(client).delete_session(**names))

    def clear_in_source(self, user):
        asyncio.run(SqliteSessionService(str(self.file)).delete_session(**self.names(user)))


class OpenAi(Source):
    def in_source(self, user, use):
        with closing(SQLiteSession(user, self.file)) as session:
            asyncio.run(use(session))

    def say(self, user, text):
        self.in_source(user, lambda old: old.add_items([{"role": "user", "content": text}]))

    def texts(self, user):
        items = with_client(lambda client: StatehouseSession(user, client).get_items())
        return [item["content"] for item in items]

    def forget(self, user):
        # The source does not say whose a session is.
        with Statehouse() as client:
            for thread in conversations.find_threads(client):
                with client.begin_transaction() as tx:
                    whose = {"user_id": thread.thread_id}
                    conversations.tag_thread(tx, thread.agent_id, "openai-agents", metadata=whose)
        super().forget(user)

    def delete(self, user):
        with_client(lambda client: StatehouseSession(user, client).clear_session())

    def pop(self, user, **options):
        with_client(lambda client: StatehouseSession(user, client, **options).pop_item())

    def clear_in_source(self, user):
        self.in_source(user, SQLiteSession.clear_session)


class Mcp(Source):
    code_after_erasure = 1
    """It cannot tell an erased entity from a new one, and says so."""

    def arguments(self):
        return mcp_cli.main, ["--import", str(self.file)]

    def say(self, user, text):
        entity = {"type": "entity", "name": user, "entityType": "person", "observations": [text]}
        with self.file.open("a") as file:
            print(json.dumps(entity), file=file)

    def texts(self, user):
        found = with_client(lambda client: Graph(client, "memory").open_nodes([user]))
        return [text for entity in found["entities"] for text in entity["observations"]]

    def forget(self, user):
        self.delete(user, erase_on_delete=True)

    def delete(self, user, **options):
        with_client(lambda client: Graph(client, "memory", **options).delete_entities([user]))

    def pop(self, user):
        last = [{"entityName": user, "observations": self.texts(user)[-1:]}]
        with_client(lambda client: Graph(client, "memory").delete_observations(last))


SOURCES = {"langgraph": LangGraph, "google_adk": Adk, "openai_agents": OpenAi, "mcp_server": Mcp}
CARD = "card 4711 of ada"


def only(*names):
    return pytest.mark.parametrize("source", names, indirect=True)


@pytest.fixture(params=SOURCES)
def source(request, statehouse, tmp_path):
    source = SOURCES[request.param](tmp_path / "source")
    source.say("ada", CARD)
    source.say("ben", "one")
    return source


@pytest.fixture(scope="module")
def release_0_15(tmp_path_factory):
    """The environment of a client that sets no markers, so an erasure takes its reasons."""
    return checkout.environment(checkout.export("1b597cb2", tmp_path_factory.mktemp("old") / "src"))


def has_text(client, text):
    return any(page.matches for page in client.find_text([text], history=True))


def before_commit(monkeypatch, action, *, once=True):
    """Run an action in another thread, just before the import commits."""
    commit, state = AsyncTransaction.commit, {"is_due": True}

    async def commit_after_action(tx, *arguments, **options):
        if state["is_due"]:
            state["is_due"] = False
            await asyncio.to_thread(action)
            state["is_due"] = not once
        return await commit(tx, *arguments, **options)

    monkeypatch.setattr(AsyncTransaction, "commit", commit_after_action)


def test_every_importer_is_in_the_table():
    packages = [each.name for each in iter_modules(integrations.__path__) if each.ispkg]
    with_importer = {
        name
        for name in packages
        for module in ("migration", "importer")
        if name != "_base" and find_spec(f"{integrations.__name__}.{name}.{module}")
    }
    assert with_importer == set(SOURCES)


def test_what_is_new_is_copied_once(source):
    source.import_()
    source.say("ben", "two")
    source.say("cy", "hello")
    for _ in range(2):
        assert "left out" not in source.import_()
    assert [source.texts(user) for user in ("ben", "cy")] == [["one", "two"], ["hello"]]


def test_a_forgotten_customer_is_in_no_read_and_no_file(source, tmp_path, monkeypatch):
    def files_with_card():
        files = [path for path in (tmp_path / "data").rglob("*") if path.is_file()]
        return [path for path in files if CARD.encode() in path.read_bytes()]

    monkeypatch.setenv("STATEHOUSE_URL", str(tmp_path / "data"))
    with Statehouse() as client:
        source.import_()
        assert has_text(client, CARD)
        assert files_with_card()
        source.forget("ada")
        for _ in range(2):
            assert "left out as erased" in source.import_(code=source.code_after_erasure)
        assert (source.texts("ada"), source.texts("ben")) == ([], ["one"])
        assert not has_text(client, CARD)
    assert not files_with_card()


@only("langgraph", "google_adk", "openai_agents")
def test_an_erasure_outlasts_later_turns_and_force_but_spares_the_others(source, statehouse):
    source.import_()
    source.forget("ada")
    for user in ("ada", "ben", "cy"):
        source.say(user, f"more of {user}")
    source.import_()
    source.import_("--force")
    assert not has_text(statehouse, "of ada")
    assert (source.texts("ben"), source.texts("cy")) == (["one", "more of ben"], ["more of cy"])


@only("mcp_server")
def test_after_an_erasure_a_graph_takes_new_lines_only_by_force(source, statehouse):
    source.import_()
    source.forget("ada")
    source.say("cy", "hello")
    assert "2 lines left out as erased, though they may be new: 1, 3." in source.import_(code=1)
    source.file.write_text(source.file.read_text().partition("\n")[2])
    source.import_("--force")
    assert (source.texts("cy"), has_text(statehouse, CARD)) == (["hello"], False)


def test_a_deleted_conversation_stays_deleted(source):
    source.import_()
    source.delete("ada")
    if isinstance(source, LangGraph):
        assert "an application has written" in source.import_(code=1)
    else:
        source.say("ben", "two")
        for options in ([], ["--force"]):
            assert "1 left out as deleted" in source.import_(*options)
        assert source.texts("ben") == ["one", "two"]
    assert source.texts("ada") == []


@only("langgraph")
def test_an_application_is_noticed_even_if_all_that_it_wrote_was_erased(source):
    source.import_()
    config = {"configurable": {"thread_id": "cy", "user_id": "cy"}}
    with StatehouseSaver() as saver:
        source.graph.compile(saver).invoke({"messages": ["after the switch"]}, config)
    source.forget("cy")
    assert "an application has written" in source.import_(code=1)


@pytest.mark.parametrize("removal", ["forget", "delete"])
def test_a_removal_during_the_import_holds(source, removal, statehouse, monkeypatch):
    source.import_()
    source.say("ada", "more of ada")
    before_commit(monkeypatch, lambda: getattr(source, removal)("ada"))
    source.import_(code=None)
    assert CARD not in source.texts("ada")
    assert has_text(statehouse, "of ada") == (removal == "delete")


@only("openai_agents", "mcp_server")
def test_what_was_popped_stays_out_and_what_follows_is_copied(source):
    source.say("ben", "popped")
    source.import_()
    source.pop("ben")
    for later in ([], ["three"], []):
        for text in later:
            source.say("ben", text)
        assert "1 left out as deleted" in source.import_()
    assert source.texts("ben") == ["one", "three"]


@only("openai_agents")
def test_an_item_may_be_popped_in_both_places_or_be_erased(source):
    source.say("ben", "popped")
    source.import_()
    source.pop("ben", erase_on_delete=True)
    assert "1 left out as erased" in source.import_()
    source.in_source("ben", SQLiteSession.pop_item)
    source.say("ben", "three")
    assert "left out" not in source.import_()
    assert source.texts("ben") == ["one", "three"]


def test_an_older_source_overwrites_nothing(source, statehouse, tmp_path):
    backup = type(source)(shutil.copy(source.file, tmp_path / "backup"))
    source.say("ben", "two")
    source.import_()
    head = statehouse.head().commit_ts
    backup.import_(code=None)
    later = [event for event in statehouse.replay() if event.commit_ts > head]
    assert not [each.key for event in later for each in event.operations if each.key]
    assert source.texts("ben") == ["one", "two"]


@only("google_adk")
def test_force_takes_an_older_state_and_a_newer_one_needs_none(source, tmp_path):
    backup = Adk(shutil.copy(source.file, tmp_path / "backup"))
    source.say("ben", "two")
    source.import_()
    assert "Statehouse has a newer 'last'" in backup.import_(code=1)
    backup.import_("--force")
    assert source.session("ben").state == {"user:last": "one"}
    source.import_()
    assert source.session("ben").state == {"user:last": "two"}


@only("google_adk")
def test_a_deleted_value_stays_out_until_the_source_changes_it(source, statehouse):
    source.import_()
    statehouse.delete("google-adk/shop/ben", "state/last")
    assert "1 left out as deleted" in source.import_()
    source.say("ben", "two")
    source.import_()
    assert source.session("ben").state == {"user:last": "two"}


@pytest.mark.parametrize(
    ("source", "removal", "expected"),
    [
        ("google_adk", "delete", ["anew"]),
        ("google_adk", "forget", ["anew"]),
        ("openai_agents", "delete", ["anew"]),
        ("openai_agents", "forget", []),  # It may be the summary of a compaction.
    ],
    indirect=["source"],
)
def test_a_session_may_begin_anew_under_its_id(source, removal, expected):
    source.import_()
    getattr(source, removal)("ada")
    source.clear_in_source("ada")
    source.say("ada", "anew")
    for _ in range(2):
        source.import_()
        assert source.texts("ada") == expected


@only("google_adk", "openai_agents")
def test_removing_its_agent_gives_up_a_copy_that_has_diverged(source, statehouse):
    def remove_ben():
        threads = conversations.find_threads(statehouse)
        statehouse.remove_agent(next(each.agent_id for each in threads if each.thread_id == "ben"))

    source.import_()
    remove_ben()
    assert "1 left out as deleted" in source.import_()
    source.say("ben", "two")
    source.import_()
    assert source.texts("ben") == ["one", "two"]


@only("langgraph", "google_adk", "openai_agents")
def test_a_copy_is_incomplete_until_its_first_import_ends(source, statehouse, monkeypatch):
    seen = []
    with monkeypatch.context() as patch:
        before_commit(patch, lambda: seen.append(is_copy_incomplete(statehouse)), once=False)
        source.import_()
    assert set(seen[1:]) == {True}
    assert not is_copy_incomplete(statehouse)


@only("langgraph", "google_adk", "openai_agents")
def test_the_source_is_not_locked_while_statehouse_is_called(source, monkeypatch):
    def lock_source(*_arguments):
        with closing(sqlite3.connect(source.file, timeout=0)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
        locks.append(True)

    async def get_state_after_locking(*arguments, **options):
        lock_source()
        return await get_state(*arguments, **options)

    # With a rollback journal, any reader blocks a writer.
    with closing(sqlite3.connect(source.file)) as connection:
        connection.execute("PRAGMA journal_mode = DELETE")
    locks, get_state, commit = [], AsyncStatehouse.get_state, AsyncTransaction.commit
    monkeypatch.setattr(AsyncStatehouse, "get_state", get_state_after_locking)
    monkeypatch.setattr(AsyncTransaction, "commit", lambda tx: lock_source() or commit(tx))
    source.import_()
    assert len(locks) > 3


@only("google_adk", "openai_agents")
def test_a_session_that_the_source_deletes_after_the_listing_is_passed_over(source, monkeypatch):
    before_commit(monkeypatch, lambda: source.clear_in_source("ben"))
    source.import_()
    assert (source.texts("ada"), source.texts("ben")) == ([CARD], [])


@pytest.mark.slow
def test_a_customer_whom_0_15_imported_stays_forgotten(source, release_0_15, statehouse):
    source.import_with(release_0_15)
    source.forget("ada")
    assert any(event.metadata.erased for event in statehouse.replay())
    source.say("ben", "two")
    for _ in range(2):
        assert "left out as erased" in source.import_(code=source.code_after_erasure)
        source.forget("ada")
    assert not has_text(statehouse, CARD)
    assert source.texts("ben") == (["one"] if isinstance(source, Mcp) else ["one", "two"])


@pytest.mark.slow
@only("openai_agents")
def test_what_0_15_imported_may_be_cleared_or_popped(source, release_0_15):
    source.say("ben", "popped")
    source.import_with(release_0_15)
    source.delete("ada")
    source.pop("ben", erase_on_delete=True)
    source.say("ben", "three")
    for _ in range(2):
        assert "1 left out as deleted, 1 left out as erased" in source.import_()
    assert (source.texts("ada"), source.texts("ben")) == ([], ["one", "three"])


@pytest.mark.slow
@only("google_adk")
def test_state_that_0_15_imported_outlasts_the_erasure_of_its_neighbor(
    source, release_0_15, statehouse, tmp_path
):
    backup = Adk(shutil.copy(source.file, tmp_path / "backup"))
    source.say("ben", "two", {"user:phone": "555-0100"})
    source.import_with(release_0_15)
    statehouse.erase("google-adk/shop/ben", key="state/phone", timeout=0)
    assert "Statehouse has a newer 'last'" in backup.import_(code=1)
    source.say("ben", "three")
    assert "1 left out as erased" in source.import_()
    assert source.session("ben").state == {"user:last": "three"}


@only("google_adk")
def test_the_applications_state_outlasts_the_erasure_of_its_neighbor(source, statehouse):
    source.import_()
    names = source.names("ben") | {"session_id": "new"}
    state = {"user:last": "mine", "user:phone": "555-0100"}
    with_client(
        lambda client: StatehouseSessionService(client).create_session(**names, state=state)
    )
    statehouse.erase("google-adk/shop/ben", key="state/phone", timeout=0)
    source.say("ben", "two")
    assert "Statehouse has a different 'last'" in source.import_("--force", code=1)
    assert source.session("ben").state == {"user:last": "mine"}


@only("openai_agents")
def test_a_trace_knows_that_a_session_was_imported(source, statehouse):
    answer = {"role": "assistant", "content": "Returns work without a receipt."}
    source.in_source("ben", lambda old: old.add_items([answer]))
    source.import_()
    trace = provenance.trace(statehouse, answer["content"], thread="openai-agents/ben")
    assert (trace.is_only_imported, trace.origins) == (True, ())


@pytest.mark.parametrize("kind", [Adk, OpenAi])
def test_removals_outlast_retention(kind, tmp_path, monkeypatch):
    source = kind(tmp_path / "source")

    def import_and_remove():
        for user in ("ada", "ben", "cy"):
            source.say(user, f"card of {user}")
        source.import_()
        source.delete("ben")
        if kind is OpenAi:
            source.say("cy", "popped")
            source.import_()
            source.pop("cy")

    def import_again():
        source.say("cy", "new")
        source.import_()
        return [source.texts(user) for user in ("ada", "ben", "cy")]

    async def scenario(client, trim):
        await asyncio.to_thread(import_and_remove)
        for agent_id in await client.list_agents():
            if agent_id.endswith("/ada"):
                await client.erase(agent_id, everything=True, remove=True, timeout=0)
        await trim()
        assert await asyncio.to_thread(import_again) == [[], [], ["card of cy", "new"]]
        assert not await client.list_keys("google-adk/shop/ada")

    retention_runner(tmp_path, monkeypatch)(scenario)


@pytest.mark.parametrize("kind", [Adk, OpenAi])
def test_an_expired_session_stays_out_after_retention_until_it_changes(kind, tmp_path, monkeypatch):
    source = kind(tmp_path / "source")

    def import_all():
        for user in ("ada", "ben"):
            source.say(user, f"card of {user}")
        source.import_()

    def import_after_ben_returns():
        source.say("ben", "back")
        if kind is OpenAi:  # Its rows are dated to the second.
            with closing(sqlite3.connect(source.file)) as connection, connection:
                later = "created_at = datetime(created_at, '+1 second') WHERE id = 3"
                connection.execute(f"UPDATE agent_messages SET {later}")
        assert "1 left out as deleted" in source.import_()
        return [source.texts(user) for user in ("ada", "ben")]

    async def scenario(client, trim):
        await asyncio.to_thread(import_all)
        for thread in await conversations.find_threads(client):
            await client.remove_agent(thread.agent_id)
        await trim()
        assert await asyncio.to_thread(import_after_ben_returns) == [[], ["card of ben", "back"]]

    retention_runner(tmp_path, monkeypatch)(scenario)
