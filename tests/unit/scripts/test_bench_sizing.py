"""The capacity guide's figures follow from the saved benchmark results."""

import pytest

from scripts.bench import sizing
from scripts.bench.results import RELEASE, Report, Row


def report(values):
    rows = [Row.single(name, "", value) for name, value in values.items()]
    return Report(rows, {RELEASE: "0.1.0"}, 1, False)


def saturation(leader=70, machine=99, client=20):
    cpu_use = {
        "leader or primary": leader,
        "machine, of all its cores": machine,
        "busiest client process": client,
    }
    values = {
        "Recorded turns, saturated: throughput": 41,
        "Recorded turns, saturated: latency, p50": 2480,
    }
    values |= {f"Recorded turns, saturated: {name}": percent for name, percent in cpu_use.items()}
    return {"saturation": report(values)}


def test_figures_are_derived_from_the_results():
    text = sizing.figures(
        saturation()
        | {
            "watches": report({"5,000 idle watches: CPU of the busiest node": 11.2}),
            "chat": report({"Chat of 200 turns: storage per node": 1.5}),
        }
    )
    for figure in ("uses 11% of", "7.5 kB"):
        assert figure in text
    throughput = text.splitlines()[0]
    for figure in (
        "**41 turns per second**",
        "2.5 s per turn",
        "**410 active",
        "`scripts/bench.py saturation`",
    ):
        assert figure in throughput


@pytest.mark.parametrize(
    ("cpu_use", "limit"),
    [
        ({"leader": 97}, "The leader used 97% of a core, and was probably the limit"),
        ({}, "nodes and clients shared, was nearly full and may have been the limit"),
        ({"machine": 40, "client": 99}, "A client process nearly filled a core and may have been"),
        ({"machine": 40}, "The busiest process was the leader, on a machine that was 40% busy"),
    ],
)
def test_the_likely_limit_is_named_as_a_guess(cpu_use, limit):
    assert limit in sizing.figures(saturation(**cpu_use))


def test_missing_results_are_not_hidden():
    assert sizing.figures({}) == "Not measured."
    with pytest.raises(LookupError, match="idle watches"):
        sizing.figures({"watches": report({"A renamed row": 1.0})})


def test_the_factor_of_both_settings_is_paired_within_each_round():
    samples = {"Both settings": [5, 10, 2], "Only exit": [6, 12, 8], "Neither": [10, 30, 8]}
    followers = Row("A single turn", "ms", {"Reads on followers": [7], "Reads on the leader": [10]})
    rows = [followers, Row("Combined", "ms", samples)]
    reports = {"follower_reads": Report(rows, {RELEASE: "0.1.0"}, 3, False)}
    text = sizing.both_settings(reports)
    for figure in ("**a factor of 3.0** (2.0 to 4.0", "alone by 1.7"):
        assert figure in text
    assert "0.700x" in sizing.follower_reads(reports)
    assert "Combined" not in sizing.follower_reads(reports)
