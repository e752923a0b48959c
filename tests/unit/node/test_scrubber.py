"""The scrub finds a corrupt table that nobody reads, and the node then avoids leading."""

import asyncio
from contextlib import closing
from random import Random

import pytest
from statehouse_cluster.interfaces import SnapshotRejectedError
from statehouse_server.node import scrubber
from statehouse_server.node.monitoring.counters import Counts
from statehouse_server.node.scrubber import Scrubber

from tests.helpers.corruption import corrupt_largest_table, flip_bit
from tests.oracle.writing import write
from tests.unit.recovery.test_restore import make_store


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
        asyncio.run(asyncio.wait_for(scenario(store), 30))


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
