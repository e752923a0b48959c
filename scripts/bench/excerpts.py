"""Chooses what the performance page shows of the saved results. `--show` prints all of them.

A section's excerpt always has every comparison with another system, so that no loss can be left
out. Its other rows appear only if `FIGURES` or `GRIDS` has a pattern for their names. Earlier
releases get no column, because the docs describe the current one.
"""

import re
from collections.abc import Mapping
from typing import Final

from scripts.bench import tables
from scripts.bench.results import Report, Row

FIGURES: Final = {
    "memories": ".*",
    "large_histories": ".*",
    "importing": ".*",
    "age": ".*",
    "first_search": ".*",
    "search_neighbours": ".*",
    "rerun": ".*",
    "expiry": "Expire --erase .*|.* per thread",
    "rewording": "Repair: .*|Wrong answers .*",
    "poisoning": "Attack.*: traces that find the origin|Repair: poisoned memories left",
}
"""The rows that are shown with all their columns, by section."""
GRIDS: Final = {
    "saturation": "Recorded turns, .*: (latency, .*|leader CPU|throughput)",
    "rewording": ".*: (traces that .*|.* named|named .*|decisions.*|.*changes.*|.* to read.*)",
    "real_model": ".*",
    "trace": ".*: (?!client CPU|node CPU).*",
}
"""The rows that repeat the same measurements for several cases, and get a column for each case."""
RATIOS: Final = {
    "turn": ".* round trip.*",
    "saturation": "Whole application.*",
    "memories": ".*: (a warm turn|first turn .*|the next .*)",
}
"""The rows that show only their ratios, so that a support turn has one time, cost and capacity."""


def excerpt(reports: Mapping[str, Report]) -> str:
    """Return the tables that these sections share, and a note on where they come from."""
    grid_rows: list[Row] = []
    compared_rows: list[Row] = []
    ratio_rows: list[Row] = []
    for section, report in reports.items():
        for row in report.rows:
            rows = ratio_rows if _is_chosen(RATIOS, section, row) else compared_rows
            if _is_chosen(FIGURES, section, row):
                rows.append(row.without_releases())
            elif row.peers:
                rows.append(row.beside_peers())
            elif _is_chosen(GRIDS, section, row):
                grid_rows.append(row)
    forms = ((tables.grid, grid_rows), (tables.summary, compared_rows), (tables.ratios, ratio_rows))
    parts = [table(rows) for table, rows in forms if rows]
    return "\n\n".join([*parts, sources(reports)])


def sources(reports: Mapping[str, Report]) -> str:
    """Return the command that measures these sections, and any reason to doubt their results."""
    warnings = [
        f"**The results of `{section}` are {report.caveat}.**"
        for section, report in reports.items()
        if report.caveat
    ]
    return " ".join([f"From `scripts/bench.py {' '.join(reports)}`.", *warnings])


def _is_chosen(patterns: Mapping[str, str], section: str, row: Row) -> bool:
    return section in patterns and re.fullmatch(patterns[section], row.name) is not None
