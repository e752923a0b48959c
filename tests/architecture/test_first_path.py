"""The first section of the docs is one path, which a newcomer reads in order."""

import re
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def first_path():
    """Return the pages of the navigation's first section, in order."""
    navigation = (ROOT / "mkdocs.yml").read_text("utf-8").partition("  - Start here:\n")[2]
    section = re.split(r"^  - ", navigation, flags=re.MULTILINE)[0]
    index, *names = re.findall(r"\S+\.md", section)
    assert index == "index.md"
    return [ROOT / "README.md", *(ROOT / "docs" / name for name in names)]


def test_each_page_ends_with_a_link_to_the_next():
    for page, following in pairwise(first_path()):
        last_paragraph = page.read_text("utf-8").split("\n\n")[-1]
        link = re.match(r"Next: \[.+?\]\((.+?)\)", last_paragraph)
        assert link, page
        assert (page.parent / link[1]).resolve() == following
