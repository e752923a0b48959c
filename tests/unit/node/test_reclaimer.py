"""Trimmed history is compacted once it is large enough, or at once under disk pressure."""

import os
from types import SimpleNamespace

import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import limits
from statehouse_server.core.apply.retention.watermarks import TRIM
from statehouse_server.core.system_records import Rule
from statehouse_server.node.reclaimer import SpaceReclaimer, is_due
from statehouse_server.storage.compaction import CompactionError
from statehouse_server.storage.database import Database
from statehouse_server.storage.state_store import StateStore

from tests.oracle.writing import START_US, Writer, system_operation, write

MIB = 1024 * 1024
MORE_THAN_ANY_DISK = 2**62


@pytest.mark.parametrize(
    ("trimmed_mib", "database_mib", "is_low_on_space", "due"),
    [
        (300, 1000, False, True),
        (200, 1000, False, False),
        (10, 11, False, False),
        (1, 11, True, True),
        (20, 100_000, True, True),
        (1, 100_000, True, False),
    ],
)
def test_compaction_is_due_by_bytes(trimmed_mib, database_mib, is_low_on_space, due):
    assert is_due(trimmed_mib * MIB, database_mib * MIB, is_low_on_space=is_low_on_space) == due


def trimmed_store(directory):
    """A store whose files hold 2 MB in twenty versions, of which a rule has kept the last."""
    now_us, writer = START_US, Writer()
    store = StateStore(directory / "state", now_us=lambda: now_us)

    def apply(command):
        nonlocal now_us
        now_us += 1000
        position = Position(store.position().index + 1, 1)
        store.apply([Entry(*position, store.build_payload([command]))], position, None)

    apply(writer.submit(system_operation(Rule(versions=1))))
    for _ in range(20):
        apply(writer.submit(write("k", b'"%b"' % os.urandom(50_000).hex().encode())))
    store._database.flush()
    now_us += 2 * limits.DEDUP_WINDOW_US
    for _ in range(3):
        apply(TRIM)
    return store


def make_reclaimer(directory, store, reserve_bytes):
    paths = SimpleNamespace(path=directory, outgoing=directory / "out", incoming=directory / "in")
    bounds = SimpleNamespace(disk_reserve_bytes=reserve_bytes)
    return SpaceReclaimer(SimpleNamespace(directory=paths, bounds=bounds), store)


def table_bytes(directory):
    return sum(path.stat().st_size for path in directory.rglob("*.sst"))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_few_large_versions_are_reclaimed_when_space_is_short(tmp_path, restarts):
    store = trimmed_store(tmp_path)
    if restarts:
        store.close()
        store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    make_reclaimer(tmp_path, store, reserve_bytes=0)._advance()
    assert table_bytes(tmp_path) > 1.5 * MIB
    make_reclaimer(tmp_path, store, MORE_THAN_ANY_DISK)._advance()
    assert table_bytes(tmp_path) < 0.3 * MIB
    store.close()


def test_a_failed_compaction_is_not_logged_as_done_and_is_retried(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    store = trimmed_store(tmp_path)
    job = make_reclaimer(tmp_path, store, MORE_THAN_ANY_DISK)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "compact_range", lambda *_: None)
        with pytest.raises(CompactionError):
            job._advance()
    assert "was compacted" not in caplog.text
    job._advance()
    assert "was compacted" in caplog.text
    store.close()


def test_backup_on_a_full_disk_is_aborted_only_once_it_uses_space(tmp_path):
    store, copy = trimmed_store(tmp_path), tmp_path / "out" / "copy-1"
    copy.parent.mkdir()
    store.copy(copy)
    job = make_reclaimer(tmp_path, store, MORE_THAN_ANY_DISK)
    job._advance()
    assert copy.exists()
    job._advance()
    assert not copy.exists()
    store.close()


def test_nothing_is_compacted_while_a_file_is_corrupt(tmp_path):
    store = trimmed_store(tmp_path)
    store._corruption.add(min(store.table_files()), "it is corrupt")
    make_reclaimer(tmp_path, store, MORE_THAN_ANY_DISK)._advance()
    assert table_bytes(tmp_path) > 1.5 * MIB
    store.close()
