"""Renders the Markdown and images of untrusted messages. Nothing loads from another host."""

import re
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_block.table import escapedSplit, getLine, table
from markdown_it.token import Token
from markupsafe import Markup

from statehouse._values.text_matching import as_read
from statehouse.console import budget
from statehouse.console.content import content_address
from statehouse.console.formatting import TEXT_LENGTH_MAX, with_spaces
from statehouse.console.markdown_budget import CHARACTERS_PER_STEP, count_steps
from statehouse.conversations import Message
from statehouse.conversations._formats.images import MARKER
from statehouse.conversations.model import text_as_written

IMAGES_SHOWN: Final = 10
"""Maximum number of images shown for one message."""
IMAGE_LENGTH_MAX: Final = 14_000_000
"""Maximum characters of an embedded image, which is about 10 MB."""

_INLINE_IMAGE_LENGTH_MAX: Final = 2000
_EXCERPT_SOURCE_LENGTH: Final = 2000
# SVG is left out, because it can contain scripts and links.
_EMBEDDED_IMAGE: Final = re.compile(r"data:image/(png|jpe?g|gif|webp);base64,[A-Za-z0-9+/=]+")
_LINK: Final = Markup('<a href="{}" rel="noopener noreferrer nofollow" target="_blank">')
_PLAIN_TEXT: Final = Markup(
    '<p class="prose">{}</p><p class="muted">Shown as plain text: formatting it would take too'
    " long.</p>"
)
_LINK_SOURCE: Final = re.compile(r"!?\[(?P<label>[^\[\]\n]*+)\]\([^()\s]*+\)")


def markdown(text: str) -> Markup:
    """Render CommonMark with tables, up to `TEXT_LENGTH_MAX` characters. HTML is shown as text.

    A text that exceeds its own or its page's budget of work is shown as it is, with a note.
    """
    text = text[:TEXT_LENGTH_MAX]
    try:
        with budget.for_text(len(text)):
            budget.spend(len(text) / CHARACTERS_PER_STEP)
            return Markup(_PARSER.render(text))
    except budget.OverBudgetError:
        return _PLAIN_TEXT.format(text)


def excerpt(text: str) -> str:
    """Return the start of a model's message as one line without Markdown's common punctuation.

    A list shows many of these, so no parser is used.
    """
    lines = []
    for line in _LINK_SOURCE.sub(r"\g<label>", text[:_EXCERPT_SOURCE_LENGTH]).split("\n"):
        if not line.lstrip().startswith("|"):
            lines.append(line)
            continue
        # A table's cells are separated by dots. Those of the line below its header have no text.
        lines += [f"{cell} ·" for cell in line.split("|") if cell.strip(" \t\r:-")]
    return as_read("\n".join(lines)).removesuffix(" ·")


def as_typed(text: str) -> str:
    """Return the start of a person's message as one line. People do not write Markdown."""
    return " ".join(text[:_EXCERPT_SOURCE_LENGTH].split())


def without_image_markers(message: Message) -> str:
    """Return a message's text without the lines that stand for its images."""
    text = text_as_written(message)
    if not message.images:
        return text
    return "\n".join(line for line in text.split("\n") if line != MARKER)


def is_embedded_image(url: str) -> bool:
    """Return whether a URL holds an image of a size and format that the console shows."""
    return len(url) <= IMAGE_LENGTH_MAX and bool(_EMBEDDED_IMAGE.fullmatch(url))


def message_image(place: str, url: str) -> Markup:
    """Show an image of a message. Unless it is tiny, the browser loads it when it is in view."""
    if len(url) <= _INLINE_IMAGE_LENGTH_MAX or not is_embedded_image(url):
        return image(url)
    tag = Markup('<a href="{0}" target="_blank"><img loading="lazy" src="{0}" alt="Image"></a>')
    return tag.format(content_address(place, url) + "&image=1")


def image(url: str, description: str = "") -> Markup:
    """Show an embedded image. A remote one becomes a link, because loading it could leak data."""
    if is_embedded_image(url):
        return Markup('<img src="{}" alt="{}">').format(url, description or "Image")
    label = f"Image: {description}" if description else "Image"
    if host := _host(url):
        return _LINK.format(url) + Markup("{} (not loaded)</a> <i>{}</i>").format(label, host)
    return Markup("<i>{} (cannot be shown)</i>").format(label)


def _host(url: str) -> str:
    """Return where a link leads, or "" unless it is an absolute web address."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return ""
    # Browsers read a backslash as a slash, and would then go to another host than is shown.
    is_web = parts.scheme in ("http", "https") and "\\" not in parts.netloc
    return (parts.hostname or "") if is_web else ""


def _render_image(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    return str(image(str(tokens[index].attrs["src"]), tokens[index].content))


def _render_link_open(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    url = str(tokens[index].attrs["href"])
    return str(_LINK.format(url)) if _host(url) else ""


def _render_link_close(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    """End a link and name its host, which the link's text could misstate."""
    while tokens[index].type != "link_open":
        index -= 1
    url = str(tokens[index].attrs["href"])
    return str(
        Markup("</a> <i>({})</i>" if _host(url) else " <i>({})</i>").format(_host(url) or url)
    )


def _render_cell(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    """Align a cell with a class, because the content security policy forbids inline styles."""
    alignment = str(tokens[index].attrs.get("style", "")).removeprefix("text-align:")
    return f'<{tokens[index].tag} class="align-{alignment or "left"}">'


def _render_text(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    return str(with_spaces(tokens[index].content))


def _render_item(_renderer: Any, tokens: Sequence[Token], index: int, *_: Any) -> str:
    """Give an item the number that was written, which a browser would replace with its own."""
    number = tokens[index].info
    return f'<li value="{number}">' if number.isdecimal() else "<li>"


def _table_with_all_cells(state: StateBlock, start: int, end: int, is_silent: bool) -> bool:
    """Parse a table, and add the cells beyond its header's, which Markdown drops."""
    first = len(state.tokens)
    if not table(state, start, end, is_silent):
        return False
    tokens, cells = [], list[str]()
    for token in state.tokens[first:]:
        if token.type == "tr_open" and token.map:
            cells = escapedSplit(getLine(state, token.map[0]).strip().removeprefix("|"))
        elif token.type == "inline":
            del cells[:1]
        elif token.type == "tr_close":
            for cell in filter(str.strip, cells):
                budget.spend(3)
                content = Token("inline", "", 0, content=cell.strip(), children=[])
                tokens += [Token("td_open", "td", 1), content, Token("td_close", "td", -1)]
        tokens.append(token)
    state.tokens[first:] = tokens
    return True


def _parser() -> MarkdownIt:
    parser = MarkdownIt("commonmark", {"html": False, "breaks": True})
    # A reference can repeat one long URL thousands of times.
    parser.enable(["table", "strikethrough"]).disable("reference")
    parser.block.ruler.at("table", _table_with_all_cells, {"alt": ["paragraph", "reference"]})
    count_steps(parser)
    for name, rule in {
        "text": _render_text,
        "list_item_open": _render_item,
        "image": _render_image,
        "link_open": _render_link_open,
        "link_close": _render_link_close,
        "th_open": _render_cell,
        "td_open": _render_cell,
        # A message's headings are not part of the page's outline.
        "heading_open": lambda *_: '<p class="heading">',
        "heading_close": lambda *_: "</p>",
    }.items():
        parser.add_render_rule(name, rule)
    return parser


_PARSER: Final = _parser()
