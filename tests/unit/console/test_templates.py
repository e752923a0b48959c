"""What is stored cannot become markup, whoever writes the next template."""

import re
from pathlib import Path

import pytest
import statehouse.console

TEMPLATES = sorted((Path(statehouse.console.__file__).parent / "templates").glob("*.html"))
FORBIDDEN = {
    r"\|\s*safe\b|autoescape": "all text is escaped",
    r"\sstyle=|<style": "the policy for contents forbids styles in pages",
    r"\son\w+=|javascript:": "scripts stand in their file",
    r"(src|href)=[\"']?(https?:)?//": "nothing comes from elsewhere",
    r"\s[\w-]+=\{\{": "an attribute without quotes ends at a space",
}


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_the_template_escapes_all_and_loads_nothing(template):
    text = template.read_text("utf-8")
    assert [why for pattern, why in FORBIDDEN.items() if re.search(pattern, text)] == []
