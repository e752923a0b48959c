"""The first section of the docs has two paths, each of which a newcomer reads in order."""

import re
from itertools import pairwise
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PATHS = ("A workflow in Python", "A LangGraph application")
FIRST_PROGRAM = re.compile(r"<!-- file: \S+ -->\n```python\n.*?```", re.DOTALL)


def pages_of(path):
    """Return the concepts, and then the pages that the navigation lists for a path."""
    navigation = (ROOT / "mkdocs.yml").read_text("utf-8")
    section = re.search(rf"- {path}:\n((?: +- \S+\.md\n)+)", navigation)[1]
    return [ROOT / "docs" / name for name in ("concepts.md", *re.findall(r"\S+\.md", section))]


@pytest.mark.parametrize("path", PATHS)
def test_each_page_ends_with_a_link_to_the_next(path):
    for page, following in pairwise([ROOT / "README.md", *pages_of(path)]):
        last_paragraph = page.read_text("utf-8").split("\n\n")[-1]
        links = re.findall(r"\]\((.+?)\)", last_paragraph)
        assert following in [(page.parent / link).resolve() for link in links], page


@pytest.mark.parametrize("path", PATHS)
def test_a_whole_program_comes_within_1500_words(path):
    text = "".join(page.read_text("utf-8") for page in pages_of(path))
    assert len(text[: FIRST_PROGRAM.search(text).end()].split()) <= 1500
