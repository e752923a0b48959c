"""Messages are rendered as Markdown, and hostile ones stay inert."""

from html.parser import HTMLParser

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse.console.markdown import excerpt, image, markdown
from statehouse.conversations._formats.content import text_of
from statehouse.conversations._formats.images import images_of

PNG = "data:image/png;base64,iVBORw0K+/=="
ALLOWED_ATTRIBUTES = {
    **dict.fromkeys(("br", "blockquote", "em", "hr", "i", "li", "pre", "s", "strong", "ul"), ()),
    **dict.fromkeys(("table", "tbody", "thead", "tr"), ()),
    **dict.fromkeys(("code", "p", "td", "th"), ("class",)),
    "a": ("href", "rel", "target"),
    "img": ("src", "alt"),
    "ol": ("start",),
}
HOSTILE = [
    "<script>alert(1)</script>",
    "<img src=x onerror=alert(1)>",
    "[a](javascript:alert(1))",
    "[a](JaVa&#x53;cript:alert(1))",
    "[a](/change?do=erase)",
    "[a](//evil.example)",
    '[a](https://evil.example/" onclick="x)',
    "[a](http://[)",
    "![a](https://evil.example/leak.png)",
    "![a](/static/icon.svg)",
    "![a](data:image/svg+xml;base64,PHN2Zz4=)",
    f'![" onload="x]({PNG})',
    "[![a](https://evil.example/a.png)](https://evil.example)",
    "<https://evil.example>",
    "| a |\n|--:|\n| <b> |",
    '```"><script>\n<script>\n```',
    "# ",
    "> ",
    "\n",
]


class Elements(HTMLParser):
    def __init__(self, html):
        super().__init__()
        self.found = []
        self.feed(html)

    def handle_starttag(self, tag, attributes):
        self.found.append((tag, dict(attributes)))


def assert_inert(html):
    for tag, attributes in Elements(html).found:
        assert set(attributes) <= set(ALLOWED_ATTRIBUTES[tag])
        if tag == "img":
            assert attributes["src"].startswith("data:image/png;base64,")
        if tag == "a":
            assert attributes["href"].startswith(("http://", "https://"))
            assert "noreferrer" in attributes["rel"]


def test_tables_lists_and_code_are_rendered():
    html = markdown(
        "# Order\n| Item | Price |\n|---|--:|\n| **Tea** | 4 |\n\n- `a`\n\n```\n<b>\n```"
    )
    for expected in ('<td class="align-right">4', "<strong>Tea", "<li><code>a", "<code>&lt;b&gt;"):
        assert expected in html


@pytest.mark.parametrize("text", HOSTILE)
def test_hostile_markdown_is_inert(text):
    assert_inert(markdown(text))


@given(st.lists(st.sampled_from(HOSTILE) | st.text("[]()!<>*`|\\ \n", max_size=4)).map("".join))
def test_combinations_of_hostile_markdown_are_inert(text):
    assert_inert(markdown(text))
    assert_inert(image(text))


def test_a_link_names_its_real_host():
    assert "<i>(evil.example)</i>" in markdown("[bank.example](https://bank.example@evil.example)")
    assert "<a" not in image("https://evil.example\\@bank.example/a.png")


def test_only_embedded_images_are_loaded():
    assert Elements(markdown(f"![receipt]({PNG})")).found[1] == (
        "img",
        {"src": PNG, "alt": "receipt"},
    )
    assert [tag for tag, _ in Elements(image("https://example.com/a.png")).found] == ["a", "i"]


@pytest.mark.parametrize(
    "text",
    [
        "|a" * 3000 + "\n" + "|-" * 3000 + "\n" + "a\n" * 4000,
        f"[a]: https://a/{'a' * 9000}\n\n" + "[a]" * 3000,
    ],
)
def test_a_small_message_does_not_become_a_huge_page(text):
    assert len(markdown(text)) < 10 * len(text)


def test_an_excerpt_separates_the_cells_of_a_table():
    assert excerpt("| Order | To |\n|---|---|\n| 5507 | 48 Rua |") == "Order · To · 5507 · 48 Rua"


def test_an_excerpt_has_no_markup():
    assert excerpt("## Hi **Ada**,\nsee:\n\n- [this](https://a.example)\n- `x`") == (
        "Hi Ada, see: this x"
    )


@pytest.mark.parametrize(
    "block",
    [
        {"type": "image_url", "image_url": {"url": PNG}},
        {"type": "input_image", "image_url": PNG},
        {
            "type": "image",
            "source": {"type": "base64", "media_type": "image/png", "data": PNG[22:]},
        },
        {"type": "image", "mime_type": "image/png", "base64": PNG[22:]},
        {"inline_data": {"mime_type": "image/png", "data": "iVBORw0K-_=="}},
        {"kind": "binary", "media_type": "image/png", "data": "iVBORw0K-_=="},
    ],
)
def test_images_are_found_in_each_format(block):
    content = [{"type": "text", "text": "Look:"}, block]
    assert (text_of(content), images_of(content)) == ("Look:\n[image]", (PNG,))


def test_stored_text_keeps_its_spaces_list_numbers_and_table_cells():
    assert '<span class="spaces">  </span>' in markdown("a  b")
    assert '<li value="7">' in markdown("3. a\n7. b")
    for prefix in ("", "> "):
        rows = ("| a |", "|---|", "| b | *extra* |")
        table = markdown("\n".join(prefix + row for row in rows))
        assert (table.count("<td"), "<em>extra</em>" in table) == (2, True)
