"""Repeats an import while its source changes. LangGraph's own savers and stores are the truth."""

import asyncio
import os
import random
import signal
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
from statehouse.conversations._settings.imports import is_copy_incomplete
from statehouse.integrations._base.database import Database, open_postgres, open_writable
from statehouse.integrations.importers import cli
from statehouse.integrations.importers.cli import export, main
from statehouse.integrations.langgraph import (
    StatehouseSaver,
    StatehouseStore,
    correct_threads,
    migration,
)
from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._transfer.importer import (
    procedure,
    store,
    tables,
    takeover,
    threads,
    workers,
)
from statehouse.integrations.langgraph._transfer.importer.checkpoints import ThreadCopier
from statehouse.integrations.langgraph._transfer.importer.store_table import StoreTable

from scripts.bench import checkout
from statehouse import (
    AsyncStatehouse,
    Statehouse,
    UnavailableError,
    conversations,
    provenance,
)
from tests.frameworks.support.databases import as_new_role, create_database
from tests.frameworks.support.langgraph_support import with_deltas
from tests.helpers import forking
from tests.helpers.console import Browser, running_console
from tests.helpers.embedded import is_open, node_pid
from tests.helpers.selection import slow
from tests.helpers.waiting import TIMEOUT_S, eventually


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
        with_thread = {saved.metadata.get("user_id") for saved in checkpoints.values()}
        with_thread.discard(None)  # The checkpoint of a correction names no user.
        return with_thread, {user for user, _ in items}

    def texts(self, user):
        state = self.graph.get_state(config(user))
        return [message.text for message in state.values.get("messages", [])]

    def approve(self, user):
        for reply in ("yes", "really"):
            self.graph.invoke(Command(resume=reply), config(user))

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


@pytest.fixture(params=["postgres", *slow(["sqlite"])])
def new_source(request, tmp_path_factory):
    def create(url=None):
        if request.param == "sqlite":
            location, classes = (
                str(tmp_path_factory.mktemp("bot") / "db"),
                (SqliteSaver, SqliteStore),
            )
        else:
            location = url or create_database(request.getfixturevalue("postgres"))
            saver = ShallowPostgresSaver if request.param == "shallow" else PostgresSaver
            classes = saver, PostgresStore
        parts = [stack.enter_context(each.from_conn_string(location)) for each in classes]
        for part in parts:
            part.setup()
        if request.param != "sqlite" and url is None:
            location = as_new_role(location, "SELECT")
        return Bot(*parts, location)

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
@pytest.mark.slow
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
        "7 checkpoints imported, 8 already present, 1 threads replaced\n"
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


def test_a_thread_is_gone_once_its_checkpoints_are_even_if_its_writes_remain(
    source, ours, statehouse
):
    source.meet("idle", "cleared", "reused")
    source.import_()
    source.say("unseen", "cleared before any import")
    source.saver.conn.execute("DELETE FROM checkpoints WHERE thread_id != 'idle'")
    source.say("reused", "a new start")

    assert "1 of the 3 imported threads" in source.import_("--max-deletions", "0", code=1)
    assert "1 threads deleted, 1 threads replaced" in source.import_()
    assert ours.contents() == source.contents()
    assert not {"cleared", "unseen"}.intersection(statehouse.list_agents())


def test_what_is_gone_is_deleted_unless_it_was_written_in_statehouse(source, ours, statehouse):
    source.meet("idle", "cleared", "reused", "repaired", "noted")
    source.import_()
    correct_threads(ours.graph, ["repaired"], {"card": "name"})
    assert statehousectl(["memory", "edit", "memories/repaired/note", "{}", "--reason=wrong"]) == 0
    statehouse.fork("idle", "fork")
    statehouse.put("noted", "priority", "high")
    source.clear("cleared", "reused", "repaired", "noted")
    source.say("reused", "a new start")

    output = source.import_()
    assert (
        "3 checkpoints imported, 3 already present, 1 threads deleted, 1 threads replaced\n"
        in output
    )
    assert "0 store items imported, 1 already present, 3 deleted\n" in output
    assert "3 imported threads are not in the source, but were kept" in output
    kept = {"idle", "repaired"}
    assert ours.users() == (kept | {"reused", "noted"}, kept)
    assert ours.saver.get_tuple(config("fork"))
    assert list(ours.saver.list(config("reused"))) == list(source.saver.list(config("reused")))

    before = ours.contents()
    source.say("repaired", "a new start")
    assert "thread repaired: it has changed both in Statehouse" in source.import_(code=1)
    assert ours.contents() == before


def assert_refused(source, ours, reason, *options):
    """An import exits with 1, gives the reason, and commits nothing."""
    with Statehouse() as client:
        before = ours.contents(), list(client.replay(last=1))
        assert reason in source.import_(*options, code=1)
        assert (ours.contents(), list(client.replay(last=1))) == before


SWITCHED = "an application has written to the namespace"
ANOTHER_DATABASE = "are a copy of another database"


@on_postgres
def test_the_scheduled_repeat_after_the_switch_is_refused(source, ours):
    source.meet("paid", "waiting")
    for user in ("paid", "waiting"):
        source.say(user, "refund")
    source.import_()
    ours.approve("paid")
    ours.clear("paid")
    source.clear("waiting")  # The old database's cleanup jobs still run.
    assert_refused(source, ours, SWITCHED)
    assert_refused(source, ours, SWITCHED, "--force")
    assert ours.graph.get_state(config("waiting")).interrupts


APPLICATION_WRITES = {
    "turn": lambda bot: bot.say("tester", "hello"),
    "memory": lambda bot: bot.remember("ada", "a test"),
    "deleted memory": lambda bot: bot.store.delete(("memories", "ada"), "note"),
    "cleared chat": lambda bot: bot.saver.delete_thread("ada"),
    "pruned chat": lambda bot: bot.saver.prune(["ada"]),
}


@on_sqlite
@pytest.mark.parametrize("write", APPLICATION_WRITES)
def test_any_write_of_an_application_ends_the_imports(source, ours, write):
    source.meet("ada")
    source.import_()
    APPLICATION_WRITES[write](ours)
    source.meet("ben")
    assert_refused(source, ours, "a new namespace", "--force")


@on_sqlite
def test_a_switch_stops_the_import_that_is_running(source, ours, monkeypatch):
    source.meet("ada", "ben")
    monkeypatch.setattr(workers, "WORKERS", 1)
    monkeypatch.setattr(workers, "_CHECK_INTERVAL_S", 0.01)
    noticed, copy = asyncio.Event(), ThreadCopier.run
    before_each_call(monkeypatch, takeover, "_in_use_message", lambda *_: noticed.set())

    async def switch_and_copy(copier):
        await asyncio.to_thread(ours.say, "cy", "hello")
        await asyncio.wait_for(noticed.wait(), TIMEOUT_S)
        await copy(copier)

    monkeypatch.setattr(ThreadCopier, "run", switch_and_copy)
    assert SWITCHED in source.import_(code=1)
    assert ours.users()[0] == {"ben", "cy"}


@on_sqlite
def test_force_compares_afresh_what_looks_unchanged(source, ours):
    source.say("ada", "Oslo")
    source.import_()
    source.saver.conn.create_function("moved", 1, lambda data: data.replace(b"Oslo", b"Rome"))
    with source.saver.conn as connection:  # This keeps all rowids and lengths.
        connection.execute("UPDATE checkpoints SET checkpoint = moved(checkpoint)")
    assert "1 threads replaced" in source.import_("--force")
    assert ours.texts("ada") == ["Rome", "Noted: Rome"]


def test_the_newest_threads_come_first_and_the_items_beside_them(source, statehouse, monkeypatch):
    source.meet("ben", "ada", "dan", "cy")
    source.say("ben", "more")
    monkeypatch.setattr(workers, "WORKERS", 1)
    assert "already open the console" in source.import_()
    agents = list(dict.fromkeys(event.operations[0].agent_id for event in statehouse.replay()))
    assert [name for name in agents if "/" not in name] == ["ben", "cy", "dan", "ada"]
    assert agents.index("store/memories") < agents.index("ada")
    listed = conversations.find_threads(statehouse)
    assert [thread.thread_id for thread in listed] == ["ben", "cy", "dan", "ada"]


def test_each_step_is_one_commit_and_can_be_read_as_of_it(source, statehouse):
    source.say("ada", "hello")
    source.import_()
    assert len(list(statehouse.replay("ada"))) == 3 + 1  # The last one stores the fingerprint.
    for text in ("more", "and more"):
        source.say("ada", text)
    source.import_()
    steps, texts = conversations.read(statehouse, "ada").steps, source.texts("ada")
    assert len(steps) == len(texts)
    for count, step in enumerate(steps, start=1):
        earlier = conversations.read(statehouse, "ada", step.commit_ts)
        assert [message.text for message in earlier.messages] == texts[:count]


def interrupt_an_import(source, monkeypatch, owner, name):
    with monkeypatch.context() as patch:
        patch.setattr(owner, name, Mock(side_effect=UnavailableError("no node responds")))
        source.import_(code=1)


@on_sqlite
@pytest.mark.slow
def test_a_copy_is_called_incomplete_until_its_first_import_has_finished(
    source, statehouse, url, monkeypatch, capsys
):
    source.meet("ada", "ben")
    forget = ["forget", "user_id=ben", "--memories=memories/ben", "--reason=request", "--yes"]
    forget.append("--accept=lost-link=1")

    def warnings(browser):
        capsys.readouterr()
        outputs = [browser.get(f"/threads?ns={statehouse.namespace}").text]
        for command in (
            ["threads", "--search", "card"],
            ["trace", "ada", "--text", "card of"],
            ["trace", "missing", "--text", "card of"],
            forget,
        ):
            statehousectl(command)
            outputs.append("".join(capsys.readouterr()))
        return ["copy is incomplete" in output for output in outputs]

    with running_console(url) as address:
        browser = Browser(address)
        interrupt_an_import(source, monkeypatch, procedure.Importer, "finish")
        assert warnings(browser) == [True] * 5
        assert statehousectl(forget) == 1
        source.clear("ben")
        source.import_()  # It finds nothing left to copy.
        source.say("ada", "more")
        interrupt_an_import(source, monkeypatch, ThreadCopier, "run")
        assert warnings(browser) == [False] * 5
        assert statehousectl(forget) == 0


@on_sqlite
def test_a_switch_to_an_incomplete_copy_is_reported_until_it_is_accepted(
    source, ours, monkeypatch, tmp_path
):
    source.meet("ada")
    interrupt_an_import(source, monkeypatch, ThreadCopier, "run")
    ours.say("ben", "hello")
    refusal = source.import_(code=1)
    assert "Its first import had not finished" in refusal
    target = str(tmp_path / "export.db")
    result = CliRunner().invoke(export, [target])
    assert result.exit_code == 1
    assert "copy is incomplete" in result.output

    advised_command = refusal.split("`")[1]
    assert statehousectl(advised_command.split()[1:]) == 0
    assert CliRunner().invoke(export, [target]).exit_code == 0
    assert_refused(source, ours, SWITCHED, "--force")


@pytest.mark.slow
@on_sqlite
def test_an_import_waits_for_a_node_that_does_not_respond(source, tmp_path, monkeypatch):
    source.say("ada", "hello")
    directory = tmp_path / "copy"
    with Statehouse(directory) as client:
        client.head()
        pid, waits = node_pid(directory), []

        def resume_after_three_seconds(note):
            if "the import waits" in note:
                waits.append(note)
                if len(waits) >= 6:
                    os.kill(pid, signal.SIGCONT)

        monkeypatch.setenv("STATEHOUSE_TIMEOUT", "0.5")
        monkeypatch.setattr(migration, "_SILENCE_S", 0.25)
        before_each_call(monkeypatch, ThreadCopier, "run", lambda _: os.kill(pid, signal.SIGSTOP))
        before_each_call(monkeypatch, cli, "_note", resume_after_three_seconds)
        try:
            source.import_("--url", str(directory))
        finally:
            os.kill(pid, signal.SIGCONT)
        assert Bot(StatehouseSaver(client), StatehouseStore(client)).contents() == source.contents()


def test_staging_is_refused_and_leaves_no_trace_if_it_was_forced(new_source, source, ours):
    source.meet("ada", "ben")
    source.say("ada", "refund")
    source.import_()
    staging = new_source()
    staging.meet("ada", "tester")
    staging.remember("ada", "a test")
    assert_refused(staging, ours, ANOTHER_DATABASE)
    assert_refused(staging, ours, "pass --max-deletions 1", "--force", "--max-deletions=0")
    source.import_()

    staging.import_("--force")
    assert ours.contents() == staging.contents()
    assert_refused(source, ours, ANOTHER_DATABASE)
    source.import_("--force")
    assert ours.contents() == source.contents()
    source.approve("ada")
    source.import_()
    assert ours.contents() == source.contents()


def restore_dump(source, postgres):
    url = create_database(postgres)
    dump = subprocess.check_output(["pg_dump", source.location])
    subprocess.run(["psql", "-q", "-v", "ON_ERROR_STOP=1", url], input=dump, check=True)
    return url


@pytest.mark.slow
@on_postgres
def test_production_replaces_the_copy_of_its_dump(new_source, source, ours, postgres):
    source.meet("idle", "deleted", "pruned")
    new_source(restore_dump(source, postgres)).import_()
    source.clear("deleted")
    source.say("pruned", "more")
    source.saver.prune(["pruned"])
    assert_refused(source, ours, ANOTHER_DATABASE)
    assert "1 threads deleted, 1 threads replaced" in source.import_("--force")
    assert ours.contents() == source.contents()


@on_postgres
def test_a_restored_database_becomes_the_source_but_undoes_no_erasure(
    new_source, source, ours, statehouse, postgres
):
    source.meet("ada", "erased")
    source.import_()
    restored = new_source(restore_dump(source, postgres))
    statehouse.erase("erased", everything=True, remove=True, timeout=0)
    statehouse.erase("store/memories", prefix="erased/", timeout=0)
    source.clear("erased")
    source.say("erased", "a new start")
    source.import_()

    assert_refused(restored, ours, ANOTHER_DATABASE)
    assert restored.import_("--force").count("left out as erased") == 2
    restored.say("ada", "more")
    restored.import_()
    assert ours.texts("ada") == restored.texts("ada")
    assert "card of erased" not in repr(ours.contents())


@on_postgres
def test_an_earlier_state_of_the_database_is_refused(source, ours, monkeypatch):
    """An exported snapshot shows what a lagging replica or a restored backup would."""
    source.meet("ada", "cleared")
    earlier = source.contents()
    with psycopg.connect(source.location) as past, monkeypatch.context() as patch:
        (snapshot,) = past.execute("SELECT pg_export_snapshot()").fetchone()
        source.meet("ben")
        source.say("ada", "more")
        source.remember("ada", "newer")
        source.clear("cleared")
        source.import_()

        def go_back(database):
            database.connection.rollback()
            database.connection.execute(f"SET TRANSACTION SNAPSHOT '{snapshot}'")

        before_each_call(patch, Database, "snapshot", go_back)
        assert_refused(source, ours, "are newer than this database")
        source.import_("--force")
        source.import_()
        assert ours.contents() == earlier
    source.import_()
    assert ours.contents() == source.contents()


@on_postgres
def test_a_second_schema_is_another_source(new_source, ours, postgres):
    url = create_database(postgres)
    support = new_source(url)
    support.saver.conn.execute("CREATE SCHEMA sales")
    sales = new_source(f"{url}&options=-csearch_path%3Dsales")
    support.meet("ada")
    sales.meet("ada")
    sales.remember("ada", "a lead")
    assert "sales.checkpoints" in support.import_()
    assert_refused(sales, ours, ANOTHER_DATABASE)
    sales.import_("--force")
    assert ours.contents() == sales.contents()


@on_sqlite
def test_the_threads_and_the_items_may_have_different_databases(new_source, ours):
    with_threads, with_items = new_source(), new_source()
    for text in ("hello", "more"):
        with_threads.say("ada", text)
        with_items.remember("ada", text)
        with_threads.import_()
        with_items.import_()
    assert ours.contents() == (with_threads.contents()[0], with_items.contents()[1])
    assert_refused(new_source(), ours, ANOTHER_DATABASE)

    upgraded = new_source()
    upgraded.remember("ada", "after the upgrade")
    assert_refused(upgraded, ours, f"store items {ANOTHER_DATABASE}")
    upgraded.import_("--force")
    assert ours.contents() == (with_threads.contents()[0], upgraded.contents()[1])

    with_threads.meet("ben")
    assert_refused(with_threads, ours, f"store items {ANOTHER_DATABASE}")


@on_sqlite
def test_working_on_a_copy_needs_no_force_and_is_not_undone(source, ours, statehouse, tmp_path):
    source.graph.invoke({"messages": ["hello"]}, {"configurable": {"thread_id": "ben"}})
    source.say("ada", "Returns take 365 days.")
    source.remember("ada", "Returns take 365 days.")
    source.import_()
    (tmp_path / "users.csv").write_text("thread_id,user_id\nben,ben")
    assert statehousectl(["threads", "--assign-users", str(tmp_path / "users.csv"), "--yes"]) == 0
    statehouse.put("ben", "priority", "high")
    trace = provenance.trace(statehouse, "365 days", thread="ada")
    trace = provenance.continue_trace(statehouse, trace, {it.id: True for it in trace.questions})
    provenance.store_verdicts(statehouse, trace, actor="ops")
    plan = provenance.plan_repair(statehouse, trace, statement="Returns take 30 days.")
    plan = plan.choose({change.name: "replace" for change in plan.changes})
    provenance.apply_repair(statehouse, plan, reason="wrong policy")
    correct_threads(ours.graph, ["ada"], {"365 days": "30 days"})

    source.say("ben", "more")
    source.import_()
    source.import_("--force")
    assert ours.texts("ben") == source.texts("ben")
    assert ours.texts("ada")[-1] == "Noted: Returns take 30 days."
    assert ours.store.get(("memories", "ada"), "note").value == {"text": "Returns take 30 days."}

    # The guide's way out, if the old bot goes on with what was repaired.
    source.meet("ada")
    source.import_(code=1)
    statehouse.remove_agent("ada")
    assert statehousectl(["memory", "delete", "memories/ada/note", "--reason=stale"]) == 0
    source.import_()
    assert ours.contents() == source.contents()


@on_postgres
def test_row_level_security_is_refused_until_the_role_has_the_named_grant(source, ours):
    source.meet("ada")
    source.import_()
    source.meet("ben")
    owner = source.saver.conn
    for table in ("store", "checkpoint_blobs", "checkpoint_writes", "checkpoints"):
        owner.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
        assert_refused(source, ours, f"{table} from the role", "--force")
    owner.execute(source.import_(code=1).split("`")[1])
    source.import_()
    assert ours.contents() == source.contents()


@on_postgres
def test_an_item_past_its_ttl_is_copied_until_the_source_sweeps_it(source, ours):
    source.remember("ada", "tea", ttl=60)
    source.saver.conn.execute("UPDATE store SET expires_at = now() - interval '1 day'")
    source.import_()
    assert ours.users() == source.users() == (set(), {"ada"})
    source.store.sweep_ttl()
    source.import_()
    assert ours.contents() == ({}, {})


@on_sqlite
def test_a_copy_that_has_expired_is_not_taken_for_deleted(source, ours):
    source.remember("ada", "tea", ttl=1 / 60)
    source.import_()
    eventually(lambda: ours.contents() == ({}, {}))
    assert "1 store items imported" in source.import_()


@on_postgres
def test_a_delta_channel_without_its_beginning_is_listed_by_every_repeat(source, ours):
    for user in ("pruned", "whole"):
        with_deltas(source.saver).invoke({"log": [1]}, config(user))
    source.import_()
    newest = source.saver.get_tuple(config("pruned")).checkpoint["id"]
    for table in ("checkpoints", "checkpoint_writes"):
        query = f"DELETE FROM {table} WHERE thread_id = 'pruned' AND checkpoint_id < %s"
        source.saver.conn.execute(query, [newest])
    for _ in range(2):
        (line,) = [it for it in source.import_(code=1).splitlines() if "DeltaChannel 'log'" in it]
        assert line.startswith("thread pruned:")
    source.clear("pruned")
    source.import_()
    assert with_deltas(ours.saver).invoke({"log": [2]}, config("pruned"))["log"] == [2, "answer"]


def test_one_more_turn_reads_only_that_turn(source, ours, monkeypatch):
    for text in "abc":
        source.say("ada", text)
    source.import_()
    old_ids = source.contents()[0].keys()
    source.say("ada", "more")
    read = []
    before_each_call(monkeypatch, tables.SaverTables, "read", lambda _, ids: read.extend(ids))
    assert "3 checkpoints imported, 9 already present" in source.import_()
    assert [name for _, name in read] == sorted(source.contents()[0].keys() - old_ids)
    assert ours.contents() == source.contents()


@pytest.mark.slow
@on_postgres
def test_listing_a_long_thread_among_short_ones_takes_linear_work(source):
    execute = source.saver.conn.execute

    def insert(thread_id, count):
        execute(
            "INSERT INTO checkpoints (thread_id, checkpoint_id, checkpoint)"
            f" SELECT {thread_id}, i, jsonb_build_object('channel_versions',"
            f" jsonb_build_object('messages', i::text)) FROM generate_series(1, {count}) i"
        )
        execute(
            "INSERT INTO checkpoint_blobs (thread_id, channel, version, type)"
            f" SELECT {thread_id}, 'messages', i, 'empty' FROM generate_series(1, {count}) i"
        )

    insert("md5((i / 10)::text)", 10_000)
    execute("ANALYZE checkpoints, checkpoint_blobs")  # The planner now expects short threads.
    insert("'long'", 200)
    with open_postgres(source.location) as database:
        assert len(tables.SaverTables(database).outline("long", epoch=0).ids) == 200
        ((rows_read,),) = database.query(
            "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
        )
    assert 200 <= rows_read <= 2000


@on_postgres
def test_a_change_to_any_old_row_is_noticed(source, ours):
    source.say("ada", "hello")
    source.import_()
    is_oldest_list = (
        "version = (SELECT min(version) FROM checkpoint_blobs WHERE channel = 'messages')"
    )
    for statement in (
        rf"UPDATE checkpoint_blobs SET blob = '\x90' WHERE {is_oldest_list}",
        f"DELETE FROM checkpoint_blobs WHERE {is_oldest_list}",
        "DELETE FROM checkpoint_writes WHERE idx = 1",
    ):
        assert source.saver.conn.execute(statement).rowcount
        source.say("ada", "more")
        source.import_()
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
    for user in ("ada", "deleted"):
        statehouse.remove_agent(user)
        statehouse.delete("store/memories", f"{user}/:note")
    statehouse.erase("ada", everything=True, timeout=0)
    statehouse.erase("store/memories", prefix="ada/", timeout=0)
    statehouse.put("ada", "priority", "high")
    statehouse.remove_agent("ada")
    statehouse.put("store/memories", "ada/:note", {})
    statehouse.delete("store/memories", "ada/:note")
    for user in ("ada", "deleted"):
        source.say(user, "more")
        source.remember(user, "more")
    assert source.import_().count("left out as erased") == 2
    assert ours.users() == ({"deleted"}, {"deleted"})


@on_sqlite
def test_a_thread_that_is_erased_while_it_is_copied_stays_erased(
    source, ours, statehouse, monkeypatch
):
    source.say("ada", "card of ada")

    def erase(*_):
        statehouse.erase("ada", everything=True, remove=True, timeout=0)

    before_each_call(monkeypatch, ThreadCopier, "_put_writes", erase)
    assert "1 threads left out as erased" in source.import_()
    assert statehouse.list_keys("ada") == []


@on_sqlite
def test_an_erased_thread_stays_erased_after_a_fork_has_used_its_id(source, statehouse):
    source.say("ada", "card of ada")
    source.say("template", "welcome")
    source.import_()
    statehouse.erase("ada", everything=True, remove=True, timeout=0)
    statehouse.fork("template", "ada")
    statehouse.remove_agent("ada")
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
    assert SWITCHED in source.import_(code=1)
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
    interrupt_an_import(source, monkeypatch, ThreadCopier, "_put_writes")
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
        assert source.import_(code=1).count("its copy differs from the source") == 1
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
def test_a_renewed_ttl_is_renewed_once_without_a_new_version(source, statehouse, monkeypatch):
    source.remember("ada", "tea", ttl=60)
    source.import_()
    source.store.get(("memories", "ada"), "note", refresh_ttl=True)
    touched = []
    before_each_call(monkeypatch, AsyncStatehouse, "touch", lambda *names: touched.append(names[2]))
    source.import_()
    source.import_()
    assert touched == ["ada/:note"]
    assert statehouse.get_state("store/memories", "ada/:note").version == 1
    source.saver.conn.execute("UPDATE store SET value = '{}'")
    source.import_()
    assert statehouse.get_state("store/memories", "ada/:note").value == {}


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


@pytest.mark.slow
@on_postgres
def test_what_0_5_0_imported_needs_force_once(source, ours, statehouse, url, tmp_path):
    source.meet("idle", "grown", "cleared before", "cleared after", "erased")
    environment = checkout.environment(checkout.export("2e071215", tmp_path / "release"))
    environment |= {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": statehouse.namespace}
    command = [sys.executable, "-P", "-m", "statehouse.integrations.importers", source.location]
    forking.run(command, env=environment, check=True)
    statehouse.erase("erased", everything=True, remove=True, timeout=0)
    source.say("grown", "more")
    source.clear("cleared before")

    assert_refused(source, ours, "by a release before 0.6.0")
    output = source.import_("--force")
    assert "9 already present, 1 threads deleted, 1 threads left out as erased" in output
    assert "0 store items imported, 4 already present, 1 deleted\n" in output
    source.clear("cleared after", "erased")
    source.import_()
    assert ours.contents() == source.contents()


@pytest.mark.slow
@on_postgres
@pytest.mark.parametrize("commit", ["c2d207a8", "a656d80e"], ids=["0.6.0", "0.7.0"])
def test_a_copy_of_an_earlier_release_goes_on_with_its_source(new_source, source, tmp_path, commit):
    directory = tmp_path / "copy"
    options = "--url", str(directory)
    source.meet("idle", "grown", "cleared")
    source.remember("grown", "tea", ttl=60)
    environment = checkout.environment(checkout.export(commit, tmp_path / "release"))
    command = [sys.executable, "-P", "-m", "statehouse.integrations.importers", source.location]
    forking.run([*command, *options], env=environment, check=True)
    eventually(lambda: not is_open(directory))

    with Statehouse(str(directory)) as client:
        ours = Bot(StatehouseSaver(client), StatehouseStore(client))
        assert not is_copy_incomplete(client)
        idle_events = list(client.replay("idle"))
        assert ANOTHER_DATABASE in new_source().import_(*options, code=1)
        source.clear("cleared")
        for text in ("more", "and more"):
            source.say("grown", text)
            assert source.import_(*options).startswith("3 checkpoints imported")
            assert ours.contents() == source.contents()
        assert list(client.replay("idle")) == idle_events
        assert client.get_state("store/memories", "idle/:note").version == 1
        ours.say("idle", "after the switch")
        assert SWITCHED in source.import_(*options, code=1)


@pytest.mark.slow
@on_sqlite
def test_a_rehearsal_that_0_7_0_accepted_with_force_counts_too(source, ours, statehouse):
    source.meet("ada")
    source.import_()
    ours.remember("ada", "a test")
    record = {
        "sources": statehouse.get(".statehouse/settings", "import")["sources"],
        "checked_through": statehouse.head().commit_ts,
    }
    statehouse.put(".statehouse/settings", "import", record)
    assert_refused(source, ours, SWITCHED)


def test_a_scheduled_import_does_not_repeat_the_warning_about_personal_ids(source, ours):
    warning = "look like email addresses or phone numbers"
    source.meet("ada")
    assert warning not in source.import_()
    source.meet("4915112345678")
    assert warning in source.import_()
    assert warning not in source.import_()
    source.meet("4915187654321")
    assert warning not in source.import_()
    assert ours.contents() == source.contents()
