"""Decodes one message of a model provider or library, whose format it recognizes by its shape.

The formats are OpenAI's Chat Completions and Responses, Anthropic's Messages, Bedrock's Converse
(which Strands uses), Google's contents, the messages of LangChain, Mistral and AG-UI, and the model
and UI messages of the AI SDK. They differ mostly in their content blocks, so each block is
recognized on its own. No JSON value raises.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

from statehouse.conversations import responses
from statehouse.conversations.content import (
    as_dict,
    as_list,
    as_text,
    reasoning_of,
    role_of,
    summary_of,
    text_of,
    tool_call,
)
from statehouse.conversations.images import MARKER, image_url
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
    *("inlineData", "fileData", "executableCode", "codeExecutionResult"),
    *("inline_data", "file_data", "executable_code", "code_execution_result"),
)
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
    if kind in _INTERACTION_ROLES:  # Google's Interactions API.
        item = item | {"role": _INTERACTION_ROLES[kind]}
    if kind in _LANGCHAIN_TYPES and "content" in item:
        item = {"role": kind} | item
    if item.get("parts") and isinstance(item["parts"], list):
        return _messages({"role": "user"} | item, item["parts"])
    if "role" in item:
        return _messages(item, item.get("content"))
    if kind == "function_result":
        return [_result(item.get("call_id"), item.get("result"), name=item.get("name"))]
    return [responses.message_of(item)]


def _messages(item: dict[str, Any], blocks: Any) -> list[Message]:
    content = _content_of(blocks)
    # LangChain lists a call both here and in the provider's own block.
    block_ids = {call.id for call in content.calls if call.id}
    listed = map(_completions_call, as_list(item.get("tool_calls") or item.get("toolCalls")))
    content.calls += [call for call in listed if call.id not in block_ids]
    if function := item.get("function_call"):
        content.calls.append(_completions_call({"function": function}))
    message = Message(
        role_of(item["role"]),
        _joined(content.texts) or as_text(item.get("refusal")),
        name=as_text(item.get("name")),
        tool_calls=tuple(content.calls),
        tool_call_id=as_text(item.get("tool_call_id") or item.get("toolCallId")),
        reasoning=_joined(content.reasoning)
        or as_text(item.get("reasoning_content") or item.get("reasoning")),
        images=tuple(content.images),
    )
    is_empty = not (message.text or message.tool_calls or message.reasoning)
    if is_empty and content.results:
        return content.results
    if message.role == "assistant":  # It has the results of its own calls.
        return [message, *content.results]
    if is_empty and blocks is None and item.keys() - {"role", "content", "name", "tool_call_id"}:
        return [replace(message, text=as_text(item))]
    return [*content.results, message]


def _completions_call(call: Any) -> ToolCall:
    fields = as_dict(call)
    function = as_dict(fields.get("function") or fields.get("custom")) or fields
    arguments = function.get("arguments", function.get("input", function.get("args")))
    return tool_call(fields.get("id"), function.get("name"), arguments)


def _content_of(blocks: Any) -> _Content:
    content = _Content()
    if not isinstance(blocks, list):
        content.texts.append(as_text(blocks))
        return content
    for block in blocks:
        fields = as_dict(block)
        call, result = _call_in(fields), _result_in(fields)
        content.calls += [call] if call else []
        content.results += [result] if result else []
        if call or result:
            continue
        if (reasoning := _reasoning_in(fields)) is not None:
            content.reasoning.append(reasoning)
        elif url := image_url(block):
            content.texts.append(MARKER)
            content.images.append(url)
        else:
            content.texts.append(_block_text(block))
    return content


def _call_in(block: dict[str, Any]) -> ToolCall | None:
    match block:
        case {"type": str(kind)} if kind.endswith("tool_use"):  # Anthropic, with hosted tools
            return tool_call(*map(block.get, ("id", "name", "input")))
        case {"toolUse": dict(call)}:  # Bedrock
            return tool_call(*map(call.get, ("toolUseId", "name", "input")))
        case {"functionCall": dict(call)} | {"function_call": dict(call)}:  # Google
            return tool_call(*map(call.get, ("id", "name", "args")))
        case {"type": "tool-call"}:  # AI SDK
            arguments = block.get("input", block.get("args"))
            return tool_call(block.get("toolCallId"), block.get("toolName"), arguments)
        case _ if name := _ui_tool_name(block):
            return tool_call(block.get("toolCallId"), name, block.get("input"))
    return None


def _result_in(block: dict[str, Any]) -> Message | None:
    match block:
        case {"type": str(kind)} if kind.endswith("tool_result"):  # Anthropic, with hosted tools
            output = block.get("content")
            is_error = as_text(as_dict(output).get("type")).endswith("_error")
            return _result(block.get("tool_use_id"), output, is_error or block.get("is_error"))
        case {"toolResult": dict(result)}:  # Bedrock
            is_error = result.get("status") == "error"
            return _result(result.get("toolUseId"), result.get("content"), is_error)
        case {"functionResponse": dict(result)} | {"function_response": dict(result)}:  # Google
            return _result(result.get("id"), result.get("response"), name=result.get("name"))
        case {"type": "tool-result"}:  # AI SDK
            output, is_error = _ai_sdk_output(block)
            return _result(block.get("toolCallId"), output, is_error, block.get("toolName"))
        case {"state": str(state)} if state.startswith("output-") and _ui_tool_name(block):
            is_error = state != "output-available"
            output = block.get("errorText", "denied") if is_error else as_text(block.get("output"))
            return _result(block.get("toolCallId"), output, is_error, _ui_tool_name(block))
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
    """In the AI SDK's UI messages, one part has both a call and its result."""
    match block:
        case {"type": "dynamic-tool", "toolName": str(name)}:
            return name
        case {"type": str(kind), "toolCallId": _, "state": _} if kind.startswith("tool-"):
            return kind.removeprefix("tool-")
    return ""


def _result(call_id: Any, output: Any, is_error: Any = False, name: Any = None) -> Message:
    content = _content_of(output)
    is_plain = not (content.calls or content.results or content.reasoning)
    return Message(
        "tool",
        _joined(content.texts) if is_plain else as_text(output),
        name=as_text(name),
        tool_call_id=as_text(call_id),
        is_error=bool(is_error),
        images=tuple(content.images) if is_plain else (),
    )


def _reasoning_in(block: dict[str, Any]) -> str | None:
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
    used = {name for name, value in as_dict(block).items() if value is not None}
    names = [name for name in (*_MEDIA_TYPES, *_GOOGLE_MEDIA_PARTS) if name in used]
    return " ".join(f"[{name}]" for name in names) or as_text(block)


def _joined(texts: list[str]) -> str:
    """Join texts. A single one stays what it is, which may be a `Placeholder`."""
    texts = list(filter(None, texts))
    return texts[0] if len(texts) == 1 else "\n".join(texts)
