"""Chooses what the performance page shows of the saved results. `--show` prints all of them.

A section's excerpt always has every comparison with another system, so that no loss can be left
out. Its other rows appear only if `FIGURES` or `GRIDS` has a pattern for their names. Earlier
releases get no column, because the docs describe the current one.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from scripts.bench import tables
from scripts.bench.results import Report, Row

FIGURES: Final = {
    "memories": ".*",
    "chat_history": ".*",
    "large_histories": ".*",
    "importing": ".*",
    "age": ".*",
    "first_search": ".*",
    "search_neighbours": ".*",
    "purge": ".*",
    "rerun": ".*",
    "release": ".*",
    "forget": ".*, (node CPU|bytes written): .*",
    "expiry": "Expire --erase .*",
    "rewording": "Repair: .*|Wrong answers .*",
    "poisoning": "Attack.*: traces that find the origin|Repair: poisoned memories left",
    "capacity": ("(Restart after a crash|Full backup|Erasing one agent|Adding a member): time"),
}
"""The rows that are shown with all their columns, by section."""
GRIDS: Final = {
    "saturation": "Recorded turns, .*: (latency, .*|leader CPU|throughput)",
    "rewording": ".*: (traces that .*|.* named|named .*|decisions.*|.*changes.*|.* to read.*)",
    "real_model": ".*",
    "trace": ".*: (?!client CPU|node CPU).*",
}
"""The rows that repeat the same measurements for several cases, and get a column for each case."""


def excerpt(reports: Mapping[str, Report]) -> str:
    """Return the tables that these sections share, and a note on where they come from."""
    grid_rows: list[Row] = []
    compared_rows: list[Row] = []
    for section, report in reports.items():
        for row in report.rows:
            if _is_chosen(FIGURES, section, row):
                compared_rows.append(row.without_releases())
            elif row.peers:
                compared_rows.append(row.beside_peers())
            elif _is_chosen(GRIDS, section, row):
                grid_rows.append(row)
    parts = []
    if grid_rows:
        parts.append(tables.grid(grid_rows))
    if compared_rows:
        parts.append(tables.summary(compared_rows))
    return "\n\n".join([*parts, sources(reports)])


def sources(reports: Mapping[str, Report]) -> str:
    """Return sentences that say when these sections were measured, and with which command."""
    sections = defaultdict(list)
    for section, report in reports.items():
        sections[report.environment["Date"], report.caveat].append(section)
    sentences = []
    for (date, caveat), names in sections.items():
        sentences.append(f"Measured on {date} with `scripts/bench.py {' '.join(names)}`.")
        if caveat:
            sentences.append(f"**These results are {caveat}.**")
    return " ".join(sentences)


def _is_chosen(patterns: Mapping[str, str], section: str, row: Row) -> bool:
    return section in patterns and re.fullmatch(patterns[section], row.name) is not None
