"""Imports real files of LangGraph's savers and stores, and resumes their threads."""

import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.sqlite import SqliteStore
from langgraph.types import Command, interrupt
from statehouse.cli.main import run as statehousectl
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._saver.writing import writer

from statehouse import UnavailableError, provenance
from tests.frameworks.support.conversation_data import ReversingCipher
from tests.frameworks.support.databases import FIXTURES
from tests.frameworks.support.importing_support import (
    agent,
    check_fixture_resumes,
    check_that_threads_resume,
    fill,
    run,
    thread,
)
from tests.frameworks.support.langgraph_support import with_deltas
from tests.helpers.waiting import eventually


def test_langgraph_threads_resume(statehouse, tmp_path):
    file = tmp_path / "checkpoints.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        fill(official)
        check_that_threads_resume(file, official)
    # What the thread read before the import is not known, so the model is not to blame.
    trace = provenance.trace(statehouse, "north", thread="b/ü")
    assert trace.origins == ()
    assert [gap.reason for gap in trace.gaps] == ["imported"]
    assert [thread.agent_id for thread in trace.threads] == ["a", "b/ü"]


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
        official.put(ada, "mood", {"is": 2})
        assert (
            statehousectl(["memory", "edit", "memories/ada/mood", '{"is": 3}', "--reason=x"]) == 0
        )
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


def test_interrupted_import_resumes(statehouse, tmp_path, monkeypatch):
    file = tmp_path / "checkpoints.db"
    with SqliteSaver.from_conn_string(str(file)) as official:
        fill(official)
        total = len(list(official.list(None)))
    put, calls = writer.commit, []

    def failing_put(*arguments, **options):
        calls.append(arguments)
        if len(calls) > 5:
            raise UnavailableError("no node responds")
        return put(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(writer, "commit", failing_put)
        code, output = run(file)
    assert (code, len(calls) in (6, 7)) == (1, True), output  # Each thread fails at most once.
    assert "repeat the import to resume" in output
    # A checkpoint is not complete if the results of its tasks were waiting for the next one.
    with SqliteSaver.from_conn_string(str(file)) as official, StatehouseSaver() as saver:
        originals = list(official.list(None))
        done = sum(saved in originals for saved in saver.list(None))
        assert done >= 3
        assert run(file) == (0, f"{total - done} checkpoints imported, {done} already present\n")
        assert list(saver.list(None)) == originals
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
    code, output = run(file, "--force")
    assert (code, "an application has written" in output) == (1, True)
    assert our_graph.get_state(thread("a")).values["messages"][-1].content == "yes"


def test_unrelated_files_are_rejected(statehouse, tmp_path):
    other = tmp_path / "other.db"
    assert run(other) == (1, f"Error: there is no file {other}\n")
    other.touch()
    assert "contains no LangGraph" in run(other)[1]
    other.write_text("no database, but text" * 100)
    assert "file is not a database" in run(other)[1]
