"""Runs the simulation on fixed seeds, and checks that it is deterministic."""

import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Rejected, Submission

from tests.simulation.checker import Violation
from tests.simulation.known_seeds import known_seeds
from tests.simulation.options import FAULTS, PRODUCTION, WORKLOADS, draw
from tests.simulation.simulation import Simulation
from tests.simulation.summary import FAULT_EFFECTS, Summary
from tests.simulation.world import World

ROOT = Path(__file__).resolve().parents[2]
SIMULATE = ROOT / "scripts" / "simulate.py"
SUMMARY_LINE = re.compile(
    r"(?P<seeds>\d+) seeds, (?P<hours>[\d.]+) virtual hours \(\d+ x real time\), "
    r"(?P<operations>\d+) operations \(.*\), (?P<faults>\d+) faults, (?P<violations>\d+) violations"
)

SEEDS = 100
HOURS_MIN = 1.2
OPERATIONS_MIN = 30_000
FAULTS_MIN = 5_000
TIMEOUT_S = 1800

pytestmark = pytest.mark.timeout(600)


def simulate(*arguments, timeout=600, **environment):
    """Run the script in a subprocess, because it needs hash randomization off."""
    return subprocess.run(
        [sys.executable, SIMULATE, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=timeout,
        env={**os.environ, **environment},
        check=False,
    )


def traces(run):
    return [line for line in run.stdout.splitlines() if "trace" in line]


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
def test_regression_seeds_pass():
    for number, *workloads in sorted({(seed.number, *seed.workloads) for seed in known_seeds()}):
        run = simulate("--seeds", 1, "--start", number, "--workloads", *workloads)
        assert run.returncode == 0, run.stdout + run.stderr


def transfers_with_slow_disks(seed):
    writers = ["atomic-operations", "bookings", "holders", "retention"]
    options = replace(
        draw(seed, ["maintenance", *writers]),
        nodes=3,
        adversarial=False,
        rocksdb=False,
        timing=replace(PRODUCTION, slow_sync_s=0.0, slow_leader_s=0.2),
        delay_s=(0.0005, 0.002),
        sync_s=0.0,
        rates={"slow disk": 0.4},
        client_rate=15.0,
        faulty_s=20.0,
        fault_s=60.0,
    )
    report = Simulation(options).run()
    assert not report.violation
    return report.coverage["slow leader transferred leadership"]


@pytest.mark.slow
def test_slow_leaders_transfer_leadership():
    # The faults pick disks at random, and only some runs slow down the leader's alone.
    assert any(map(transfers_with_slow_disks, range(6_000_000, 6_000_020)))


@pytest.mark.slow
def test_seed_is_deterministic_across_processes():
    seeds = ("--seeds", 3, "--start", 7, "--seconds", 5, "--verbose")
    first = simulate(*seeds)
    second = simulate(*seeds, "--jobs", 3, PYTHONHASHSEED="5")
    assert len(set(traces(first))) == 3
    assert traces(first) == traces(second)


@pytest.mark.slow
def test_seed_that_sends_snapshots_of_the_real_rocksdb_is_deterministic():
    options = draw(1)
    assert options.rocksdb
    first, *others = (Simulation(options).run() for _ in range(3))
    assert first.coverage["snapshot connection opened"]
    assert [other.trace for other in others] == [first.trace] * 2


WITHOUT_CLOCKS = """
import time
from dataclasses import replace
from tests.simulation.options import draw
from tests.simulation.simulation import Simulation

for clock in ("monotonic", "time", "time_ns", "perf_counter"):
    setattr(time, clock, lambda clock=clock: exit(f"time.{clock} was called"))
assert Simulation(replace(draw(7), faulty_s=10.0)).run().violation == ""
"""


def test_run_reads_no_real_clock():
    # In a process of its own, because finalizers and threads of other tests do read the clock.
    command = [sys.executable, "-c", WITHOUT_CLOCKS]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (run.returncode, run.stderr) == (0, "")


def test_violation_prints_the_command_to_reproduce_it():
    run = simulate("--seeds", 3, "--mutant", "no flush before a response")
    assert run.returncode == 1
    assert "before it is synced" in run.stdout
    command = run.stdout.splitlines()[-1].removeprefix("reproduce: ")
    assert command == (
        "scripts/simulate.py --seeds 1 --start 0 --workloads --mutant 'no flush before a response'"
    )


def test_run_can_continue_after_a_violation():
    run = simulate("--seeds", 3, "--mutant", "vote not durable", "--keep-going")
    assert run.returncode == 1
    assert re.findall(r"reproduce: .* --start (\d)", run.stdout) == ["0", "1", "2"]


def test_scenario_runs_before_the_seeds():
    run = simulate("--seeds", 1, "--mutant", "stale acknowledgements accepted")
    assert run.returncode == 1
    assert run.stdout.startswith("scenario: delayed_acknowledgement: ")


def test_the_mutants_are_listed():
    run = simulate("--list-mutants")
    assert run.returncode == 0
    assert "always truncate" in run.stdout.splitlines()


def test_insufficient_coverage_fails_the_run():
    idle = Summary(seeds=SEEDS)
    missing = idle.coverage_gaps()
    assert any("operations" in gap for gap in missing)
    assert any("faults" in gap for gap in missing)
    assert all(f"never reached: {FAULT_EFFECTS[fault]}" in missing for fault in FAULTS)
    assert Summary(seeds=1).coverage_gaps() == []


def test_seeds_cover_every_kind_of_cluster_and_fault():
    all_options = [draw(seed) for seed in range(SEEDS)]
    assert {name for options in all_options for name in options.workloads} == set(WORKLOADS)
    assert {options.nodes for options in all_options} >= {1, 3, 5}
    assert {options.adversarial for options in all_options} == {True, False}
    assert {options.rocksdb for options in all_options} == {True, False}
    assert {fault for options in all_options for fault in options.rates} == set(FAULTS)


# This test uses two CPUs by itself, so it comes after the others.
@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
def test_guarantees_hold_under_faults():
    """The script also fails unless every kind of fault was completed; see summary.py."""
    run = simulate("--seeds", SEEDS, "--jobs", 2, timeout=TIMEOUT_S - 10)
    assert run.returncode == 0, run.stdout + run.stderr
    line = SUMMARY_LINE.match(run.stdout)
    assert line, run.stdout
    assert int(line["seeds"]) >= SEEDS
    assert float(line["hours"]) >= HOURS_MIN
    assert int(line["operations"]) >= OPERATIONS_MIN
    assert int(line["faults"]) >= FAULTS_MIN
    assert int(line["violations"]) == 0


def test_retry_must_get_the_same_result_unless_a_clock_jump_expired_it():
    world, submission = World(draw(0)), Submission(0, 0, b"a transaction")
    conflict, expired = Rejected(Reason.CONFLICT, "no"), Rejected(Reason.OP_ID_EXPIRED, "too old")
    world.decided("n1", submission, conflict)
    with pytest.raises(Violation, match="within an hour"):
        world.decided("n2", submission, expired)
    world.count("fault: clock jump")
    world.decided("n2", submission, expired)
    with pytest.raises(Violation, match="n1 returned"):
        world.decided("n2", submission, Rejected(Reason.CONFLICT, "another"))
