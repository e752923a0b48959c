"""Decodes one message of a model provider or library, whose format it recognizes by its shape.

The formats are OpenAI's Chat Completions and Responses, Anthropic's Messages, Bedrock's Converse
(which Strands uses), Google's contents, the messages of LangChain, Mistral, AG-UI and Pydantic AI,
and the model and UI messages of the AI SDK. They differ mostly in their content blocks, so each
block is recognized on its own. No JSON value raises.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

from statehouse.conversations._formats import pydantic_ai, responses
from statehouse.conversations._formats.content import (
    as_dict,
    as_list,
    as_text,
    reasoning_of,
    role_of,
    shown_text_of,
    summary_of,
    text_of,
    tool_call,
)
from statehouse.conversations._formats.images import MARKER, image_url
from statehouse.conversations.model import Message, Placeholder, ToolCall

_MEDIA_TYPES: Final = (
    "audio",
    "document",
    "file",
    "file-data",
    "image",
    "image-data",
    "input_audio",
    "input_file",
    "input_image",
    "media",
    "video",
)
"""Blocks that are named instead of shown, because they mostly hold encoded bytes."""

_GOOGLE_MEDIA_PARTS: Final = (
    "inlineData",
    "fileData",
    "executableCode",
    "codeExecutionResult",
    "inline_data",
    "file_data",
    "executable_code",
    "code_execution_result",
)
"""The same for Google's parts, as its REST API and its Python library spell them."""
_GOOGLE_USER_PARTS: Final = frozenset(
    {"text", "functionResponse", "function_response", *_GOOGLE_MEDIA_PARTS}
)

_BASIC_FIELDS: Final = frozenset({"role", "content", "name", "tool_call_id"})
_LANGCHAIN_TYPES: Final = ("system", "human", "ai", "tool")
_INTERACTION_ROLES: Final = {"user_input": "user", "model_output": "assistant"}


@dataclass(slots=True)
class _Content:
    """The content blocks of a message or of a tool result, by kind."""

    texts: list[str] = field(default_factory=list)
    reasoning: list[str] = field(default_factory=list)
    images: list[str] = field(default_factory=list)
    calls: list[ToolCall] = field(default_factory=list)
    results: list[Message] = field(default_factory=list)


def messages_of(item: dict[str, Any]) -> list[Message]:
    """Decode a message into at least one. Each tool result in it becomes a message of its own."""
    kind = as_text(item.get("type"))
    # Two formats give the role as the `type`.
    if kind in _INTERACTION_ROLES:  # Google's Interactions API
        item = item | {"role": _INTERACTION_ROLES[kind]}
    if kind in _LANGCHAIN_TYPES and "content" in item:
        item = {"role": kind} | item

    if _is_google_prompt(item):
        item = item | {"role": "user"}

    if pydantic_ai.is_message(item):
        return pydantic_ai.messages_in(item) or [Message("unknown", as_text(item))]
    if "role" in item:
        return _messages(item, as_list(item.get("parts")) or item.get("content"))
    if kind == "function_result":  # Google's Interactions API
        return [_result(item.get("call_id"), item.get("result"), name=item.get("name"))]
    return [responses.message_of(item)]


def _is_google_prompt(item: dict[str, Any]) -> bool:
    """Google's contents may omit the user's role. Other formats name the speaker in another way."""
    parts = as_list(item.get("parts"))
    if not parts or any(item[name] is not None for name in item.keys() - {"parts"}):
        return False
    return all(isinstance(part, str) or _is_google_user_part(as_dict(part)) for part in parts)


def _is_google_user_part(part: dict[str, Any]) -> bool:
    names = {name for name, value in part.items() if value is not None}
    return not names.isdisjoint(_GOOGLE_USER_PARTS) and names.isdisjoint(("type", "kind"))


def _messages(item: dict[str, Any], blocks: Any) -> list[Message]:
    """Decode a message that has a role, given its content blocks."""
    content = _content_of(blocks)
    reasoning_field = item.get("reasoning_content") or item.get("reasoning")
    message = Message(
        role=role_of(item["role"]),
        text=_joined(content.texts) or as_text(item.get("refusal")),
        name=as_text(item.get("name")),
        tool_calls=_all_calls(item, content.calls),
        tool_call_id=as_text(item.get("tool_call_id") or item.get("toolCallId")),
        reasoning=_joined(content.reasoning) or as_text(reasoning_field),
        images=tuple(content.images),
    )
    is_empty = not (message.text or message.tool_calls or message.reasoning)
    if is_empty and content.results:
        return content.results
    if message.role == "assistant" and not (is_empty and _has_other_content(item)):
        # Results in the assistant's message answer its own calls, so they follow it.
        results = [replace(result, is_internal=True) for result in content.results]
        shown_text = shown_text_of(blocks, "\n\n") if content.texts else None
        return [replace(message, shown_text=shown_text), *results]
    has_unknown_fields = not _BASIC_FIELDS.issuperset(item)
    if is_empty and blocks is None and has_unknown_fields:
        # Its content is in a field that we do not know, so show all of it.
        return [replace(message, text=as_text(item))]
    # Results in the user's message answer the previous message, so they come first.
    return [*content.results, message]


def _has_other_content(item: dict[str, Any]) -> bool:
    """Tell a reply in an unknown format from an empty one, which may have fields such as an id."""
    is_known = "content" in item or "parts" in item
    return not is_known and any(item[name] for name in item.keys() - _BASIC_FIELDS - {"id"})


def _all_calls(item: dict[str, Any], block_calls: list[ToolCall]) -> tuple[ToolCall, ...]:
    """Return the calls in a message's content blocks, and then those in its own fields."""
    calls = list(block_calls)
    # LangChain lists a call both in `tool_calls` and in the provider's own block.
    ids_in_blocks = {call.id for call in block_calls if call.id}
    for listed in as_list(item.get("tool_calls") or item.get("toolCalls")):
        call = _completions_call(listed)
        if call.id not in ids_in_blocks:
            calls.append(call)
    if item.get("function_call"):  # What Chat Completions had before `tool_calls`.
        calls.append(_completions_call({"function": item["function_call"]}))
    return tuple(calls)


def _completions_call(call: Any) -> ToolCall:
    """Decode an entry of `tool_calls`. OpenAI nests the name and arguments; LangChain does not."""
    fields = as_dict(call)
    function = as_dict(fields.get("function") or fields.get("custom")) or fields
    arguments = function.get("arguments", function.get("input", function.get("args")))
    return tool_call(fields.get("id"), function.get("name"), arguments)


def _content_of(blocks: Any) -> _Content:
    """Sort content blocks by kind. Content that is not a list is one text."""
    content = _Content()
    if not isinstance(blocks, list):
        content.texts.append(as_text(blocks))
        return content
    for block in blocks:
        fields = as_dict(block)
        # A part of the AI SDK's UI messages can be both a call and its result.
        call = _call_in(fields)
        if call is not None:
            content.calls.append(call)
        result = _result_in(fields)
        if result is not None:
            content.results.append(result)
        if call is not None or result is not None:
            continue

        reasoning = _reasoning_in(fields)
        url = image_url(block)
        if reasoning is not None:
            content.reasoning.append(reasoning)
        elif url:
            content.texts.append(MARKER)
            content.images.append(url)
        else:
            content.texts.append(_block_text(block))
    return content


def _call_in(block: dict[str, Any]) -> ToolCall | None:
    """Return the tool call that a block is, if any."""
    match block:
        case {"type": str(kind)} if kind.endswith("tool_use"):  # Anthropic, with hosted tools
            return tool_call(block.get("id"), block.get("name"), block.get("input"))
        case {"toolUse": dict(call)}:  # Bedrock
            return tool_call(call.get("toolUseId"), call.get("name"), call.get("input"))
        case {"functionCall": dict(call)} | {"function_call": dict(call)}:  # Google
            return tool_call(call.get("id"), call.get("name"), call.get("args"))
        case {"type": "tool-call"}:  # The AI SDK's model messages
            arguments = block.get("input", block.get("args"))
            return tool_call(block.get("toolCallId"), block.get("toolName"), arguments)
    name = _ui_tool_name(block)
    if name:
        return tool_call(block.get("toolCallId"), name, block.get("input"))
    return None


def _result_in(block: dict[str, Any]) -> Message | None:
    """Return the tool result that a block is, if any."""
    match block:
        case {"type": str(kind)} if kind.endswith("tool_result"):  # Anthropic, with hosted tools
            output = block.get("content")
            # A hosted tool fails with content such as `web_search_tool_result_error`.
            has_error_type = as_text(as_dict(output).get("type")).endswith("_error")
            is_error = has_error_type or bool(block.get("is_error"))
            return _result(block.get("tool_use_id"), output, is_error=is_error)
        case {"toolResult": dict(result)}:  # Bedrock
            is_error = result.get("status") == "error"
            return _result(result.get("toolUseId"), result.get("content"), is_error=is_error)
        case {"functionResponse": dict(result)} | {"function_response": dict(result)}:  # Google
            return _result(result.get("id"), result.get("response"), name=result.get("name"))
        case {"type": "tool-result"}:  # The AI SDK's model messages
            output, is_error = _ai_sdk_output(block)
            name = block.get("toolName")
            return _result(block.get("toolCallId"), output, is_error=is_error, name=name)
        case {"state": str(state)} if state.startswith("output-") and _ui_tool_name(block):
            # The other states are `output-error` and `output-denied`.
            is_error = state != "output-available"
            error = block.get("errorText", "denied")
            output = error if is_error else as_text(block.get("output"))
            name = _ui_tool_name(block)
            return _result(block.get("toolCallId"), output, is_error=is_error, name=name)
    return None


def _ai_sdk_output(block: dict[str, Any]) -> tuple[Any, bool]:
    """Return the output of a tool result, and whether it is an error."""
    match block.get("output", block.get("result")):
        case {"type": "content", "value": blocks}:
            return blocks, False
        case {"type": "text" | "json" | "error-text" | "error-json" as kind, "value": value}:
            return as_text(value), kind.startswith("error")
        case {"type": "execution-denied", **details}:
            return details.get("reason") or "denied", True
        case output:
            return as_text(output), bool(block.get("isError"))


def _ui_tool_name(block: dict[str, Any]) -> str:
    """Return the tool of a part of the AI SDK's UI messages, or "" for any other block."""
    match block:
        case {"type": "dynamic-tool", "toolName": str(name)}:
            return name
        case {"type": str(kind), "toolCallId": _, "state": _} if kind.startswith("tool-"):
            return kind.removeprefix("tool-")
    return ""


def _result(call_id: Any, output: Any, *, is_error: bool = False, name: Any = None) -> Message:
    """Build the message for a tool's result."""
    content = _content_of(output)
    text, images = _joined(content.texts), tuple(content.images)
    if content.calls or content.results or content.reasoning:
        # The tool returned data that looks like a model's blocks, so show it as the data it is.
        text, images = as_text(output), ()
    return Message(
        role="tool",
        text=text,
        name=as_text(name),
        tool_call_id=as_text(call_id),
        is_error=is_error,
        images=images,
    )


def _reasoning_in(block: dict[str, Any]) -> str | None:
    """Return the reasoning in a block, which may be empty, or None for another kind of block."""
    match block:
        case {"type": "redacted_thinking"} | {"reasoningContent": {"redactedContent": _}}:
            return Placeholder.of("encrypted")
        case (
            {"type": "reasoning", "text": text}  # AI SDK
            | {"thought": True, "text": text}  # Google
            | {"reasoningContent": {"reasoningText": {"text": text}}}  # Bedrock
        ):
            return as_text(text)
        case {"type": "thinking", "thinking": list(chunks)}:  # Mistral
            return text_of(chunks)
        case {"type": "thinking" | "reasoning"}:
            return reasoning_of([block])
    return None


def _block_text(block: Any) -> str:
    """Return the text of a block. Media are named in brackets, and unknown blocks are JSON."""
    match block:
        case {"text": str(text)} | {"refusal": str(text)}:
            return text
        case {"json": value}:  # Bedrock
            return as_text(value)
        case {"type": "step-start"} | {"cachePoint": _}:
            return ""
        case {"type": "tool-approval-request" | "tool-approval-response"}:
            return ""  # They belong to the step: see `approvals`.
        case {"type": "compaction"}:
            return summary_of(block.get("content"))
        case {"type": str(kind)}:
            return f"[{kind}]" if kind in _MEDIA_TYPES else as_text(block)
    # A part from Google's `model_dump()` has every field, and None in those that it does not use.
    names = []
    for name in (*_MEDIA_TYPES, *_GOOGLE_MEDIA_PARTS):
        if as_dict(block).get(name) is not None:
            names.append(f"[{name}]")
    return " ".join(names) or as_text(block)


def _joined(texts: list[str]) -> str:
    """Join texts as lines. A single one is returned as it is, so a `Placeholder` stays one."""
    lines = [text for text in texts if text]
    if len(lines) == 1:
        return lines[0]
    return "\n".join(lines)
