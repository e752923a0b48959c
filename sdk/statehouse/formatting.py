"""Writes events, values and times as lines that people read."""

from __future__ import annotations

import json
from datetime import UTC
from typing import TYPE_CHECKING, Final

from statehouse.values import Preview

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from statehouse.models.events import Metadata, Operation, ReplayEvent
    from statehouse.values import JsonValue, StateValue


SUMMARY_WIDTH_MAX: Final = 120
VALUE_WIDTH_MAX: Final = 60
_STRING_MARGIN: Final = 6


_ESCAPES: Final = str.maketrans({"\n": "\\n", "\r": "\\r", "\t": "\\t"})


def format_ts(committed_at: datetime | None) -> str:
    """``2031-05-01 12:00:00Z`` in UTC; a dash when the moment is not known."""
    return "-" if committed_at is None else f"{committed_at.astimezone(UTC):%Y-%m-%d %H:%M:%SZ}"


def format_value_summary(value: StateValue, width_max: int = SUMMARY_WIDTH_MAX) -> str:
    """A value in one line of about `width_max` characters."""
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
    """The text with what would break a line written as escapes."""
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


_WORDS: Final = (
    ("tool/", "TOOL"),
    ("note/", "NOTE"),
    ("annotation/", "NOTE"),
    ("final/", "FINAL"),
    ("answer/", "FINAL"),
)


def format_event_pretty(event: ReplayEvent) -> Iterator[str]:
    """One line for each operation: time, agent, change, actor and reason. Names are never cut."""
    cause = format_metadata(event.metadata)
    if event.reads:
        read = [one_line(f"{one.agent_id}/{one.key}") for one in event.reads]
        cause.append(f"read {', '.join(read)}")
    for operation in event.operations:
        fields = _head(event, operation)
        if operation.mark is not None:
            fields += ["MARK ", one_line(str(operation.mark))]
        else:
            key = one_line(operation.key)
            fields += [f"{_word(operation):<5}", f"key={key:<20}", f"v={operation.version}"]
            fields += [] if operation.deleted else [_value_text(operation)]
            if operation.before is not None and operation.before.exists:
                fields.append(f"was {format_value_summary(operation.before.value)}")
            fields += [f"by={operation.action}"] if operation.action else []
        yield "  ".join([*fields, *cause])


def format_event_verbose(event: ReplayEvent) -> Iterator[str]:
    """One text for each operation: its line, then the whole value, indented."""
    cause = format_metadata(event.metadata)
    for index, operation in enumerate(event.operations):
        fields = _head(event, operation)
        if operation.mark is not None:
            fields += ["MARK", one_line(str(operation.mark))]
        else:
            word = "DELETE" if operation.deleted else "WRITE"
            fields += [word, f"key={one_line(operation.key)}"]
        fields += [f"by={operation.action}"] if operation.action else []
        fields += [f"v={operation.version}", f"txn={event.txn_id}", f"event={index}", *cause]
        line = "  ".join(fields)
        is_gone = operation.deleted or operation.erased or operation.trimmed
        has_value = operation.mark is None and not is_gone
        yield f"{line}\n{_payload(operation.value)}" if has_value else line


def format_metadata(metadata: Metadata) -> list[str]:
    """``who: why``, and the run and tool call, each only if it is there."""
    who = ": ".join(part for part in (metadata.actor, metadata.reason) if part)
    fields = [one_line(who)] if who else []
    fields += [f"run={one_line(metadata.run_id)}"] if metadata.run_id else []
    fields += [f"tool={one_line(metadata.tool_call_id)}"] if metadata.tool_call_id else []
    return fields


def _head(event: ReplayEvent, operation: Operation) -> list[str]:
    namespace = event.namespace or operation.namespace
    agent_id = event.agent_id or operation.agent_id
    scope = [] if namespace == "default" else [f"ns={namespace}"]
    when = [format_ts(event.committed_at), f"ts={event.commit_ts}"]
    return [*when, *scope, f"agent={one_line(agent_id)}"]


def _value_text(operation: Operation) -> str:
    if operation.erased or operation.trimmed:
        return "(erased)" if operation.erased else "(trimmed)"
    return format_value_summary(operation.value)


def _word(operation: Operation) -> str:
    for prefix, word in _WORDS:
        if operation.key.startswith(prefix):
            return word
    return "DEL" if operation.deleted else "WRITE"


def _payload(value: StateValue) -> str:
    if isinstance(value, bytes):
        return f"  payload: {format_value_summary(value)}"
    text = json.dumps(value, ensure_ascii=False, indent=2)
    return "  payload: " + text.replace("\n", "\n  ")
