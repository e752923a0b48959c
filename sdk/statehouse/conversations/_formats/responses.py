"""Decodes the items of OpenAI's Responses API into messages."""

from typing import Any, Final

from statehouse.conversations._formats.content import (
    as_text,
    join_lines,
    role_of,
    summary_of,
    text_of,
    tool_call,
    unreadable,
)
from statehouse.conversations._formats.images import images_of
from statehouse.conversations.model import Message, Placeholder

_ARGUMENT_FIELDS: Final = (
    "arguments",
    "action",
    "actions",
    "operation",
    "input",
    "queries",
    "code",
)
"""Each kind of call has its arguments in one of these, such as `queries` for a file search."""

_RESULT_FIELDS: Final = ("error", "output", "outputs", "results")
"""Where the call of a hosted tool has its result."""


def message_of(item: dict[str, Any]) -> Message:
    """Decode an item of the Responses API."""
    kind = as_text(item.get("type")) or "message"
    if "__enc__" in item:  # An item of an `EncryptedSession`.
        return unreadable(Placeholder.of("encrypted"))
    if kind == "message" and "content" in item and "role" in item:
        content = item["content"]
        role = role_of(item.get("role"))
        return Message(role=role, text=text_of(content), images=images_of(content))
    if kind == "reasoning":
        return Message(role="assistant", reasoning=_reasoning_of(item))
    if kind == "compaction":
        return Message(role="system", text=summary_of(None))
    if kind == "mcp_approval_response":
        decision = "approved" if item.get("approve") else "rejected"
        return Message(role="tool", text=decision, tool_call_id=_call_id_of(item))
    # Each tool has item types of its own, and OpenAI keeps adding tools, so go by the suffix. For
    # example, a `shell_call` is answered by a `shell_call_output`.
    if kind.endswith("_output"):
        return _result_of(item)
    if kind.endswith(("_call", "_request")):
        return _call_of(item, kind)
    return Message(role="unknown", text=as_text(item))


def _call_id_of(item: dict[str, Any]) -> str:
    return as_text(item.get("call_id") or item.get("approval_request_id") or item.get("id"))


def _result_of(item: dict[str, Any]) -> Message:
    return Message(
        role="tool",
        text=text_of(item.get("output")),
        tool_call_id=_call_id_of(item),
        is_error=item.get("status") == "failed",
        images=images_of(item.get("output")),
    )


def _call_of(item: dict[str, Any], kind: str) -> Message:
    """Decode a tool call. A hosted tool's result is part of its call, and becomes the text."""
    arguments = None
    for field in _ARGUMENT_FIELDS:
        if item.get(field) is not None:
            arguments = item[field]
            break
    result = None
    for field in _RESULT_FIELDS:
        if item.get(field):
            result = item[field]
            break
    # A hosted tool has no name but its type: `web_search_call` calls `web_search`.
    name = item.get("name") or kind.removesuffix("_call")
    return Message(
        role="assistant",
        text=as_text(result),
        tool_calls=(tool_call(_call_id_of(item), name, arguments),),
        is_internal=result is not None,
        is_error=bool(item.get("error")) or item.get("status") == "failed",
    )


def _reasoning_of(item: dict[str, Any]) -> str:
    text = join_lines([text_of(item.get("summary")), text_of(item.get("content"))])
    if not text and item.get("encrypted_content"):
        return Placeholder.of("encrypted")
    return text
