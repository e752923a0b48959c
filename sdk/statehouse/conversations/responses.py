"""Decodes the items of OpenAI's Responses API into messages."""

from typing import Any, Final

from statehouse.conversations.content import (
    as_text,
    role_of,
    summary_of,
    text_of,
    tool_call,
    unreadable,
)
from statehouse.conversations.images import images_of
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
_RESULT_FIELDS: Final = ("error", "output", "outputs", "results")


def message_of(item: dict[str, Any]) -> Message:
    """Decode an item of the Responses API."""
    kind = as_text(item.get("type")) or "message"
    call_id = as_text(item.get("call_id") or item.get("approval_request_id") or item.get("id"))
    if "__enc__" in item:  # An item of an `EncryptedSession`.
        return unreadable(Placeholder.of("encrypted"))
    if kind == "message" and "content" in item:
        content = item["content"]
        return Message(role_of(item.get("role")), text_of(content), images=images_of(content))
    if kind == "reasoning":
        return Message("assistant", reasoning=_reasoning_of(item))
    if kind == "compaction":
        return Message("system", summary_of(None))
    if kind == "mcp_approval_response":
        return Message(
            "tool", "approved" if item.get("approve") else "rejected", tool_call_id=call_id
        )
    if kind.endswith("_output"):
        text, is_error = text_of(item.get("output")), item.get("status") == "failed"
        images = images_of(item.get("output"))
        return Message("tool", text, tool_call_id=call_id, is_error=is_error, images=images)
    if kind.endswith(("_call", "_request")):
        arguments = next(
            (item[name] for name in _ARGUMENT_FIELDS if item.get(name) is not None), None
        )
        call = tool_call(call_id, item.get("name") or kind.removesuffix("_call"), arguments)
        # A hosted tool's result is part of its call.
        result = as_text(next(filter(None, map(item.get, _RESULT_FIELDS)), None))
        is_error = bool(item.get("error")) or item.get("status") == "failed"
        return Message("assistant", result, tool_calls=(call,), is_error=is_error)
    return Message("unknown", f"[{kind}]" if "type" in item else as_text(item))


def _reasoning_of(item: dict[str, Any]) -> str:
    text = "\n".join(filter(None, (text_of(item.get(name)) for name in ("summary", "content"))))
    return Placeholder.of("encrypted") if not text and item.get("encrypted_content") else text
