"""Fills the generated blocks of the docs from the saved results.

A block starts with `<!-- results: NAME -->`, where NAME is a section or one of the summaries:
`headline`, `readme`, `targets`, `losses`, `wins`, `sizing`, `throughput` and `environment`.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from scripts.bench import sizing, tables
from scripts.bench.results import Report

BLOCK: Final = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end of results -->)", re.DOTALL)
HEADLINE: Final = (
    ("Support agent, .*: a turn", "PostgreSQL with standbys"),
    ("Support agent, .*: a turn", "PostgreSQL"),
    ("Support agent, loopback: server CPU per turn", "PostgreSQL with standbys"),
    ("Support agent, loopback: server CPU per turn", "PostgreSQL"),
    (r"Conversation of \d+ turns: a turn, warm saver", "PostgreSQL"),
    ("Conversation of 200 turns: a turn, cold saver", "PostgreSQL"),
    ("Conversation of .* with DeltaChannel: a turn, warm saver", "PostgreSQL"),
    ("Conversation of .*: first load after a restart", "PostgreSQL"),
    ("Chat of .*: storage per node", "PostgreSQL"),
    ("Page of 10 .*: one user's threads, a client's first call", "PostgreSQL"),
    ("64 clients: (commits|gets)", "etcd 3.4"),
    ("Embedded: (commit|get) latency, p50", "SQLite"),
)
"""The rows that open the main page, as patterns, and the peer that each is compared with."""
README: Final = (
    ("Support agent, 1 ms round trip: a turn", "PostgreSQL with standbys"),
    ("Support agent, 1 ms round trip: a turn", "PostgreSQL"),
    ("Conversation of 200 turns: a turn, (warm|cold) saver", "PostgreSQL"),
    ("Chat of .*: storage per node", "PostgreSQL"),
)
SELECTIONS: Final = {"headline": HEADLINE, "readme": README}


def results_file(root: Path, section: str) -> Path:
    """Return the file that holds a section's results, in the repository at `root`."""
    return root / "scripts" / "results" / "bench" / f"{section}.json"


def outdated(root: Path) -> dict[Path, str]:
    """Return the correct text of each page that does not match the saved results."""
    docs = root / "docs"
    files = sorted(results_file(root, "any").parent.glob("*.json"))
    pages = sorted([*root.glob("*.md"), *docs.rglob("*.md")])
    texts = {page: page.read_text("utf-8") for page in pages}
    # The summaries follow the order in which the main page shows the sections.
    order = [match[2] for match in BLOCK.finditer(texts[docs / "performance.md"])]
    files.sort(key=lambda file: order.index(file.stem) if file.stem in order else len(order))
    reports = {file.stem: Report.load(file) for file in files}

    def fill(match: re.Match[str]) -> str:
        return f"{match[1]}\n{_block(match[2], reports)}\n\n{match[3]}"

    new_texts = {page: BLOCK.sub(fill, text) for page, text in texts.items()}
    return {page: text for page, text in new_texts.items() if text != texts[page]}


def update(root: Path) -> None:
    """Rewrite the pages that do not match the saved results."""
    for page, text in outdated(root).items():
        page.write_text(text, "utf-8")


def _block(name: str, reports: Mapping[str, Report]) -> str:
    rows = [row for report in reports.values() for row in report.rows]
    if name in SELECTIONS:
        return tables.headline(
            (row, peer)
            for pattern, peer in SELECTIONS[name]
            for row in rows
            if re.fullmatch(pattern, row.name) and peer in row.peers
        )
    if name == "targets":
        return tables.caveats(reports) + tables.targets(rows)
    if name in ("wins", "losses"):
        peer_reports = {
            section: report
            for section, report in reports.items()
            if any(row.peers for row in report.rows)
        }
        return tables.caveats(peer_reports) + tables.comparisons(rows, wins=name == "wins")
    if name == "sizing":
        return sizing.figures(reports)
    if name == "throughput":
        return sizing.throughput(reports)
    if name == "environment":
        return tables.environment(reports)
    return tables.section(reports[name]) if name in reports else "Not measured."
