"""Every mutant is caught, by a scenario or a seed that passes without it."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.simulation.known_seeds import known_seeds
from tests.simulation.mutants import MUTANTS, mutation
from tests.simulation.options import draw
from tests.simulation.scenarios import SCENARIOS, run_scenario
from tests.simulation.simulation import Simulation

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.timeout(600)

SEED_BY_MUTANT = {seed.mutant: seed.number for seed in known_seeds() if seed.mutant}


def simulate(*arguments):
    return subprocess.run(
        [sys.executable, ROOT / "scripts" / "simulate.py", *arguments],
        capture_output=True,
        text=True,
        timeout=600,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        check=False,
    )


def test_every_mutant_has_a_scenario_or_a_seed():
    assert set(MUTANTS) == set(SCENARIOS) | set(SEED_BY_MUTANT)


@pytest.mark.parametrize("mutant", SCENARIOS)
def test_scenario_catches_mutant(mutant):
    with mutation(mutant):
        assert run_scenario(mutant)


@pytest.mark.parametrize("mutant", SCENARIOS)
def test_scenario_passes_without_mutant(mutant):
    assert run_scenario(mutant) == ""


def test_node_stops_instead_of_acknowledging_an_entry_that_is_not_synced():
    """The simulation's own check sees each message that is sent, and would report another cause."""
    with mutation("no flush at the end of a tick"):
        report = Simulation(draw(0, [])).run()
    assert report.violation == (
        "SafetyViolationError: responses were released before the log was synced"
    )


@pytest.mark.parametrize("mutant", SEED_BY_MUTANT)
@pytest.mark.slow
def test_seed_catches_mutant(mutant):
    run = simulate("--mutant", mutant, "--seeds", "20")
    assert run.returncode == 1, run.stdout + run.stderr
    assert ", 1 violations" in run.stdout


@pytest.mark.slow
def test_sdk_users_alone_catch_a_follower_that_reads_before_applying():
    def violation_of(seed):
        options = draw(seed, ["batching", "follower-reads", "follower-reads-setting"])
        # The clients that bypass the SDK only write.
        options = replace(options, read_fraction=0.0, users=4, user_rate=8.0, faulty_s=10.0)
        return Simulation(options).run().violation

    with mutation("follower reads before applying"):
        seed = next(filter(violation_of, range(30)), None)
    assert seed is not None
    assert violation_of(seed) == ""
