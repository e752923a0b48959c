"""Derives the sizing figures of docs/capacity.md and docs/production.md from the saved results."""

import re
from collections.abc import Iterator, Mapping
from statistics import median
from typing import Final

from scripts.bench.results import Report, Row

_CPU_BUDGET_MS: Final = 500
_TURN_INTERVAL_S: Final = 20


def figures(reports: Mapping[str, Report]) -> str:
    """Return a Markdown list. Sections that have no saved results are omitted."""
    sources = {"turn": _turns, "watches": _watches, "chat": _bytes}
    lines = [
        f"- {line}"
        for section, describe in sources.items()
        if section in reports
        for line in describe(reports[section])
    ]
    return "\n".join(lines) or "Not measured."


def throughput(reports: Mapping[str, Report]) -> str:
    """Return a paragraph on how many turns of a support agent a cluster serves."""
    return _support_turn(reports["turn"]) if "turn" in reports else "Not measured."


def _support_turn(report: Report) -> str:
    [row] = _rows(report, "Leader CPU per create_agent turn, one at a time")
    cost_ms = median(row.values)
    rate = _CPU_BUDGET_MS / cost_ms
    caveat = f" These results are {report.caveat}." if report.caveat else ""
    return (
        "A turn of `create_agent` with a tool, summaries and memories costs the leader "
        f"{cost_ms:.1f} ms of CPU time. Half a core then serves **{rate:.0f} turns per second**, "
        f"or **{_rounded(rate * _TURN_INTERVAL_S)} active conversations** that each take a turn "
        f"every {_TURN_INTERVAL_S} s.{caveat}"
    )


def _turns(report: Report) -> Iterator[str]:
    yield _support_turn(report)
    costs_ms = [median(row.values) for row in _rows(report, "Leader CPU per LangGraph turn.*")]
    low_ms, high_ms = min(costs_ms), max(costs_ms)
    rates = _CPU_BUDGET_MS / high_ms, _CPU_BUDGET_MS / low_ms
    yield (
        f"A turn of a graph without middleware or memories costs {low_ms:.1f} to {high_ms:.1f} ms. "
        "Concurrent turns share work, and cost less. "
        f"By extrapolation, half a core serves **{_range(*rates)} turns per second**, or "
        f"**{_range(*(rate * _TURN_INTERVAL_S for rate in rates))} agents** that each take a turn "
        f"every {_TURN_INTERVAL_S} s."
    )


def _watches(report: Report) -> Iterator[str]:
    [row] = _rows(report, ".* idle watches: CPU of the busiest node")
    watches, percent = row.name.partition(":")[0], median(row.values)
    yield f"With **{watches}**, the busiest of three nodes uses {percent:.0f}% of a core."


def _bytes(report: Report) -> Iterator[str]:
    [row] = _rows(report, r"Chat of \d+ turns: storage per node")
    turn_kb = median(row.values) * 1000 / int(row.name.split()[2])
    yield (
        f"A chat turn with two short messages stores **{turn_kb:.1f} kB** before compression and "
        "without indexes. Add the size of longer messages and tool results."
    )


def _rows(report: Report, pattern: str) -> list[Row]:
    rows = [row for row in report.rows if re.fullmatch(pattern, row.name)]
    if not rows:
        raise LookupError(f"the saved results have no row named {pattern!r}")
    return rows


def _range(low: float, high: float) -> str:
    return f"{_rounded(low)} to {_rounded(high)}"


def _rounded(value: float) -> str:
    """Format with two significant digits."""
    return f"{float(f'{value:.2g}'):,.0f}"
