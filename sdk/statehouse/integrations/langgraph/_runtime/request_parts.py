"""Turns the arguments and the reply of a call of a chat model into the parts that are stored.

A setting can hold a credential under any name, even inside a URL. So its value is stored only if
its name is on a list, and otherwise only the name is.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.messages.ai import UsageMetadata
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, LLMResult
from langchain_core.outputs.chat_generation import merge_chat_generation_chunks
from langchain_core.tools import BaseTool
from langchain_core.utils.function_calling import convert_to_openai_tool
from pydantic import BaseModel

from statehouse.integrations.langgraph._format.requests import (
    BLOCKED,
    FAILURE,
    INTERRUPTED,
    REPLY,
    REPLY_BLOCK,
    STOP_REASON,
    WITHHELD,
    Part,
)
from statehouse.integrations.langgraph._runtime.generated_images import without_image_data

_SAFE_SETTINGS: Final = frozenset(
    # Sampling.
    {"temperature", "top_p", "top_k", "min_p", "seed", "n", "candidate_count"}
    | {"frequency_penalty", "presence_penalty", "repetition_penalty"}
    | {"logit_bias", "logprobs", "top_logprobs"}
    # The length and the form of the answer.
    | {"max_tokens", "max_completion_tokens", "max_output_tokens", "stop", "stop_sequences"}
    | {"response_format", "output_config", "output_format", "text", "verbosity", "modalities"}
    | {"response_mime_type", "response_schema", "response_json_schema", "include"}
    # Reasoning.
    | {"reasoning", "reasoning_effort", "effort", "thinking", "thinking_budget", "thinking_level"}
    # Tools.
    | {"tool_choice", "parallel_tool_calls", "strict", "max_tool_calls"}
    # What the provider does with the context.
    | {"context_management", "truncation", "cache_control", "prompt_cache_options", "store"}
    | {"instructions", "previous_response_id", "betas", "service_tier", "inference_geo"}
)
_SAFE_TOOL_FIELDS: Final = frozenset(
    # The application's tools, in the formats of OpenAI, Anthropic, Google and Bedrock.
    {"type", "name", "description", "function", "parameters", "input_schema", "input_examples"}
    | {"strict", "cache_control", "defer_loading", "function_declarations", "toolSpec"}
    # Tools that the provider runs.
    | {"server_label", "mcp_server_name", "allowed_tools", "require_approval", "max_uses"}
    | {"allowed_domains", "blocked_domains", "search_context_size", "max_num_results"}
)
_MODEL_NAMES: Final = ("model", "model_name", "model_id")
_NOT_SETTINGS: Final = frozenset(
    {*_MODEL_NAMES, "_type", "tools", "model_kwargs", "ls_structured_output_format"}
    # These decide how a request is sent, and not what it says.
    | {"stream", "streaming", "stream_usage", "max_retries", "timeout", "default_request_timeout"}
)
_CONSTRUCTOR_SETTINGS: Final = (
    "stop_sequences",
    "betas",
    "context_management",
    "mcp_servers",
    "container",
    "inference_geo",
)
"""`ChatAnthropic` sends these, but reports them only among the arguments of its constructor."""
_STANDARD_SETTINGS: Final = {
    "ls_temperature": {"temperature"},
    "ls_max_tokens": {"max_tokens", "max_completion_tokens", "max_output_tokens"},
}
"""LangChain's names for two settings, each with the providers' names for it."""

_MESSAGE_FIELDS: Final = (
    *("role", "id", "name", "tool_call_id"),
    *("tool_calls", "invalid_tool_calls", "additional_kwargs"),
)
"""Not `artifact`, which no model sees."""
_ORIGIN_FIELDS: Final = ("id", "model_provider", "output_version")
"""In `response_metadata`: these decide how a model's class translates an earlier response."""
_REPLY_FIELDS: Final = ("tool_calls", "invalid_tool_calls", "additional_kwargs")
_USAGE: Final = "usage_metadata"
_STOP_REASON_FIELDS: Final = ("finish_reason", "stop_reason", "stopReason", "done_reason", "status")
"""As OpenAI and Google, Anthropic, Bedrock, Ollama, and OpenAI's Responses API name it."""
_BLOCKED_CODES: Final = ("content_filter", "content_policy_violation", "invalid_prompt")
"""OpenAI and Azure reject a prompt with these codes. Any other code could quote a credential."""


def request_parts(
    serialized: Mapping[str, Any],
    parameters: Mapping[str, Any],
    metadata: Mapping[str, Any],
    messages: Sequence[BaseMessage],
) -> list[Part]:
    """Return a request's parts, given the arguments of `on_chat_model_start`."""
    names = (*(parameters.get(name) for name in _MODEL_NAMES), metadata.get("ls_model_name"))
    model = next((name for name in names if name and isinstance(name, str)), "")
    settings = _settings(serialized, parameters)
    head = {"model": model, "settings": settings, "standard": _standard(metadata, settings)}
    parts = [Part("settings", _to_json(head))]
    for tool in parameters.get("tools") or ():
        parts.append(Part("tool", _to_json(_tool(tool))))
    for message in messages:
        parts += _message_parts(message)
    return parts


def reply_parts(response: LLMResult) -> list[Part]:
    """Return a reply's parts, given the argument of `on_llm_end`. It may have several choices."""
    parts: list[Part] = []
    for choice in _choices(response):
        metadata = choice.message.response_metadata | (choice.generation_info or {})
        parts += _choice_parts(choice.message, _stop_reason(metadata))
    return parts


def failed_call_parts(
    error: BaseException, response: LLMResult, chunks: Sequence[ChatGenerationChunk]
) -> list[Part]:
    """Return the parts of what a model had replied before its call failed, and of that failure.

    `response` has the provider's HTTP response, if there was one, and `chunks` what was streamed.
    The headers and the message of an error can quote a credential, so neither is stored.
    """
    error_type = type(error).__name__
    reply = _reply_in_error(response) or _partial_reply(chunks, error_type)
    if reply and isinstance(error, GeneratorExit):
        return reply  # Nothing failed: the application stopped reading.
    return [*reply, Part(FAILURE, "{}", error_type)]


def _reply_in_error(response: LLMResult) -> list[Part]:
    """OpenAI's client validates structured output itself, so that a bad reply fails the call."""
    for choice in _choices(response):
        body = choice.message.response_metadata.get("body", {})
        match body:
            case {"choices": [{"message": {"content": str(text)}} as first, *_]}:
                return list(_choice_parts(_message_in(body, text), _stop_reason(first)))
            case {"output": [*_, {"content": [{"text": str(text)}]}]}:
                return list(_choice_parts(_message_in(body, text), _stop_reason(body)))
            case {"error": {"code": str(code)}} if code in _BLOCKED_CODES:
                return list(_choice_parts(AIMessage(""), BLOCKED + code))
    return []


def _message_in(body: Mapping[str, Any], text: str) -> AIMessage:
    """Return the reply in a body of either of OpenAI's APIs, with its token counts."""
    match body.get("usage"):
        case {"prompt_tokens": int(inputs), "completion_tokens": int(outputs)} | {
            "input_tokens": int(inputs),
            "output_tokens": int(outputs),
        }:
            usage = UsageMetadata(
                input_tokens=inputs, output_tokens=outputs, total_tokens=inputs + outputs
            )
            return AIMessage(text, usage_metadata=usage)
    return AIMessage(text)


def _partial_reply(chunks: Sequence[ChatGenerationChunk], error_type: str) -> list[Part]:
    # Chunks that cannot be merged may be the very reason why the call failed.
    with suppress(TypeError, ValueError):
        merged = merge_chat_generation_chunks(list(chunks))
        fields = vars(merged.message) if merged else {}
        if merged and any(fields.get(name) for name in ("content", *_REPLY_FIELDS)):
            return list(_choice_parts(merged.message, INTERRUPTED + error_type))
    return []


def _choices(response: LLMResult) -> list[ChatGeneration]:
    generations = (item for items in response.generations for item in items)
    return [item for item in generations if isinstance(item, ChatGeneration)]


def _stop_reason(metadata: Mapping[str, Any]) -> str:
    match metadata.get("incomplete_details"):
        case {"reason": str(reason)}:  # The Responses API's status is then only "incomplete".
            return reason
    match metadata.get("prompt_feedback"):
        case {"block_reason": str(reason)} if reason != "BLOCKED_REASON_UNSPECIFIED":  # Gemini
            return BLOCKED + reason
    reasons = (metadata.get(name) for name in _STOP_REASON_FIELDS)
    return next((reason for reason in reasons if reason and isinstance(reason, str)), "")


def _choice_parts(message: BaseMessage, stop_reason: str) -> Iterator[Part]:
    fields = vars(message)
    head: dict[str, Any] = {"type": "ai", STOP_REASON: stop_reason}
    head.update((name, fields[name]) for name in (*_REPLY_FIELDS, _USAGE) if fields.get(name))
    extras = message.additional_kwargs
    if outputs := extras.get("tool_outputs"):  # OpenAI's blocks, with `output_version="v0"`.
        head["additional_kwargs"] = extras | {"tool_outputs": without_image_data(outputs)}
    return _content_parts(head, without_image_data(message.content), REPLY, REPLY_BLOCK)


def _settings(serialized: Mapping[str, Any], parameters: Mapping[str, Any]) -> dict[str, Any]:
    constructor = serialized.get("kwargs") or {}
    given = {name: constructor.get(name) for name in _CONSTRUCTOR_SETTINGS}
    for source in (parameters.get("model_kwargs") or {}, parameters):
        given.update((name, value) for name, value in source.items() if value is not None)
    if given.get("stop"):  # The argument of a call replaces that of the constructor.
        del given["stop_sequences"]

    settings = {}
    for name, value in sorted(given.items()):
        if value is not None and name not in _NOT_SETTINGS:
            settings[name] = value if name in _SAFE_SETTINGS else WITHHELD
    schema = settings.get("response_format")
    if isinstance(schema, type) and issubclass(schema, BaseModel):
        described = {"name": schema.__name__, "schema": schema}
        settings["response_format"] = {"type": "json_schema", "json_schema": described}
    return settings


def _standard(metadata: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, float]:
    """Return what a model's class reports only in its metadata, as that of Ollama or Groq does."""
    standard = {}
    for name, own_names in _STANDARD_SETTINGS.items():
        if isinstance(metadata.get(name), int | float) and own_names.isdisjoint(settings):
            standard[name] = metadata[name]
    return standard


def _tool(tool: Any) -> Any:
    if isinstance(tool, BaseTool):
        tool = convert_to_openai_tool(tool)
    if not isinstance(tool, Mapping):
        return {"type": _type_name(tool)}
    return {name: value if name in _SAFE_TOOL_FIELDS else WITHHELD for name, value in tool.items()}


def _message_parts(message: BaseMessage) -> Iterator[Part]:
    fields = vars(message)
    # A streamed answer has the type `AIMessageChunk`.
    head = {"type": message.type.removesuffix("MessageChunk").lower()}
    head.update((name, fields[name]) for name in _MESSAGE_FIELDS if fields.get(name))
    if fields.get("status") == "error":
        head["status"] = "error"
    response = message.response_metadata
    origin = {name: response[name] for name in _ORIGIN_FIELDS if name in response}
    extras = {"response_metadata": origin} if origin else {}
    return _content_parts(head | extras, message.content, "message", "block")


def _content_parts(
    head: Mapping[str, Any], content: str | Sequence[Any], kind: str, block_kind: str
) -> Iterator[Part]:
    """Yield a message, and then each of its blocks. One of those often changes alone."""
    if isinstance(content, str):
        yield Part(kind, _to_json(head), content)
        return
    yield Part(kind, _to_json({**head, "content": []}))
    for block in content:
        if isinstance(block, dict) and isinstance(block.get("text"), str):
            yield Part(block_kind, _to_json(block | {"text": ""}), block["text"])
        else:
            yield Part(block_kind, _to_json(block))


def _type_name(value: Any) -> str:
    return f"<{type(value).__name__}>"


def _described(value: Any) -> Any:
    """Describe an object that is not JSON. Its `repr` could have a key, as that of a client has."""
    if isinstance(value, type) and issubclass(value, BaseModel):
        return value.model_json_schema()
    if isinstance(value, str):
        return str.__str__(value)[:]  # A subclass, such as that of `message.text`.
    return _type_name(value)


_encoder: Final = msgspec.json.Encoder(enc_hook=_described)


def _to_json(value: Any) -> str:
    return _encoder.encode(value).decode()
