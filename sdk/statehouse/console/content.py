"""Addresses for what a page leaves out of a conversation: images, and values that it cuts short.

Such a value has no key of its own. Its address names a place in the thread, and has a digest that
picks it out among the values there. So the address stays the same while the thread grows, and can
never return another value than the page meant. It grants nothing: `pages/content.py` reads the
thread again, as the user who asks.
"""

import hashlib
from typing import Any, Final

from markupsafe import Markup

from statehouse.console.formatting import LINE_WIDTH, line, text
from statehouse.conversations import Message

_DIGEST_LENGTH: Final = 32


def whole_text(value: Any) -> str:
    """Return a text as it is, messages as paragraphs, and other data as indented JSON."""
    if isinstance(value, str | Message):
        return str(value)
    if isinstance(value, tuple):
        return "\n\n".join(map(str, value))
    return text(value)


def digest_of(content: str) -> str:
    """Return the digest by which an address names a value's `whole_text`."""
    return hashlib.sha256(content.encode(errors="surrogatepass")).hexdigest()[:_DIGEST_LENGTH]


def content_address(place: str, value: Any) -> str:
    """Return the address of a value. `place` is a link to `/value` with its thread and commit."""
    return f"{place}&digest={digest_of(whole_text(value))}"


def whole_link(place: str, value: Any, label: str = "Open whole") -> Markup:
    """Return a link that opens a value as plain text, or nothing if its place is unknown."""
    if not place:
        return Markup()
    link = Markup('<a class="more whole" href="{}" target="_blank">{}</a>')
    return link.format(content_address(place, value), label)


def cut_line(place: str, value: Any, width: int = LINE_WIDTH) -> Markup:
    """Format a value as one line, with a link to all of it if it does not fit."""
    shown = line(value, width)
    return shown + whole_link(place, value) if "…" in shown else shown
