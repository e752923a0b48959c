"""Writes decoded messages in the format of OpenAI's Chat Completions API."""

import json
from collections.abc import Iterable
from itertools import zip_longest
from typing import Any

from statehouse.conversations._formats.content import join_lines
from statehouse.conversations._formats.images import MARKER
from statehouse.conversations.model import Message, Placeholder, ToolCall


def is_readable(message: Message) -> bool:
    """Return whether a message's role and text are known. The format cannot express any other."""
    return message.role != "unknown" and not isinstance(message.text, Placeholder)


def openai_messages(messages: Iterable[Message]) -> list[dict[str, Any]]:
    """Convert the readable messages. The format has no place for reasoning."""
    converted: list[dict[str, Any]] = []
    call_ids = _CallIds()
    for message in messages:
        if not is_readable(message):
            continue
        if message.role == "tool":
            call_id = call_ids.of_result(message)
            converted.append({"role": "tool", "tool_call_id": call_id, "content": message.text})
        elif message.role != "assistant":
            converted.append({"role": message.role, "content": _content(message)})
        elif message.text or message.tool_calls:
            # Results must directly follow the message with their calls, but the Responses API
            # stores parallel calls as one item each. So extend a reply that already has calls.
            follows_calls = bool(converted) and "tool_calls" in converted[-1]
            if not follows_calls:
                converted.append({"role": "assistant", "content": None})
                call_ids.start_reply()
            _add_to_reply(converted[-1], message, call_ids)
    return converted


class _CallIds:
    """Makes up ids for calls and results where a provider, such as Google, gives them none.

    The rule: a result answers the first unanswered call of its tool in the latest reply, because
    providers return results in the order of the calls. For example, after the calls `weather`,
    `time` and `weather`, the second result of `weather` gets the id of the third call.
    """

    def __init__(self) -> None:
        self._count = 0
        self._unanswered: list[ToolCall] = []

    def start_reply(self) -> None:
        """Forget the unanswered calls, because no result answers a call of an earlier reply."""
        self._unanswered.clear()

    def of_call(self, call: ToolCall) -> str:
        """Return a call's own id, or else a new one."""
        if call.id:
            return call.id
        call_id = self._new_id()
        self._unanswered.append(ToolCall(id=call_id, name=call.name))
        return call_id

    def of_result(self, result: Message) -> str:
        """Return the id of the call that a result answers, or a new one if there is none."""
        if result.tool_call_id:
            return result.tool_call_id
        for call in self._unanswered:
            if not result.name or result.name == call.name:
                self._unanswered.remove(call)
                return call.id
        return self._new_id()

    def _new_id(self) -> str:
        self._count += 1
        return f"statehouse_call_{self._count}"


def _add_to_reply(reply: dict[str, Any], message: Message, call_ids: _CallIds) -> None:
    """Add the text and the calls of a message to the assistant's reply."""
    reply["content"] = join_lines([reply["content"] or "", message.text]) or None
    for call in message.tool_calls:
        function = {"name": call.name, "arguments": _arguments_text(call)}
        calls = reply.setdefault("tool_calls", [])
        calls.append({"id": call_ids.of_call(call), "type": "function", "function": function})


def _arguments_text(call: ToolCall) -> str:
    if call.arguments is None:
        return "{}"
    if isinstance(call.arguments, str):
        return call.arguments  # The model's own text, which was not valid JSON.
    return json.dumps(call.arguments, ensure_ascii=False)


def _content(message: Message) -> str | list[dict[str, Any]]:
    """Return the text, or parts if it has images. Only a user's message may have those."""
    if message.role != "user" or not message.images:
        return message.text
    # The text has a marker in the place of each image, so the pieces and the images alternate.
    texts = message.text.split(MARKER, maxsplit=len(message.images))
    parts: list[dict[str, Any]] = []
    for text, url in zip_longest(texts, message.images, fillvalue=""):
        if text.strip():
            parts.append({"type": "text", "text": text.strip("\n")})
        if url:
            parts.append({"type": "image_url", "image_url": {"url": url}})
    return parts
