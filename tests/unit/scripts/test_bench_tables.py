"""The benchmark's tables, generated page and plots."""

import importlib
import os
from pathlib import Path

import pytest

from scripts.bench import page, tables
from scripts.bench.results import Results, System
from scripts.bench.stats import CpuUsage, sample_of
from scripts.bench.workloads import COMMIT, GET_AT, Workload

CPU_USAGE = CpuUsage(client_s=0.1, server_s=0.2, background_cpu=0.25)


def sample(workload, per_s):
    return sample_of(workload, [0.001] * per_s, 1.0, CPU_USAGE)


@pytest.fixture
def results():
    """Two rounds: Statehouse twice as fast at 64 callers, half as fast alone."""
    single, concurrent = Workload(COMMIT), Workload(COMMIT, 64)
    return Results(
        machine={"CPUs": "2 x fast"},
        settings={"measured": "2 rounds"},
        systems={"statehouse": System("0.1.0", "3 nodes"), "etcd": System("3.4", "3 nodes")},
        skipped={"redis": "redis-server not found: apt-get install redis-server"},
        samples={
            "statehouse": [
                *(sample(single, 50), sample(concurrent, 2000), sample(Workload(GET_AT), 10)),
                *(sample(single, 50), sample(concurrent, 2200)),
            ],
            "etcd": [
                sample(single, 100),
                sample(concurrent, 1000),
                sample(single, 100),
                sample(concurrent, 1000),
            ],
        },
        failovers_s={"dies": {"etcd": [1.0, 3.0, 2.0]}},
    )


@pytest.fixture
def plots():
    """The plots module. Skips outside CI if matplotlib is missing."""
    if os.environ.get("CI"):
        return importlib.import_module("scripts.bench.plots")
    pytest.importorskip("matplotlib", reason="plots need matplotlib: pip install '.[dev]'")
    return importlib.import_module("scripts.bench.plots")


def lines(table):
    """Return a table's rows as lists of cells, without the separator line."""
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
    return [row for row in rows if not set(row[0]) <= {"-"} or row[0] == ""]


def test_ratios_below_one_are_bold(results):
    assert lines(tables.ratios(results)) == [
        ["workload", "etcd"],
        ["commit, 1 caller", "**0.50x** (0.50 to 0.50)"],
        ["commit, 64 callers", "2.10x (2.00 to 2.20)"],
    ]


def test_targets_are_checked_against_the_median(results):
    head, *rows = lines(tables.targets(results))
    assert head[:2] == ["workload", "target"]
    verdicts = {row[0]: row[2:] for row in rows}
    assert verdicts["commits/s, 64 callers, vs. etcd"] == ["2.10x (2.00x to 2.20x)", "**no**"]
    assert verdicts["commit, 1 caller, p50, vs. etcd's put"] == ["1.00x (1.00x to 1.00x)", "yes"]


def test_skipped_system_is_listed_with_the_reason(results):
    assert ["Redis", "skipped: redis-server not found: apt-get install redis-server"] in lines(
        tables.context(results)
    )


def test_page_keeps_the_text_around_the_results(results):
    text = f"# Page\n\nbefore\n\n{page.BEGIN}\nold figures\n{page.END}\n\nafter\n"
    updated = page.with_results(text, results)
    assert updated.startswith(f"# Page\n\nbefore\n\n{page.BEGIN}\n")
    assert updated.endswith(f"{page.END}\n\nafter\n")
    assert "old figures" not in updated
    assert tables.report(results) in updated
    assert page.with_results(updated, results) == updated


def test_plots_are_reproducible(results, tmp_path, plots):
    paths = plots.draw(results, tmp_path / "one")
    redrawn_paths = plots.draw(results, tmp_path / "two")
    assert [path.name for path in paths] == ["commits.svg", "latency.svg", "ratios.svg"]
    for first_path, second_path in zip(paths, redrawn_paths, strict=True):
        assert first_path.read_bytes() == second_path.read_bytes()
    assert "Durable commits per second" in paths[0].read_text()


def test_performance_page_matches_the_saved_results():
    docs = Path(__file__).resolve().parents[3] / "docs"
    results = Results.from_json((docs / "performance/figures.json").read_text())
    text = (docs / "performance.md").read_text("utf-8")
    assert page.with_results(text, results) == text, (
        "run scripts/bench.py --from docs/performance/figures.json --page docs/performance.md"
    )
