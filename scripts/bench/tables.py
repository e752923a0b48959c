"""Formats results as Markdown, for the terminal and for the docs."""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from statistics import median

from scripts.bench.results import Report, Row, Target


def section(report: Report) -> str:
    """Return the tables of a section. Consecutive rows with the same columns share one."""
    tables = [
        _table(["", *columns], [_cells(row) for row in rows])
        for columns, rows in groupby(report.rows, lambda row: list(row.samples))
    ]
    if any(row.target for row in report.rows):
        tables.append(targets(report.rows))
    if report.caveat:
        tables.append(f"These results are {report.caveat}.")
    return "\n\n".join(tables)


def caveats(reports: Mapping[str, Report]) -> str:
    """Return a paragraph for each caveat, which names the sections that it applies to."""
    sections = defaultdict(list)
    for name, report in reports.items():
        sections[report.caveat].append(name)
    return "".join(
        f"**These sections are {caveat}: {', '.join(names)}.**\n\n"
        for caveat, names in sections.items()
        if caveat
    )


def targets(rows: Iterable[Row]) -> str:
    """Return a table of the rows that have targets."""
    lines = [_target_cells(row, target) for row in rows for target in row.targets]
    return _table(["", "Target", "Measured", "Result"], lines)


def comparisons(rows: Iterable[Row], *, wins: bool) -> str:
    """Return a table of every comparison with a peer that Statehouse wins, or that it loses."""
    lines = []
    for row in rows:
        ratios = [
            f"{_number(median(row.ratios(peer)))}x {peer}"
            for peer in row.peers
            if row.reaches(row.ratios(peer), 1) == wins
        ]
        if ratios:
            lines.append([row.name, _quantity(median(row.values), row.unit), "; ".join(ratios)])
    return _table(["", "Statehouse", "Ratio"], lines) if lines else "In none of the measurements."


def headline(rows: Iterable[tuple[Row, str]]) -> str:
    """Return a table that compares each row with one peer. Losses are bold."""
    lines = []
    for row, peer in rows:
        ratios = row.ratios(peer)
        ratio = _quantity(median(ratios), "x")
        lines.append(
            [
                row.name,
                _quantity(median(row.values), row.unit),
                f"{peer}: {_quantity(median(row.samples[peer]), row.unit)}",
                ratio if row.reaches(ratios, 1) else f"**{ratio}**",
                _difference(row, peer),
            ]
        )
    return _table(["", "Statehouse", "Compared with", "Ratio", "Difference"], lines)


def environment(reports: Mapping[str, Report]) -> str:
    """Return a table of machines and versions. Where sections differ, it names them."""
    sections: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, report in reports.items():
        for label, value in (report.environment | {"Rounds": str(report.rounds)}).items():
            sections[label][value].append(name)
    lines = [
        [label, value if len(values) == 1 else f"{value} ({', '.join(names)})"]
        for label, values in sections.items()
        for value, names in values.items()
    ]
    return _table(["", "Value"], lines)


def _cells(row: Row) -> list[str]:
    if row.totals and row.is_mean:
        means = [_number(sum(row.samples[name]) / total) for name, total in row.totals.items()]
        return [row.name, *means]
    if row.totals:
        counts = [f"{sum(row.samples[name]):,} of {total:,}" for name, total in row.totals.items()]
        return [row.name, *counts]
    cells = [row.name, _spread(row.values, row.unit)]
    for column, values in list(row.samples.items())[1:]:
        cell = _quantity(median(values), row.unit)
        if all(values):
            ratios = row.ratios(column)
            is_loss = column in row.peers and not row.reaches(ratios, 1)
            cell += f", **{_spread(ratios, 'x')}**" if is_loss else f", {_spread(ratios, 'x')}"
        cells.append(cell)
    return cells


def _difference(row: Row, column: str) -> str:
    """Format the median of the rounds' differences, with its sign."""
    value = median(a - b for a, b in zip(row.values, row.samples[column], strict=True))
    return ("+" if value > 0 else "") + _quantity(value, row.unit)


def _target_cells(row: Row, target: Target) -> list[str]:
    column = target.relative_to
    unit = "x" if column else row.unit
    bound = f"{'≥' if row.higher_is_better else '≤'} {_quantity(target.bound, unit)}"
    if column:
        bound += f" {column}"
    if (values := row.target_values(target)) is None:
        return [row.name, bound, "", "**not measured**"]
    result = "met" if row.reaches(values, target.bound) else "**missed**"
    return [row.name, bound, _spread(values, unit), result]


def _spread(values: Sequence[float], unit: str) -> str:
    """Format the median, with the range unless it is empty."""
    low, high = _number(min(values)), _number(max(values))
    return _quantity(median(values), unit) + ("" if low == high else f" ({low} to {high})")


def _quantity(value: float, unit: str) -> str:
    separator = "" if unit in ("", "x") or unit.startswith(("%", "/")) else " "
    return f"{_number(value)}{separator}{unit}"


def _number(value: float) -> str:
    """Format with three significant digits, or as an integer."""
    if value == int(value):
        return f"{int(value):,}"
    decimals = max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:,.{decimals}f}"


def _table(header: list[str], lines: list[list[str]]) -> str:
    widths = [max(3, *map(len, column)) for column in zip(header, *lines, strict=True)]
    rule = ["-" * width for width in widths]
    return "\n".join(
        f"| {' | '.join(map(str.ljust, cells, widths))} |" for cells in (header, rule, *lines)
    )
