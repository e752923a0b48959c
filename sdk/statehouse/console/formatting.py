"""Format values, times and sizes as HTML. All text is escaped. No I/O."""

import json
import re
from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec
from markupsafe import Markup, escape

from statehouse import ReplayEvent
from statehouse._values.formatting import span
from statehouse._values.text_matching import is_json_document
from statehouse.conversations import Placeholder
from statehouse.conversations._threads.outline import Totals
from statehouse.models import ABSENT, FieldChange, Metadata, Preview
from statehouse.models.diff import first_changes
from statehouse.models.effects import STATE_METADATA, is_routine_lease
from statehouse.models.events import (
    LeaseChange,
    Operation,
    format_operation_value,
    format_system_change,
)

LINE_WIDTH: Final = 160
_RESULT_LINES_MAX: Final = 3
_RESULT_LENGTH_MAX: Final = 240
TEXT_LENGTH_MAX: Final = 20_000
"""Maximum characters of a value on a page; the rest is available as a download."""
LARGE_VALUE_BYTES: Final = 2000
"""Larger values are shown with their size."""
KEYS_SHOWN: Final = 40
"""Maximum number of keys listed for one commit."""
MESSAGES_SHOWN: Final = 50
"""Maximum number of messages shown for one step."""
HUE_COUNT: Final = 8
_SPACES: Final = re.compile(" {2,}")
_UNSEEN_SPACE: Final = re.compile(r"(?<![^/ ]) | (?![^/ ])")
_INVISIBLE_CHARACTERS: Final = re.compile(
    "[\u061c\u200b\u200e\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]"
)
"""Bidirectional overrides and zero-width characters."""


def visible(html: str) -> str:
    """Escape invisible characters in text nodes, so that stored data cannot spoof other text.

    Attributes are left alone, because links must keep the exact names.
    """
    if not _INVISIBLE_CHARACTERS.search(html):
        return html
    return re.sub(
        r">[^<]*", lambda text: _INVISIBLE_CHARACTERS.sub(_escape_character, text[0]), html
    )


def visible_text(text: str) -> str:
    """Return a text as a page shows it, with its invisible characters escaped."""
    return _INVISIBLE_CHARACTERS.sub(_escape_character, text)


def with_visible_spaces(name: str) -> str:
    """Percent-encode the spaces in a memory's or folder's name that a page would not show."""
    return _UNSEEN_SPACE.sub("%20", name)


def with_spaces(text: str) -> Markup:
    """Escape a text, and keep a browser from collapsing its runs of spaces."""
    return Markup(_SPACES.sub(r'<span class="spaces">\g<0></span>', str(escape(text))))


def _escape_character(match: re.Match[str]) -> str:
    return f"\\u{ord(match[0]):04x}"


def line(value: Any, width: int = LINE_WIDTH) -> Markup:
    """Format a value as one line of about `width` characters, with field names in grey."""
    if value is ABSENT:
        return Markup("<em>nothing</em>")
    if isinstance(value, Placeholder):
        return Markup("<em>{}</em>").format(value)
    if isinstance(value, bytes):
        return Markup("<em>{} of bytes</em>").format(size_text(len(value)))
    if isinstance(value, Preview):
        if isinstance(value.start, bytes):
            return Markup("<em>{} of bytes</em>").format(size_text(value.size_bytes))
        if not value.start:
            return Markup("<em>{} of JSON</em>").format(size_text(value.size_bytes))
        return with_spaces(value.start[:width]) + "…"
    parts: list[Markup] = []
    remaining = width
    for is_name, text in _parts(value, width):
        if remaining <= 0:
            # A truncated string already ends with an ellipsis.
            if not parts[-1].endswith("…"):
                parts.append(Markup("…"))
            break
        parts.append(Markup("<i>{}</i>").format(text) if is_name else with_spaces(text))
        remaining -= len(text)
    return Markup("").join(parts)


def _parts(value: Any, width: int) -> Iterator[tuple[bool, str]]:
    """Yield the fragments of a value's text as (is_field_name, text)."""
    if isinstance(value, dict):
        yield False, "{"
        for index, (name, inner) in enumerate(value.items()):
            yield True, f"{', ' if index else ''}{name[:width]}: "
            yield from _parts(inner, width)
        yield False, "}"
    elif isinstance(value, list):
        yield False, "["
        for index, inner in enumerate(value):
            if index:
                yield False, ", "
            yield from _parts(inner, width)
        yield False, "]"
    elif isinstance(value, str):
        truncated = value[:width]
        yield (
            False,
            json.dumps(truncated, ensure_ascii=False) if truncated == value else f'"{truncated}…',
        )
    else:
        yield False, json.dumps(value)


def text(value: Any) -> str:
    """Format a complete value as indented JSON, or as hexadecimal for bytes."""
    if isinstance(value, bytes):
        return value.hex(" ")
    return json.dumps(value, ensure_ascii=False, indent=2)


def indented_json(value: Any) -> str:
    """Indent a JSON object or array, or a text that is one. Return "" if it is not, or is short.

    A text is not parsed and written again, which would turn `10.50` into `10.5`.
    """
    document = json.dumps(value, ensure_ascii=False) if isinstance(value, dict | list) else value
    is_long_text = isinstance(document, str) and len(document) > LINE_WIDTH
    if not is_long_text or not is_json_document(document):
        return ""
    try:
        return msgspec.json.format(document, indent=2)
    except (msgspec.DecodeError, RecursionError, UnicodeError):  # Such as NaN, which Python allows.
        return ""


def full_value(value: Any) -> str:
    """Format a value for its own page, truncated to `TEXT_LENGTH_MAX`."""
    content = value.start if isinstance(value, Preview) else value
    content = content if isinstance(value, Preview) and isinstance(content, str) else text(content)
    is_truncated = isinstance(value, Preview) or len(content) > TEXT_LENGTH_MAX
    return content[:TEXT_LENGTH_MAX] + ("…" if is_truncated else "")


def size_bytes(value: Any) -> int:
    """Return the encoded size of a value."""
    if isinstance(value, Preview):
        return value.size_bytes
    if isinstance(value, bytes):
        return len(value)
    return len(json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode())


def size_text(count: int) -> str:
    """Format a byte count, such as `844 kB`."""
    size = float(count)
    for unit in ("B", "kB", "MB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" or size >= 10 else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} GB"


def notable_size(value: Any) -> str:
    """Format the size of a large JSON value. For bytes, `line` already shows the size."""
    is_raw = isinstance(value.start if isinstance(value, Preview) else value, bytes)
    size = size_bytes(value)
    return size_text(size) if size > LARGE_VALUE_BYTES and not is_raw else ""


def fields(before: Any, after: Any, count: int = 12) -> tuple[tuple[FieldChange, ...], int]:
    """Return the first `count` changed fields, and the number of remaining ones."""
    return first_changes(before, after, count)


def is_cut(value: Any) -> bool:
    """Return whether only the start of a value was read."""
    return isinstance(value, Preview)


def operation_text(operation: Operation) -> str:
    """Return an operation's key and what `replay` says of its value, if that was read."""
    if operation.system_change is not None:
        return format_system_change(operation)
    if operation.deleted:
        return f"{operation.key} {'expired' if operation.action == 'expire' else 'deleted'}"
    if is_cut(operation.value) and not operation.value.start:
        return operation.key
    return f"{operation.key} {format_operation_value(operation)}"


def trace_link(template: str, metadata: Metadata, agent_id: str) -> str:
    """Fill in `--trace-url` for a commit, or return "" if the commit lacks a value that it uses."""
    values = {
        "{trace_id}": trace_id(metadata.extra.get("traceparent", "")),
        "{agent_id}": agent_id,
        "{run_id}": metadata.run_id,
    }
    for placeholder, value in values.items():
        if placeholder in template and not value:
            return ""
        template = template.replace(placeholder, quote(value or "", safe=""))
    return template


def trace_id(traceparent: str) -> str:
    """Extract the trace ID from a W3C traceparent, or return "" if it is invalid."""
    match = re.fullmatch(r"[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}", traceparent)
    return match[1] if match else ""


def dollars(amount: float) -> str:
    """Format a cost, such as `$1.20` or `$0.0031`."""
    if 0 < amount < 0.0001:
        return "< $0.0001"
    return f"${amount:,.2f}" if amount >= 1 or not amount else f"${amount:.4f}"


def ago(timestamp: datetime, now: datetime) -> Markup:
    """Format a relative time, which the browser keeps up to date."""
    return _time(timestamp, "ago", f"{span((now - timestamp).total_seconds(), is_age=True)} ago")


def clock(timestamp: datetime, now: datetime) -> Markup:
    """Format the time, with the date unless it is today. The browser converts it to local time."""
    date = f"{timestamp.day} %b" if timestamp.year == now.year else f"{timestamp.day} %b %Y"
    style = "%H:%M:%S" if timestamp.date() == now.date() else f"{date} %H:%M"
    return _time(timestamp, "clock", timestamp.strftime(style))


def _time(timestamp: datetime, style: str, label: str) -> Markup:
    exact = f"{timestamp:%Y-%m-%d %H:%M:%S.%f} UTC"
    tag = Markup('<time datetime="{}" data-as="{}" title="{}">{}</time>')
    return tag.format(timestamp.isoformat(timespec="milliseconds"), style, exact, label)


def hue(name: str) -> str:
    """Return the CSS class of an actor's color, which is derived from its name."""
    return f"h{sum(name.encode()) % HUE_COUNT}" if name else "anonymous"


def has_author(event: ReplayEvent) -> bool:
    """Return whether to say who made a commit. Expiries, leases and effects often have none."""
    if event.metadata.actor or event.user or not event.operations:
        return True
    if event.metadata.erased:
        return False
    return not is_effect(event.metadata) and not all(
        operation.action == "expire" or isinstance(operation.system_change, LeaseChange)
        for operation in event.operations
    )


def is_effect(metadata: Metadata) -> bool:
    """Return whether a commit is an effect's start or outcome.

    Its reason begins with "effect", so the badge of a missing actor would read "unknown effect".
    """
    return STATE_METADATA in metadata.extra


def shown_operations(event: ReplayEvent) -> list[Operation]:
    """Return a commit's operations, without the lease that an effect takes and releases."""
    return [operation for operation in event.operations if not is_routine_lease(operation)]


def headline(event: ReplayEvent) -> str:
    """Return the reason for a commit, or a summary of its operations if it has none."""
    if event.metadata.reason:
        return event.metadata.reason
    if not event.operations:
        return "no changes to this agent"
    first, other_count = event.operations[0], len(event.operations) - 1 + event.omitted_count
    verb = "deleted" if first.deleted else "wrote"
    label = format_system_change(first) if first.system_change else f"{verb} {first.key}"
    summary = f"{label} and {other_count} more" if other_count else label
    return f"{summary} (note erased)" if event.metadata.erased else summary


def number_in(text: str) -> int | None:
    """Parse a non-negative integer that fits in 64 bits, or return None."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else None


class Figures(NamedTuple):
    """Totals as text. A lower bound begins with "≥", and what is not known is empty."""

    steps: str
    duration: str
    tokens: str
    cost: str


def figures(totals: Totals) -> Figures:
    """Format the totals of a thread, a run or a subagent."""
    steps_bound = "≥ " if totals.lacks_steps else ""
    time_bound = "≥ " if totals.lacks_steps or totals.lacks_time else ""
    calls_bound = "≥ " if totals.lacks_calls else ""
    cost = dollars(totals.cost.dollars) if totals.cost else ""
    if totals.cost and (totals.cost.is_lower_bound or totals.lacks_calls):
        cost = "" if cost.startswith("<") else f"≥ {cost}"  # "≥ < $0.0001" would say nothing.
    tokens = f"{calls_bound}{totals.tokens:,}" if totals.tokens or totals.cached_replies else ""
    if totals.cached_replies:
        tokens += f" ({totals.cached_replies:,} cached)"
    return Figures(
        steps=f"{steps_bound}{totals.steps:,}" if totals.steps else "",
        duration=time_bound + span(totals.duration.total_seconds()) if totals.duration else "",
        tokens=tokens,
        cost=cost,
    )


def folded_result(result: str) -> str:
    """Return the start of a tool's result, or "" if all of it fits in about three lines."""
    if len(result) <= _RESULT_LENGTH_MAX and len(result.splitlines()) <= _RESULT_LINES_MAX:
        return ""
    lines = result.lstrip()[:_RESULT_LENGTH_MAX].splitlines()
    # The tool's name takes one line.
    return "\n".join([item for item in lines if item.strip()][: _RESULT_LINES_MAX - 1])
