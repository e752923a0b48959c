"""Derives the sizing figures of docs/capacity.md from the saved results of other sections."""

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


def _turns(report: Report) -> Iterator[str]:
    costs_ms = [median(row.values) for row in _rows(report, "Leader CPU per LangGraph turn.*")]
    low_ms, high_ms = min(costs_ms), max(costs_ms)
    rates = _CPU_BUDGET_MS / high_ms, _CPU_BUDGET_MS / low_ms
    yield (
        f"A LangGraph turn costs the leader {low_ms:.1f} to {high_ms:.1f} ms of CPU time. "
        "Concurrent turns share work, and cost less."
    )
    yield (
        f"By extrapolation, half a core serves **{_range(*rates)} turns per second**, or "
        f"**{_range(*(rate * _TURN_INTERVAL_S for rate in rates))} agents** that each take a turn "
        f"every {_TURN_INTERVAL_S} s."
    )
    for row in report.rows:
        if row.name.startswith("Leader CPU per create_agent turn"):
            cost_ms = median(row.values)
            yield (
                "A turn of `create_agent` with a tool, summaries and memories has more "
                f"commits and reads. It costs **{cost_ms:.1f} ms**, so half a core serves "
                f"**{_CPU_BUDGET_MS / cost_ms:.0f} turns per second**."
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
    """Format with two significant digits."""
    return " to ".join(f"{float(f'{value:.2g}'):,.0f}" for value in (low, high))
