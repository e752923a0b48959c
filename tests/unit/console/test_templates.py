"""Templates must escape all data and comply with the Content Security Policy."""

import re
from pathlib import Path

import pytest
import statehouse.console

TEMPLATES = sorted((Path(statehouse.console.__file__).parent / "templates").glob("*.html"))
FORBIDDEN = {
    r"\|\s*safe\b|autoescape": "all text is escaped",
    r"\sstyle=|<style": "the Content Security Policy forbids inline styles",
    r"\son\w+=|javascript:": "inline scripts are forbidden",
    r"(src|href)=[\"']?(https?:)?//": "external resources are forbidden",
    r"\s[\w-]+=\{\{": "an attribute without quotes ends at a space",
}


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_template_has_no_unsafe_pattern(template):
    text = template.read_text("utf-8")
    assert [reason for pattern, reason in FORBIDDEN.items() if re.search(pattern, text)] == []
