"""The capacity guide's figures follow from the saved benchmark results."""

import pytest

from scripts.bench import sizing
from scripts.bench.results import Report, Row


def report(values):
    return Report([Row.single(name, "", value) for name, value in values.items()], {}, 1, False)


def test_figures_are_derived_from_the_results():
    turn_results = {
        "Leader CPU per LangGraph turn, alone": 12.0,
        "Leader CPU per LangGraph turn, busy": 4.0,
        "Leader CPU per create_agent turn, one at a time": 25.0,
    }
    text = sizing.figures(
        {
            "turn": report(turn_results),
            "watches": report({"5,000 idle watches: CPU of the busiest node": 11.2}),
            "chat": report({"Chat of 200 turns: storage per node": 1.5}),
        }
    )
    for figure in ("42 to 120 turns per second", "830 to 2,500 agents", "uses 11% of", "7.5 kB"):
        assert figure in text
    throughput = sizing.throughput({"turn": report(turn_results)})
    assert "**20 turns per second**, or **400 active conversations**" in throughput
    assert text.startswith(f"- {throughput}\n")


def test_missing_results_are_not_hidden():
    assert sizing.figures({}) == sizing.throughput({}) == "Not measured."
    with pytest.raises(LookupError, match="Leader CPU"):
        sizing.figures({"turn": report({"A renamed row": 1.0})})
