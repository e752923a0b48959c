"""Chooses what the performance page shows of the saved results. `--show` prints all of them.

A section's excerpt always has every comparison with another system, so that no loss can be left
out. Its other rows appear only if `FIGURES` or `GRIDS` has a pattern for their names. Earlier
releases get no column, and a table has the rows of only one release.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from scripts.bench import tables
from scripts.bench.results import RELEASE, Report, Row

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
    "memories": ".*: (a warm turn|first turn .*|the next .*)",
}
"""The rows that show only their ratios, so that a support turn has one time and one cost."""
CASES: Final = {
    "conversations": ", (warm saver|cold saver)$",
    "large_histories": ": (CPU|received)$",
    "rerun": ": (all|every 20th), in CPU time$",
    "long_run": "^(deepagents|create_agent): ",
    "pages": ", (a client's first call|later calls)$",
    "deep_agent": r"^(\d+ turns.*?): ",
    "first_search": ", (after the fill|empty pool|no pool|no pool, repeated)$",
    "typescript": "^(.*?): ",
}
"""Finds the case in a row's name. The rows that differ only in it become one line of a grid."""
DEFAULT_CASES: Final = {"first_search": "in the pool"}
"""The case of the rows whose names have none."""


def excerpt(reports: Mapping[str, Report]) -> str:
    """Return the tables that the sections of each release share, and where they come from."""
    releases: dict[str, dict[str, Report]] = defaultdict(dict)
    for section, report in reports.items():
        releases[report.environment[RELEASE]][section] = report
    return "\n\n".join(map(_excerpt_of_one_release, releases.values()))


def sources(reports: Mapping[str, Report]) -> str:
    """Return the command and the release, and any reason to doubt the results."""
    (release,) = {report.environment[RELEASE] for report in reports.values()}
    warnings = [
        f"**The results of `{section}` are {report.caveat}.**"
        for section, report in reports.items()
        if report.caveat
    ]
    return " ".join([f"From `scripts/bench.py {' '.join(reports)}` on {release}.", *warnings])


def _excerpt_of_one_release(reports: Mapping[str, Report]) -> str:
    grids: dict[tuple[str, ...], list[Row]] = defaultdict(list)
    compared_rows: list[Row] = []
    ratio_rows: list[Row] = []
    for section, report in reports.items():
        for saved in report.rows:
            if (row := _with_shown_columns(section, saved)) is None:
                if _is_chosen(GRIDS, section, saved):
                    grids[()].append(saved)
            elif name := _name_in_grid(section, row):
                grids[tuple(row.samples)].append(replace(row, name=name))
            elif _is_chosen(RATIOS, section, row):
                ratio_rows.append(row)
            else:
                compared_rows.append(row)
    parts = [tables.grid(rows) for rows in grids.values()]
    forms = ((tables.summary, compared_rows), (tables.ratios, ratio_rows))
    parts += [form(rows) for form, rows in forms if rows]
    return "\n\n".join([*parts, sources(reports)])


def _with_shown_columns(section: str, row: Row) -> Row | None:
    """Return None unless the row is one of `FIGURES`, or a comparison with another system."""
    if _is_chosen(FIGURES, section, row):
        return row.without_releases()
    return row.beside_peers() if row.peers else None


def _name_in_grid(section: str, row: Row) -> str | None:
    """Return "case: measurement", or None if the row has no case."""
    if section in CASES and (match := re.search(CASES[section], row.name)):
        return f"{match[1]}: {row.name[: match.start()]}{row.name[match.end() :]}"
    return f"{DEFAULT_CASES[section]}: {row.name}" if section in DEFAULT_CASES else None


def _is_chosen(patterns: Mapping[str, str], section: str, row: Row) -> bool:
    return section in patterns and re.fullmatch(patterns[section], row.name) is not None
