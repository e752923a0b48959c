"""Repeats an import while its source changes. LangGraph's own savers and stores are the truth."""

import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import psycopg
import pytest
from click.testing import CliRunner
from langchain_core.messages import AIMessage
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.postgres.shallow import ShallowPostgresSaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore
from langgraph.types import Command, interrupt
from statehouse.cli.main import run as statehousectl
from statehouse.integrations._base.database import Database, open_writable
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._saver import writer
from statehouse.integrations.langgraph._transfer.importer import procedure, store, tables, threads
from statehouse.integrations.langgraph._transfer.importer.checkpoints import ThreadCopier
from statehouse.integrations.langgraph._transfer.importer.store_table import StoreTable

from scripts.bench import checkout
from statehouse import (
    AsyncStatehouse,
    Statehouse,
    UnavailableError,
    conversations,
)
from tests.frameworks.databases import as_new_role, create_database


def config(user):
    return {"configurable": {"thread_id": user, "user_id": user}}


def answer(state):
    text = state["messages"][-1].content
    if text == "refund":
        text = f"{interrupt('May I?')} {interrupt('Really?')}"
    return {"messages": [AIMessage(f"Noted: {text}")]}


class Bot:
    """A bot in which each user has a thread of their name, and memories."""

    def __init__(self, saver, memories, location=None):
        self.saver, self.store, self.location = saver, memories, location
        graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
        self.graph = graph.compile(checkpointer=saver)

    def say(self, user, text):
        self.graph.invoke({"messages": [text]}, config(user))

    def remember(self, user, text, **options):
        self.store.put(("memories", user), "note", {"text": text}, **options)

    def meet(self, *users):
        for user in users:
            self.say(user, f"card of {user}")
            self.remember(user, f"card of {user}")

    def clear(self, *users):
        for user in users:
            self.saver.delete_thread(user)
            self.store.delete(("memories", user), "note")

    def contents(self):
        checkpoints = {saved.checkpoint["id"]: saved for saved in self.saver.list(None)}
        items = self.store.search(("memories",), limit=1000, refresh_ttl=False)
        return checkpoints, {(item.namespace[1], item.key): item.value for item in items}

    def users(self):
        """Those who have a thread, and those who have a memory."""
        checkpoints, items = self.contents()
        with_thread = {saved.metadata["user_id"] for saved in checkpoints.values()}
        return with_thread, {user for user, _ in items}

    def import_(self, *options, code=0):
        result = CliRunner().invoke(main, [self.location, *options], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result.output


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    for module in (procedure, store, threads):
        monkeypatch.setattr(module, "PAGE_SIZE", 2)
    monkeypatch.setattr(store, "_FIRST_PAGE_SIZE", 1)
    monkeypatch.setattr(tables, "_PAGE_CHECKPOINTS_MAX", 4)


@pytest.fixture(params=["sqlite", "postgres"])
def new_source(request, tmp_path_factory):
    def create():
        if request.param == "sqlite":
            location, classes = (
                str(tmp_path_factory.mktemp("bot") / "db"),
                (SqliteSaver, SqliteStore),
            )
        else:
            location = create_database(request.getfixturevalue("postgres"))
            saver = ShallowPostgresSaver if request.param == "shallow" else PostgresSaver
            classes = saver, PostgresStore
        parts = [stack.enter_context(each.from_conn_string(location)) for each in classes]
        for part in parts:
            part.setup()
        return Bot(
            *parts, location if request.param == "sqlite" else as_new_role(location, "SELECT")
        )

    with ExitStack() as stack:
        yield create


on_postgres = pytest.mark.parametrize("new_source", ["postgres"], indirect=True)
on_sqlite = pytest.mark.parametrize("new_source", ["sqlite"], indirect=True)


@pytest.fixture
def source(new_source):
    return new_source()


@pytest.fixture
def ours(statehouse):
    with StatehouseSaver() as saver, StatehouseStore() as memories:
        yield Bot(saver, memories)


def before_each_call(monkeypatch, owner, name, action):
    original = getattr(owner, name)

    def wrapper(*arguments, **options):
        action(*arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, wrapper)


def act(bot, user, choices):
    """Do what one request of a customer does."""
    action = choices.choice(["chat", "chat", "refund", "clear", "prune", "remember", "unlearn"])
    if action == "clear":
        bot.saver.delete_thread(user)
    elif action == "prune":
        bot.saver.prune([user])
    elif action == "remember":
        bot.remember(user, str(choices.random()))
    elif action == "unlearn":
        bot.store.delete(("memories", user), "note")
    elif bot.graph.get_state(config(user)).interrupts:
        bot.graph.invoke(Command(resume="yes"), config(user))
    else:
        bot.say(user, action)


@on_postgres
def test_a_running_bot_is_imported_repeatedly_into_an_open_directory(source, tmp_path, monkeypatch):
    users, directory = ["ada", "ben", "cy", "dan", "eve"], str(tmp_path / "copy")
    source.meet(*users)
    # Each read of the import lets the bot begin a request, so they overlap on any machine.
    requests, choices, stopped = threading.Semaphore(0), random.Random(1), threading.Event()
    for name in ("read", "outline", "_summaries"):
        before_each_call(monkeypatch, tables.SaverTables, name, lambda *_: requests.release())

    def serve():
        for _ in range(120):
            requests.acquire()
            if not stopped.is_set():
                act(source, choices.choice(users), choices)

    with Statehouse(directory) as client, ThreadPoolExecutor(1) as pool:
        bot = pool.submit(serve)
        try:
            while not bot.done():
                source.import_("--url", directory)
                conversations.find_threads(client)
        finally:
            stopped.set()
            requests.release(120)
        bot.result()
        source.say("ada", "refund")
        source.import_("--url", directory)

        ours = Bot(StatehouseSaver(client), StatehouseStore(client))
        assert ours.contents() == source.contents()
        waiting = {user for user in users if source.graph.get_state(config(user)).interrupts}
        listed = conversations.find_threads(client, status="waiting")
        assert {thread.thread_id for thread in listed} == waiting
        for reply in ("yes", "really"):
            state = ours.graph.invoke(Command(resume=reply), config("ada"))
        assert state["messages"][-1].content == "Noted: yes really"


def test_a_repeat_reads_only_what_changed(source, ours, statehouse, monkeypatch):
    source.meet("idle", "grown", "asked", "rewritten")
    latest = source.saver.get_tuple(config("asked")).config
    source.saver.put_writes(latest, [("__error__", "one")], "task")
    source.import_()
    source.say("grown", "more")
    source.remember("grown", "card of GROWN")
    source.saver.put_writes(latest, [("__error__", "two")], "task")
    saved = source.saver.get_tuple(config("rewritten"))
    source.saver.put(saved.parent_config, saved.checkpoint, saved.metadata | {"step": 7}, {})
    read = set()
    before_each_call(
        monkeypatch, tables.SaverTables, "read", lambda _, ids: read.add(ids[0][0].thread)
    )
    before_each_call(monkeypatch, StoreTable, "row", lambda _, prefix, key: read.add(prefix))

    assert source.import_() == (
        "7 checkpoints imported, 8 already present, 1 threads deleted\n"
        "1 store items imported, 3 already present\n"
    )
    assert read == {"grown", "asked", "rewritten", "memories.grown"}
    assert ours.contents() == source.contents()
    read.clear()
    events = list(statehouse.replay(last=1))
    source.import_()
    assert (read, list(statehouse.replay(last=1))) == (set(), events)


def test_the_items_of_a_database_are_read_across_pages(source):
    names = [(prefix, key) for prefix in ("a", "B", "é") for key in ("x", "Y", "z")]
    for prefix, key in names:
        source.store.put((prefix,), key, {})
    is_sqlite = isinstance(source.store, SqliteStore)
    with open_writable(Path(source.location) if is_sqlite else source.location) as database:
        rows = StoreTable(database).rows(page_size=2)
        assert sorted((row.prefix, row.key) for row in rows) == sorted(names)


def test_what_is_gone_is_deleted_unless_it_was_written_in_statehouse(source, ours, statehouse):
    source.meet("idle", "cleared", "reused", "continued", "noted")
    source.import_()
    ours.meet("continued", "native")
    ours.saver.copy_thread("idle", "fork")
    statehouse.put("noted", "priority", "high")
    source.clear("cleared", "reused", "continued", "noted")
    source.say("reused", "a new start")

    output = source.import_()
    assert "3 checkpoints imported, 3 already present, 2 threads deleted\n" in output
    assert "0 store items imported, 1 already present, 3 deleted\n" in output
    assert "3 imported threads are not in the source, but were kept" in output
    kept = {"idle", "continued", "native"}
    assert ours.users() == (kept | {"reused", "noted"}, kept)
    assert ours.saver.get_tuple(config("fork"))
    assert list(ours.saver.list(config("reused"))) == list(source.saver.list(config("reused")))

    before = ours.contents()
    source.say("continued", "a new start")
    assert "thread continued: it was continued in Statehouse" in source.import_(code=1)
    assert ours.contents() == before


def test_another_database_deletes_nothing(new_source, source, ours):
    source.meet("ada", "ben")
    source.import_()
    other = new_source()
    assert "2 imported store items are not in the source, but were kept" in other.import_()
    other.say("ada", "the same id")
    other.import_(code=1)
    assert ours.contents() == source.contents()


@on_postgres
def test_an_earlier_state_of_the_database_deletes_nothing(source, ours, monkeypatch):
    """An exported snapshot shows what a lagging replica or a restored backup would."""
    source.meet("ada")
    with psycopg.connect(source.location) as past:
        (snapshot,) = past.execute("SELECT pg_export_snapshot()").fetchone()
        source.meet("ben")
        source.say("ada", "more")
        source.import_()

        def go_back(database):
            database.connection.rollback()
            database.connection.execute(f"SET TRANSACTION SNAPSHOT '{snapshot}'")

        before_each_call(monkeypatch, Database, "snapshot", go_back)
        assert "were kept: thread ben" in source.import_()
    assert ours.contents() == source.contents()


@on_sqlite
def test_an_emptied_database_deletes_only_on_request(source, ours):
    source.meet(*"abcdef")
    source.import_()
    before = ours.contents()
    source.clear(*"abcdef")
    source.meet("new")
    assert "pass --max-deletions 6" in source.import_(code=1)
    source.import_("--max-deletions", "5", code=1)
    assert ours.contents() == before
    source.import_("--max-deletions", "6")
    assert ours.contents() == source.contents()


def test_a_forgotten_customer_stays_forgotten_but_may_start_again(source, ours, statehouse, url):
    source.meet("ada", "ben")
    source.import_()
    options = "--memories=memories/ada", "--reason=request", "--accept=lost-link=1", "--yes"
    location = "--url", url, "--namespace", statehouse.namespace
    assert statehousectl([*location, "forget", "user_id=ada", *options]) == 0
    left_out = (
        "0 checkpoints imported, 3 already present, 1 threads left out as erased\n"
        "0 store items imported, 1 already present, 1 left out as erased\n"
    )
    assert source.import_() == left_out
    source.say("ada", "more")
    source.remember("ada", "card of ada, and more")
    if isinstance(source.saver, PostgresSaver):
        source.saver.prune(["ada"])  # What remains was never imported, but has the old messages.
    assert source.import_() == left_out
    assert ours.users() == ({"ben"}, {"ben"})

    source.clear("ada")
    for text in ("hello again", "and again"):
        source.say("ada", text)
        source.import_()
        assert ours.contents() == source.contents()


@on_sqlite
def test_an_erasure_counts_after_a_deletion_and_after_a_reuse_of_the_id(source, ours, statehouse):
    source.meet("ada", "deleted")
    source.import_()
    ours.clear("ada", "deleted")
    statehouse.erase("ada", everything=True, timeout=0)
    statehouse.erase("store/memories", prefix="ada/", timeout=0)
    ours.meet("ada")
    ours.clear("ada")
    assert source.import_().count("left out as erased") == 2
    assert ours.users() == ({"deleted"}, {"deleted"})


@on_sqlite
def test_a_thread_that_is_erased_while_it_is_copied_stays_erased(
    source, ours, statehouse, monkeypatch
):
    source.say("ada", "card of ada")

    def erase(*_):
        statehouse.erase("ada", everything=True, remove=True, timeout=0)

    before_each_call(monkeypatch, writer, "put_writes", erase)
    assert "1 threads left out as erased" in source.import_()
    assert statehouse.list_keys("ada") == []


@on_sqlite
def test_a_thread_that_is_continued_just_before_its_deletion_stays(source, ours, monkeypatch):
    source.say("ada", "hello")
    source.import_()
    source.clear("ada")

    def continue_thread(*_):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(ours.say, "ada", "still here").result()

    before_each_call(monkeypatch, threads.ThreadImporter, "_remove", continue_thread)
    assert "were kept: thread ada" in source.import_()
    assert len(ours.graph.get_state(config("ada")).values["messages"]) == 4


@on_sqlite
def test_a_claimed_thread_is_reported_and_left_alone(source, ours, statehouse):
    source.meet("ada", "ben")
    source.import_()
    source.clear("ada")
    source.say("ben", "more")
    with statehouse.claim("ada"), statehouse.claim("ben"):
        assert source.import_(code=1).count("it is in use in Statehouse") == 2
    source.import_()
    assert ours.contents() == source.contents()


@on_sqlite
def test_an_unfinished_copy_is_deleted_too(source, ours, monkeypatch):
    source.say("ada", "hello")
    with monkeypatch.context() as patch:
        patch.setattr(writer, "put_writes", Mock(side_effect=UnavailableError("no node responds")))
        source.import_(code=1)
    source.clear("ada")
    assert "1 threads deleted" in source.import_()
    assert ours.contents() == ({}, {})


@on_sqlite
def test_a_wrong_copy_is_reported_and_replaced_by_the_next_repeat(source, ours, monkeypatch):
    source.say("ada", "hello")
    put = ThreadCopier._put

    def put_other_values(copier, graph, checkpoint):
        values = dict.fromkeys(checkpoint.content["channel_values"], Serialized.of_json("wrong"))
        content = checkpoint.content | {"channel_values": values}
        return put(copier, graph, replace(checkpoint, content=content))

    with monkeypatch.context() as patch:
        patch.setattr(ThreadCopier, "_put", put_other_values)
        assert source.import_(code=1).count("its copy differs from the source") == 3
    source.import_()
    assert ours.contents() == source.contents()


@on_postgres
def test_the_source_has_no_open_transaction_while_statehouse_is_written(source, ours, monkeypatch):
    source.meet("ada", "ben")
    query = (
        "SELECT state FROM pg_stat_activity"
        " WHERE datname = current_database() AND usename != current_user"
    )
    states = set()

    def note_state(*_):
        states.update(row["state"] for row in source.saver.conn.execute(query))

    before_each_call(monkeypatch, AsyncStatehouse, "begin_transaction", note_state)
    source.import_()
    assert states == {"idle"}


@on_postgres
def test_a_renewed_ttl_is_renewed_here_without_a_new_version(source, statehouse, monkeypatch):
    source.remember("ada", "tea", ttl=60)
    source.import_()
    source.store.get(("memories", "ada"), "note", refresh_ttl=True)
    touched = []
    before_each_call(monkeypatch, AsyncStatehouse, "touch", lambda *names: touched.append(names[2]))
    source.import_()
    assert touched == ["ada/:note"]
    assert statehouse.get_state("store/memories", "ada/:note").version == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("new_source", ["shallow"], indirect=True)
def test_a_thread_of_the_shallow_saver_is_kept_current(source, ours):
    for text in ("hello", "more"):
        source.say("ada", text)
        source.import_()
        assert (
            ours.graph.get_state(config("ada")).values
            == source.graph.get_state(config("ada")).values
        )


@pytest.mark.full
@on_postgres
def test_what_0_5_0_imported_accepts_a_repeat(source, ours, statehouse, url, tmp_path):
    source.meet("idle", "grown", "cleared before", "cleared after", "erased")
    environment = checkout.environment(checkout.export("2e071215", tmp_path / "release"))
    environment |= {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": statehouse.namespace}
    command = [sys.executable, "-P", "-m", "statehouse.integrations.importers", source.location]
    subprocess.run(command, env=environment, check=True)
    statehouse.erase("erased", everything=True, remove=True, timeout=0)
    source.say("grown", "more")
    source.clear("cleared before")

    output = source.import_()
    assert "3 checkpoints imported, 9 already present, 1 threads left out as erased" in output
    assert "0 store items imported, 4 already present\n" in output
    assert "were kept: thread cleared before." in output
    assert "were kept: store item memories/cleared before/note." in output
    ours.clear("cleared before")
    source.clear("cleared after", "erased")
    source.import_()
    assert ours.contents() == source.contents()
