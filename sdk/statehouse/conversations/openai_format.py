"""Writes decoded messages in the format of OpenAI's Chat Completions API."""

import json
from collections.abc import Iterable
from itertools import count, zip_longest
from typing import Any

from statehouse.conversations.images import MARKER
from statehouse.conversations.model import Message, Placeholder, ToolCall


def is_readable(message: Message) -> bool:
    """Return whether a message's role and text are known. The format cannot express any other."""
    return message.role != "unknown" and not isinstance(message.text, Placeholder)


def openai_messages(messages: Iterable[Message]) -> list[dict[str, Any]]:
    """Convert the readable messages. The format has no place for reasoning."""
    converted: list[dict[str, Any]] = []
    ids = _CallIds()
    for message in filter(is_readable, messages):
        if message.role == "tool":
            call_id = ids.of_result(message)
            converted.append({"role": "tool", "tool_call_id": call_id, "content": message.text})
        elif message.role != "assistant":
            converted.append({"role": message.role, "content": _content(message)})
        elif message.text or message.tool_calls:
            # Results must directly follow their calls, which the Responses API stores one by one.
            if not (converted and "tool_calls" in converted[-1]):
                converted.append({"role": "assistant", "content": None})
            _add_reply(converted[-1], message, ids)
    return converted


class _CallIds:
    """Pairs calls with their results where a provider, such as Google, gives them no ids."""

    def __init__(self) -> None:
        self._new = (f"statehouse_call_{number}" for number in count(1))
        self._unanswered: list[ToolCall] = []

    def of_call(self, call: ToolCall) -> str:
        if call.id:
            return call.id
        self._unanswered.append(ToolCall(next(self._new), call.name))
        return self._unanswered[-1].id

    def of_result(self, result: Message) -> str:
        if result.tool_call_id:
            return result.tool_call_id
        for call in self._unanswered:
            if result.name in ("", call.name):
                self._unanswered.remove(call)
                return call.id
        return next(self._new)

    def start_reply(self) -> None:
        """A result never answers a call of an earlier reply."""
        self._unanswered.clear()


def _add_reply(reply: dict[str, Any], message: Message, ids: _CallIds) -> None:
    if "tool_calls" not in reply:
        ids.start_reply()
    reply["content"] = "\n".join(filter(None, [reply["content"], message.text])) or None
    for call in message.tool_calls:
        arguments = {} if call.arguments is None else call.arguments
        text = (
            arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
        )
        function = {"name": call.name, "arguments": text}
        reply.setdefault("tool_calls", []).append(
            {"id": ids.of_call(call), "type": "function", "function": function}
        )


def _content(message: Message) -> str | list[dict[str, Any]]:
    """Return the text, or parts if it has images. Only a user's message may have those."""
    if not (message.role == "user" and message.images):
        return message.text
    texts = message.text.split(MARKER, len(message.images))
    parts: list[dict[str, Any]] = []
    for text, url in zip_longest(texts, message.images, fillvalue=""):
        parts += [{"type": "text", "text": text.strip("\n")}] if text.strip() else []
        parts += [{"type": "image_url", "image_url": {"url": url}}] if url else []
    return parts
