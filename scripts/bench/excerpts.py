"""Chooses what the performance page shows of the saved results. `--show` prints all of them.

A section's excerpt always has every comparison with another system, so that no loss can be left
out. Its other rows appear only if `FIGURES` or `GRIDS` has a pattern for their names.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from scripts.bench import tables
from scripts.bench.checkout import RELEASE, RELEASE_DATE
from scripts.bench.results import Report, Row

FIGURES: Final = {
    "memories": ".*",
    "recent": ".*",
    "leader": ".*",
    "chat_history": ".*",
    "importing": ".*",
    "totals": ".*",
    "forget": ".*, node CPU: .*",
    "expiry": "Expire --erase .*",
    "rewording": "Repair: .*|Wrong answers .*",
    "poisoning": "Attack.*: traces that find the origin|Repair: poisoned memories left",
    "capacity": ("(Restart after a crash|Full backup|Erasing one agent|Adding a member): time"),
}
"""The rows that are shown with all their columns and their targets, by section."""
GRIDS: Final = {
    "saturation": "Recorded turns, .*: (latency, .*|leader CPU|throughput)",
    "rewording": ".*: (traces that .*|.* named|named .*|decisions.*|default repair.*)",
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
                compared_rows.append(row)
            elif row.peers:
                compared_rows.append(row.beside_peers())
            elif _is_chosen(GRIDS, section, row):
                grid_rows.append(row)
    parts = []
    if grid_rows:
        parts.append(tables.grid(grid_rows))
    if compared_rows:
        parts.append(tables.summary(compared_rows))
    note = sources(reports)
    # A grid has no room for targets, so the note says how they went.
    if any(row.targets for row in grid_rows):
        note = f"{_score(reports.values())} {note}"
    return "\n\n".join([*parts, note])


def missed_targets(reports: Mapping[str, Report]) -> str:
    """Return every target that was missed, or that could not be checked."""
    missed = {
        section: [row.with_unmet_targets() for row in report.rows if row.unmet_targets]
        for section, report in reports.items()
    }
    rows = [row for section_rows in missed.values() for row in section_rows]
    score = _score(reports.values())
    if not rows:
        return score
    note = sources({section: reports[section] for section in reports if missed[section]})
    return f"{score} These are the others:\n\n{tables.targets(rows)}\n\n{note}"


def sources(reports: Mapping[str, Report]) -> str:
    """Return a sentence for each commit that was measured, which names its sections."""
    sections = defaultdict(list)
    for section, report in reports.items():
        order = "after" if report.environment["Date"] > RELEASE_DATE else "before"
        source = f"measured {order} release {RELEASE}, at {report.environment['Statehouse']}."
        if report.caveat:
            source += f" **These results are {report.caveat}.**"
        sections[source].append(f"`{section}`")
    return " ".join(f"{', '.join(names)}: {source}" for source, names in sections.items())


def _is_chosen(patterns: Mapping[str, str], section: str, row: Row) -> bool:
    return section in patterns and re.fullmatch(patterns[section], row.name) is not None


def _score(reports: Iterable[Report]) -> str:
    rows = [row for report in reports for row in report.rows]
    total = sum(len(row.targets) for row in rows)
    unmet = sum(len(row.unmet_targets) for row in rows)
    return f"{total - unmet} of {total} targets are met."
