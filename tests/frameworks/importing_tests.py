"""Imports real files of the official stores, and resumes their threads and sessions."""

import asyncio
import json
import shutil
import sqlite3
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from pathlib import Path

import pytest
from agents import SQLiteSession
from agents.extensions.memory import AdvancedSQLiteSession
from click.testing import CliRunner
from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.sqlite import SqliteStore
from langgraph.types import Command, Send, interrupt
from statehouse.integrations._base.database import open_sqlite
from statehouse.integrations._base.migration import Migration
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore, writer
from statehouse.integrations.openai_agents import StatehouseSession
from statehouse.integrations.openai_agents.migration import _copy_sessions

from statehouse import AsyncStatehouse, Statehouse, UnavailableError, conversations, provenance
from tests.frameworks.langgraph_tests import with_deltas
from tests.helpers.waiting import eventually

FIXTURES = Path(__file__).parents[1] / "data" / "langgraph"


def run(source):
    """Return the exit code and the output, except the warning that user_field_tests.py covers."""
    result = CliRunner().invoke(main, [str(source)])
    lines = result.output.splitlines(keepends=True)
    return result.exit_code, "".join(line for line in lines if "threads have no user" not in line)


def agent(saver):
    """A graph with two parallel nodes, followed by a human interrupt."""
    graph = StateGraph(MessagesState)
    graph.add_node(
        "plan", lambda state: {"messages": [AIMessage(f"plan {len(state['messages'])}")]}
    )
    graph.add_node("look", lambda state: {"messages": [AIMessage(state["at"])]})
    graph.add_node("ask", lambda state: {"messages": [AIMessage(interrupt("May I?"))]})
    graph.add_edge(START, "plan")
    graph.add_conditional_edges(
        "plan", lambda state: [Send("look", {"at": at}) for at in ("north", "south")], ["look"]
    )
    graph.add_edge("look", "ask")
    return graph.compile(checkpointer=saver)


def thread(name):
    return {"configurable": {"thread_id": name}}


def fill(saver):
    """Two interrupted threads, one of which has a branch."""
    app = agent(saver)
    for name in ("a", "b/ü"):
        app.invoke({"messages": ["Where is water?"]}, thread(name))
    app.invoke(Command(resume="yes"), thread("a"))
    older = list(app.get_state_history(thread("a")))[-2].config
    app.invoke(None, older)


def check_that_threads_resume(source, official):
    """Import threads, compare their whole history, and resume them in both stores."""
    total = len(list(official.list(None)))
    assert run(source) == (0, f"{total} checkpoints imported, 0 already present\n")
    our_graph, official_graph = agent(StatehouseSaver()), agent(official)
    for name in ("a", "b/ü"):
        expected = list(official_graph.get_state_history(thread(name)))
        assert len(expected) >= 3
        assert list(our_graph.get_state_history(thread(name))) == expected
    with Statehouse() as client:
        waiting = conversations.find_threads(client, status="waiting")
    assert sorted(found.thread_id for found in waiting) == [
        name for name in ("a", "b/ü") if official_graph.get_state(thread(name)).interrupts
    ]
    assert list(StatehouseSaver().list(None, limit=3)) == list(official.list(None, limit=3))
    contents = [
        [message.content for message in app.invoke(Command(resume="go"), thread("b/ü"))["messages"]]
        for app in (official_graph, our_graph)
    ]
    assert contents[0] == contents[1] == ["Where is water?", "plan 1", "north", "south", "go"]


def test_langgraph_threads_resume(statehouse, tmp_path):
    file = tmp_path / "checkpoints.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        fill(official)
        check_that_threads_resume(file, official)
    # What the thread read before the import is not known, so the model is not to blame.
    trace = provenance.trace(statehouse, "north", thread="b/ü")
    assert [origin.kind for origin in trace.origins] == ["unknown"]
    assert [gap.reason for gap in trace.gaps] == ["unrecorded", "imported"]
    assert [thread.agent_id for thread in trace.threads] == ["a", "b/ü"]


@pytest.fixture
def old_app(monkeypatch):
    """The application that wrote the fixtures."""
    monkeypatch.syspath_prepend(FIXTURES)
    return __import__("app")


def check_fixture_resumes(source, app, has_store):
    """Imports a fixture twice, and finishes its thread with the current LangGraph."""
    code, output = run(source)
    assert code == 0, output
    code, output = run(source)
    assert code == 0, output
    assert [line.split()[0] for line in output.splitlines()] == ["0"] * (1 + has_store)
    # LangGraph restores classes from the JSON of its first releases only if they are allowed.
    serde = JsonPlusSerializer(allowed_json_modules=True)
    with StatehouseSaver(serde=serde) as saver, StatehouseStore() as store:
        state = app.build(saver).invoke(None, thread("1"))
        item = store.get(("memories", "ada"), "allergy")
    assert [message.content for message in state["messages"]] == ["hi", "a", "b"]
    assert (state["order"], state["stage"]) == (app.Order(7), app.Stage.PAID)
    assert (item and item.value) == ({"text": "peanuts"} if has_store else None)
    assert run(source)[0] == 0


@pytest.mark.parametrize("release", ["1.0.0", "2.0.0", "2.0.10", "3.0.1"])
def test_files_of_earlier_releases_are_imported(statehouse, tmp_path, old_app, release):
    file, script = tmp_path / "old.db", (FIXTURES / f"sqlite-{release}.sql").read_text()
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript(f"PRAGMA journal_mode=WAL; {script}")
    before = file.read_bytes()
    check_fixture_resumes(file, old_app, has_store="store_migrations" in script)
    assert file.read_bytes() == before
    copy = shutil.copy(file, tmp_path / "copy.db")
    with SqliteSaver.from_conn_string(str(copy)) as official, StatehouseSaver() as saver:
        expected = list(official.list(thread("1")))
        assert len(expected) == 3
        for original in expected:
            imported = saver.get_tuple(original.config)
            assert imported[:4] == original[:4]
            assert imported.pending_writes == original.pending_writes or original is expected[0]


class ReversingCipher:
    """Stands in for a cipher; the importer must not need it."""

    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, ciphername, ciphertext):
        return ciphertext[::-1]


def test_encrypted_threads_are_imported_without_the_key(statehouse, tmp_path):
    file, serde = tmp_path / "checkpoints.db", EncryptedSerializer(ReversingCipher())
    with SqliteSaver.from_conn_string(str(file)) as official, StatehouseSaver(serde=serde) as saver:
        official.serde = serde
        official_graph, our_graph = with_deltas(official), with_deltas(saver)
        for number in range(5):
            log = official_graph.invoke({"log": [number]}, thread("a"))["log"]
        assert run(file)[0] == 0
        history = list(official_graph.get_state_history(thread("a")))
        assert list(our_graph.get_state_history(thread("a"))) == history
        assert our_graph.invoke({"log": [5]}, thread("a"))["log"] == [*log, 5, "answer"]
        saver.prune(["a"])
        assert our_graph.get_state(thread("a")).values["log"] == [*log, 5, "answer"]


class PicklePayload:
    """Creates a file when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def test_pickles_are_imported_without_unpickling(statehouse, tmp_path):
    file, marker = tmp_path / "checkpoints.db", tmp_path / "unpickled"
    serde = JsonPlusSerializer(pickle_fallback=True)
    with SqliteSaver.from_conn_string(str(file)) as official:
        official.serde = serde
        checkpoint = empty_checkpoint() | {"channel_values": {"tool": PicklePayload(marker)}}
        root = {"configurable": {"thread_id": "a", "checkpoint_ns": ""}}
        config = official.put(root, checkpoint, {}, {})
        official.put_writes(config, [("tool", PicklePayload(marker))], "task")
    assert run(file) == (0, "1 checkpoints imported, 0 already present\n")
    assert not marker.exists()
    with StatehouseSaver(serde=serde) as saver:
        assert saver.get_tuple(config).checkpoint["id"] == checkpoint["id"]
    assert marker.exists()


def test_skipped_items_are_listed_and_the_rest_is_copied(statehouse, tmp_path):
    file = tmp_path / "checkpoints.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        for name in ("corrupt", "chat/ada", "whole"):
            agent(official).invoke({"messages": ["Where is water?"]}, thread(name))
        official.conn.executescript("""
            UPDATE checkpoints SET checkpoint = substr(checkpoint, 1, 40)
            WHERE thread_id = 'corrupt' AND parent_checkpoint_id IS NULL;
            CREATE TABLE store_vectors (embedding); INSERT INTO store_vectors VALUES (x'00');
            CREATE TABLE legacy (thread_id, thread_ts, checkpoint);
        """)
    code, output = run(file)
    assert code == 1
    for name in ("thread corrupt: checkpoint", "store_vectors", "table legacy"):
        assert name in output
    assert "chat/ada" not in output
    for name in ("chat/ada", "whole"):
        assert agent(StatehouseSaver()).get_state(thread(name)).interrupts


def test_store_items_keep_their_times_and_never_replace_newer_ones(statehouse, tmp_path):
    file, ada = tmp_path / "store.db", ("memories", "ada")
    with SqliteStore.from_conn_string(str(file)) as official, StatehouseStore() as store:
        official.setup()
        for key, ttl in (("likes", None), ("mood", 60), ("expired", -1)):
            official.put(ada, key, {"is": 1}, ttl=ttl)
        official.conn.execute("UPDATE store SET created_at = '2025-01-02 03:04:05'")
        assert run(file) == (0, "2 store items imported, 0 already present, 1 expired\n")
        assert store.get(ada, "likes").created_at == datetime(2025, 1, 2, 3, 4, 5, tzinfo=UTC)
        assert statehouse.touch("store/memories", "ada/:mood", "ada/:likes") == ["ada/:mood"]
        official.put(ada, "likes", {"is": 2})
        store.put(ada, "mood", {"is": 3})
        code, output = run(file)
        assert (code, "store item 'mood' in 'memories.ada'" in output) == (1, True)
        assert {item.key: item.value["is"] for item in store.search(ada)} == {"likes": 2, "mood": 3}


def test_store_items_dated_in_the_future_keep_their_order(statehouse, tmp_path):
    file, years = tmp_path / "store.db", ["2998", "2020", "2999", "2997"]
    with SqliteStore.from_conn_string(str(file)) as official, StatehouseStore() as store:
        official.setup()
        for year in years:
            official.put(("ada",), year, {})
        official.conn.execute("UPDATE store SET updated_at = key || '-01-01 00:00:00'")
        assert run(file)[0] == 0
        for prefix in [("ada",), ()]:
            assert [item.key for item in store.search(prefix)] == sorted(years, reverse=True)


def test_sessions_in_a_renamed_table_are_found_and_corrupt_rows_named(statehouse, tmp_path):
    file, item = tmp_path / "sessions.db", {"role": "user", "content": "hello"}
    official = SQLiteSession("ada", file, messages_table="chat")
    asyncio.run(official.add_items([item, item]))
    official.close()
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript("UPDATE chat SET message_data = '{' WHERE id = 2")
    with SqliteSaver.from_conn_string(str(file)) as saver:
        fill(saver)
    code, output = run(file)
    assert code == 1
    assert "1 items imported" in output
    assert "session ada: not copied: row 2" in output
    assert agent(StatehouseSaver()).get_state(thread("b/ü")).interrupts


def test_interrupted_import_resumes(statehouse, tmp_path, monkeypatch):
    file = tmp_path / "checkpoints.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        fill(official)
        total = len(list(official.list(None)))
    put, calls = writer.put, []

    def failing_put(*arguments, **options):
        calls.append(arguments)
        if len(calls) > 5:
            raise UnavailableError("no node responds")
        return put(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(writer, "put", failing_put)
        code, output = run(file)
    assert (code, len(calls) in (6, 7)) == (1, True), output  # Each thread fails at most once.
    assert "repeat the import to resume" in output
    assert run(file) == (0, f"{total - 5} checkpoints imported, 5 already present\n")
    assert run(file) == (0, f"0 checkpoints imported, {total} already present\n")


def test_thread_that_advanced_in_the_source_is_imported_again(statehouse, tmp_path):
    """Its new interrupt is copied, and newer data in Statehouse is never overwritten."""
    file = tmp_path / "checkpoints.db"

    def ask(state):
        if not imported:
            # LangGraph stores the first checkpoint's writes in the background.
            eventually(lambda: any(saved.pending_writes for saved in official.list(thread("a"))))
            imported.append(run(file))
        return {"messages": [AIMessage(interrupt("May I?"))]}

    def graph(saver):
        graph = StateGraph(MessagesState)
        graph.add_node("ask", ask)
        graph.add_edge(START, "ask")
        return graph.compile(checkpointer=saver)

    imported = []
    with SqliteSaver.from_conn_string(str(file)) as official:
        official_graph, our_graph = graph(official), graph(StatehouseSaver())
        official_graph.invoke({"messages": ["hello"]}, thread("a"), durability="sync")
        assert imported == [(0, "2 checkpoints imported, 0 already present\n")]
        assert run(file) == (0, "1 checkpoints imported, 1 already present\n")
        assert our_graph.get_state(thread("a")) == official_graph.get_state(thread("a"))
        assert our_graph.get_state(thread("a")).interrupts
        for app, answer in ((our_graph, "yes"), (official_graph, "no")):
            app.invoke(Command(resume=answer), thread("a"))
    code, output = run(file)
    assert (code, "thread a: it was continued in Statehouse" in output) == (1, True)
    assert our_graph.get_state(thread("a")).values["messages"][-1].content == "yes"


def test_rejected_session_does_not_block_the_others(statehouse, tmp_path):
    file = tmp_path / "sessions.db"

    async def write():
        too_deep = json.loads("[" * 600 + "]" * 600)
        for name, content in (("odd", too_deep), ("plain", "yes")):
            official = SQLiteSession(name, file)
            await official.add_items([{"role": "user", "content": content}])
            official.close()

    asyncio.run(write())
    code, output = run(file)
    assert code == 1
    assert "1 items imported" in output
    assert "odd: only partially copied" in output


def test_openai_sessions_are_imported_unless_they_conflict(statehouse, tmp_path):
    file = tmp_path / "sessions.db"
    items = [{"role": "user", "content": str(number)} for number in range(1500)]

    async def write(name, new):
        official = SQLiteSession(name, file)
        await official.add_items(new)
        official.close()

    async def in_statehouse(name, new=()):
        async with AsyncStatehouse() as client:
            session = StatehouseSession(name, client)
            await session.add_items(list(new))
            return await session.get_items()

    asyncio.run(write("ada", items[:1200]))
    asyncio.run(write("bob", items[:3]))
    assert run(file) == (0, "1203 items imported, 0 already present\n")
    asyncio.run(write("ada", items[1200:]))
    asyncio.run(in_statehouse("bob", items[7:8]))  # Continues in Statehouse.
    assert run(file) == (0, "300 items imported, 1203 already present\n")
    assert asyncio.run(in_statehouse("ada")) == items
    assert asyncio.run(in_statehouse("bob")) == [*items[:3], items[7]]
    asyncio.run(write("bob", items[4:5]))  # Continues in the source.
    code, output = run(file)
    assert code == 1
    assert "session bob: Statehouse already has different items" in output


def test_only_the_main_branch_of_a_session_is_imported(statehouse, tmp_path):
    file = tmp_path / "sessions.db"

    def turn(text):
        return [{"role": "user", "content": text}, {"role": "assistant", "content": text.upper()}]

    async def write():
        official = AdvancedSQLiteSession(session_id="ada", db_path=file, create_tables=True)
        await official.add_items(turn("one") + turn("two"))
        await official.create_branch_from_turn(2, "other")
        await official.add_items(turn("three"))
        official.close()

    async def read():
        async with AsyncStatehouse() as client:
            return await StatehouseSession("ada", client).get_items()

    asyncio.run(write())
    code, output = run(file)
    assert (code, "session ada: not copied: branch other" in output) == (1, True)
    assert asyncio.run(read()) == turn("one") + turn("two")


def test_concurrent_imports_create_no_duplicates(statehouse, tmp_path):
    official = SQLiteSession("ada", tmp_path / "sessions.db")
    items = [{"role": "user", "content": str(number)} for number in range(1200)]

    async def import_twice():
        await official.add_items(items)
        with open_sqlite(tmp_path / "sessions.db") as database:
            migration = Migration(database, nullcontext, print, print)
            imports = [_copy_sessions(migration, "agent_messages") for _ in range(2)]
            counts = await asyncio.gather(*imports)
        async with AsyncStatehouse() as client:
            assert await StatehouseSession("ada", client).get_items() == items
        return sorted((result.new, result.present) for result in counts)

    assert asyncio.run(import_twice()) == [(0, 1200), (1200, 0)]
    official.close()


def test_unrelated_files_are_rejected(statehouse, tmp_path):
    other = tmp_path / "other.db"
    assert run(other) == (1, f"Error: there is no file {other}\n")
    other.touch()
    assert "contains no LangGraph" in run(other)[1]
    other.write_text("no database, but text" * 100)
    assert "file is not a database" in run(other)[1]


def test_the_url_option_names_the_cluster(statehouse, url, tmp_path, monkeypatch):
    file = tmp_path / "all.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        with_deltas(official).invoke({"log": [1]}, thread("+49 151 1234567"))
    session = SQLiteSession("ada@example.com", file)
    asyncio.run(session.add_items([{"role": "user", "content": "hello"}]))
    session.close()
    monkeypatch.setenv("STATEHOUSE_URL", "127.0.0.1:1")
    result = CliRunner().invoke(main, [str(file), "--url", url])
    assert (result.exit_code, len(statehouse.list_agents(live=True))) == (0, 2)
    for noun in ("thread", "session"):
        assert f"warning: 1 {noun} ids look like email addresses or phone" in result.output
