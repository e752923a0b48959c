"""Draws reproducible SVG plots of the results. Only this module needs matplotlib."""

from pathlib import Path
from typing import Any

from matplotlib import pyplot

from scripts.bench.results import Results
from scripts.bench.stats import P50, P99, RATE
from scripts.bench.tables import NAMES
from scripts.bench.targets import OURS
from scripts.bench.workloads import CALLERS, COMMIT, GET, Workload

COLORS = {
    "statehouse": "#1f6f8b",
    "etcd": "#e07a3f",
    "postgresql": "#8a8fb5",
    "redis": "#b5524a",
}
STYLE = {
    "svg.fonttype": "none",
    "svg.hashsalt": "statehouse",
    "font.family": "sans-serif",
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "grid.color": "#dddddd",
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "figure.figsize": (6.4, 3.4),
    "figure.constrained_layout.use": True,
    "figure.facecolor": "white",
}
BARS_WIDTH = 0.8


def draw(results: Results, directory: Path) -> list[Path]:
    """Draw every plot for which there are results; return the files."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = []
    pyplot.switch_backend("svg")
    with pyplot.rc_context(STYLE):
        for name, plot in PLOTS.items():
            figure, axes = pyplot.subplots()
            if plot(results, axes):
                path = directory / f"{name}.svg"
                # Omit the date so that the file changes only when the results do.
                figure.savefig(path, metadata={"Date": None})
                paths.append(path)
            pyplot.close(figure)
    return paths


def commit_rates(results: Results, axes: Any) -> bool:
    axes.set_title("Durable commits per second, 200 B")
    return _bars(results, axes, COMMIT)


def get_rates(results: Results, axes: Any) -> bool:
    axes.set_title("Linearizable gets per second, 200 B")
    return _bars(results, axes, GET)


def commit_latency(results: Results, axes: Any) -> bool:
    axes.set_title("Latency of a commit: p50 solid, p99 dashed")
    for system in results.samples:
        for measure, line in ((P50, "-"), (P99, "--")):
            points = _points(results, system, COMMIT, measure)
            label = NAMES[system] if measure == P50 else None
            _line(axes, points, line, COLORS[system], label)
    axes.set_ylabel("milliseconds")
    axes.set_yscale("log")
    axes.yaxis.set_major_formatter("{x:g}")
    return _by_callers(axes)


def ratios(results: Results, axes: Any) -> bool:
    axes.set_title("Throughput relative to etcd, same round")
    axes.axhline(1.0, color="#555555", linewidth=0.8)
    for kind, line in ((COMMIT, "-"), (GET, "--")):
        points = {}
        for callers in CALLERS:
            workload = Workload(kind, callers)
            if (ratio := results.ratio(RATE, (OURS, workload), ("etcd", workload))) is not None:
                points[callers] = ratio.median
        _line(axes, points, line, COLORS[OURS], kind)
    axes.set_ylabel("ratio to etcd")
    axes.set_ylim(bottom=0)
    return _by_callers(axes)


def _bars(results: Results, axes: Any, kind: str) -> bool:
    systems = [system for system in results.samples if _points(results, system, kind, RATE)]
    width = BARS_WIDTH / max(1, len(systems))
    for index, system in enumerate(systems):
        offset = (index - (len(systems) - 1) / 2) * width
        for callers, rate in _points(results, system, kind, RATE).items():
            axes.bar(
                CALLERS.index(callers) + offset,
                rate,
                width * 0.92,
                color=COLORS[system],
                label=NAMES[system],
            )
    axes.yaxis.set_major_formatter("{x:,.0f}")
    return _by_callers(axes)


def _points(results: Results, system: str, kind: str, measure: str) -> dict[int, float]:
    """Return the median for each measured number of callers."""
    spreads = {
        callers: results.spread(system, Workload(kind, callers), measure) for callers in CALLERS
    }
    return {callers: spread.median for callers, spread in spreads.items() if spread is not None}


def _line(axes: Any, points: dict[int, float], line: str, color: str, label: str | None) -> None:
    if points:
        positions = [CALLERS.index(callers) for callers in points]
        axes.plot(positions, points.values(), line, marker="o", color=color, label=label)


def _by_callers(axes: Any) -> bool:
    """Add the x axis and the legend; return whether anything was plotted."""
    axes.set_xlabel("callers of one client process")
    axes.set_xticks(range(len(CALLERS)), [str(callers) for callers in CALLERS])
    labels = dict(zip(*reversed(axes.get_legend_handles_labels()), strict=True))
    if labels:
        axes.legend(labels.values(), labels.keys())
    return bool(labels)


PLOTS = {
    "commits": commit_rates,
    "gets": get_rates,
    "latency": commit_latency,
    "ratios": ratios,
}
