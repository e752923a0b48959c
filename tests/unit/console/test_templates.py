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


SLICE = re.compile(r"[\w)\]]\[[^\[\]{}]*:[^\[\]{}]*\]")
NO_LIMIT = re.compile(r"…|\.end:|\.start\]")
"""A text that ends in an ellipsis, or is split at the bounds of a sentence."""
DEFINITION = re.compile(r"\{%-? (?:end)?(?:macro|block)\b")
NOTICE_LINES_MAX = 60


def silent_cuts(template: str) -> list[str]:
    """Return the lines with a slice that has no `omitted` near it, in the same macro or block.

    A long text has `cut_notice` instead. A slice that hides nothing says `{# not a limit #}`.
    """
    lines, silent = template.splitlines(), []
    for number, line in enumerate(lines):
        previous = lines[number - 1] if number else ""
        if not SLICE.search(line) or NO_LIMIT.search(line) or "not a limit" in previous + line:
            continue
        before = DEFINITION.split("\n".join(lines[:number][-NOTICE_LINES_MAX // 4 :]))[-1]
        after = DEFINITION.split("\n".join(lines[number + 1 :][:NOTICE_LINES_MAX]))[0]
        if not re.search(r"omitted\w*\(|cut_notice\(", before + line + after):
            silent.append(line.strip())
    return silent


@pytest.mark.parametrize("template", TEMPLATES, ids=lambda path: path.name)
def test_template_says_what_a_slice_leaves_out(template):
    assert silent_cuts(template.read_text("utf-8")) == []


def test_a_notice_in_another_macro_does_not_count():
    cut, notice = "{{ users[:3] }}", "{{ omitted(users | length - 3, 'user') }}"
    assert silent_cuts(f"{cut}\n{notice}") == []
    assert silent_cuts(f"{cut}\n{{% endmacro %}}\n{notice}") == [cut]
