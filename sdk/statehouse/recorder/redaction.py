"""Takes out of requests and responses what must not be stored, also where a stream cuts it."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from statehouse.recorder.digests import PLACEHOLDER

LOG: Final = logging.getLogger("statehouse.recorder")

Redact = Callable[[str], str]
"""Returns the text as it may be stored; the same for a text that it has returned."""

Hide = Callable[[Any], str]
"""Returns what is stored instead of a credential."""

HIDDEN: Final = "<not recorded>"
CREDENTIALS: Final = re.compile(
    r"authorization|api[-_]?key|private[-_]?key|passw(or)?d|secret|credential"
    # Some tokens only say where a list goes on, or where a model stops.
    r"|^(?!.*(page|next|continu|cursor|sync|stop|pad|bos|eos)).*token$",
    re.I,
)
KEY_IN_URL: Final = re.compile(
    r"([?&][^=&#\s]{0,99}(?:key|token|secret|password)[^=&#\s]{0,99}=)[^&#\s'\"]+", re.I
)
PASSWORD_IN_URL: Final = re.compile(r"(://[^/@:\s]*:)[^/@\s]+(?=@)")
FIELD_NAME: Final = re.compile(r"""["']([^"'\\]{1,100})["']\s*:""")
URL_NAMES: Final = ("url", "uri", "dsn")

STREAMED: Final = frozenset({"text", "content", "arguments", "partial_json", "thinking", "delta"})
"""The fields of a stream's events that hold pieces of a longer text."""

PARTS: Final = ("type", "index", "output_index", "content_index", "thought")
"""The fields by which events say which of several texts they go on with."""

Place = tuple[Any, ...]


def without_credentials(body: Any, hide: Hide, *, in_json_text: bool = True) -> Any:
    """Returns what a model or a tool is given, with each credential replaced by `hide`.

    in_json_text: also in the arguments of tool calls that are sent as JSON text.
    """
    if isinstance(body, list):
        return [without_credentials(item, hide, in_json_text=in_json_text) for item in body]
    if not isinstance(body, dict):
        return body
    allowed: dict[str, Any] = {}
    for name, value in body.items():
        holds_arguments = name == "arguments" or (name == "input" and "name" in body)
        if CREDENTIALS.search(name) and _is_plain(value):
            allowed[name] = hide(value)
        elif isinstance(value, str) and name.lower().endswith(URL_NAMES):
            allowed[name] = without_keys(value, hide)
        elif name == "headers" and isinstance(value, dict):
            allowed[name] = {header: hide(content) for header, content in value.items()}
        elif in_json_text and holds_arguments and isinstance(value, str):
            allowed[name] = json_without_credentials(value, hide)
        else:
            allowed[name] = without_credentials(value, hide, in_json_text=in_json_text)
    return allowed


def json_without_credentials(text: str, hide: Hide) -> str:
    """As `without_credentials`, for the JSON text of an object, which may be malformed."""
    if not text.lstrip().startswith("{"):
        return text
    try:
        parsed = json.loads(text)
    except ValueError:
        for field in FIELD_NAME.finditer(text):
            name = field[1]
            if CREDENTIALS.search(name) or name.lower().endswith((*URL_NAMES, "headers")):
                return text[: field.end()] + hide(text[field.end() :])
        return text
    allowed = without_credentials(parsed, hide)
    # Frameworks reformat the text, so one with a placeholder is normalized like its original.
    if allowed == parsed and not PLACEHOLDER.search(text):
        return text
    return json.dumps(allowed, ensure_ascii=False)


def _is_plain(value: Any) -> bool:
    """Whether it may be a secret itself; an object under such a name describes one."""
    if isinstance(value, list):
        return any(map(_is_plain, value))
    return isinstance(value, str | int | float) and not isinstance(value, bool)


def without_keys(text: str, hide: Hide = lambda _: HIDDEN) -> str:
    """The text without the keys and passwords in its addresses."""

    def hidden(found: re.Match[str]) -> str:
        return found[1] + hide(found[0].removeprefix(found[1]))

    return PASSWORD_IN_URL.sub(hidden, KEY_IN_URL.sub(hidden, text))


def described(error: BaseException) -> str:
    """What a list of calls says of an error."""
    return f"{type(error).__name__}: {without_keys(str(error))}"


def storable(text: str) -> str:
    """The text with a replacement character for each half of a surrogate pair that is alone.

    Such halves come from names of files and from streams that cut an emoji in two.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text


def _redacted(redact: Redact, text: str) -> str:
    """What may be stored of the text: nothing, if the function fails."""
    try:
        return redact(text)
    except Exception:
        LOG.exception("redact= failed, so a text is not recorded")
        return "<not recorded: redact= failed>"


class Redaction:
    """Hands every text that would be stored to the user's function, if there is one."""

    def __init__(self, redact: Redact | None) -> None:
        self._redact = partial(_redacted, redact) if redact else None

    def of(self, value: Any) -> Any:
        """The value as it may be stored. Names of fields stay."""
        if isinstance(value, str):
            return storable(self._redact(value) if self._redact else value)
        if isinstance(value, list):
            return [self.of(item) for item in value]
        if isinstance(value, dict):
            has_text = "content_type" in value and isinstance(value.get("text"), str)
            has_stream = has_text and self._redact
            return {
                name: self._stream(item) if has_stream and name == "text" else self.of(item)
                for name, item in value.items()
            }
        return value

    def _stream(self, text: str) -> str:
        """A stream of events, whose pieces are looked at together.

        A text that the function changes stands in its first piece; the others are left empty.
        """
        lines = text.split("\n")
        events: dict[int, Any] = {}
        for number, line in enumerate(lines):
            if line.startswith("data:"):
                try:
                    events[number] = json.loads(line[5:])
                except ValueError:  # [DONE]
                    continue
        if not events:
            return str(self.of(text))
        pieces: dict[Place, list[tuple[Any, Any]]] = {}
        for event in events.values():
            _collect(event, (), pieces)
        for piece in pieces.values():
            whole = "".join(holder[name] for holder, name in piece)
            allowed = self.of(whole)
            if allowed != whole:
                for holder, name in piece:
                    holder[name], allowed = allowed, ""
        for number, event in events.items():
            lines[number] = "data: " + json.dumps(self.of(event), ensure_ascii=False)
        others = (number for number in range(len(lines)) if number not in events)
        for number in others:
            lines[number] = self.of(lines[number])
        return "\n".join(lines)


def _collect(node: Any, place: Place, pieces: dict[Place, list[tuple[Any, Any]]]) -> None:
    """Finds the texts that may be pieces, each with the object or list that holds it."""
    if isinstance(node, dict):
        fields: Any = node.items()
        # OpenAI names the type of a tool call only in its first piece.
        parts = (node.get(name) for name in PARTS)
        place = (*place, *(None if part == "function" else part for part in parts))
    elif isinstance(node, list):
        fields = enumerate(node)
    else:
        return
    for name, value in fields:
        if isinstance(value, str) and name in STREAMED:
            pieces.setdefault((*place, name), []).append((node, name))
        else:
            _collect(value, (*place, name), pieces)
