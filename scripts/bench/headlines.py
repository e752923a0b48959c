"""Words the figures that the README and the search guide take from the saved results."""

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final

from scripts.bench import excerpts, tables
from scripts.bench.results import RELEASE, Report

_ROUNDS_FOR_A_MEDIAN: Final = 10
"""The median of fewer rounds that disagree would not repeat, so only their range is given."""
_POSTGRESQL: Final = "PostgreSQL"
_SEARCHES: Final = {
    "Semantic": r".*: a semantic search",
    "With a filter, or across all users": r".*: (.* filter|a search of all)",
    "A client's first by keywords": r".*: a keyword search",
}


def readme(reports: Mapping[str, Report]) -> str:
    """Return the README's list of figures, with the releases that they are from."""
    lines = {
        ("turn",): _turn,
        ("first_search",): _search,
        ("long_run",): _space,
        ("fleet", "failover"): _commits,
        ("saturation",): _capacity,
    }
    used = [reports[section] for sections in lines for section in sections if section in reports]
    releases = " and ".join(sorted({report.environment[RELEASE] for report in used}))
    caveats = sorted({report.caveat for report in used} - {""})
    introduction = [
        f"These [benchmarks](docs/performance.md) ran {releases},",
        "with all servers on one two-core machine.",
        *(f"**Some are {caveat}.**" for caveat in caveats),
    ]
    items = [f"- {_if_measured(word, sections, reports)}" for sections, word in lines.items()]
    return "\n".join([" ".join(introduction), "", *items])


def beyond_the_pool(reports: Mapping[str, Report]) -> str:
    """Return a table of how much longer each kind of search takes without the pool."""
    return _if_measured(_beyond_the_pool, ("first_search",), reports)


def _if_measured(
    word: Callable[..., str], sections: Sequence[str], reports: Mapping[str, Report]
) -> str:
    """A run skips the systems that are not installed, so a column may be missing."""
    try:
        return word(*(reports[section] for section in sections))
    except LookupError:
        return f"`{' '.join(sections)}`: not measured."


def _beyond_the_pool(report: Report) -> str:
    lines = []
    for kind, pattern in _SEARCHES.items():
        pooled, unpooled = report.find(pattern), report.find(f"{pattern}, no pool")
        factors = [
            median(slow.values) / median(fast.values)
            for fast, slow in zip(pooled, unpooled, strict=True)
        ]
        ratios = [median(row.ratios(_POSTGRESQL)) for row in unpooled]
        lines.append([kind, f"{_span(factors)} times", f"{_span(ratios)} times"])
    header = ["Search", "CPU time, compared with records in the pool", "Compared with PostgreSQL"]
    return f"{tables.table(header, lines)}\n\n{excerpts.sources({'first_search': report})}"


def _turn(report: Report) -> str:
    [time] = report.find("Support agent, loopback: a turn")
    [cpu] = report.find("Support agent, loopback: server CPU per turn")
    extra_ms = median(time.values) - median(time.samples[_POSTGRESQL])
    return (
        "**PostgreSQL is faster for turns.** Without the model's time, ours take "
        f"{_figure(time.ratios(_POSTGRESQL))} times as long, or {_number(extra_ms)} ms more. "
        f"Three nodes use {_figure(cpu.ratios(_POSTGRESQL))} times one PostgreSQL server's CPU."
    )


def _search(report: Report) -> str:
    [row] = report.find(r"[\d,]+ chunks: a semantic search")
    return (
        f"**Exact semantic search** of {row.name.partition(':')[0]} takes "
        f"{_figure(row.ratios(_POSTGRESQL))} times pgvector's CPU time."
    )


def _space(report: Report) -> str:
    percents = [100 * median(row.ratios(_POSTGRESQL)) for row in report.find(".*: disk .*")]
    return (
        f"A long thread takes {min(percents):.0f}% to {max(percents):.0f}% of PostgreSQL's space, "
        "without either system's log."
    )


def _commits(fleet: Report, failover: Report) -> str:
    [commits] = fleet.find(r"\d+ clients: commits")
    [crash] = failover.find("Failover after the leader crashes")
    etcds = [column for column in commits.peers if column.startswith("etcd")]
    ratios = commits.ratios(etcds[0])
    return (
        f"With {commits.name.partition(':')[0]}, it commits at {_figure(ratios)} "
        f"times etcd's rate. A crashed leader is replaced in {_figure(crash.values, 's')} seconds."
    )


def _capacity(report: Report) -> str:
    [row] = report.find("Whole application: saturated")
    return (
        f"A whole bot and its cluster [served {_figure(row.values, 'turns/s')} turns a second]"
        "(docs/performance.md#turns-per-second)."
    )


def _figure(values: Sequence[float], unit: str = "x") -> str:
    """Format the rounds' median, or their range, or both."""
    middle = _number(median(values))
    if not tables.is_unsteady(values, unit):
        return middle
    spread = f"{_number(min(values))}{tables.RANGE_DASH}{_number(max(values))}"
    return f"{middle} ({spread})" if len(values) >= _ROUNDS_FOR_A_MEDIAN else spread


def _span(values: Sequence[float]) -> str:
    low, high = _number(min(values)), _number(max(values))
    return low if low == high else f"{low} to {high}"


def _number(value: float) -> str:
    """Format with two significant digits."""
    return f"{float(f'{value:.2g}'):,g}"
