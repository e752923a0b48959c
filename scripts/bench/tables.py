"""Formats results as Markdown tables. Every value is the median over the rounds."""

from collections.abc import Callable, Sequence
from statistics import median

from scripts.bench.results import Results
from scripts.bench.stats import P50, P99, RATE
from scripts.bench.targets import OURS, TARGETS
from scripts.bench.workloads import Workload

NAMES = {
    "statehouse": "Statehouse",
    "etcd": "etcd",
    "postgresql": "PostgreSQL",
    "redis": "Redis",
}
NOTHING = "-"

Row = list[str]


def report(results: Results) -> str:
    """All tables, with a heading each."""
    sections = [
        ("Targets", targets(results)),
        ("Throughput: operations per second", rates(results)),
        ("Latency: p50 / p99 in milliseconds", latencies(results)),
        ("Relative throughput: ratio of Statehouse to each system", ratios(results)),
        ("CPU time per operation: client / servers, in microseconds", cpu_time(results)),
        ("Failover time", failovers(results)),
        ("Systems and environment", context(results)),
    ]
    return "\n\n".join(f"### {heading}\n\n{table}" for heading, table in sections if table)


def targets(results: Results) -> str:
    rows = [["workload", "target", "measured: median (lowest to highest)", ""]]
    for target in TARGETS:
        spread = target.measured(results)
        if spread is not None:
            verdict = "yes" if target.met(spread) else "**no**"
            rows.append([target.text, target.requirement, target.format(spread), verdict])
    return _table(rows)


def rates(results: Results) -> str:
    def cell(system: str, workload: Workload) -> str:
        spread = results.spread(system, workload, RATE)
        if spread is None:
            return NOTHING
        return f"{spread.median:,.0f} ({spread.low:,.0f} to {spread.high:,.0f})"

    return _by_system(results, cell)


def latencies(results: Results) -> str:
    def cell(system: str, workload: Workload) -> str:
        p50, p99 = (results.spread(system, workload, measure) for measure in (P50, P99))
        return f"{p50.median:.2f} / {p99.median:.2f}" if p50 and p99 else NOTHING

    return _by_system(results, cell)


def ratios(results: Results) -> str:
    def cell(system: str, workload: Workload) -> str:
        if system == OURS:
            return NOTHING
        spread = results.ratio(RATE, (OURS, workload), (system, workload))
        if spread is None:
            return NOTHING
        # Highlight where the other system is faster.
        times = f"{spread.median:.2f}x"
        bold = f"**{times}**" if spread.median < 1 else times
        return f"{bold} ({spread.low:.2f} to {spread.high:.2f})"

    others = [system for system in results.samples if system != OURS]
    return _by_system(results, cell, others) if OURS in results.samples else ""


def cpu_time(results: Results) -> str:
    def cell(system: str, workload: Workload) -> str:
        client = results.spread(system, workload, "client_us")
        servers = results.spread(system, workload, "server_us")
        return f"{client.median:,.0f} / {servers.median:,.0f}" if client and servers else NOTHING

    return _by_system(results, cell)


def failovers(results: Results) -> str:
    rows = [["the leader", "system", "median", "all, in seconds"]]
    for loss, by_system in results.failovers_s.items():
        for system, all_s in by_system.items():
            formatted = ", ".join(f"{seconds:.2f}" for seconds in all_s)
            rows.append([loss, NAMES[system], f"{median(all_s):.2f} s", formatted])
    return _table(rows)


def context(results: Results) -> str:
    rows = [["", ""]]
    rows += [
        [NAMES[name], f"{system.version}: {system.setup}"]
        for name, system in results.systems.items()
    ]
    rows += [[NAMES[name], f"skipped: {reason}"] for name, reason in results.skipped.items()]
    rows += [[name, value] for name, value in (results.machine | results.settings).items()]
    if (background := results.background_cpu()) is not None:
        used = f"used {background.median:.0%} of the CPUs, at most {background.high:.0%}"
        rows.append(["other processes", used])
    return _table(rows)


def _by_system(
    results: Results, cell: Callable[[str, Workload], str], systems: Sequence[str] | None = None
) -> str:
    columns = list(results.samples if systems is None else systems)
    rows = [["workload", *(NAMES[system] for system in columns)]]
    for workload in results.workloads():
        cells = [cell(system, workload) for system in columns]
        if set(cells) != {NOTHING}:
            rows.append([str(workload), *cells])
    return _table(rows)


def _table(rows: list[Row]) -> str:
    """Return a table padded for reading in a terminal, or "" if it has no data."""
    if len(rows) < 2 or len(rows[0]) < 2:
        return ""
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |"
        for row in rows
    ]
    rule = "|" + "|".join("-" * (width + 2) for width in widths) + "|"
    return "\n".join([lines[0], rule, *lines[1:]])
