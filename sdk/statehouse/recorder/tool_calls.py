"""Redacts credentials in the tool calls of a model's response, streamed or not.

Providers send the arguments as an object (Anthropic's `input`, Google's `args`), as JSON text
(OpenAI's `arguments`), as fragments of JSON text over many events, or as fragments of single
values (Google's `partialArgs`). Other fields stay: a `token` of `logprobs` is not a secret.
"""

import json
import re
from typing import Any, Final

from statehouse.recorder import sse
from statehouse.recorder.redaction import Hide, json_without_credentials, without_credentials

Fragments = list[tuple[dict[str, Any], str]]
"""The location of each fragment: the object that contains it, and the field name."""

_ARGUMENTS_FIELD: Final = re.compile(r'"(arguments|args|input|partial_json|partialArgs|delta)"\s*:')
_ARGUMENT_DELTA_EVENTS: Final = ("arguments.delta", "tool_call_input.delta")
_VALUE_FIELDS: Final = ("stringValue", "numberValue")


def without_tool_credentials(response: dict[str, Any], hide: Hide) -> dict[str, Any]:
    """Return the response as it may be stored; it is equal to `response` if nothing is hidden."""
    if "body" in response:
        body = json.loads(json.dumps(response["body"]))
        _Redactor(hide).redact([body])
        return response | {"body": body}
    if "text" not in response:
        return response
    text, content_type = response["text"], response.get("content_type", "")
    if sse.is_stream(response):
        return response | {"text": _redact_blocks(sse.parse(text), hide)}
    if "json" in content_type:  # JSON Lines, or a truncated body.
        lines = re.split("(\n)", text) if _subtype(content_type) != "json" else [text]
        blocks = [sse.Event(line, "", line) for line in lines]
        return response | {"text": _redact_blocks(blocks, hide)}
    return response


def _subtype(content_type: str) -> str:
    return content_type.partition(";")[0].rpartition("/")[2].strip()


def _redact_blocks(blocks: list[sse.Event], hide: Hide) -> str:
    """Rejoin the blocks, with new data in those that held a credential."""
    events, redacted = {}, [block.text for block in blocks]
    for index, block in enumerate(blocks):
        try:
            events[index] = json.loads(block.data or "")
        except ValueError:
            # It is truncated, so no client can read it, and its secrets cannot be located.
            if block.data and (start := _ARGUMENTS_FIELD.search(block.text)):
                redacted[index] = block.text[: start.end()]
    before = {index: json.dumps(event) for index, event in events.items()}
    _Redactor(hide).redact(list(events.values()))
    for index, event in events.items():
        if (after := json.dumps(event)) != before[index]:
            block = blocks[index]
            redacted[index] = after if block.text == block.data else block.with_data(after)
    return "".join(redacted)


class _Redactor:
    """Redacts the events of one response in place."""

    def __init__(self, hide: Hide) -> None:
        self._hide = hide
        self._text_fragments: dict[tuple[Any, ...], Fragments] = {}
        self._value_fragments: dict[tuple[Any, ...], Fragments] = {}

    def redact(self, events: list[Any]) -> None:
        self._visit(events, ())
        for fragments in self._text_fragments.values():
            self._redact_text(fragments)
        for (*_, json_path), fragments in self._value_fragments.items():
            self._redact_value(json_path, fragments)

    def _visit(self, node: Any, call: tuple[str, ...]) -> None:
        """`call` holds the indexes by which events name the tool call that they continue."""
        if isinstance(node, list):
            for item in node:
                self._visit(item, call)
        if not isinstance(node, dict):
            return
        call += tuple(str(node[name]) for name in ("index", "output_index") if name in node)
        if isinstance(node.get("jsonPath"), str):
            self._add_value(node, call)
        for name, value in node.items():
            if not _holds_arguments(node, name):
                self._visit(value, call)
            elif isinstance(value, str):
                self._add_text(node, name, call)
            else:
                node[name] = without_credentials(value, self._hide)

    def _add_text(self, node: dict[str, Any], name: str, call: tuple[str, ...]) -> None:
        if not node[name]:
            return
        # Some providers give all calls the same index, so a complete object ends a call.
        fragments = self._text_fragments.get((*call, name), [])
        if fragments and _starts_new_call(fragments, node[name]):
            self._redact_text(fragments)
            fragments = []
        fragments.append((node, name))
        self._text_fragments[*call, name] = fragments

    def _add_value(self, node: dict[str, Any], call: tuple[str, ...]) -> None:
        key = (*call, node["jsonPath"])
        fragments = self._value_fragments.setdefault(key, [])
        fragments += [(node, name) for name in _VALUE_FIELDS if name in node]
        if not node.get("willContinue"):
            self._redact_value(node["jsonPath"], self._value_fragments.pop(key))

    def _redact_text(self, fragments: Fragments) -> None:
        text = _joined(fragments)
        if (redacted := json_without_credentials(text, self._hide)) != text:
            _replace(fragments, redacted)

    def _redact_value(self, json_path: str, fragments: Fragments) -> None:
        if not fragments:
            return
        node, name = fragments[0]
        value = _joined(fragments) if name == "stringValue" else node[name]
        names = re.findall(r"[^$.\[\]'\"]+", re.sub(r"\[\d+\]", "", json_path))
        redacted = value
        for field in reversed(names):
            redacted = {field: redacted}
        redacted = without_credentials(redacted, self._hide)
        while isinstance(redacted, dict):
            (redacted,) = redacted.values()
        if redacted != value:
            node.pop("numberValue", None)
            _replace([(container, "stringValue") for container, _ in fragments], redacted)


def _holds_arguments(node: dict[str, Any], name: str) -> bool:
    kind = str(node.get("type"))
    if name == "input":
        return "name" in node or "tool_call_input" in kind
    if name == "delta":
        return kind.endswith(_ARGUMENT_DELTA_EVENTS)
    return name in ("arguments", "args", "partial_json")


def _starts_new_call(fragments: Fragments, next_text: str) -> bool:
    """Whether the following text belongs to another call."""
    node, name = fragments[-1]
    if not (node[name].rstrip().endswith("}") or next_text.lstrip().startswith("{")):
        return False
    text = _joined(fragments)
    try:
        json.loads(text)
    except ValueError:
        return not text.lstrip().startswith("{")
    return True


def _joined(fragments: Fragments) -> str:
    return "".join(str(node[name]) for node, name in fragments)


def _replace(fragments: Fragments, text: str) -> None:
    """Put the text into the first fragment, and empty the others."""
    for node, name in fragments:
        node[name], text = text, ""
