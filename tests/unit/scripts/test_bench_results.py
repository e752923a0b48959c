"""How the benchmark pairs samples, compares them and generates the docs."""

import re
from argparse import Namespace
from contextlib import nullcontext
from functools import partial
from itertools import chain

import psutil
import pytest

from scripts.bench import checkout, cli, excerpts, pages, tables
from scripts.bench.errors import SaturatedError
from scripts.bench.results import BUSY, MACHINE_STATE, RELEASE, Report, Row, Target
from scripts.bench.run import ROOT, Run

COMMITS_ROW = Row(
    "commits",
    "/s",
    {"Statehouse": [10, 40, 90], "etcd 3.4": [20, 20, 100], "PostgreSQL": [5, 20, 45]},
    Target(1, "etcd 3.4"),
    higher_is_better=True,
)
LATENCY_ROW = Row(
    "latency",
    "ms",
    {"Statehouse": [2.5], "Statehouse with TLS": [1.25], "etcd 3.4": [5], "SQLite": [0.5]},
    Target(3),
)


def _table_cells(table):
    table = table.replace(tables.RANGE_DASH, "~")
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def _report(*rows, quick=False, **environment):
    defaults = {"Date": "2026-12-28", "Statehouse": "commit abc", RELEASE: "0.1.0"}
    return Report(list(rows), defaults | environment, rounds=3, quick=quick)


def test_every_system_goes_first_in_turn_and_keeps_its_column():
    order = []

    def sample(system):
        order.append(system)
        return {"position": len(order)}

    run = Run(Namespace(quick=False, rounds=3))
    samplers = {system: partial(sample, system) for system in "abc"}
    samples = run.paired(samplers, at_full_load=True)["position"]
    assert "".join(order) == "abcbcacab"
    assert list(samples.items()) == [("a", [1, 6, 8]), ("b", [2, 4, 9]), ("c", [3, 5, 7])]


def test_no_system_always_follows_the_same_one_and_a_warm_up_is_discarded():
    order = []

    def sample(system):
        order.append(system)
        return {"position": len(order)}

    run = Run(Namespace(quick=False, rounds=6))
    samplers = {system: partial(sample, system) for system in "abc"}
    samples = run.paired(samplers, at_full_load=True, warm_up=True)["position"]
    assert "".join(order) == "abc" + "abcbcacab" + "cbaacbbac"
    assert sorted(chain.from_iterable(samples.values())) == list(range(4, 22))


@pytest.mark.parametrize(("busy_percent", "is_published"), [(80, True), (99, False)])
def test_latencies_of_a_saturated_machine_are_not_published(
    monkeypatch, busy_percent, is_published
):
    monkeypatch.setattr(psutil, "cpu_percent", lambda: busy_percent)
    run, samplers = Run(Namespace(quick=False, rounds=1)), {"a": lambda: {"ms": 1}}
    assert run.paired(samplers, at_full_load=True) == {"ms": {"a": [1]}}
    with nullcontext() if is_published else pytest.raises(SaturatedError, match="99% busy"):
        assert run.paired(samplers) == {"ms": {"a": [1]}}


def test_ratios_are_computed_within_rounds_and_losses_are_bold():
    table = tables.section(_report(COMMITS_ROW)).split("\n\n")[0]
    assert _table_cells(table) == [
        ["commits", "40/s (10~90)", "20/s, **0.900x (0.500~2)**", "20/s, 2x"]
    ]


@pytest.mark.parametrize("table", [tables.summary, tables.ratios, tables.grid])
@pytest.mark.parametrize(
    ("ours", "ratio"),
    [
        ([77, 110, 126], "1.10x (0.770~1.26)"),
        ([99, 101, 102], "1.01x (0.990~1.02)"),
        ([300, 310, 401], "3.10x (3~4.01)"),
        ([30, 31, 41], "0.310x (0.300~0.410)"),
        ([300, 310, 399], "3.10x"),
        ([100, 110, 120], "1.10x"),
    ],
)
def test_a_ratio_has_its_range_if_rounds_are_on_both_sides_of_1_or_a_third_apart(
    table, ours, ratio
):
    row = Row("case: time", "ms", {"Statehouse": ours, "etcd 3.4": [100] * 3})
    [[*_, cell]] = _table_cells(table([row]))
    assert cell.rpartition(", ")[2].strip("*") == ratio


@pytest.mark.parametrize("table", [tables.summary, tables.grid])
@pytest.mark.parametrize(
    ("values", "cell"), [([27, 37, 38], "37 s (27~38)"), ([0.9, 1, 1.1], "1 s")]
)
def test_a_value_has_its_range_only_if_rounds_are_a_third_apart(table, values, cell):
    [[_, shown]] = _table_cells(table([Row("case: time", "s", {"Statehouse": values})]))
    assert shown == cell


def test_the_states_of_the_pool_are_columns_that_keep_their_losses():
    def search(name, ours):
        return Row(name, "ms", {"Statehouse": [ours], "PostgreSQL": [2]})

    rows = search("a", 1), search("b", 2), search("b, no pool", 8), search("a, empty pool", 6)
    table, _ = excerpts.excerpt({"first_search": _report(*rows)}).split("\n\n")
    assert table.split("\n")[0].replace(" ", "").endswith("PostgreSQL|inthepool|nopool|emptypool|")
    assert _table_cells(table) == [
        ["a", "1 ms, 0.500x", "", "6 ms, **3x**"],
        ["b", "2 ms, 1x", "8 ms, **4x**", ""],
    ]


def test_sections_of_different_releases_get_tables_of_their_own():
    reports = {"a": _report(COMMITS_ROW, **{RELEASE: "0.2.0"}), "b": _report(LATENCY_ROW)}
    newer, newer_source, older, older_source = excerpts.excerpt(reports).split("\n\n")
    assert [[line[0] for line in _table_cells(table)] for table in (newer, older)] == [
        ["commits"],
        ["latency"],
    ]
    assert newer_source == "From `scripts/bench.py a` on 0.2.0."
    assert older_source == "From `scripts/bench.py b` on 0.1.0."


def test_code_that_still_has_the_last_releases_version_is_not_named_that_release():
    assert checkout.release_name(checkout.RELEASE) == f"code after {checkout.RELEASE}"
    assert checkout.release_name("99.0.0") == "99.0.0"


def test_an_excerpt_has_every_comparison_with_a_peer_and_no_unchosen_row():
    alone = Row.single("memory", "MiB", 100)
    text = excerpts.excerpt({"a": _report(COMMITS_ROW, alone), "b": _report(LATENCY_ROW)})
    table, _ = text.split("\n\n")
    assert table.split("\n")[0].replace(" ", "") == "||Statehouse|etcd3.4|PostgreSQL|SQLite|"
    assert _table_cells(table) == [
        ["commits", "40/s (10~90)", "20/s, **0.900x (0.500~2)**", "20/s, 2x", ""],
        ["latency", "2.50 ms", "5 ms, 0.500x", "", "0.500 ms, **5x**"],
    ]


def test_a_chosen_row_keeps_its_variants_and_shows_no_target():
    row = Row("page", "ms", {"Statehouse": [1, 3], "short": [2, 2]}, Target(0.95, "short"))
    table, _ = excerpts.excerpt({"large_histories": _report(row)}).split("\n\n")
    assert _table_cells(table) == [["page", "2 ms (1~3)", "2 ms, 1x (0.500~1.50)"]]


def test_only_the_full_results_show_an_earlier_release():
    samples = {"Statehouse": [1], "Statehouse 0.15.0": [4], "Statehouse among 100": [2]}
    report = _report(Row("search", "ms", samples))
    table, _ = excerpts.excerpt({"age": report}).split("\n\n")
    assert _table_cells(table) == [["search", "1 ms", "2 ms, 0.500x"]]
    assert "Statehouse 0.15.0" in tables.section(report)


def test_a_grid_has_a_column_for_each_case_and_adds_up_the_seeds():
    def count(name, first, second):
        values, totals = {"Seed 1": [first], "Seed 2": [second]}, {"Seed 1": 4, "Seed 2": 6}
        return Row(name, "", values, totals=totals)

    rows = (
        count("Judge, a: found", 1, 2),
        count("Judge, b: found", 4, 6),
        count("Judge, b: x", 0, 1),
    )
    table = tables.grid(rows)
    assert table.split("\n")[0].replace(" ", "") == "|Judge|a|b|"
    assert _table_cells(table) == [["found", "3 of 10", "10 of 10"], ["x", "", "1 of 10"]]


def test_an_excerpt_names_its_command_and_each_section_from_a_busy_machine():
    reports = {"a": _report(LATENCY_ROW), "b": _report(LATENCY_ROW, **{MACHINE_STATE: BUSY})}
    assert excerpts.sources(reports) == (
        "From `scripts/bench.py a b` on 0.1.0. **The results of `b` are from a busy machine.**"
    )


def test_a_row_that_shows_only_its_ratios_still_shows_a_loss():
    row = Row("A round trip", "ms", {"Statehouse": [6], "PostgreSQL": [3]})
    table, _ = excerpts.excerpt({"turn": _report(row)}).split("\n\n")
    assert _table_cells(table) == [["A round trip", "**2x**"]]


def test_a_peer_below_the_clock_resolution_has_no_ratio():
    row = Row("CPU", "ms", {"Statehouse": [1], "PostgreSQL": [0]})
    assert _table_cells(tables.section(_report(row))) == [["CPU", "1 ms", "0 ms"]]
    assert row.peers == []


def test_targets_are_met_missed_or_not_measured():
    skipped = Row("pause", "ms", {"Statehouse": [1]}, Target(1.5, "etcd 3.4"))
    results = [
        cells[-1] for cells in _table_cells(tables.targets([LATENCY_ROW, COMMITS_ROW, skipped]))
    ]
    assert results == ["met", "**missed**", "**not measured**"]


def test_counts_show_their_totals_and_one_bad_seed_misses_the_target():
    values, totals = {"Seed 1": [0], "Seed 2": [1]}, {"Seed 1": 61, "Seed 2": 76}
    row = Row("left", "", values, Target(0), totals=totals)
    counts, targets = tables.section(_report(row, **{MACHINE_STATE: BUSY})).split("\n\n")
    assert _table_cells(counts) == [["left", "0 of 61", "1 of 76"]]
    assert _table_cells(targets) == [["left", "≤ 0", "1", "**missed**"]]


def test_a_mean_of_counts_weighs_each_seed_by_its_total():
    values, totals = {"Seed 1": [90], "Seed 2": [210]}, {"Seed 1": 1, "Seed 2": 3}
    row = Row("decisions", "", values, Target(78), totals=totals, is_mean=True)
    text = " ".join(tables.section(Report([row], {}, 1, quick=False)).split())
    assert "| decisions | 90 | 70 |" in text
    assert "| decisions | ≤ 78 | 75 | met |" in text


def test_a_saved_report_keeps_its_targets(tmp_path):
    report = _report(COMMITS_ROW, LATENCY_ROW)
    report.save(tmp_path / "saved.json")
    assert Report.load(tmp_path / "saved.json") == report


def test_environment_names_the_sections_that_differ():
    reports = {"a": _report(CPUs="2", Date="Monday"), "b": _report(CPUs="2", Date="Friday")}
    assert _table_cells(tables.environment(reports, ("Date", "CPUs"))) == [
        ["Date", "Monday (a)"],
        ["Date", "Friday (b)"],
        ["CPUs", "2"],
    ]


@pytest.mark.parametrize("quick", [False, True])
def test_repeating_a_section_updates_the_summary_and_keeps_the_others(tmp_path, quick):
    page = tmp_path / "docs" / "performance.md"
    page.parent.mkdir()
    blocks = [f"<!-- results: {name} -->\n<!-- end of results -->" for name in ("a b", "a", "b")]
    page.write_text("\nProse.\n".join(blocks))
    _report(COMMITS_ROW).save(pages.results_file(tmp_path, "a"))
    _report(LATENCY_ROW).save(pages.results_file(tmp_path, "b"))
    pages.update(tmp_path)
    assert "**5x**" in page.read_text()

    repeated = _report(Row("latency", "ms", {"Statehouse": [3.5], "SQLite": [0.5]}), quick=quick)
    repeated.save(pages.results_file(tmp_path, "b"))
    assert Report.load(pages.results_file(tmp_path, "b")) == repeated
    assert list(pages.outdated(tmp_path)) == [page]
    pages.update(tmp_path)
    summary, first, second = page.read_text().split("\nProse.\n")
    assert "**7x**" in summary
    assert "**5x**" not in summary
    assert "40/s" in first
    assert ("--quick" in summary) == ("--quick" in second) == quick


def test_the_docs_match_the_saved_results():
    assert list(pages.outdated(ROOT)) == [], "run scripts/bench.py --render"


@pytest.mark.parametrize("page", ["README.md", "docs/sdk/search.md"])
def test_the_pages_that_quote_figures_lack_none(page):
    assert ": not measured." not in (ROOT / page).read_text("utf-8")


def test_the_performance_page_has_every_comparison():
    page = (ROOT / "docs" / "performance.md").read_text("utf-8")
    shown = {name for block in pages.BLOCK.finditer(page) for name in block[2].split()}
    compared = {
        section
        for section, report in pages.saved_reports(ROOT).items()
        if any(row.peers for row in report.rows)
    }
    assert compared <= shown
    assert ": not measured." not in page


def test_no_pattern_of_the_excerpts_is_out_of_date():
    reports = pages.saved_reports(ROOT)
    for patterns in (excerpts.FIGURES, excerpts.GRIDS, excerpts.RATIOS):
        for section, pattern in patterns.items():
            assert any(re.fullmatch(pattern, row.name) for row in reports[section].rows), section
    for section, pattern in excerpts.CASES.items():
        assert any(re.search(pattern, row.name) for row in reports[section].rows), section


def test_show_prints_every_saved_row(capsys):
    assert cli.main(["--show"]) == 0
    output = capsys.readouterr().out
    for report in pages.saved_reports(ROOT).values():
        assert report.environment["Statehouse"] in output
        assert [row.name for row in report.rows if row.name not in output] == []


def test_show_takes_sections_and_names_one_without_results(capsys):
    assert cli.main(["fleet", "--show"]) == 0
    assert re.findall(r"^## (\w+)", capsys.readouterr().out, re.MULTILINE) == ["fleet"]
    assert cli.main(["search", "--show"]) == 1
    assert "search has no saved results" in capsys.readouterr().err
