"""The one macro that says what a limit left out."""

import pytest
from statehouse.console.request_context import TEMPLATES


def render(source: str) -> str:
    return TEMPLATES.from_string('{% from "parts.html" import omitted %}' + source).render()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("0, 'key'", ""),
        ("-3, 'key', '/rest'", ""),
        ("1, 'key'", '<span class="omitted">and 1 more key</span>'),
        ("1200, 'memory'", '<span class="omitted">and 1,200 more memories</span>'),
        ("none, 'key', '/k?a&b'", '<a class="omitted" href="/k?a&amp;b">and more keys</a>'),
        ("2, 'commit', which='earlier'", '<span class="omitted">and 2 earlier commits</span>'),
    ],
)
def test_it_counts_and_links_the_rest(arguments, expected):
    assert render("{{ omitted(" + arguments + ") }}") == expected


def test_the_rest_can_unfold_in_place():
    html = render("{% call omitted(1, 'user') %}anna{% endcall %}")
    unindented = "".join(map(str.strip, html.splitlines()))
    assert unindented == '<details class="omitted"><summary>and 1 more user</summary>anna</details>'
