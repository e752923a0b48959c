"""Seeds of the simulated cluster that every change must survive, and that a seed is one run."""

import os
import re
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Rejected, Submission

from tests.simulation.checker import Violation
from tests.simulation.known_seeds import known_seeds
from tests.simulation.options import (
    BOOKINGS_FROM,
    FAULTS,
    FORGETTERS_FROM,
    HOLDERS_FROM,
    TRIMMERS_FROM,
    UPGRADES_FROM,
    draw,
)
from tests.simulation.summary import Summary
from tests.simulation.world import World

ROOT = Path(__file__).resolve().parents[2]
SIMULATE = ROOT / "scripts" / "simulate.py"
LINE = re.compile(
    r"(?P<seeds>\d+) seeds, (?P<hours>[\d.]+) virtual hours \(\d+ x real time\), "
    r"(?P<operations>\d+) operations \(.*\), (?P<faults>\d+) faults, (?P<violations>\d+) violations"
)

SEEDS = 100
HOURS_MIN = 1.2
OPERATIONS_MIN = 30_000
FAULTS_MIN = 5_000
PATIENCE_S = 1800

pytestmark = [pytest.mark.cpu_bound, pytest.mark.timeout(PATIENCE_S)]


def simulate(*arguments, timeout=600, **environment):
    """The script in a process of its own, for it needs hash randomisation off."""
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


def test_what_was_found_once_stays_mended():
    # The last test of this file runs those below SEEDS.
    for seed in sorted({seed.number for seed in known_seeds() if seed.number >= SEEDS}):
        run = simulate("--seeds", 1, "--start", seed)
        assert run.returncode == 0, run.stdout + run.stderr


def test_a_cluster_survives_upgrades_and_ways_back():
    run = simulate("--seeds", 6, "--start", UPGRADES_FROM, "--verbose")
    assert run.returncode == 0, run.stdout + run.stderr
    assert "earlier program refused" in run.stdout


def test_no_holder_writes_past_its_lease_and_nothing_ends_early():
    run = simulate("--seeds", 3, "--start", HOLDERS_FROM, "--verbose")
    assert run.returncode == 0, run.stdout + run.stderr
    for met in ("holder's write: refused", "lease ended by a leader", "value expired"):
        assert met in run.stdout


def test_no_slot_is_booked_twice():
    run = simulate("--seeds", 2, "--start", BOOKINGS_FROM, "--seconds", 25, "--verbose")
    assert run.returncode == 0, run.stdout + run.stderr
    for met in ("booking: done", "booking: refused"):
        assert met in run.stdout


def test_nothing_is_left_of_what_was_erased():
    run = simulate("--seeds", 3, "--start", FORGETTERS_FROM, "--verbose")
    assert run.returncode == 0, run.stdout + run.stderr
    for met in ("forgetter's erase: done", "forgetter's remove: done"):
        assert met in run.stdout


def test_trimming_leaves_all_nodes_alike():
    run = simulate("--seeds", 3, "--start", TRIMMERS_FROM, "--verbose")
    assert run.returncode == 0, run.stdout + run.stderr
    assert "history trimmed" in run.stdout


def test_a_seed_is_one_run_in_whatever_process():
    seeds = ("--seeds", 3, "--start", 7, "--seconds", 5, "--verbose")
    one = simulate(*seeds)
    two = simulate(*seeds, "--jobs", 3, PYTHONHASHSEED="5")
    assert len(set(traces(one))) == 3
    assert traces(one) == traces(two)


def test_a_run_asks_no_clock_of_the_machine(monkeypatch):
    with monkeypatch.context() as patched:
        for clock in ("monotonic", "time", "time_ns", "perf_counter"):
            patched.setattr(time, clock, partial(pytest.fail, f"time.{clock} was asked"))
        report = World(replace(draw(7), faulty_s=10.0)).run()
    assert report.violation == ""


def test_a_violation_comes_with_the_command_that_shows_it_again():
    run = simulate("--seeds", 3, "--mutant", "no flush before an answer")
    assert run.returncode == 1
    assert "before it is synced" in run.stdout
    command = run.stdout.splitlines()[-1].removeprefix("again: ")
    assert command == "scripts/simulate.py --seeds 1 --start 0 --mutant 'no flush before an answer'"


def test_a_script_goes_before_the_seeds():
    run = simulate("--seeds", 1, "--mutant", "stale acknowledgements count")
    assert run.returncode == 1
    assert run.stdout.startswith("script: a_slow_acknowledgement: ")


def test_the_mutants_are_listed():
    run = simulate("--list-mutants")
    assert run.returncode == 0
    assert "always truncate" in run.stdout.splitlines()


def test_a_run_that_did_too_little_is_red():
    idle = Summary(seeds=SEEDS)
    missing = idle.too_little()
    assert any("operations" in what for what in missing)
    assert any("faults" in what for what in missing)
    assert all(f"never reached: fault: {fault}" in missing for fault in FAULTS)
    assert Summary(seeds=1).too_little() == []


def test_between_them_seeds_draw_every_kind_of_cluster():
    drawn = [draw(seed) for seed in range(SEEDS)]
    assert {options.nodes for options in drawn} >= {1, 3, 5}
    assert {options.adversarial for options in drawn} == {True, False}
    assert {options.rocksdb for options in drawn} == {True, False}
    assert {fault for options in drawn for fault in options.rates} == set(FAULTS)


# The last in this file: it alone keeps two processors busy, so nothing need wait for one.
@pytest.mark.slow
def test_nothing_promised_is_broken_under_faults():
    run = simulate("--seeds", SEEDS, "--jobs", 2, timeout=PATIENCE_S - 10)
    assert run.returncode == 0, run.stdout + run.stderr
    line = LINE.match(run.stdout)
    assert line, run.stdout
    assert int(line["seeds"]) >= SEEDS
    assert float(line["hours"]) >= HOURS_MIN
    assert int(line["operations"]) >= OPERATIONS_MIN
    assert int(line["faults"]) >= FAULTS_MIN
    assert int(line["violations"]) == 0


def test_an_answer_stays_what_it_is_until_a_clock_jumps_and_lets_it_expire():
    world, submission = World(draw(0)), Submission(0, 0, b"a transaction")
    conflict, expired = Rejected(Reason.CONFLICT, "no"), Rejected(Reason.OP_ID_EXPIRED, "too old")
    world.decided("n1", submission, conflict)
    with pytest.raises(Violation, match="within an hour"):
        world.decided("n2", submission, expired)
    world.count("fault: clock jump")
    world.decided("n2", submission, expired)
    with pytest.raises(Violation, match="n1 answered"):
        world.decided("n2", submission, Rejected(Reason.CONFLICT, "another"))
