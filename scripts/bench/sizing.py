"""Derives the sizing figures of the docs from the saved results."""

import re
from collections.abc import Iterator, Mapping
from statistics import median
from typing import Final

from scripts.bench import excerpts, tables
from scripts.bench.results import Report, Row

_TURN_INTERVAL_S: Final = 20
_PLANNED_FRACTION: Final = 0.5
"""The share of the capacity to plan for. The rest is for peaks."""
_BUSY_PERCENT: Final = 85
"""A Python process that uses this much of a core, or a machine of all its cores, is the limit."""


def figures(reports: Mapping[str, Report]) -> str:
    """Return a Markdown list. Sections that have no saved results are omitted."""
    sources = {"saturation": _turns, "turn": _costs, "watches": _watches, "chat": _bytes}
    lines = [
        f"- {line}"
        for section, describe in sources.items()
        if section in reports
        for line in describe(reports[section])
    ]
    return "\n".join(lines) or "Not measured."


def memory(reports: Mapping[str, Report]) -> str:
    """Return a table of a node's peak memory under the loads that need the most."""
    patterns = {
        "memories": ".*: peak memory of a node",
        "records": ".*: a node's peak memory",
        "capacity": "1,000 clients .*: node's peak memory",
    }
    rows = [
        Row.single(row.name.partition(": ")[0], row.unit, median(row.values))
        for section, pattern in patterns.items()
        if section in reports
        for row in _rows(reports[section], pattern)
    ]
    return tables.summary(rows) if rows else "Not measured."


def follower_reads(reports: Mapping[str, Report]) -> str:
    """Return a table of what reads on followers save and cost."""
    if (report := reports.get("follower_reads")) is None:
        return "Not measured."
    rows = [row for row in report.rows if "Reads on followers" in row.samples]
    table = tables.summary(rows, subject="Reads on followers")
    return f"{table}\n\n{excerpts.sources({'follower_reads': report})}"


def both_settings(reports: Mapping[str, Report]) -> str:
    """Return sentences on what reads on followers and `durability="exit"` save together."""
    report = reports.get("follower_reads")
    rows = [row for row in report.rows if "Both settings" in row.samples] if report else []
    if report is None or not rows:
        return "Not measured."
    [row] = rows
    factors = [1 / ratio for ratio in row.ratios("Neither")]
    both_ms, exit_ms, neither_ms = (median(times_ms) for times_ms in row.samples.values())
    return (
        "Together, the first two cut the busiest node's CPU time per turn by **a factor of"
        f" {median(factors):.1f}** ({min(factors):.1f} to {max(factors):.1f} in"
        f" {len(factors)} paired rounds). A support agent's turn took {neither_ms:.1f} ms with"
        f' neither setting, {exit_ms:.1f} ms with `durability="exit"` alone, and {both_ms:.1f} ms'
        f" with both. {excerpts.sources({'follower_reads': report})}"
    )


def _capacity(report: Report) -> str:
    capacity = _value(report, "Recorded turns, saturated: throughput")
    latencies = _rows(report, r"Recorded turns, \d+ turns/s: latency, p50")
    by_rate = {int(row.name.split()[2]): median(row.values) for row in latencies}
    rate = min(by_rate, key=lambda rate: abs(rate - capacity * _PLANNED_FRACTION))
    caveat = f" These results are {report.caveat}." if report.caveat else ""
    return (
        f"Three nodes served up to **{capacity:.0f} turns per second** of a bot with a tool, "
        "summaries and memories, counting only its database calls. "
        f"{_limit(report, 'Recorded turns, saturated')} "
        f"At {rate} turns per second, which leaves room for peaks, a turn's calls took "
        f"{by_rate[rate]:.0f} ms. That is **{_rounded(rate * _TURN_INTERVAL_S)} active "
        f"conversations** that each take a turn every {_TURN_INTERVAL_S} s.{caveat}"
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


def _turns(report: Report) -> Iterator[str]:
    yield _capacity(report)
    [row] = _rows(report, "Whole application: saturated")
    peers = "".join(f", and {median(row.samples[peer]):.0f} on {peer}" for peer in row.peers)
    yield (
        f"With LangGraph itself on the same machine, the agent ran {median(row.values):.0f} turns "
        f"per second on Statehouse{peers}. {_limit(report, 'Whole application, on Statehouse')}"
    )


def _costs(report: Report) -> Iterator[str]:
    costs_ms = [median(row.values) for row in _rows(report, "Leader CPU per LangGraph turn.*")]
    agent_ms = _value(report, "Leader CPU per create_agent turn, one at a time")
    yield (
        f"One at a time, a turn of `create_agent` costs the leader {agent_ms:.1f} ms of CPU time. "
        "Concurrent turns share work, and cost less: one of a graph without middleware or memories "
        f"costs from {max(costs_ms):.1f} ms under a light load to {min(costs_ms):.1f} ms under a "
        "heavy one."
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


def _value(report: Report, name: str) -> float:
    [row] = _rows(report, re.escape(name))
    return median(row.values)


def _rounded(value: float) -> str:
    """Format with two significant digits."""
    return f"{float(f'{value:.2g}'):,.0f}"
