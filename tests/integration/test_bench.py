"""Smoke test of scripts/bench.py on a real cluster."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.bench.results import Results
from scripts.bench.workloads import QUICK

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "scripts" / "bench.py"


def _run(*arguments):
    command = [sys.executable, str(SCRIPT), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=240)


@pytest.mark.slow
@pytest.mark.linux
def test_short_run_measures_everything_and_cleans_up(tmp_path):
    file, directory = tmp_path / "results.json", tmp_path / "data"
    directory.mkdir()
    result = _run(
        *("--quick", "--only", "statehouse", "--rounds", 1, "--measure-s", 0.1, "--events", 200),
        *("--failovers", 0, "--json", file, "--directory", directory),
    )
    assert result.returncode == 0, result.stderr
    results = Results.from_json(file.read_text())
    assert [sample.workload for sample in results.samples["statehouse"]] == list(QUICK)
    assert all(sample.count > 0 for sample in results.samples["statehouse"])
    assert results.systems["statehouse"].version
    assert "commit, 256 callers" in result.stdout
    assert list(directory.iterdir()) == []
    assert not [pid for pid in _processes() if str(directory) in pid]


def test_saved_results_are_shown_without_measuring(tmp_path):
    file = tmp_path / "results.json"
    results = Results({"CPUs": "2 x known"}, {}, skipped={"etcd": "not here"})
    file.write_text(results.to_json())
    result = _run("--from", file)
    assert result.returncode == 0, result.stderr
    assert "2 x known" in result.stdout
    assert "skipped: not here" in result.stdout


def _processes():
    for directory in Path("/proc").glob("[0-9]*"):
        if directory.name != str(os.getpid()):
            try:
                yield (directory / "cmdline").read_bytes().decode(errors="replace")
            except (FileNotFoundError, ProcessLookupError):
                continue
