"""Human-readable formatting of values and timestamps."""

import json
from datetime import UTC, datetime
from typing import Final

from statehouse.values import JsonValue, Preview, StateValue

SUMMARY_WIDTH_MAX: Final = 120
VALUE_WIDTH_MAX: Final = 60
_STRING_MARGIN: Final = 6


_ESCAPES: Final = str.maketrans({"\n": "\\n", "\r": "\\r", "\t": "\\t"})


def format_ts(committed_at: datetime | None) -> str:
    """Format a time in UTC as `2031-05-01 12:00:00Z`, or None as a dash."""
    return "-" if committed_at is None else f"{committed_at.astimezone(UTC):%Y-%m-%d %H:%M:%SZ}"


def format_value_summary(value: StateValue, width_max: int = SUMMARY_WIDTH_MAX) -> str:
    """Summarize a value in one line of about `width_max` characters."""
    if isinstance(value, bytes):
        return f"<{len(value)} bytes>"
    if isinstance(value, Preview):
        if isinstance(value.start, bytes):
            return f"<{value.size_bytes} bytes>"
        return f"{one_line(value.start[:width_max])}... ({value.size_bytes} bytes)"
    if isinstance(value, str):
        return _quoted(value, width_max - _STRING_MARGIN)
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    if len(text) <= width_max:
        return text
    if isinstance(value, list):
        return _list_preview(value)
    if isinstance(value, dict):
        return _dict_preview(value)
    return text[: width_max - 3] + "..."


def one_line(text: str) -> str:
    """Escape newlines, carriage returns and tabs."""
    return text.translate(_ESCAPES)


def _quoted(text: str, width_max: int) -> str:
    shown = text.replace("\\", "\\\\").replace('"', '\\"').translate(_ESCAPES)
    return f'"{shown}"' if len(shown) <= width_max else f'"{shown[:width_max]}..."'


def _list_preview(values: list[JsonValue]) -> str:
    shown = [_preview(value) for value in values[:2]]
    if len(values) > 2:
        return f"[{', '.join(shown)}, ...] len={len(values)}"
    return f"[{', '.join(shown)}]"


def _dict_preview(values: dict[str, JsonValue]) -> str:
    shown = [f"{_quoted(name, 40)}:..." for name in list(values)[:2]]
    fields = f" n_fields={len(values)}" if len(values) > 2 else ""
    return "{" + ", ".join(shown) + "}" + fields


def _preview(value: JsonValue) -> str:
    if isinstance(value, dict):
        return "{...}" if value else "{}"
    if isinstance(value, list):
        return "[...]" if value else "[]"
    if isinstance(value, str):
        return _quoted(value, 40)
    return json.dumps(value)
