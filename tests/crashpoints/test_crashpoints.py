"""A node killed at any system call recovers all acknowledged writes.

Covers G1, G4, G6 and G9 of docs/guarantees.md.
"""

import json
import random
import subprocess
import sys

import pytest

from tests.chaos.sandbox import ROOT
from tests.crashpoints.points import Point, choose_points, count_calls, missing
from tests.crashpoints.run import run
from tests.helpers.prerequisites import skip_if

POINTS = 12
"""`scripts/soak` tries more, and unit tests simulate power loss at every journal operation."""
POINTS_MIN = 10


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_acknowledged_writes_survive_a_crash_at_any_system_call(tmp_path):
    skip_if(missing())
    command = [
        sys.executable,
        str(ROOT / "scripts" / "faults" / "crashpoints.py"),
        "--points",
        str(POINTS),
    ]
    command += ["--points-min", str(POINTS_MIN), "--directory", str(tmp_path / "points")]
    command += ["--seed", "1"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=840)
    print(result.stdout)
    assert result.returncode == 0, result.stdout + result.stderr
    report = json.loads((tmp_path / "points" / "report.json").read_text())
    assert report["points"] >= POINTS_MIN
    assert set(report["points_by_role"]) == {"fresh node", "repeated crashes", "one of three"}


@pytest.mark.slow
def test_scenarios_without_points_are_skipped(tmp_path):
    skip_if(missing())
    outcome = run(tmp_path, 1, 1)
    assert (list(outcome.points_by_role), outcome.violations) == (["fresh node"], [])


def test_points_are_spread_over_the_calls_and_drawn_from_the_seed():
    counts = {"fdatasync": 40, "rename": 2, "unlink": 0, "write": 100}
    points = choose_points(counts, 9, random.Random(4))
    assert points == choose_points(counts, 9, random.Random(4))
    assert len(set(points)) == len(points) == 8, "there are only two renames"
    assert {point.call for point in points} == {"fdatasync", "rename", "write"}
    assert all(1 <= point.number <= counts[point.call] for point in points)


def test_no_limit_selects_every_point():
    assert choose_points({"rename": 2, "fsync": 1}, None, random.Random(4)) == [
        Point("rename", 1),
        Point("rename", 2),
        Point("fsync", 1),
    ]


def test_call_count_is_the_maximum_over_threads(tmp_path):
    trace = tmp_path / "trace"
    trace.write_text(
        "11 fsync(3) = 0\n12 fsync(3) = 0\n12 fsync(4 <unfinished ...>\n"
        '12 <... fsync resumed>) = 0\n11 rename("a", "b") = 0\n12 fsyncing(1) = 0\n'
    )
    counts = count_calls(trace)
    assert (counts["fsync"], counts["rename"], counts["write"]) == (2, 1, 0)
