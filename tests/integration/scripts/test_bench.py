"""Smoke test of the benchmark on a real cluster."""

import subprocess
import sys

import psutil
import pytest

from scripts.bench.run import ROOT


def _bench(*arguments):
    command = [sys.executable, "-m", "scripts.bench", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.linux
def test_a_short_run_prints_its_rows_and_cleans_up(tmp_path):
    result = _bench("history", "--quick", "--peers", "--directory", tmp_path)
    assert result.returncode == 0, result.stderr
    assert "Get by one caller: latency, p50" in result.stdout
    assert list(tmp_path.iterdir()) == []
    commands = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    assert not [command for command in commands if str(tmp_path) in " ".join(command)]


@pytest.mark.slow
def test_a_failed_section_is_named_and_does_not_stop_the_others(tmp_path):
    result = _bench("history", "fleet", "--directory", tmp_path / "missing")
    assert result.returncode == 1
    assert "these sections failed: history fleet" in result.stderr
