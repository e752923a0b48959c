"""Redacts requests and responses, including secrets that are split across stream events."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from statehouse.recorder import sse
from statehouse.recorder.digests import PLACEHOLDER

LOG: Final = logging.getLogger("statehouse.recorder")

Redact = Callable[[str], str]
"""Returns the text to store. It must be idempotent."""

Hide = Callable[[Any], str]
"""Returns what is stored instead of a credential."""

HIDDEN: Final = "<not recorded>"
CREDENTIAL_NAME: Final = re.compile(
    r"authorization|api[-_]?key|private[-_]?key|passw(or)?d|secret|credential"
    # Pagination and stop tokens are not secrets.
    r"|^(?!.*(page|next|continu|cursor|sync|stop|pad|bos|eos)).*token$",
    re.I,
)
KEY_IN_URL: Final = re.compile(
    r"([?&][^=&#\s]{0,99}(?:key|token|secret|password)[^=&#\s]{0,99}=)[^&#\s'\"]+", re.I
)
PASSWORD_IN_URL: Final = re.compile(r"(://[^/@:\s]*:)[^/@\s]+(?=@)")
FIELD_NAME: Final = re.compile(r"""["']([^"'\\]{1,100})["']\s*:""")
URL_FIELD_SUFFIXES: Final = ("url", "uri", "dsn")

FRAGMENT_FIELDS: Final = frozenset(
    {"text", "content", "arguments", "partial_json", "thinking", "delta"}
)
"""The fields of stream events that carry fragments of a longer text."""

TEXT_ID_FIELDS: Final = ("type", "index", "output_index", "content_index", "thought")
"""The fields that identify which text an event continues."""

FieldPath = tuple[Any, ...]


def without_credentials(body: Any, hide: Hide, *, in_json_text: bool = True) -> Any:
    """Return a model's or tool's input with each credential replaced by `hide`.

    With `in_json_text`, this includes tool call arguments that are sent as JSON strings.
    """
    if isinstance(body, list):
        return [without_credentials(item, hide, in_json_text=in_json_text) for item in body]
    if not isinstance(body, dict):
        return body
    redacted: dict[str, Any] = {}
    for name, value in body.items():
        holds_arguments = name == "arguments" or (name == "input" and "name" in body)
        if CREDENTIAL_NAME.search(name) and _may_be_secret(value):
            redacted[name] = hide(value)
        elif isinstance(value, str) and name.lower().endswith(URL_FIELD_SUFFIXES):
            redacted[name] = without_keys(value, hide)
        elif name == "headers" and isinstance(value, dict):
            redacted[name] = {header: hide(content) for header, content in value.items()}
        elif in_json_text and holds_arguments and isinstance(value, str):
            redacted[name] = json_without_credentials(value, hide)
        else:
            redacted[name] = without_credentials(value, hide, in_json_text=in_json_text)
    return redacted


def json_without_credentials(text: str, hide: Hide) -> str:
    """Like `without_credentials`, for the JSON text of an object, which may be malformed."""
    if not text.lstrip().startswith("{"):
        return text
    try:
        parsed = json.loads(text)
    except ValueError:
        for field in FIELD_NAME.finditer(text):
            name = field[1]
            if CREDENTIAL_NAME.search(name) or name.lower().endswith(
                (*URL_FIELD_SUFFIXES, "headers")
            ):
                return text[: field.end()] + hide(text[field.end() :])
        return text
    redacted = without_credentials(parsed, hide)
    # Frameworks reformat JSON, so text with a placeholder is reformatted as its original was.
    if redacted == parsed and not PLACEHOLDER.search(text):
        return text
    return json.dumps(redacted, ensure_ascii=False)


def _may_be_secret(value: Any) -> bool:
    """Return whether the value may be a secret. An object is assumed to be a JSON Schema."""
    if isinstance(value, list):
        return any(map(_may_be_secret, value))
    return isinstance(value, str | int | float) and not isinstance(value, bool)


def without_keys(text: str, hide: Hide = lambda _: HIDDEN) -> str:
    """Hide the API keys and passwords in any URLs in the text."""

    def hide_match(match: re.Match[str]) -> str:
        return match[1] + hide(match[0].removeprefix(match[1]))

    return PASSWORD_IN_URL.sub(hide_match, KEY_IN_URL.sub(hide_match, text))


def described(error: BaseException) -> str:
    """Describe an exception without the credentials in its URLs."""
    return f"{type(error).__name__}: {without_keys(str(error))}"


def storable(text: str) -> str:
    """Replace lone surrogates with the replacement character.

    They come from file names, and from streams that cut an emoji in half.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return text


def _redacted(redact: Redact, text: str) -> str:
    """Apply the user's function. If it raises, nothing of the text is stored."""
    try:
        return redact(text)
    except Exception:
        LOG.exception("redact= failed, so a string is not recorded")
        return "<not recorded: redact= failed>"


class Redaction:
    """Applies the user's `redact` function, if any, to every string that would be stored."""

    def __init__(self, redact: Redact | None) -> None:
        self._redact = partial(_redacted, redact) if redact else None

    def of(self, value: Any) -> Any:
        """Return the redacted value. Field names are not redacted."""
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
        """Redact an event stream, joining the fragments of each text first.

        A changed text is stored in its first fragment, and the others are emptied.
        """
        blocks = sse.parse(text)
        events: dict[int, Any] = {}
        for number, block in enumerate(blocks):
            try:
                events[number] = json.loads(block.data or "")
            except ValueError:  # [DONE]
                continue
        if not events:
            return str(self.of(text))
        fragments: dict[FieldPath, list[tuple[Any, Any]]] = {}
        for event in events.values():
            _collect_fragments(event, (), fragments)
        for group in fragments.values():
            joined = "".join(container[name] for container, name in group)
            redacted = self.of(joined)
            if redacted != joined:
                for container, name in group:
                    container[name], redacted = redacted, ""
        return "".join(
            block.with_data(json.dumps(self.of(events[number]), ensure_ascii=False), self.of)
            if number in events
            else re.sub(r"[^\r\n]+", lambda line: self.of(line[0]), block.text)
            for number, block in enumerate(blocks)
        )


def _collect_fragments(
    node: Any, path: FieldPath, fragments: dict[FieldPath, list[tuple[Any, Any]]]
) -> None:
    """Collect the string fragments, each with the object or list that contains it."""
    if isinstance(node, dict):
        fields: Any = node.items()
        # OpenAI sends the type of a tool call only in its first fragment.
        parts = (node.get(name) for name in TEXT_ID_FIELDS)
        path = (*path, *(None if part == "function" else part for part in parts))
    elif isinstance(node, list):
        fields = enumerate(node)
    else:
        return
    for name, value in fields:
        if isinstance(value, str) and name in FRAGMENT_FIELDS:
            fragments.setdefault((*path, name), []).append((node, name))
        else:
            _collect_fragments(value, (*path, name), fragments)
