"""Erased values are removed from every file of a node, despite concurrent activity."""

import asyncio
import gc
import math
import os
import shutil
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.errors import RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.system_records import Erasure
from statehouse_server.node.async_bridge import start_work
from statehouse_server.node.checkpoint import copy_state
from statehouse_server.node.erasure import Batch, ErasureWorker
from statehouse_server.storage.compaction import CompactionError, NotEnoughSpaceError
from statehouse_server.storage.database import Database
from statehouse_server.storage.state_store import StateStore

from tests.helpers.waiting import TIMEOUT_S, eventually
from tests.oracle.writing import START_US, Writer, system_operation, write


def test_snapshot_installed_during_a_purge_is_purged_too(tmp_path):
    writer, store = Writer(), StateStore(tmp_path / "state", now_us=lambda: START_US)
    for index, operation in enumerate((write("k"), system_operation(Erasure("k")), write("l")), 1):
        store.apply(
            [Entry(index, 1, store.build_payload([writer.submit(operation)]))],
            Position(index, 1),
            None,
        )
    store.copy(tmp_path / "copy")
    purged = asyncio.run(_purge_during_snapshot_install(store, tmp_path / "copy"))
    assert purged == ["db-1", "db-2"]
    store.close()


def test_erasure_is_not_confirmed_while_readers_pin_old_files(tmp_path, monkeypatch):
    """One reader uses a database that was replaced; the other started before the erasure."""
    monkeypatch.setattr("statehouse_server.storage.table_rows.YIELD_AFTER_ROWS", 1)
    secret, writer = b"secret-of-a-person", Writer()
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)

    def apply(index, operation):
        position = Position(index, 1)
        store.apply(
            [Entry(*position, store.build_payload([writer.submit(operation)]))], position, None
        )

    apply(1, write("k", b'"%b"' % secret))
    replaced_view = store.view()
    store.copy(tmp_path / "copy")
    store.install(tmp_path / "copy")
    current_view = store.view()
    verification = current_view.verify()
    next(verification)
    apply(2, system_operation(Erasure("k")))
    apply(3, write("l"))

    confirm = create_autospec(ErasureWorker._confirm, side_effect=ErasureWorker._confirm)
    monkeypatch.setattr(ErasureWorker, "_confirm", confirm)

    async def scenario():
        worker, faults = _start_erasure_worker(store, tmp_path, lambda _index: None)
        for close_reader in (replaced_view.close, verification.close):
            confirm.reset_mock()
            # When the second attempt begins, the first has ended.
            while confirm.call_count < 2 and not (store.erased_through or faults):
                await asyncio.sleep(0.01)
            assert any(secret in file.read_bytes() for file in tmp_path.rglob("*.sst"))
            assert not store.erased_through
            close_reader()
        await _wait_until_purged(store, faults)
        worker.cancel()

    asyncio.run(scenario())
    assert not any(secret in file.read_bytes() for file in tmp_path.rglob("*.sst"))
    current_view.close()
    store.close()


class Follower:
    """A store and its erasure worker, which the test advances step by step."""

    def __init__(self, directory):
        self.directory, self.writer, self.log_first_index = directory, Writer(), 99
        self.start()

    def start(self):
        self.store = StateStore(self.directory / "state", now_us=lambda: START_US)
        consensus = SimpleNamespace(erase_log=lambda _index: None, status=lambda: self)
        self.advance = ErasureWorker(
            None, _settings(self.directory), self.store, consensus
        )._advance

    def apply(self, *operations):
        position = Position(self.store.position().index + 1, 1)
        payload = self.store.build_payload([self.writer.submit(*operations)])
        self.store.apply([Entry(*position, payload)], position, None)

    def write_secret(self, key):
        """Writes a random value to a table file, and returns it."""
        secret = os.urandom(24).hex().encode()
        self.apply(write(key, b'"%b"' % secret))
        self.store._database.flush()
        return secret

    def erase(self, **scope):
        self.apply(system_operation(Erasure(**scope)))
        commit_ts = self.store.head.commit_ts
        self.apply(write("other"))
        return commit_ts

    def holds(self, secret):
        # Compression may replace a few characters by a reference.
        parts = secret[:16], secret[16:32], secret[32:]
        for path in self.directory.rglob("*.*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                if any(part in path.read_bytes() for part in parts):
                    return True
        return False

    def confirm(self, commit_ts):
        """Advances until the erasure is confirmed; RocksDB deletes files in the background."""
        eventually(lambda: self.advance() or self.store.erased_through == commit_ts)


@pytest.fixture
def follower(tmp_path):
    follower = Follower(tmp_path)
    yield follower
    follower.store.close()


@pytest.mark.parametrize("scope", [{"key": "k\0"}, {"prefix": "k"}, {"prefix": "k\0"}, {}])
def test_erased_value_is_in_no_file(follower, scope):
    secret = follower.write_secret("k\0")
    assert follower.holds(secret)
    commit_ts = follower.erase(**scope)
    follower.confirm(commit_ts)
    assert not follower.holds(secret)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("error", [CompactionError, NotEnoughSpaceError])
def test_erasure_is_not_confirmed_until_a_compaction_succeeds(
    follower, monkeypatch, error, restarts
):
    secret = follower.write_secret("k")
    commit_ts = follower.erase(key="k")
    with monkeypatch.context() as patch:
        if error is CompactionError:
            patch.setattr(Database, "compact_range", lambda *_: None)
        else:
            patch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=2**20))
        with pytest.raises(error):
            follower.advance()
    assert not follower.store.erased_through
    if restarts:
        follower.store.close()
        follower.start()
    follower.confirm(commit_ts)
    assert not follower.holds(secret)


def test_hundreds_of_erasures_rewrite_only_the_files_that_hold_them(follower):
    database = follower.store._database
    agents = [f"a{number}" for number in range(300)]
    for agent in agents:
        follower.apply(write("k", agent=agent))
    database.flush()
    database.compact_range(Table.RECORDS, b"", b"\xff")
    # Two files that overlap, which compacting the whole table would merge.
    for _ in range(2):
        follower.apply(write("k", agent="y"))
        follower.apply(write("k", agent="z"))
        database.flush()
    unrelated = {file for file in database.table_files(Table.RECORDS) if not file.level}
    for agent in agents:
        follower.apply(system_operation(Erasure(), agent=agent))
    while follower.store.head.erasures:
        follower.apply(write("l", agent="a0"))
    follower.log_first_index = follower.store.position().index + 1
    follower.confirm(follower.store.head.erased[0])
    assert len(unrelated) == 2
    assert unrelated < set(database.table_files(Table.RECORDS))


def test_a_reader_delays_confirmations_but_not_later_erasures(follower):
    first = follower.write_secret("k")
    reader = follower.store._database.forward(Table.RECORDS, b"", b"")
    next(reader)
    follower.erase(key="k")
    follower.advance()
    second = follower.write_secret("l")
    commit_ts = follower.erase(key="l")
    follower.advance()
    eventually(lambda: not follower.holds(second))
    assert follower.holds(first)
    assert not follower.store.erased_through
    reader.close()
    follower.confirm(commit_ts)
    assert not follower.holds(first)


@pytest.fixture
def idle_collector():
    """As on an idle node, no garbage collection begins by itself."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("idle_collector")
def test_a_finished_replay_with_a_prefix_keeps_no_file(follower, monkeypatch):
    monkeypatch.setattr("statehouse_server.storage.events._SHORT_RANGE_COMMITS", 0)
    monkeypatch.setattr("statehouse_server.node.erasure._COLLECT_AFTER_S", math.inf)
    for _ in range(5):  # With more versions than events, the search of the versions stops early.
        follower.apply(*[write(f"k{number}") for number in range(200)])
    secret = follower.write_secret("k")
    with follower.store.view() as view:
        assert any(list(view.events("default", "a", prefix="k")))
    follower.confirm(follower.erase(key="k"))
    assert not follower.holds(secret)


@pytest.mark.usefixtures("idle_collector")
def test_a_reader_that_is_garbage_in_a_cycle_does_not_block_an_erasure(follower, monkeypatch):
    monkeypatch.setattr("statehouse_server.node.erasure._COLLECT_AFTER_S", 0)
    secret = follower.write_secret("k")
    cycle = [follower.store._database.forward(Table.RECORDS, b"", b"")]
    next(cycle[0])
    cycle.append(cycle)
    del cycle
    follower.confirm(follower.erase(key="k"))
    assert not follower.holds(secret)


@pytest.mark.parametrize("name", ["outgoing/7-1-0a", "incoming/1", "outgoing/copy-0a.new"])
def test_erasure_waits_for_snapshots_and_unfinished_backups(follower, tmp_path, name):
    secret, copy = follower.write_secret("k"), tmp_path / name
    copy.parent.mkdir()
    follower.store.copy(copy)
    commit_ts = follower.erase(key="k")
    follower.advance()
    assert follower.holds(secret)
    assert not follower.store.erased_through
    if copy.suffix:
        # The backup's checkpoint is complete, and has no reader.
        copy.rename(copy.with_suffix(""))
    else:
        shutil.rmtree(copy)
    follower.confirm(commit_ts)
    assert not follower.holds(secret)


@pytest.mark.parametrize("pause_s", [59, 61])
def test_a_backup_delays_the_confirmation_unless_it_stalls(
    follower, tmp_path, monkeypatch, pause_s
):
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("statehouse_server.node.checkpoint.time", clock)
    secret = follower.write_secret("k")
    (tmp_path / "outgoing").mkdir()

    async def back_up():
        async for part in copy_state(follower.store, _settings(tmp_path), ()):
            if isinstance(part, bytes):
                clock.now_s += pause_s
                commit_ts = follower.erase(key="k")
                if pause_s > 60:
                    follower.confirm(commit_ts)
                else:
                    follower.advance()
                    assert not follower.store.erased_through

    with pytest.raises(RequestError, match="it stalled") if pause_s > 60 else nullcontext():
        asyncio.run(back_up())
    follower.log_first_index = follower.store.position().index + 1
    follower.confirm(follower.store.head.erased[0])
    assert not follower.holds(secret)


def test_erasure_waits_for_the_journal(follower):
    follower.write_secret("k")
    commit_ts = follower.erase(key="k")
    follower.log_first_index = follower.store.head.erased[1]
    follower.advance()
    assert not follower.store.erased_through
    follower.log_first_index += 1
    follower.confirm(commit_ts)


def _settings(node_dir):
    paths = SimpleNamespace(outgoing=node_dir / "outgoing", incoming=node_dir / "incoming")
    return SimpleNamespace(directory=paths)


async def _purge_during_snapshot_install(store, copy):
    """Return the databases that were purged before the node confirmed the erasure."""
    purged, actions = [], [TimeoutError, store.install]

    def erase_log(_index):
        # The raft thread is busy with its disk at first, then it installs a snapshot.
        if actions and (action := actions.pop(0)) is TimeoutError:
            raise TimeoutError
        if copy.exists():
            action(copy)

    def compact_erased(after, compact=store.compact_erased):
        purged.append(store.database_path.name)
        return compact(after)

    store.compact_erased = compact_erased
    worker, faults = _start_erasure_worker(store, copy.parent, erase_log)
    await _wait_until_purged(store, faults)
    worker.cancel()
    return purged


def _start_erasure_worker(store, node_dir, erase_log):
    """Start purging a follower's disk. Also returns the list of its fatal errors."""
    faults = []
    consensus = SimpleNamespace(
        erase_log=erase_log, status=lambda: SimpleNamespace(log_first_index=99)
    )
    node = SimpleNamespace(is_leader=lambda: False, fail=faults.append)
    worker = ErasureWorker(node, _settings(node_dir), store, consensus)
    return start_work(worker.clear_disk(), node.fail), faults


async def _wait_until_purged(store, faults):
    async with asyncio.timeout(TIMEOUT_S):
        while store.erased_through < store.head.erased[0] and not faults:
            await asyncio.sleep(0.01)
    assert not faults


def test_a_purge_waits_for_a_pause_in_the_erasures_but_not_forever():
    assert Batch(1, 0.0).is_due(1, 0.125)
    batch = Batch(0, 0.0)
    assert not any(batch.is_due(tenth, tenth / 10) for tenth in range(101))
    assert not batch.is_due(100, 10.5)
    assert batch.is_due(100, 11.0)
    assert not batch.is_due(101, 29.9)
    assert batch.is_due(102, 30.0)
