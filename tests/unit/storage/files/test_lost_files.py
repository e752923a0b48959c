"""A store notices exactly the deletions that would keep it from opening, and saves its state."""

import errno
import os
import shutil
import sys
import threading
from contextlib import closing

import pytest
from statehouse_server.core.keys import Table
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreFailedError

from tests.helpers.chain import verify_chain
from tests.oracle.writing import START_US, write
from tests.unit.storage.entry_log import Log

ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="reads deleted files through /proc")


def open_store(directory):
    return StateStore(directory / "state", now_us=lambda: START_US)


@pytest.fixture
def store(tmp_path):
    """A store with one commit in table files, and one only in its write-ahead log."""
    with closing(open_store(tmp_path)) as store:
        log = Log(store)
        log.commit(write("flushed"))
        store.compact_trimmed()
        log.commit(write("logged"))
        assert store.lost_files() == []
        yield store


@pytest.mark.parametrize(
    "pattern",
    [
        "db-1/*.log",
        "db-1/CURRENT",
        "current.json",
        pytest.param("db-1/MANIFEST-*", marks=ON_LINUX),
        pytest.param("db-1/*.sst", marks=ON_LINUX),
        pytest.param("db-1/*", marks=ON_LINUX),
    ],
)
def test_saved_state_survives_a_crash(store, tmp_path, pattern):
    for file in (tmp_path / "state").glob(pattern):
        file.unlink()
    assert store.lost_files()
    store.save()

    shutil.copytree(tmp_path / "state", tmp_path / "crashed" / "state")
    with closing(open_store(tmp_path / "crashed")) as reopened:
        assert (reopened.position(), reopened.head) == (store.position(), store.head)
    verify_chain(tmp_path / "crashed")


def test_save_fails_if_a_table_cannot_be_put_back(store, tmp_path):
    table = min(store.table_files())
    table.rename(tmp_path / "elsewhere")
    assert store.lost_files() == [table]
    with pytest.raises(StoreFailedError, match=f"{table} is missing; put it back"):
        store.save()


def test_files_that_a_restart_does_not_need_are_no_loss(store, tmp_path):
    for pattern in ("LOG*", "OPTIONS-*", "IDENTITY", "LOCK", "*.json"):
        for file in store.database_path.glob(pattern):
            file.unlink()
    assert store.lost_files() == []
    shutil.copytree(tmp_path / "state", tmp_path / "crashed" / "state")
    with closing(open_store(tmp_path / "crashed")) as reopened:
        assert reopened.head == store.head


def test_lack_of_descriptors_is_no_loss(store, monkeypatch):
    def refuse(path):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", refuse)
        assert store.lost_files() == []


def test_flushes_compactions_backups_and_snapshots_are_no_loss(tmp_path):
    findings, is_done = [], threading.Event()

    def watch():
        while not is_done.is_set():
            findings.append(store.lost_files())

    with closing(open_store(tmp_path)) as store:
        log, watcher = Log(store), threading.Thread(target=watch)
        watcher.start()
        try:
            for number in range(5):
                log.commit(write("key", number))
                store.compact_trimmed()
                store.copy(tmp_path / f"copy-{number}")
        finally:
            is_done.set()
            watcher.join()
        store.install(tmp_path / f"copy-{number}")
        findings.append(store.lost_files())
    assert len(findings) > 5
    assert not any(findings)


@pytest.mark.parametrize("choose", [min, max], ids=["older", "newer"])
def test_one_of_two_write_ahead_logs_is_a_loss(store, tmp_path, choose):
    # A flush goes table by table, so a commit in between keeps the old log in use.
    store._database._tables[Table.META].flush(wait=True)
    Log(store).commit(write("in the next log"))
    assert store.lost_files() == []
    older, newer = sorted(store.database_path.glob("*.log"))

    deleted = choose(older, newer)
    deleted.unlink()
    assert store.lost_files() == [deleted]
    store.save()
    store._database.stop_background_work()  # A compaction would delete files during the copy.

    shutil.copytree(tmp_path / "state", tmp_path / "crashed" / "state")
    with closing(open_store(tmp_path / "crashed")) as reopened:
        assert (reopened.position(), reopened.head) == (store.position(), store.head)
    verify_chain(tmp_path / "crashed")
