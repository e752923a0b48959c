"""Turns values, times and sizes into HTML. Pure; all text is escaped."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final

from markupsafe import Markup, escape

from statehouse import ABSENT, Preview, json_diff

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from statehouse import FieldChange, ReplayEvent

LINE_WIDTH: Final = 160
TEXT_LENGTH_MAX: Final = 20_000
"""Characters of a whole value that a page shows; the rest is a download."""
NOTABLE_BYTES: Final = 2000
"""From here on a value's size is told beside it."""
KEYS_TOLD: Final = 40
"""So many of the keys that a commit wrote; it may have written a thousand."""
HUES: Final = 8
_UNSEEN: Final = re.compile("[\u061c\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
"""Marks that turn the text around them, or have no width."""


def visible(html: str) -> str:
    """A page with the marks in its text spelt out: what is stored cannot read as something else.

    Attributes keep them, for they lead on to the same names.
    """
    if not _UNSEEN.search(html):
        return html
    return re.sub(r">[^<]*", lambda text: _UNSEEN.sub(_spelt, text[0]), html)


def _spelt(mark: re.Match[str]) -> str:
    return f"\\u{ord(mark[0]):04x}"


def line(value: Any, width: int = LINE_WIDTH) -> Markup:
    """A value in one line of about `width` characters; the names of its fields are in grey."""
    if value is ABSENT:
        return Markup("<em>nothing</em>")
    if isinstance(value, bytes):
        return Markup("<em>{} of bytes</em>").format(size_text(len(value)))
    if isinstance(value, Preview):
        if isinstance(value.start, bytes):
            return Markup("<em>{} of bytes</em>").format(size_text(value.size_bytes))
        return escape(value.start[:width]) + "…"
    parts: list[Markup] = []
    left = width
    for is_name, text in _parts(value, width):
        if left <= 0:
            # A long text has said so itself.
            if not parts[-1].endswith("…"):
                parts.append(Markup("…"))
            break
        parts.append(Markup("<i>{}</i>").format(text) if is_name else escape(text))
        left -= len(text)
    return Markup("").join(parts)


def _parts(value: Any, width: int) -> Iterator[tuple[bool, str]]:
    """The text of a value in pieces; True: this one is a name."""
    if isinstance(value, dict):
        yield False, "{"
        for place, (name, inner) in enumerate(value.items()):
            yield True, f"{', ' if place else ''}{name[:width]}: "
            yield from _parts(inner, width)
        yield False, "}"
    elif isinstance(value, list):
        yield False, "["
        for place, inner in enumerate(value):
            if place:
                yield False, ", "
            yield from _parts(inner, width)
        yield False, "]"
    elif isinstance(value, str):
        cut = value[:width]
        yield False, json.dumps(cut, ensure_ascii=False) if cut == value else f'"{cut}…'
    else:
        yield False, json.dumps(value)


def text(value: Any) -> str:
    """A whole value to read or edit: JSON with one field a line, or the bytes in hexadecimal."""
    if isinstance(value, bytes):
        return value.hex(" ")
    return json.dumps(value, ensure_ascii=False, indent=2)


def whole(value: Any) -> str:
    """A value to read, as far as a page shows it."""
    told = value.start if isinstance(value, Preview) else value
    told = told if isinstance(value, Preview) and isinstance(told, str) else text(told)
    is_cut = isinstance(value, Preview) or len(told) > TEXT_LENGTH_MAX
    return told[:TEXT_LENGTH_MAX] + ("…" if is_cut else "")


def size_bytes(value: Any) -> int:
    """How long the stored value is."""
    if isinstance(value, Preview):
        return value.size_bytes
    if isinstance(value, bytes):
        return len(value)
    return len(json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode())


def size_text(count: int) -> str:
    """``844 kB``."""
    size = float(count)
    for unit in ("B", "kB", "MB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" or size >= 10 else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} GB"


def notable_size(value: Any) -> str:
    """The size of a long value; that of bytes stands in their place already."""
    is_raw = isinstance(value.start if isinstance(value, Preview) else value, bytes)
    size = size_bytes(value)
    return size_text(size) if size > NOTABLE_BYTES and not is_raw else ""


def fields(before: Any, after: Any, count: int = 12) -> tuple[tuple[FieldChange, ...], int]:
    """The first `count` fields that differ, and how many more there are."""
    found = json_diff(before, after)
    return found[:count], max(0, len(found) - count)


def trace_id(traceparent: str) -> str:
    """The id in a W3C traceparent; "": it is none."""
    found = re.fullmatch(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}", traceparent)
    return found[1] if found else ""


def span(seconds: float) -> str:
    """``45 s``, ``12 min``, ``3 h``, ``5 d``."""
    seconds = max(0.0, seconds)
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    for unit, length_s, from_s in (("d", 86400, 172_800), ("h", 3600, 7200), ("min", 60, 60)):
        if seconds >= from_s:
            return f"{seconds // length_s:.0f} {unit}"
    return f"{seconds:.0f} s"


def ago(moment: datetime, now: datetime) -> Markup:
    """How long ago it was; the browser keeps it fresh."""
    return _time(moment, "ago", f"{span((now - moment).total_seconds())} ago")


def clock(moment: datetime, now: datetime) -> Markup:
    """The time of day, and the day if it was another; the browser puts it into its own zone."""
    form = "%H:%M:%S" if moment.date() == now.date() else "%-d %b %H:%M"
    return _time(moment, "clock", moment.strftime(form))


def _time(moment: datetime, form: str, told: str) -> Markup:
    exact = f"{moment:%Y-%m-%d %H:%M:%S.%f} UTC"
    tag = Markup('<time datetime="{}" data-as="{}" title="{}">{}</time>')
    return tag.format(moment.isoformat(timespec="milliseconds"), form, exact, told)


def hue(name: str) -> str:
    """The class of an actor's colour: one of eight, always the same for a name."""
    return f"h{sum(name.encode()) % HUES}" if name else "nobody"


def headline(event: ReplayEvent) -> str:
    """Why a commit was made; if nobody said so, what it did."""
    if event.metadata.reason:
        return event.metadata.reason
    if not event.operations:
        return "wrote nothing here"
    first, more = event.operations[0], len(event.operations) - 1
    did = "deleted" if first.deleted else "wrote"
    told = str(first.mark) if first.mark else f"{did} {first.key}"
    return f"{told} and {more} more" if more else told
