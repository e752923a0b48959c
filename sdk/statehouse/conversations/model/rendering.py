"""Renders statuses, messages and changed files as lines of text."""

from __future__ import annotations

from dataclasses import replace

from statehouse._values.formatting import counted, one_line
from statehouse.conversations._files import (
    Files,
    unified_diff,
)
from statehouse.conversations.model.messages import (
    Message,
)
from statehouse.models.diff import FieldChange


def status_word(status: str) -> str:
    """Return what people are shown for a status. Steps and runs get the words of threads."""
    return {"interrupted": "waiting", "pending": "unfinished"}.get(status, status)


def message_lines(message: Message, prefix: str, width_max: int | None) -> list[str]:
    """Return a message as one line, or as several if shortening it could hide a tool call."""
    whole = f"{prefix}{message}"
    if width_max is None or len(whole) <= width_max or not message.tool_calls:
        return [whole]
    parts = [replace(message, tool_calls=())] if message.text else []
    parts += [replace(message, text="", tool_calls=(call,)) for call in message.tool_calls]
    return [f"{prefix}{part}" for part in parts]


def file_lines(update: Files, *, is_input: bool) -> list[str]:
    """Return a line for each changed file, or one for all files of an input."""
    written = [path for path, record in update.items() if record is not None]
    deletions = [f"deleted file {path}" for path, record in update.items() if record is None]
    if is_input and written:
        return [f"given {counted(len(written), 'file')}: {', '.join(written)}", *deletions]
    return [*(f"wrote file {path}" for path in written), *deletions]


def file_diff_lines(change: FieldChange) -> list[str]:
    """Return the name of a changed file, with its diff or its length."""
    name = f"file {one_line(change.path)}"
    if change.kind == "added":
        return [f"+ {name} ({counted(len(change.after.splitlines()), 'line')})"]
    if change.kind == "removed":
        return [f"- {name} ({counted(len(change.before.splitlines()), 'line')})"]
    return [f"~ {name}", *(f"    {line}" for line in unified_diff(change.before, change.after))]


def shortened(text: str, width_max: int | None) -> str:
    """Return a text as one line, cut to a width unless that is None."""
    if width_max is not None and len(text) > width_max:
        text = text[: width_max - 3] + "..."
    return one_line(text)
