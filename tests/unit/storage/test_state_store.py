"""The replicated state survives restarts, checkpoints and snapshot installs."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import structs
from statehouse_cluster.interfaces import Entry, Position, SnapshotRejectedError
from statehouse_server.core import access, codec, system_records
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate, HistoryQuery
from statehouse_server.core.errors import InvariantViolation, Reason
from statehouse_server.core.keys import (
    META_FORMAT,
    META_STATE,
    Table,
    agent_key,
    latest_key,
    record_key,
    u64,
)
from statehouse_server.core.model import Committed, Kind
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Lease, Ownership
from statehouse_server.rpc.wire.events import event_field
from statehouse_server.storage import state_store
from statehouse_server.storage.mvcc.erasures import erasure_at
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreFailedError, StoreOpenError

from tests.helpers.chain import check_chain
from tests.helpers.failure_context import failure_context
from tests.helpers.waiting import eventually
from tests.oracle.writing import START_US, Writer, system_operation, version_is, write
from tests.unit.storage.entry_log import Log


def open_store(path, now_us=lambda: START_US):
    return StateStore(path / "state", now_us=now_us)


@pytest.fixture
def store(tmp_path):
    with closing(open_store(tmp_path)) as store:
        yield store


def test_new_store_is_at_position_zero(store):
    assert store.position() == Position(0, 0)
    assert store.configuration() == b""
    assert (store.head.commit_ts, store.head.chain_hash) == (0, bytes(32))


def test_each_entry_gets_its_results_in_order(store):
    writer = Writer()
    payloads = [
        store.build_payload([writer.submit(write("k")), writer.submit(write("k"))]),
        store.build_payload([]),
        store.build_payload([writer.submit(preconditions=[version_is("k", 9)])]),
    ]
    entries = [Entry(index, 1, payload) for index, payload in zip((3, 4, 7), payloads, strict=True)]
    first, second, third = store.apply(entries, Position(9, 2), b"members")
    assert first == [Committed(1, START_US, (1,)), Committed(2, START_US, (2,))]
    assert second == []
    assert third[0].reason == Reason.CONFLICT
    assert store.position() == Position(9, 2)
    assert store.configuration() == b"members"


def test_position_advances_without_entries_and_keeps_the_configuration(store):
    store.apply([], Position(4, 2), b"members")
    assert store.apply([], Position(5, 2), None) == []
    assert store.position() == Position(5, 2)
    assert store.configuration() == b"members"


def test_entry_indexes_must_ascend(store):
    store.apply([Entry(3, 1, store.build_payload([]))], Position(3, 1), None)
    with pytest.raises(InvariantViolation, match="entry 3 comes after 3"):
        store.apply([Entry(3, 1, store.build_payload([]))], Position(3, 1), None)
    with pytest.raises(InvariantViolation, match="position 3 is before entry 4"):
        store.apply([Entry(4, 1, store.build_payload([]))], Position(3, 1), None)


def test_log_entry_timestamp_uses_the_local_clock_and_never_decreases(tmp_path):
    now_us = [START_US]
    with closing(open_store(tmp_path, lambda: now_us[0])) as store:
        Log(store).commit(write("k"))
        now_us[0] -= 500
        assert codec.decode_entry_body(store.build_payload([])).committed_at_us == START_US
        now_us[0] += 1000
        assert codec.decode_entry_body(store.build_payload([])).committed_at_us == START_US + 500


def test_reopening_resumes_at_the_same_position(tmp_path):
    with closing(open_store(tmp_path)) as store:
        log = Log(store)
        log.commit(write("k"))
        log.entry([], configuration=b"members")
        before, position = store.head, store.position()
    with closing(open_store(tmp_path)) as store:
        assert (store.head, store.position()) == (before, position)
        assert store.configuration() == b"members"
        assert Log(store, log.writer).commit(write("k")) == Committed(2, START_US, (2,))
        with store.view() as view:
            check_chain(view)


def test_stored_results_survive_a_restart(tmp_path):
    command = Writer().submit(write("k"))
    with closing(open_store(tmp_path)) as store:
        first = Log(store).entry([command])
    with closing(open_store(tmp_path)) as store:
        assert Log(store).entry([command]) == first


def test_unreadable_entry_stops_the_node_and_changes_nothing(store):
    Log(store).commit(write("k"))
    before = store.head, store.position()
    with pytest.raises(codec.CodecError, match="unknown format") as raised:
        store.apply([Entry(2, 3, b"\x07garbage")], Position(2, 3), None)
    assert (store.head, store.position()) == before
    store.record_if_corrupt(raised.value)
    assert not store.corruption


@pytest.mark.extended
@pytest.mark.parametrize(
    ("table", "key", "read"),
    [
        (Table.LATEST, latest_key("default", "a", "k"), lambda view: view.get("default", "a", "k")),
        (Table.AGENTS, agent_key("default", "a"), lambda view: list(view.agents("default"))),
        (Table.EVENTS, u64(1), lambda view: view.event(1)),
        (Table.ERASURES, agent_key("default", "a"), lambda view: list(view.erasures(after=0))),
        (Table.LEASES, agent_key("default", "a"), lambda view: list(view.leases("default"))),
    ],
    ids=["latest", "agent", "event", "erasure", "lease"],
)
def test_malformed_row_is_remembered_after_a_restart(tmp_path, table, key, read):
    with closing(open_store(tmp_path)) as store:
        log = Log(store)
        log.commit(write("k"))
        log.commit(write("k"))
        store._database.write([(table, key, b"bad")], [])
        with store.view() as view, pytest.raises(codec.CodecError) as raised:
            read(view)
        traceback.clear_frames(raised.tb)  # An iterator in them would keep the database open.
        store.record_if_corrupt(raised.value)
    with closing(open_store(tmp_path)) as store:
        (problem,) = store.corruption.values()
    assert "a read found a row malformed" in problem


ATTRIBUTES = AttributesUpdate(set=(("user_id", "ada"),))
ADMIN = access.User("ada", ("admin",), (access.Token("first", "0" * 64),))


def commit_and_damage(store, record):
    """Commits a system record and alters the end of its JSON. RocksDB's checksums still match."""
    log = Log(store)
    log.commit(write("k"))
    operation = system_operation(record)
    committed = log.commit(operation)
    latest = latest_key(operation.namespace, operation.agent_id, operation.key)
    key = record_key(latest, committed.commit_ts, *committed.versions)
    row = store._database.get(Table.RECORDS, key)
    store._database.write([(Table.RECORDS, key, row[:-1] + b"?")], [])
    return log


def replay(view):
    return [event_field(event) for event in view.events("default", "a", 1, 2) if event]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("record", "read"),
    [
        (Label("start", 1), lambda view: view.label("default", "a", "start")),
        (Label("start", 1), replay),
        (Cursor("feed", 1), lambda view: view.cursor("default", "feed")),
        (Lease("lock", "me", 10**7), lambda view: list(view.leases("default"))),
        (Ownership("mine", ("k",)), lambda view: list(view.ownerships("default", "a"))),
        (ATTRIBUTES, lambda view: view.attributes("default", "a")),
        (ATTRIBUTES, lambda view: list(view.find_agents(AgentQuery("default")))),
        (ATTRIBUTES, lambda view: list(view.attribute_history(HistoryQuery("default")))),
        (Erasure("k"), lambda view: erasure_at(view._rows, agent_key("default", "a"), 2)),
        (ADMIN, lambda view: list(view.access_records())),
    ],
    ids=[
        *("label", "replay", "cursor", "lease", "ownership"),
        *("attributes", "search", "past attributes", "erasure", "user"),
    ],
)
def test_malformed_system_record_is_remembered_after_a_restart(tmp_path, record, read):
    with closing(open_store(tmp_path)) as store:
        commit_and_damage(store, record)
        with store.view() as view, pytest.raises(codec.CodecError) as raised:
            read(view)
        traceback.clear_frames(raised.tb)
        store.record_if_corrupt(raised.value)
    with closing(open_store(tmp_path)) as store:
        (problem,) = store.corruption.values()
    assert "a read found a row malformed" in problem


@pytest.mark.parametrize("record", [ATTRIBUTES, ADMIN], ids=["attributes", "user"])
def test_malformed_system_record_that_stops_a_commit_is_remembered(store, record):
    log = commit_and_damage(store, record)
    with pytest.raises(codec.CodecError) as raised:
        log.commit(system_operation(record))
    traceback.clear_frames(raised.tb)
    store.record_if_corrupt(raised.value)
    assert store.corruption


@pytest.mark.parametrize("record", [Label("start", 1), Fork("b", 1), ATTRIBUTES, ADMIN])
def test_malformed_system_record_in_a_command_is_only_rejected(store, record):
    operation = structs.replace(system_operation(record), value=b"[?")
    assert Log(store).commit(operation).reason == Reason.INVALID_ARGUMENT
    assert not store.corruption


@pytest.mark.parametrize("value", [b"", codec.ERASED, codec.TRIMMED_VALUE])
def test_system_record_whose_value_is_gone_is_not_corruption(store, value):
    with pytest.raises(ValueError, match="malformed") as raised:
        system_records.stored_record("a", system_records.LABEL + "start", Kind.JSON, value)
    store.record_if_corrupt(raised.value)
    assert not store.corruption


class TestKilled:
    SCRIPT = """
import os, sys, time
from pathlib import Path
from statehouse_server.storage.state_store import StateStore
from tests.oracle.writing import write
from tests.unit.storage.entry_log import Log
store = StateStore(Path(sys.argv[1]), now_us=lambda: 1)
log = Log(store)
while True:
    log.commit(*[write(f"k{n}", b"x" * 999) for n in range(20)])
    print(log.store.position().index, flush=True)
"""

    @pytest.mark.extended
    def test_batch_is_atomic_across_a_kill(self, tmp_path):
        process = subprocess.Popen(
            [sys.executable, "-c", self.SCRIPT, str(tmp_path / "state")],
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[3],
            env={**os.environ, "PYTHONPATH": f"{Path(__file__).parents[3]}"},
        )
        acknowledged = 0
        for line in process.stdout:
            acknowledged = int(line)
            if acknowledged >= 300:
                break
        process.send_signal(signal.SIGKILL)
        remaining_output = process.stdout.read().split()
        process.wait()
        process.stdout.close()
        with closing(open_store(tmp_path)) as store:
            # What the process wrote is in the page cache, and that survives a kill.
            assert store.position().index >= int(
                remaining_output[-1] if remaining_output else acknowledged
            )
            assert store.head.commit_ts == store.position().index
            with store.view() as view:
                check_chain(view)
                versions = {record.version for record in view.scan("default", "a")}
                assert versions == {store.head.commit_ts}


class TestDurable:
    def test_database_that_lost_durable_data_is_rejected(self, tmp_path):
        with closing(open_store(tmp_path)) as store:
            log = Log(store)
            log.commit(write("k"))
            store.checkpoint(tmp_path / "earlier")
            log.commit(write("k"))
            store.sync()
        shutil.rmtree(tmp_path / "state" / "db-1")
        os.rename(tmp_path / "earlier", tmp_path / "state" / "db-1")
        with pytest.raises(StoreOpenError, match="at log index 1, but index 2 was durable before"):
            open_store(tmp_path)

    def test_recovery_rewrites_the_wal_into_new_files(self, tmp_path):
        # After a failed fsync the log may be only in memory: Linux marks its pages as clean.
        crashed, truncated = tmp_path / "crashed", tmp_path / "cut"
        with closing(open_store(tmp_path)) as store:
            Log(store).commit(write("k", b"1"))
            shutil.copytree(tmp_path / "state", crashed / "state")
        (log,) = wal_of(crashed / "state")
        assert log.stat().st_size > 0
        with closing(open_store(crashed)) as store:
            assert store.position().index == 1
            shutil.copytree(crashed / "state", truncated / "state")
        for log in wal_of(truncated / "state"):
            log.write_bytes(b"")
        with closing(open_store(truncated)) as store:
            assert store.position().index == 1

    def test_missing_database_is_rejected_and_not_recreated(self, tmp_path):
        open_store(tmp_path).close()
        shutil.rmtree(tmp_path / "state" / "db-1")
        with pytest.raises(StoreOpenError, match="cannot be read"):
            open_store(tmp_path)

    def test_second_open_is_rejected(self, store, tmp_path):
        with pytest.raises(StoreOpenError, match="cannot be opened"):
            open_store(tmp_path)


class TestFormat:
    def corrupt_row(self, tmp_path, key, row):
        with closing(open_store(tmp_path)) as store:
            Log(store).commit(write("k"))
            puts = [(Table.META, key, row)] if row is not None else []
            store._database.write(puts, [] if puts else [(Table.META, key)])

    @pytest.mark.extended
    @pytest.mark.parametrize(
        ("key", "row", "expected"),
        [
            (META_FORMAT, b"99", "format '99', and this release supports only"),
            (META_FORMAT, None, "has lost its metadata; remove this member"),
            (META_STATE, b"\xff", "corrupt: malformed state row"),
            (META_STATE, None, "has lost its metadata"),
            (
                META_STATE,
                codec.encode_state(codec.State(9, 9, codec.Head(2))),
                "ends at commit_ts 1",
            ),
        ],
    )
    def test_foreign_database_is_rejected(self, tmp_path, key, row, expected):
        self.corrupt_row(tmp_path, key, row)
        with pytest.raises(StoreOpenError, match=expected) as caught:
            open_store(tmp_path)
        assert str(tmp_path) in str(caught.value)

    def test_event_that_does_not_match_the_head_is_rejected(self, tmp_path):
        with closing(open_store(tmp_path)) as store:
            Log(store).commit(write("k"))
            row = store._database.get(Table.EVENTS, u64(1))
            store._database.write([(Table.EVENTS, u64(1), b"\x00" * 32 + row[32:])], [])
        with pytest.raises(StoreOpenError, match="ends at commit_ts 1"):
            open_store(tmp_path)


def wal_of(directory):
    return list((directory / "db-1").glob("*.log"))


class TestCheckpoint:
    def test_checkpoint_installs_elsewhere_with_the_same_state(self, store, tmp_path):
        log = Log(store)
        command = log.writer.submit(write("k", b"7"))
        first = log.entry([command], configuration=b"members")
        store.checkpoint(tmp_path / "copy")
        log.commit(write("later"))
        with closing(StateStore(tmp_path / "other", now_us=lambda: 1)) as other:
            other.install(tmp_path / "copy")
            assert not (tmp_path / "copy").exists()
            assert other.position() == Position(1, 3)
            assert other.configuration() == b"members"
            with other.view() as view:
                check_chain(view)
                assert list(view.keys("default", "a")) == ["k"]
            assert Log(other).entry([command]) == first

    def test_prepared_store_has_nothing_left_to_flush(self, store, tmp_path):
        log = Log(store)
        log.commit(*[write(f"k{n:03d}") for n in range(500)])
        eventually(store.prepare_checkpoint, description="the tables on disk")
        property_name = "rocksdb.num-entries-active-mem-table"
        assert {table.property_value(property_name) for table in store._database._tables} == {"0"}

    @pytest.fixture
    def slow_disk(self, store, monkeypatch):
        """Each flush takes the next of `flushes_s`, on a clock that only flushes advance."""
        disk, flush = SimpleNamespace(now_s=0.0, flushes_s=[]), store._database.flush

        def slow_flush():
            flush()
            disk.now_s += disk.flushes_s.pop(0)

        monkeypatch.setattr(store._database, "flush", slow_flush)
        clock = SimpleNamespace(monotonic=lambda: disk.now_s, sleep=time.sleep)
        monkeypatch.setattr(state_store, "time", clock)
        return disk

    @pytest.mark.parametrize("purpose", ["backup", "snapshot"])
    @pytest.mark.parametrize(
        "flushes_s",
        [[0.01], [8, 4, 2, 0.5, 0.05], [8, 4, 4], [8, 12]],
        ids=["fast disk", "slow disk", "fixed cost", "faster writer"],
    )
    def test_flushes_again_while_each_flush_is_shorter(
        self, store, tmp_path, slow_disk, purpose, flushes_s
    ):
        slow_disk.flushes_s = [*flushes_s, "unused"]
        if purpose == "backup":
            store.copy(tmp_path / "copy")
        else:
            eventually(store.prepare_checkpoint, description="the flushes")
        assert slow_disk.flushes_s == ["unused"]

    def test_a_snapshot_does_not_rely_on_the_flush_for_an_abandoned_one(self, store, slow_disk):
        slow_disk.flushes_s = [0.01, 0.01]
        eventually(store.prepare_checkpoint, description="the first flush")
        Log(store).commit(write("k"))
        slow_disk.now_s += 60
        eventually(store.prepare_checkpoint, description="the second flush")
        assert store._database.wal_files() == {}

    def test_a_flush_beside_a_writer_leaves_all_tables_at_the_same_commit(self, store, tmp_path):
        log = Log(store)
        log.commit(write("first"))
        while not store.prepare_checkpoint():
            log.commit(write(f"k{store.head.commit_ts}"))
        store._database.stop_background_work()
        assert len(wal_of(tmp_path / "state")) == 1
        shutil.copytree(
            tmp_path / "state", tmp_path / "crashed", ignore=shutil.ignore_patterns("*.log")
        )
        recovered = StateStore(tmp_path / "crashed", now_us=lambda: 1)
        with closing(recovered), recovered.view() as view:
            check_chain(view)
            assert len(list(view.keys("default", "a"))) == recovered.head.commit_ts > 0

    @pytest.mark.parametrize(
        "flush",
        [
            lambda store, path: store.copy(path),
            lambda store, _path: eventually(store.prepare_checkpoint, description="the flush"),
            lambda store, _path: store.compact_erased(after=0),
            lambda store, _path: store.compact_trimmed(),
        ],
        ids=["backup", "snapshot", "erasure", "purge"],
    )
    def test_a_write_stall_fails_nothing_that_flushes(self, store, tmp_path, flush):
        log, events = Log(store), store._database._tables[Table.EVENTS]
        events.set_options({"level0_file_num_compaction_trigger": "100"})
        for key in "ab":
            log.commit(write(key))
            store._database.flush()
        log.commit(write("c"))
        events.set_options({"level0_stop_writes_trigger": "2"})
        assert events.property_value("rocksdb.is-write-stopped") == "1"
        flush(store, tmp_path / "copy")
        assert store._database.wal_files() == {}

    def test_installed_checkpoint_survives_a_restart(self, store, tmp_path):
        Log(store).commit(write("k"))
        store.checkpoint(tmp_path / "copy")
        other = StateStore(tmp_path / "other", now_us=lambda: 1)
        other.install(tmp_path / "copy")
        other.close()
        assert [path.name for path in sorted((tmp_path / "other").glob("db-*"))] == ["db-2"]
        with closing(StateStore(tmp_path / "other", now_us=lambda: 1)) as other:
            assert other.head == store.head

    def test_existing_checkpoint_directory_is_an_error(self, store, tmp_path):
        (tmp_path / "copy").mkdir()
        with pytest.raises(StoreFailedError, match="cannot copy"):
            store.checkpoint(tmp_path / "copy")

    @pytest.mark.parametrize("corruption", ["empty", "no manifest", "short table"])
    def test_corrupt_checkpoint_is_rejected_and_the_state_is_kept(
        self, store, tmp_path, corruption
    ):
        log = Log(store)
        log.commit(write("k"))
        copy = tmp_path / "copy"
        store.checkpoint(copy)
        log.commit(write("k"))
        if corruption == "empty":
            shutil.rmtree(copy)
            copy.mkdir()
        elif corruption == "no manifest":
            next(copy.glob("MANIFEST-*")).unlink()
        else:
            for table in copy.glob("*.sst"):
                content = table.read_bytes()
                table.unlink()
                table.write_bytes(content[: len(content) // 2])
        with pytest.raises(SnapshotRejectedError):
            store.install(copy)
        assert log.commit(write("k")).versions == (3,)
        assert [path.name for path in (tmp_path / "state").glob("db-*")] == ["db-1"]

    def test_older_checkpoint_is_rejected(self, store, tmp_path):
        log = Log(store)
        log.commit(write("k"))
        store.checkpoint(tmp_path / "copy")
        log.commit(write("k"))
        with pytest.raises(
            SnapshotRejectedError, match="at log index 1, but index 2 was durable before"
        ):
            store.install(tmp_path / "copy")
        assert store.position().index == 2

    def test_versions_continue_from_the_installed_checkpoint(self, store, tmp_path):
        """The cached version of a key differs from the one in the checkpoint."""
        Log(store).commit(write("k"))
        with closing(open_store(tmp_path / "other")) as other:
            log = Log(other, Writer(client=2))
            for _ in range(5):
                log.commit(write("k"))
            other.checkpoint(tmp_path / "copy")
        store.install(tmp_path / "copy")
        assert Log(store, Writer(client=3)).commit(write("k")).versions == (6,)

    def test_open_views_outlive_an_install(self, store, tmp_path):
        log = Log(store)
        log.commit(*[write(f"k{n:03d}") for n in range(500)])
        store.checkpoint(tmp_path / "copy")
        view = store.view()
        rows = view.scan("default", "a")
        next(rows)
        store.install(tmp_path / "copy")
        log.commit(write("k000"))
        assert (tmp_path / "state" / "db-1").exists()
        assert len(list(rows)) == 499
        assert view.get("default", "a", "k000").version == 1
        view.close()
        assert not (tmp_path / "state" / "db-1").exists()
        with store.view() as view:
            assert view.get("default", "a", "k000").version == 2

    @pytest.mark.extended
    def test_many_installs_leave_one_database(self, store, tmp_path):
        log = Log(store)
        for _ in range(10):
            log.commit(*[write(f"k{n}") for n in range(50)])
            store.checkpoint(tmp_path / "copy")
            store.install(tmp_path / "copy")
        assert [path.name for path in (tmp_path / "state").glob("db-*")] == ["db-11"]
        with store.view() as view:
            check_chain(view)


@pytest.mark.slow
class TestCrashDuringInstall:
    """After a crash at any step, the next start finds the old state or the new one."""

    class Crash(BaseException):
        pass

    def test_the_old_or_the_new_state_is_found(self, tmp_path, monkeypatch):
        with closing(open_store(tmp_path)) as store:
            Log(store).commit(write("k", b"1"))
            store.checkpoint(tmp_path / "copy")
        for step in range(1, 200, 2):
            with failure_context(f"step {step}"):
                directory = tmp_path / str(step)
                shutil.copytree(tmp_path / "copy", directory / "copy")
                if self._finishes(directory, monkeypatch, step):
                    assert step > 10, "an install has more steps than that"
                    return
        pytest.fail("an install takes more steps than were tried")

    def _finishes(self, tmp_path, monkeypatch, step):
        """Whether an install completes before the step at which it would crash."""
        crashing_store = StateStore(tmp_path / "other", now_us=lambda: 1)
        steps_until_crash = [step]

        def crashing(call):
            def call_or_crash(*arguments, **options):
                steps_until_crash[0] -= 1
                if steps_until_crash[0] == 0:
                    raise self.Crash
                return call(*arguments, **options)

            return call_or_crash

        with monkeypatch.context() as patch:
            for name in ("rename", "replace", "fsync", "open", "close", "walk"):
                patch.setattr(os, name, crashing(getattr(os, name)))
            patch.setattr(shutil, "rmtree", crashing(shutil.rmtree))
            try:
                crashing_store.install(tmp_path / "copy")
                finished = True
            except self.Crash:
                finished = False
        del crashing_store
        with closing(StateStore(tmp_path / "other", now_us=lambda: 1)) as other:
            assert other.head.commit_ts in ([1] if finished else [0, 1])
            assert len(list((tmp_path / "other").glob("db-*"))) == 1
            assert Log(other).commit(write("k"))
        return finished


@pytest.mark.extended
def test_readers_on_other_threads_never_see_half_a_commit(store):
    """Every commit writes the same number to all keys; a view must find them equal."""
    names = [f"k{n}" for n in range(30)]
    log = Log(store)
    stop = threading.Event()
    torn_reads = []

    def read():
        while not stop.is_set():
            with store.view() as view:
                values = {record.value for record in view.scan("default", "a")}
                expected = {b"%d" % view.commit_ts} if view.commit_ts else set()
                if values != expected or store.head.commit_ts < view.commit_ts:
                    torn_reads.append((view.commit_ts, values))

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    for number in range(1, 400):
        log.commit(*[write(name, b"%d" % number) for name in names])
    stop.set()
    for reader in readers:
        reader.join()
    assert not torn_reads


def test_a_closed_store_gives_no_views(tmp_path):
    store = open_store(tmp_path)
    store.close()
    store.close()
    with pytest.raises(StoreFailedError, match="is closed"):
        store.view()
