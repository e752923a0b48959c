"""Loads tests/data/seeds.toml: the regression seeds, each of which once found a bug or mutant."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

PATH = Path(__file__).resolve().parents[1] / "data" / "seeds.toml"
FORMAT = 4
"""Increment this when a change makes existing seeds produce different runs."""


@dataclass(frozen=True)
class KnownSeed:
    """A seed that reports `found` with `mutant` applied, or did so before commit `fixed_by`."""

    number: int
    workloads: list[str]
    found: str
    mutant: str = ""
    fixed_by: str = ""


def known_seeds() -> list[KnownSeed]:
    """Return all seeds, or raise ValueError if the file has a different format number."""
    content = tomllib.loads(PATH.read_text())
    if content["format"] != FORMAT:
        raise ValueError(f"{PATH} has format {content['format']}, expected {FORMAT}")
    return [KnownSeed(**seed) for seed in content["seed"]]


def seed_of(mutant: str) -> KnownSeed | None:
    """Return the seed that catches a mutant, if it has one."""
    return next((seed for seed in known_seeds() if seed.mutant and seed.mutant == mutant), None)
