"""The packages' descriptions work outside the repository, and the manual lists their extras."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def test_descriptions_have_no_relative_links():
    descriptions = [ROOT / "sdk/typescript/README.md"]
    for directory in (ROOT, ROOT / "sdk"):
        project = tomllib.loads((directory / "pyproject.toml").read_text("utf-8"))["project"]
        descriptions.append(directory / project["readme"])
    for file in descriptions:
        assert re.findall(r"\]\((?!https://|#)(.*?)\)", file.read_text("utf-8")) == [], file


def test_the_installation_page_lists_every_extra():
    project = tomllib.loads((ROOT / "sdk/pyproject.toml").read_text("utf-8"))["project"]
    page = (ROOT / "docs/installation.md").read_text("utf-8")
    section = page.partition("## Extras")[2].partition("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\| (.*?) \|", section, flags=re.MULTILINE))
    assert set(re.findall(r"`(.*?)`", first_cells)) == set(project["optional-dependencies"])
