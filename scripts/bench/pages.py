"""Fills the generated blocks of the docs from the saved results.

A block starts with `<!-- results: NAME -->`. NAME is one or more sections, of which the block has
an excerpt, or one of the summaries in `_SUMMARIES`.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from scripts.bench import excerpts, headlines, sizing, tables
from scripts.bench.results import Report

BLOCK: Final = re.compile(r"(<!-- results: ([\w ]+) -->\n).*?(<!-- end of results -->)", re.DOTALL)
MACHINE: Final = ("CPUs", "PostgreSQL")
"""What the performance page shows of the saved environments."""


def results_file(root: Path, section: str) -> Path:
    """Return the file that holds a section's results, in the repository at `root`."""
    return root / "scripts" / "results" / "bench" / f"{section}.json"


def saved_reports(root: Path) -> dict[str, Report]:
    """Return the saved results by section."""
    files = sorted(results_file(root, "any").parent.glob("*.json"))
    return {file.stem: Report.load(file) for file in files}


def outdated(root: Path) -> dict[Path, str]:
    """Return the correct text of each page that does not match the saved results."""
    pages = sorted([*root.glob("*.md"), *(root / "docs").rglob("*.md")])
    texts = {page: page.read_text("utf-8") for page in pages}
    reports = saved_reports(root)

    def fill(match: re.Match[str]) -> str:
        return f"{match[1]}\n{_block(match[2], reports)}\n\n{match[3]}"

    new_texts = {page: BLOCK.sub(fill, text) for page, text in texts.items()}
    return {page: text for page, text in new_texts.items() if text != texts[page]}


def update(root: Path) -> None:
    """Rewrite the pages that do not match the saved results."""
    for page, text in outdated(root).items():
        page.write_text(text, "utf-8")


_SUMMARIES: Final[Mapping[str, Callable[[Mapping[str, Report]], str]]] = {
    "environment": partial(tables.environment, labels=MACHINE),
    "headlines": headlines.readme,
    "beyond_the_pool": headlines.beyond_the_pool,
    "sizing": sizing.figures,
    "follower_reads": sizing.follower_reads,
    "both_settings": sizing.both_settings,
}


def _block(name: str, reports: Mapping[str, Report]) -> str:
    if name in _SUMMARIES:
        return _SUMMARIES[name](reports)
    sections = name.split()
    saved = {section: reports[section] for section in sections if section in reports}
    parts = [excerpts.excerpt(saved)] if saved else []
    parts += [f"`{section}`: not measured." for section in sections if section not in saved]
    return "\n\n".join(parts)
