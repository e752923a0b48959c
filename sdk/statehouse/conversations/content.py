"""Lenient accessors for untrusted data, and the content formats that model providers share."""

import json
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from statehouse.conversations.images import MARKER, image_url, images_of
from statehouse.conversations.model import Message, Placeholder, Role, TokenUsage, ToolCall

MALFORMED_ERRORS: Final = (
    ArithmeticError,
    AttributeError,
    LookupError,
    RecursionError,
    TypeError,
    ValueError,
)
"""What pure decoding code can raise when data does not have the expected shape."""

DEPTH_MAX: Final = 64

_ROLES: Final[dict[str, Role]] = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "ai", "model"), "assistant"),
    **dict.fromkeys(("tool", "function"), "tool"),
}
_REASONING_BLOCKS: Final = ("thinking", "reasoning", "redacted_thinking")
_TOOL_BLOCKS: Final = ("tool_use", "tool_result", "tool_call", "function_call")


def decoded(value: Any) -> Any:
    """Return the item in a stored value. Items that are not valid JSON are stored as bytes."""
    return json.loads(value) if isinstance(value, bytes) else value


def plain(value: Any, convert: Callable[[Any], Any] | None = None, depth: int = 0) -> Any:
    """Return JSON-compatible data of bounded depth. `convert` unwraps values of other types."""
    if depth > DEPTH_MAX:
        return Placeholder.of("unsupported", "nested too deeply")
    match value:
        case None | str() | int():
            return value
        case float():
            return value if math.isfinite(value) else str(value)
        case list() | tuple():
            return [plain(item, convert, depth + 1) for item in value]
        case dict():
            return {str(key): plain(item, convert, depth + 1) for key, item in value.items()}
        case bytes():
            return Placeholder.of("unsupported", f"{len(value)} bytes")
    return str(value) if convert is None else plain(convert(value), convert, depth + 1)


def as_dict(value: Any) -> dict[str, Any]:
    """Return the value if it is a dict, otherwise an empty one."""
    return value if isinstance(value, dict) else {}


def as_list(value: Any) -> list[Any]:
    """Return the value if it is a list, otherwise an empty one."""
    return value if isinstance(value, list) else []


def as_text(value: Any) -> str:
    """Return a string as it is, None as "", and other data as JSON."""
    if value is None or isinstance(value, str):
        return value or ""
    return json.dumps(value, ensure_ascii=False)


def as_time(value: Any) -> datetime | None:
    """Parse ISO 8601 text or Unix seconds."""
    try:
        if isinstance(value, str):
            parsed = datetime.fromisoformat(value)
            return parsed.astimezone(UTC) if parsed.tzinfo else None
        return datetime.fromtimestamp(value, UTC)
    except (*MALFORMED_ERRORS, OSError):
        return None


def role_of(name: Any) -> Role:
    """Translate a framework's name for a role."""
    return _ROLES.get(as_text(name), "unknown")


def unreadable(placeholder: Placeholder, message_id: str = "") -> Message:
    """Return a placeholder message for one or more unreadable messages."""
    return Message("unknown", placeholder, message_id)


def count_of(value: Any) -> int:
    """Return a token count, or 0 if the value is not a valid count."""
    return value if isinstance(value, int) and 0 <= value < 2**63 else 0


def usage_of(*counts: Any) -> TokenUsage | None:
    """Build a usage from input, output, cache read and cache write counts, unless all are 0."""
    numbers = [count_of(count) for count in counts]
    return TokenUsage(*numbers) if any(numbers) else None


def tool_call(call_id: Any, name: Any, arguments: Any) -> ToolCall:
    """Build a tool call. Arguments that are JSON text are parsed."""
    if isinstance(arguments, str):
        with suppress(*MALFORMED_ERRORS):
            arguments = plain(json.loads(arguments))
    return ToolCall(as_text(call_id), as_text(name), arguments)


def tool_calls_of(content: Any) -> list[ToolCall]:
    """Return the tool calls in a list of Anthropic's content blocks."""
    return [
        tool_call(*map(block.get, ("id", "name", "input")))
        for block in map(as_dict, as_list(content))
        if block.get("type") == "tool_use"
    ]


def tool_results_of(content: Any) -> list[Message]:
    """Return the tool results in a list of Anthropic's content blocks."""
    return [
        Message(
            "tool",
            text_of(block.get("content")),
            tool_call_id=as_text(block.get("tool_use_id")),
            is_error=bool(block.get("is_error")),
            images=images_of(block.get("content")),
        )
        for block in map(as_dict, as_list(content))
        if block.get("type") == "tool_result"
    ]


def text_of(content: Any) -> str:
    """Return the text of a string or a list of content blocks, without reasoning and tool use."""
    if not isinstance(content, list):
        return as_text(content)
    return "\n".join(filter(None, map(_block_text, content)))


def _block_text(block: Any) -> str:
    if image_url(block):
        return MARKER
    kind = as_dict(block).get("type") or as_dict(block).get("kind")
    if not isinstance(kind, str):
        return as_text(block)
    if kind in _REASONING_BLOCKS or kind in _TOOL_BLOCKS:
        return ""
    if kind == "compaction":
        return summary_of(block.get("content"))
    match block:
        case {"type": "search_result", "content": content} | {"type": "json", "json": content}:
            return text_of(content)
        case {"type": "document", "source": {"type": "text", "data": str(text)}}:
            return text
    return as_text(block.get("text", block.get("refusal", f"[{kind}]")))


def summary_of(text: Any) -> str:
    """Return the summary that replaced earlier messages. Some providers encrypt it."""
    return as_text(text) or Placeholder.of("encrypted", "summary of earlier messages")


def reasoning_of(content: Any) -> str:
    """Return the reasoning in a list of content blocks."""
    texts = [
        as_text(block.get("thinking") or block.get("reasoning")) or text_of(block.get("summary"))
        for block in map(as_dict, as_list(content))
        if block.get("type") in _REASONING_BLOCKS
    ]
    return "\n".join(filter(None, texts))
