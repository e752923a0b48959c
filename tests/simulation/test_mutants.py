"""Every mutant is caught, by a scenario or a seed that passes without it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.known_seeds import known_seeds
from tests.simulation.mutants import MUTANTS, mutation
from tests.simulation.scenarios import SCENARIOS, run_scenario

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.timeout(900)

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


@pytest.mark.parametrize("mutant", SEED_BY_MUTANT)
@pytest.mark.slow
def test_seed_catches_mutant(mutant):
    run = simulate("--mutant", mutant, "--seeds", "20")
    assert run.returncode == 1, run.stdout + run.stderr
    assert ", 1 violations" in run.stdout
