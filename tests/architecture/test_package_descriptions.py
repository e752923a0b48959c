"""The descriptions that PyPI and npm show work outside the repository."""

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
