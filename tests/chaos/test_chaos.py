"""A real cluster keeps its guarantees under faults, according to both checkers.

Covers G1 to G8 of docs/guarantees.md.
"""

import json
import subprocess
import sys
from itertools import islice

import pytest
from statehouse_cluster.settings import Timing

from tests.chaos import sandbox
from tests.chaos.faults import IsolateFromPeers
from tests.chaos.nemesis import schedule
from tests.helpers.prerequisites import skip_if

SCRIPT = sandbox.ROOT / "scripts" / "faults" / "chaos.py"
FAULTS_MIN = 20
OPERATIONS_MIN = 20_000


def chaos(*arguments: object) -> subprocess.CompletedProcess[str]:
    skip_if(sandbox.missing())
    command = [sys.executable, str(SCRIPT), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=900)


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.timeout(960)
def test_guarantees_hold_under_every_kind_of_fault(tmp_path):
    minimums = ("--faults-min", FAULTS_MIN, "--operations-min", OPERATIONS_MIN)
    result = chaos("--minutes", 1.6, *minimums, "--rate", 300, "--directory", tmp_path)
    print(result.stdout)
    assert result.returncode == 0, result.stdout + result.stderr
    report = json.loads((tmp_path / "report.json").read_text())
    assert report["faults"] >= FAULTS_MIN
    assert report["operations"] >= OPERATIONS_MIN


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.timeout(960)
def test_both_checkers_catch_a_leader_that_skips_read_index(tmp_path):
    # With this seed, the first four faults isolate the leader for longer than an election. Other
    # seeds may hit only followers, which would leave nothing to catch.
    seed, faults = 18, 4
    for fault in islice(schedule(seed, [IsolateFromPeers]), faults):
        assert fault.at_leader
        assert fault.lasts_s > Timing().election_max_s
    result = chaos(
        *("--minutes", 0.3, "--seed", seed, "--faults-min", faults, "--rate", 500),
        *("--only", IsolateFromPeers.kind, "--mutant", "reads without a round"),
        *("--directory", tmp_path),
    )
    assert result.returncode == 1, result.stdout
    assert "VIOLATION: real_time: " in result.stdout
    assert "VIOLATION: linearizability: " in result.stdout


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.timeout(960)
def test_both_checkers_catch_a_follower_that_reads_without_waiting(tmp_path):
    result = chaos(
        *("--minutes", 0.3, "--seed", 1, "--only", "leadership transfer", "--rate", 500),
        *("--mutant", "follower reads without waiting", "--directory", tmp_path),
    )
    assert result.returncode == 1, result.stdout
    assert "VIOLATION: real_time: " in result.stdout
    assert "VIOLATION: linearizability: " in result.stdout


@pytest.mark.slow
@pytest.mark.timeout(960)
def test_run_with_insufficient_coverage_fails_with_a_reproduction_command(tmp_path):
    result = chaos(
        *("--minutes", 0.02, "--seed", 5, "--only", "leadership transfer", "--rate", 200),
        *("--operations-min", 1_000_000, "--directory", tmp_path),
    )
    assert result.returncode == 1
    assert "VIOLATION: insufficient coverage: " in result.stdout
    assert "operations, at least 1000000 required" in result.stdout
    assert "reproduce: scripts/faults/chaos.py --minutes 0.02 --seed 5" in result.stdout
    assert f"artifacts: {tmp_path}" in result.stdout
