"""Derives the sizing figures of the docs from the saved results."""

import re
from collections.abc import Mapping
from statistics import median
from typing import Final

from scripts.bench import excerpts, tables
from scripts.bench.results import Report

_TURN_INTERVAL_S: Final = 20
_BUSY_PERCENT: Final = 85
"""A Python process that uses this much of a core, or a machine of all its cores, is the limit."""


def figures(reports: Mapping[str, Report]) -> str:
    """Return a Markdown list. Sections that have no saved results are omitted."""
    sources = {"saturation": _capacity, "watches": _watches, "chat": _bytes}
    lines = [
        f"- {describe(reports[section])} {excerpts.sources({section: reports[section]})}"
        for section, describe in sources.items()
        if section in reports
    ]
    return "\n".join(lines) or "Not measured."


def follower_reads(reports: Mapping[str, Report]) -> str:
    """Return a table of what reads on followers save and cost."""
    if (report := reports.get("follower_reads")) is None:
        return "Not measured."
    table = tables.ratios(report.find(r"CPU time per turn, \d+ at once: .*|A single turn.*"))
    return f"{table}\n\n{excerpts.sources({'follower_reads': report})}"


def both_settings(reports: Mapping[str, Report]) -> str:
    """Return sentences on what reads on followers and `durability="exit"` save together."""
    report = reports.get("follower_reads")
    rows = [row for row in report.rows if "Both settings" in row.samples] if report else []
    if report is None or not rows:
        return "Not measured."
    [row] = rows
    factors = [1 / ratio for ratio in row.ratios("Neither")]
    _, exit_ms, neither_ms = row.samples.values()
    exit_factor = median(
        neither / alone for neither, alone in zip(neither_ms, exit_ms, strict=True)
    )
    return (
        "Together, the first two cut the busiest node's CPU time per turn by **a factor of"
        f" {median(factors):.1f}** ({min(factors):.1f} to {max(factors):.1f} in"
        f' {len(factors)} paired rounds), and `durability="exit"` alone by {exit_factor:.1f}.'
        f" {excerpts.sources({'follower_reads': report})}"
    )


def _capacity(report: Report) -> str:
    [rates] = report.find("Recorded turns, saturated: throughput")
    capacity = median(rates.values)
    latency_s = _value(report, "Recorded turns, saturated: latency, p50") / 1000
    conversations = _rounded(capacity / 2 * _TURN_INTERVAL_S)
    return (
        f"Three nodes served up to **{capacity:.0f} turns per second**{_range(rates.values)} of a "
        "bot with a tool, summaries and memories, counting only its database calls, "
        f"which then took {latency_s:.1f} s per turn. "
        f"{_limit(report, 'Recorded turns, saturated')} "
        f"Half of that leaves room for peaks, and is **{conversations} active conversations** "
        f"that each take a turn every {_TURN_INTERVAL_S} s."
    )


def _limit(report: Report, title: str) -> str:
    """Return a sentence that says which process had the least CPU time to spare."""
    leader = _value(report, f"{title}: leader or primary")
    if leader >= _BUSY_PERCENT:
        return f"The leader used {leader:.0f}% of a core, and was probably the limit."
    machine = _value(report, f"{title}: machine, of all its cores")
    client = _value(report, f"{title}: busiest client process")
    if machine >= _BUSY_PERCENT:
        limit = "The machine, which all nodes and clients shared, was nearly full"
        limit += " and may have been the limit"
    elif client >= _BUSY_PERCENT:
        limit = "A client process nearly filled a core and may have been the limit"
    else:
        busiest = "the leader" if leader >= client else "a client"
        limit = f"The busiest process was {busiest}, on a machine that was {machine:.0f}% busy"
    return f"{limit}; the leader used {leader:.0f}% of a core."


def _watches(report: Report) -> str:
    [row] = report.find(".* idle watches: CPU of the busiest node")
    watches, percent = row.name.partition(":")[0], median(row.values)
    return f"With **{watches}**, the busiest of three nodes uses {percent:.0f}% of a core."


def _bytes(report: Report) -> str:
    [row] = report.find(r"Chat of \d+ turns: storage per node")
    turn_kb = median(row.values) * 1000 / int(row.name.split()[2])
    return (
        f"A chat turn with two short messages stores **{turn_kb:.1f} kB** before compression and "
        "without indexes. Add the size of longer messages and tool results."
    )


def _value(report: Report, name: str) -> float:
    [row] = report.find(re.escape(name))
    return median(row.values)


def _range(values: list[float]) -> str:
    if not tables.is_unsteady(values, ""):
        return ""
    return f" ({min(values):.0f}{tables.RANGE_DASH}{max(values):.0f})"


def _rounded(value: float) -> str:
    """Format with two significant digits."""
    return f"{float(f'{value:.2g}'):,.0f}"
