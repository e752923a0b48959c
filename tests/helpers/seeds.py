"""Seeds of randomized tests: fixed in the default run, fresh in scripts/soak.

`TEST_SEED=N` replaces the fixed seeds of every randomized test, those of Hypothesis included.
"""

import os
import tomllib
from pathlib import Path

from hypothesis import HealthCheck, core, given, settings, strategies
from hypothesis.internal.conjecture import providers

FIXED_SEEDS = Path(__file__).resolve().parents[1] / "data" / "fixed_seeds.toml"


def fresh_seed() -> int | None:
    """Returns the seed that the caller chose for this run; None in the default run."""
    seed = os.environ.get("TEST_SEED")
    return int(seed) if seed else None


def seeds_of(name: str, *, fresh: int = 1) -> list[int]:
    """Returns the seeds to run a test with.

    Args:
        name: The test's entry in tests/data/fixed_seeds.toml.
        fresh: How many consecutive seeds to run from TEST_SEED on, if that is set.
    """
    first = fresh_seed()
    if first is None:
        return tomllib.loads(FIXED_SEEDS.read_text())[name]
    return list(range(first, first + fresh))


def configure_hypothesis() -> None:
    """Makes Hypothesis deterministic for a given test and TEST_SEED."""
    seed = core.global_force_seed = fresh_seed()
    settings.register_profile(
        "suite",
        derandomize=seed is None,
        database=None,
        # How long it takes to generate or run an example depends mostly on the machine's load.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    # A tenth of the default budget. pyproject.toml selects it; `.ci/run --full` selects "suite".
    settings.register_profile("quick", settings.get_profile("suite"), max_examples=10)
    settings.load_profile("suite")
    # Hypothesis also draws constants from the source of all imported modules, so its examples would
    # depend on which tests ran before. It has no setting for that.
    if hasattr(providers, "_get_local_constants"):
        providers._get_local_constants = lambda: providers._local_constants


def start_hypothesis() -> None:
    """Makes Hypothesis register its random generator, as it does before its first test.

    It checks that something refers to the generator. On Python 3.14, that fails after `gc.freeze`.
    """
    given(value=strategies.none())(lambda value: None)()
