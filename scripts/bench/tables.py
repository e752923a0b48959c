"""Formats results as Markdown, for the terminal and for the docs."""

import math
import re
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import groupby
from statistics import median
from typing import Final

from scripts.bench.results import STATEHOUSE, Report, Row, Target

_STEADY_FACTOR_MAX: Final = 4 / 3
"""If the highest round exceeds the lowest by more, the median does not stand alone."""
RANGE_DASH: Final = "\N{EN DASH}"


def section(report: Report) -> str:
    """Return the tables of a section. Consecutive rows with the same columns share one."""
    tables = [
        table(["", *columns], [_cells(row) for row in rows])
        for columns, rows in groupby(report.rows, lambda row: list(row.samples))
    ]
    if any(row.target for row in report.rows):
        tables.append(targets(report.rows))
    if report.caveat:
        tables.append(f"These results are {report.caveat}.")
    return "\n\n".join(tables)


def summary(rows: Sequence[Row]) -> str:
    """Return one short table for rows that may have different columns. Losses are bold."""
    title, names = _split_shared_title([row.name for row in rows])
    lines = []
    for name, row in zip(names, rows, strict=True):
        cells = {title: name, STATEHOUSE: _value(row)}
        # The columns of a count are its seeds, which `_value` has added up.
        if not row.totals:
            for column in list(row.samples)[1:]:
                cells[column] = _comparison(row, column, with_range=False)
        lines.append(cells)
    return _sparse_table(lines)


def ratios(rows: Sequence[Row]) -> str:
    """Return a table like `summary`, but without the values."""
    title, names = _split_shared_title([row.name for row in rows])
    lines = []
    for name, row in zip(names, rows, strict=True):
        others = list(row.samples)[1:]
        cells = {f"Ratio to {column}": _ratio(row, column, with_range=False) for column in others}
        lines.append({title: name} | cells)
    return _sparse_table(lines)


def grid(rows: Sequence[Row]) -> str:
    """Return a table of rows named "case: measurement", with a column for each case.

    If the rows are compared with another column, a cell also has the ratio to it.
    """
    cases_title, cases = _split_shared_title([row.name.partition(": ")[0] for row in rows])
    names_title, names = _split_shared_title([row.name.partition(": ")[2] for row in rows])
    others = [] if rows[0].totals else list(rows[0].samples)[1:]
    legends = [f"With the ratio to {column}" for column in others]
    title = ". ".join(filter(None, [cases_title, names_title, *legends]))
    lines = {name: {title: name} | dict.fromkeys(cases, "") for name in names}
    for case, name, row in zip(cases, names, rows, strict=True):
        figures = [_value(row), *(_ratio(row, column, with_range=False) for column in others)]
        lines[name][case] = ", ".join(figures)
    return _sparse_table(list(lines.values()))


def is_unsteady(values: Sequence[float], unit: str) -> bool:
    """Return whether rounds differ by more than a third, or are ratios on both sides of 1."""
    low, high = min(values), max(values)
    return high > low * _STEADY_FACTOR_MAX or (unit == "x" and low < 1 < high)


def targets(rows: Iterable[Row]) -> str:
    """Return a table of the rows that have targets."""
    lines = [_target_cells(row, row.target) for row in rows if row.target]
    return table(["", "Target", "Measured", "Result"], lines)


def environment(reports: Mapping[str, Report], labels: Container[str] | None = None) -> str:
    """Return a table of machines and versions, or of some. Where sections differ, it names them."""
    sections: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, report in reports.items():
        for label, value in (report.environment | {"Rounds": str(report.rounds)}).items():
            if labels is None or label in labels:
                sections[label][value].append(name)
    lines = [
        [label, value if len(values) == 1 else f"{value} ({', '.join(names)})"]
        for label, values in sections.items()
        for value, names in values.items()
    ]
    return table(["", "Value"], lines)


def _cells(row: Row) -> list[str]:
    if row.totals and row.is_mean:
        means = [_number(sum(row.samples[name]) / total) for name, total in row.totals.items()]
        return [row.name, *means]
    if row.totals:
        counts = [f"{sum(row.samples[name]):,} of {total:,}" for name, total in row.totals.items()]
        return [row.name, *counts]
    others = [_comparison(row, column, with_range=True) for column in list(row.samples)[1:]]
    return [row.name, _spread(row.values, row.unit), *others]


def _value(row: Row) -> str:
    """Format the subject's rounds, or a count over all seeds."""
    if not row.totals:
        return _figure(row.values, row.unit)
    count, total = sum(map(sum, row.samples.values())), sum(row.totals.values())
    return _number(count / total) if row.is_mean else f"{count:,} of {total:,}"


def _comparison(row: Row, column: str, *, with_range: bool) -> str:
    """Format a column's median and the subject's ratio to it."""
    value = _quantity(median(row.samples[column]), row.unit)
    if not all(row.samples[column]):
        return value
    return f"{value}, {_ratio(row, column, with_range=with_range)}"


def _ratio(row: Row, column: str, *, with_range: bool) -> str:
    """Format the subject's ratio to a column, which is bold if it is a loss."""
    by_round = row.ratios(column)
    ratio = _spread(by_round, "x") if with_range else _figure(by_round, "x")
    is_loss = column in row.peers and not row.reaches(by_round, 1)
    return f"**{ratio}**" if is_loss else ratio


def _split_shared_title(names: list[str]) -> tuple[str, list[str]]:
    """Split off what all names start with: "A: b" and "A: c" give "A", and "b" and "c"."""
    for separator in reversed(list(re.finditer("[,:] ", names[0]))):
        start = names[0][: separator.end()]
        if len(names) > 1 and all(name.startswith(start) for name in names):
            return names[0][: separator.start()], [name.removeprefix(start) for name in names]
    return "", names


def _target_cells(row: Row, target: Target) -> list[str]:
    column, values = target.relative_to, row.target_values(target)
    bound = f"{_bound(row, target)} {column}" if column else _bound(row, target)
    measured = "" if values is None else _spread(values, "x" if column else row.unit)
    return [row.name, bound, measured, _result(row, target)]


def _bound(row: Row, target: Target) -> str:
    unit = "x" if target.relative_to else row.unit
    return f"{'≥' if row.higher_is_better else '≤'} {_quantity(target.bound, unit)}"


def _result(row: Row, target: Target) -> str:
    values = row.target_values(target)
    if values is None:
        return "**not measured**"
    return "met" if row.reaches(values, target.bound) else "**missed**"


def _figure(values: Sequence[float], unit: str) -> str:
    """Format the median, with the range if the rounds are unsteady."""
    return _spread(values, unit) if is_unsteady(values, unit) else _quantity(median(values), unit)


def _spread(values: Sequence[float], unit: str) -> str:
    """Format the median, with the range unless it is empty."""
    low, high = _number(min(values)), _number(max(values))
    return _quantity(median(values), unit) + ("" if low == high else f" ({low}{RANGE_DASH}{high})")


def _quantity(value: float, unit: str) -> str:
    separator = "" if unit in ("", "x") or unit.startswith(("%", "/")) else " "
    return f"{_number(value)}{separator}{unit}"


def _number(value: float) -> str:
    """Format with three significant digits, or as an integer."""
    if value == int(value):
        return f"{int(value):,}"
    decimals = max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:,.{decimals}f}"


def _sparse_table(lines: list[dict[str, str]]) -> str:
    """Return a table of lines that have their cells by heading, and may lack some."""
    header = list(dict.fromkeys(heading for line in lines for heading in line))
    return table(header, [[line.get(heading, "") for heading in header] for line in lines])


def table(header: list[str], lines: list[list[str]]) -> str:
    """Return a Markdown table with aligned columns."""
    widths = [max(3, *map(len, column)) for column in zip(header, *lines, strict=True)]
    rule = ["-" * width for width in widths]
    return "\n".join(
        f"| {' | '.join(map(str.ljust, cells, widths))} |" for cells in (header, rule, *lines)
    )
