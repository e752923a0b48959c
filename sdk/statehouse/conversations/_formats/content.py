"""Lenient accessors for untrusted data, and the content formats that model providers share."""

import json
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from statehouse.conversations._formats import originals
from statehouse.conversations._formats.images import MARKER, image_url, images_of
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
"""The deepest nesting that is decoded, so that no stored value can exhaust the stack."""

_ROLES: Final[dict[str, Role]] = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "ai": "assistant",
    "model": "assistant",
    "tool": "tool",
    "function": "tool",
}
REASONING_BLOCKS: Final = ("thinking", "reasoning", "redacted_thinking")
_TOOL_BLOCKS: Final = ("tool_use", "tool_result", "tool_call", "function_call")


def decoded(value: Any) -> Any:
    """Return the item in a stored value. Items that are not valid JSON are stored as bytes."""
    return json.loads(value) if isinstance(value, bytes) else value


def plain(value: Any, convert: Callable[[Any], Any] | None = None, depth: int = 0) -> Any:
    """Return JSON-compatible data of bounded depth. `convert` unwraps values of other types."""
    if depth > DEPTH_MAX:
        return _flattened(value)
    match value:
        case None | str() | int():
            return value
        case float():
            return value if math.isfinite(value) else str(value)
        case list() | tuple():
            return [plain(item, convert, depth + 1) for item in value]
        case dict():
            return {str(key): plain(item, convert, depth + 1) for key, item in value.items()}
        case bytes() if originals.are_kept():
            return originals.encoded(value)
        case bytes():
            return Placeholder.of("unsupported", f"{len(value)} bytes")
    if convert is None:
        return str(value)
    return plain(convert(value), convert, depth + 1)


def _flattened(value: Any) -> Any:
    """Return a placeholder for a structure, and then its texts, for searches and traces to find."""
    if value is None or isinstance(value, str | int):
        return value
    texts = []
    pending = [value]
    while pending:
        match pending.pop():
            case str(text):
                texts.append(text)
            case int(number) | float(number) if not isinstance(number, bool):
                texts.append(str(number))
            case list(items) | tuple(items):
                pending += reversed(items)
            case dict(fields):
                pending += reversed(fields.items())
    placeholder = Placeholder.of("unsupported", "nested too deeply")
    return [placeholder, *texts] if texts else placeholder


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
    """Parse ISO 8601 text or Unix seconds. Anything else, or a time without a zone, is None."""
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
    return Message(role="unknown", text=placeholder, id=message_id)


def is_unreadable(message: Message) -> bool:
    """Return whether a message stands for unreadable ones, which may be of any role."""
    return message.role == "unknown" and isinstance(message.text, Placeholder)


def count_of(value: Any) -> int:
    """Return a token count, or 0 if the value is not a valid count."""
    return value if isinstance(value, int) and 0 <= value < 2**63 else 0


def usage_of(
    *, input_tokens: Any, output_tokens: Any, cache_read_tokens: Any, cache_write_tokens: Any = 0
) -> TokenUsage | None:
    """Build a usage from stored counts. Returns None if each of them is 0 or invalid."""
    usage = TokenUsage(
        input_tokens=count_of(input_tokens),
        output_tokens=count_of(output_tokens),
        cache_read_tokens=count_of(cache_read_tokens),
        cache_write_tokens=count_of(cache_write_tokens),
    )
    return None if usage == TokenUsage() else usage


def tool_call(call_id: Any, name: Any, arguments: Any) -> ToolCall:
    """Build a tool call. Arguments that are JSON text are parsed."""
    if isinstance(arguments, str):
        with suppress(*MALFORMED_ERRORS):
            arguments = plain(json.loads(arguments))
    return ToolCall(id=as_text(call_id), name=as_text(name), arguments=arguments)


def tool_calls_of(content: Any) -> list[ToolCall]:
    """Return the tool calls in a list of Anthropic's content blocks."""
    calls = []
    for block in _blocks_of_type(content, "tool_use"):
        calls.append(tool_call(block.get("id"), block.get("name"), block.get("input")))
    return calls


def tool_results_of(content: Any) -> list[Message]:
    """Return the tool results in a list of Anthropic's content blocks."""
    results = []
    for block in _blocks_of_type(content, "tool_result"):
        result = Message(
            role="tool",
            text=text_of(block.get("content")),
            tool_call_id=as_text(block.get("tool_use_id")),
            is_error=bool(block.get("is_error")),
            images=images_of(block.get("content")),
        )
        results.append(result)
    return results


def _blocks_of_type(content: Any, *types: str) -> list[dict[str, Any]]:
    return [block for block in as_list(content) if as_dict(block).get("type") in types]


def text_of(content: Any) -> str:
    """Return the text of a string or a list of content blocks, without reasoning and tool use."""
    if not isinstance(content, list):
        return as_text(content)
    return join_lines(_block_text(block) for block in content)


def shown_text_of(content: Any, separator: str = "") -> str | None:
    """Return only the text blocks of a list of blocks, or None for content of another form.

    Adjacent ones are parts of one text, as around a citation. `separator` goes between the others.
    """
    if not isinstance(content, list):
        return None
    texts = [""]
    for block in content:
        match block:
            case {"thought": True}:
                texts.append("")
            case str(text) | {"type": "text" | "output_text", "text": str(text)}:
                texts[-1] += text
            case {"type": "refusal", "refusal": str(text)}:
                texts[-1] += text
            case {"text": str(text)} if "type" not in block:  # Google and Bedrock
                texts[-1] += text
            case _:
                texts.append("")
    return separator.join(text for text in texts if text)


def join_lines(texts: Iterable[str]) -> str:
    """Join the texts that are not empty, each on a line of its own."""
    return "\n".join(text for text in texts if text)


def _block_text(block: Any) -> str:
    """Return the text of a content block, or else its type in brackets, such as `[audio]`."""
    if image_url(block):
        return MARKER
    # Pydantic AI says `kind` where the others say `type`.
    kind = as_dict(block).get("type") or as_dict(block).get("kind")
    if not isinstance(kind, str):
        return as_text(block)
    if kind in REASONING_BLOCKS or kind in _TOOL_BLOCKS:
        return ""
    if kind == "compaction":
        return summary_of(block.get("content"))
    match block:
        case {"type": "search_result", "content": content} | {"type": "json", "json": content}:
            return text_of(content)
        case {"type": "document", "source": {"type": "text", "data": str(text)}}:
            return text
        case {"text": text} | {"refusal": text}:
            return as_text(text)
    return f"[{kind}]"


def summary_of(text: Any) -> str:
    """Return the summary that replaced earlier messages. Some providers encrypt it."""
    return as_text(text) or Placeholder.of("encrypted", "summary of earlier messages")


def reasoning_of(content: Any) -> str:
    """Return the reasoning in a list of content blocks."""
    texts = []
    for block in _blocks_of_type(content, *REASONING_BLOCKS):
        text = as_text(block.get("thinking") or block.get("reasoning"))
        # OpenAI reveals only a summary of the reasoning.
        texts.append(text or text_of(block.get("summary")))
    return join_lines(texts)
