"""The scrub finds a corrupt table that nobody reads, and the node then avoids leading."""

import asyncio
import os
import shutil
from contextlib import closing
from random import Random

import pytest
from statehouse_cluster.interfaces import SnapshotRejectedError
from statehouse_server.core.keys import Table
from statehouse_server.node import scrubber
from statehouse_server.node.monitoring.counters import Counts
from statehouse_server.node.scrubber import Scrubber
from statehouse_server.storage.table_rows import StoreFailedError

from tests.helpers.corruption import corrupt_largest_table, flip_bit
from tests.helpers.waiting import TIMEOUT_S
from tests.oracle.writing import write
from tests.unit.recovery.stores import make_store


def test_corruption_is_reported_until_a_snapshot_replaces_it(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "_TRANSFER_INTERVAL_S", 0.001)
    counts = Counts()

    async def scenario(store):
        stepped_down = asyncio.Event()

        async def step_down():
            stepped_down.set()
            return True

        worker = Scrubber(store, counts, step_down, Random(1))
        task = asyncio.create_task(worker.avoid_leading())
        await worker.scrub()
        assert counts.scrubbed_bytes == sum(file.stat().st_size for file in store.data_files()) > 0
        assert (counts.corrupt_files, stepped_down.is_set()) == (0, False)

        corrupt_largest_table(store.database_path)
        await worker.scrub()
        await stepped_down.wait()
        assert counts.corrupt_files == 1
        assert ".sst is corrupt" in worker.corruption

        store.install(tmp_path / "snapshot")
        while counts.corrupt_files:
            await asyncio.sleep(0.001)
        assert worker.corruption == ""
        task.cancel()

    with closing(make_store(tmp_path / "healthy", write("k", b"1"))) as healthy:
        healthy.copy(tmp_path / "snapshot")
    with closing(make_store(tmp_path / "own", write("k", b"1"))) as store:
        store.copy(tmp_path / "flushed")
        asyncio.run(asyncio.wait_for(scenario(store), TIMEOUT_S))


def test_corrupt_manifest_and_missing_table_are_found(tmp_path):
    async def scenario(store):
        counts = Counts()
        worker = Scrubber(store, counts, lambda: asyncio.sleep(0, False), Random(1))
        (manifest,) = store.database_path.glob("MANIFEST-*")
        flip_bit(manifest, 10)
        await worker.scrub()
        assert worker.corruption.startswith(f"{manifest.name} is corrupt")
        min(store.table_files()).unlink()
        await worker.scrub()
        assert counts.corrupt_files == 2

    with closing(make_store(tmp_path, write("k", b"1"))) as store:
        store.copy(tmp_path / "flushed")
        asyncio.run(scenario(store))


def restarted(directory):
    """Return what a node reports right after its start, and after checking the files it knows."""

    async def scenario(store):
        worker = Scrubber(store, Counts(), lambda: asyncio.sleep(0, False), Random(1))
        at_start = worker.corruption
        await worker.check_known_files()
        return at_start, worker.corruption

    with closing(make_store(directory)) as store:
        return asyncio.run(scenario(store))


def test_corruption_that_a_read_finds_is_recorded_at_once(tmp_path):
    values = [write(f"k{number}", b'"%s"' % os.urandom(9000).hex().encode()) for number in range(9)]
    with closing(make_store(tmp_path / "node", *values)) as store:
        store.copy(tmp_path / "flushed")
        table = corrupt_largest_table(store.database_path)
        with pytest.raises(StoreFailedError):
            [list(store._database.forward(table_id, b"", b"")) for table_id in Table]
        # The process may end here, so the next start sees only what is on disk by now.
        shutil.copytree(tmp_path / "node", tmp_path / "stopped")

    at_start, checked = restarted(tmp_path / "stopped")
    assert at_start == f"{table.name} is corrupt: reading it failed"
    assert checked.startswith(f"{table.name} is corrupt")

    # The file is intact again, as after a read from a volume that was briefly detached.
    corrupt_largest_table(tmp_path / "stopped")
    assert [bool(report) for report in restarted(tmp_path / "stopped")] == [True, False]
    assert restarted(tmp_path / "stopped") == ("", "")


def test_failed_verification_is_reported_until_one_passes(tmp_path):
    async def scenario(store, bad_commit_ts):
        counts = Counts()
        worker = Scrubber(store, counts, lambda: asyncio.sleep(0, False), Random(1))
        await worker.check_known_files()
        await worker.scrub()
        before = worker.failed_verification, counts.corrupt_files
        await worker.record_verification(bad_commit_ts)
        return before

    reports = []
    for bad_commit_ts in (7, 0, 0):
        with closing(make_store(tmp_path)) as store:
            reports.append(asyncio.run(scenario(store, bad_commit_ts)))
    assert reports == [("", 0), ("its history failed verification at commit_ts 7", 1), ("", 0)]


def test_damaged_record_is_reported_until_all_files_are_checked(tmp_path):
    make_store(tmp_path, write("k", b"1")).close()
    flip_bit(tmp_path / "state/corruption", 100)
    at_start, checked = restarted(tmp_path)
    assert ("checking all files" in at_start, checked) == (True, "")
    assert restarted(tmp_path) == ("", "")


@pytest.mark.parametrize(("pattern", "offset"), [("MANIFEST-*", 10), ("*.sst", -30)])
def test_checkpoint_that_cannot_be_opened_reveals_the_corrupt_file(tmp_path, pattern, offset):
    found = []
    with closing(make_store(tmp_path, write("k", b"1"))) as store:
        store.on_corruption(lambda file, _problem: found.append(file))
        store.copy(tmp_path / "flushed")
        files = list(store.database_path.glob(pattern))
        for file in files:
            flip_bit(file, offset % file.stat().st_size)
        with pytest.raises(SnapshotRejectedError, match="is corrupt"):
            store.copy(tmp_path / "backup")
    assert len(found) == 1
    assert found[0] in files


def test_divergence_outlasts_a_verification_and_ends_with_a_quorum(tmp_path):
    async def scenario(store):
        worker = Scrubber(store, Counts(), lambda: asyncio.sleep(0, False), Random(1))
        await worker.record_divergence(7)
        await worker.record_verification(0)
        store.forget_replaced_files()
        await worker.check_known_files()
        assert (worker.corruption, "commit_ts 7" in worker.failed_verification) == ("", True)
        await worker.record_divergence(0)
        assert (worker.failed_verification, store.corruption) == ("", {})

    with closing(make_store(tmp_path, write("k", b"1"))) as store:
        asyncio.run(scenario(store))
