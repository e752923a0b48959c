"""The bookkeeping of scripts/soak: time budgets, reports and minimum coverage."""

import json
import random
import sys
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "soak"


@pytest.fixture
def soak(monkeypatch):
    loader = SourceFileLoader("soak_script", str(SCRIPT))
    module = module_from_spec(spec_from_loader(loader.name, loader))
    # Dataclasses look up the module they are in.
    monkeypatch.setitem(sys.modules, loader.name, module)
    loader.exec_module(module)
    return module


def test_every_part_has_a_time_share_and_minimum_rates(soak):
    assert set(soak.SHARES) == set(soak.PARTS) == set(soak.MIN_PER_MINUTE)
    assert sum(soak.SHARES.values()) == pytest.approx(1.0)


def test_part_repeats_until_its_time_is_up(soak, tmp_path):
    def one_round(part, directory, seconds, rng):
        part.counts["points"] += 10

    soak.PARTS["crash points"] = one_round
    part = soak.run_part("crash points", tmp_path, 0.2, random.Random(1))
    assert part.rounds > 1
    assert part.counts["points"] == 10 * part.rounds
    assert soak.coverage_violations("crash points", part) == []


def test_part_stops_at_the_first_violation(soak, tmp_path):
    def one_round(part, directory, seconds, rng):
        part.violations.append("an acknowledged write is lost")

    soak.PARTS["chaos"] = one_round
    part = soak.run_part("chaos", tmp_path, 60, random.Random(1))
    assert part.rounds == 1
    report = soak.build_report({"chaos": part}, 5)
    assert report["violations"] == ["chaos: an acknowledged write is lost"]
    assert json.loads(json.dumps(report)) == report
    assert "chaos: an acknowledged write is lost" in soak.format_report(report)


def test_a_failed_randomized_test_is_reported_with_its_seed(soak, tmp_path, monkeypatch):
    seeds = []

    def run(*arguments, **environment):
        seeds.append(environment["TEST_SEED"])
        return "1 failed, 2 passed in 1.0s", 1

    monkeypatch.setattr(soak, "_run", run)
    part = soak.run_part("randomized tests", tmp_path, 60, random.Random(1))
    assert part.counts["tests"] == 2
    assert part.violations[0].startswith(f"reproduce: TEST_SEED={seeds[0]} python -m pytest")


def test_the_report_has_the_seed_of_each_fuzz_target(soak, tmp_path, monkeypatch):
    seeds = {}

    def run(*arguments):
        if arguments[0] == "-c":
            return "codec frames", 0
        _, _, target, _, seeds[target] = arguments
        return "a crash", 1

    monkeypatch.setattr(soak, "_run", run)
    part = soak.run_part("fuzz", tmp_path, 60, random.Random(1))
    text = soak.format_report(soak.build_report({"fuzz": part}, 5))
    assert f"seeds: {seeds['codec']} for codec, {seeds['frames']} for frames" in text


def test_low_coverage_is_a_violation(soak):
    part = soak.Part(minutes=10, counts=soak.Counter(faults=39, operations=100_000))
    assert soak.coverage_violations("chaos", part) == [
        "insufficient coverage: 39 faults in 10 minutes of chaos"
    ]


def test_simulation_summary_is_parsed(soak):
    match = soak.SIMULATED.search(
        "7 seeds, 0.06 virtual hours (18 x real time), 12142 operations (2767 writes acknowledged, "
        "1775 reads), 807 faults, 1 violations"
    )
    assert match.groups() == ("7", "0.06", "12142", "807")
