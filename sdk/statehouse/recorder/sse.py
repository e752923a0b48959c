"""Parses server-sent events, keeping their exact text so that a stream can be edited.

The format is specified in https://html.spec.whatwg.org/multipage/server-sent-events.html, section
9.2.6. There is one difference: a final event without its blank line is returned too, because it has
to be redacted, and Google's SDK delivers it.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

_BOM: Final = "\ufeff"
# Not `str.splitlines`, which also splits at characters that JSON strings may contain.
_LINE: Final = re.compile(r"([^\r\n]*)(\r\n|\n|\r|\Z)")


@dataclass(frozen=True, slots=True)
class Event:
    """The lines of a stream up to and including a blank one.

    Attributes:
        text: Those lines, unchanged.
        type: The event type.
        data: The data, or None if there is no data field. Clients skip such a block.
    """

    text: str
    type: str
    data: str | None

    def with_data(self, data: str, edit: Callable[[str], str] = str) -> str:
        """Return the text with its data replaced by one line. `edit` changes the other lines."""
        lines, is_written = [_BOM] if self.text.startswith(_BOM) else [], False
        for line, ending in _LINE.findall(self.text.removeprefix(_BOM)):
            if _field(line)[0] != "data":
                lines.append((line and edit(line)) + ending)
            elif not is_written:
                lines.append(f"data: {data}{ending}")
                is_written = True
        return "".join(lines)


def is_stream(response: Mapping[str, Any]) -> bool:
    """Return whether a recorded response is an event stream. Some gateways mislabel theirs."""
    text = response.get("text")
    return isinstance(text, str) and (
        "event-stream" in str(response.get("content_type")).lower()
        or text.removeprefix(_BOM).lstrip().startswith(("data:", "event:", "id:", "retry:", ":"))
    )


def parse(text: str) -> list[Event]:
    """Split a stream into events, whose texts add up to the stream."""
    events: list[Event] = []
    data: list[str] = []
    start, event_type = 0, ""
    for line in _LINE.finditer(text, 1 if text.startswith(_BOM) else 0):
        name, value = _field(line[1])
        if name == "data":
            data.append(value)
        elif name == "event":
            event_type = value
        elif not line[1] and line.end() > start:
            joined = "\n".join(data) if data else None
            events.append(Event(text[start : line.end()], event_type or "message", joined))
            start, event_type, data = line.end(), "", []
    return events


def _field(line: str) -> tuple[str, str]:
    """Return the name and value of a field. The name of a comment is empty."""
    name, _, value = line.partition(":")
    return name, value.removeprefix(" ")
