"""A node's resources stay bounded as its store grows, and the capacity benchmark works."""

import subprocess
import sys

import pytest
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.settings import Bounds

from scripts.bench.results import Report
from scripts.bench.run import ROOT
from scripts.bench.sections.capacity.fill import in_process_node
from scripts.bench.sections.capacity.phases import PHASES
from tests.helpers.stalls import retry_after_stall
from tests.oracle.writing import Writer, write

SEGMENT_BYTES = 128 * 1024
CACHE_BYTES = 256 * 1024
RETAINED_BYTES = 1024 * 1024
IDLE_MEMORY_MIB_MAX = 250

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def batches(count, size):
    writer, value = Writer(), b'"%b"' % (b"x" * 200)
    for _ in range(count):
        yield [writer.submit(write(f"k{number}", value)) for number in range(size)]


def test_log_is_bounded_in_memory_and_on_disk(tmp_path, monkeypatch):
    monkeypatch.setitem(Journal.__init__.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)
    monkeypatch.setitem(Journal.__init__.__kwdefaults__, "cache_bytes", CACHE_BYTES)
    bounds = Bounds(entry_commands_max=50, journal_bytes_retained_max=RETAINED_BYTES)
    with in_process_node(tmp_path, history_s=3600, name="n1", bounds=bounds) as node:
        node.write(batches(400, size=50))
        journal = node.journal
        assert journal.last_index > 300
        assert journal._cache._bytes <= CACHE_BYTES
        assert journal.bytes_retained < RETAINED_BYTES * 5 // 4 + 2 * SEGMENT_BYTES
        assert journal.first_index > 100, "the log was never compacted"


def test_concurrent_commits_share_one_entry_and_one_fsync(tmp_path):
    with in_process_node(tmp_path, history_s=3600, name="n1") as node:
        entries, syncs = node.journal.last_index, node.journal.flush_count
        node.write(batches(10, size=500))
        entries, syncs = node.journal.last_index - entries, node.journal.flush_count - syncs
    assert entries <= 10, f"{entries} entries for 5,000 commits in batches of 500"
    assert syncs <= entries


@pytest.mark.serial
def test_benchmark_runs_every_phase_once_with_the_configured_cache(tmp_path):
    """A phase fails if a commit fails or an election occurs during it."""
    command = [sys.executable, "-m", "scripts.bench", "capacity", "--quick", "--store", tmp_path]
    command += ["--gigabytes", "0.08", "--readers", "10", "--cache-size-mib", "32"]

    def benchmark():
        return subprocess.check_output(command, cwd=ROOT, text=True)

    output, _ = retry_after_stall(tmp_path, benchmark, subprocess.CalledProcessError)
    reports = {name: Report.load(tmp_path / f"{name}.json") for name in PHASES}
    values = {row.name: row.values[0] for report in reports.values() for row in report.rows}
    assert values["Store: size on disk"] > 0.07
    assert values["Restart after a crash: node's memory"] < IDLE_MEMORY_MIB_MAX
    [rocksdb_log] = tmp_path.glob("large/n1/data/state/*/LOG")
    assert f"capacity : {24 * 2**20}\n" in rocksdb_log.read_text(), "the size of the block cache"
    assert benchmark() == output, "the saved results were not reused"
