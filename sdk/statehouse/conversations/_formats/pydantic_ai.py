"""Decodes Pydantic AI's `ModelRequest` and `ModelResponse`, whose parts each name their kind."""

from dataclasses import replace
from typing import Any, Final

from statehouse.conversations._formats.billing import tier_in
from statehouse.conversations._formats.content import (
    as_dict,
    as_list,
    as_text,
    count_of,
    role_of,
    summary_of,
    text_of,
    tool_call,
    usage_of,
)
from statehouse.conversations._formats.images import images_of
from statehouse.conversations.model import Billing, Message, Role, ToolCall

_HOSTED_TOOL_RESULT: Final = "builtin-tool-return"


def is_message(item: dict[str, Any]) -> bool:
    """Return whether an item has this format."""
    parts = as_list(item.get("parts"))
    has_named_parts = all("part_kind" in as_dict(part) for part in parts)
    return item.get("kind") in ("request", "response") and "parts" in item and has_named_parts


def messages_in(body: dict[str, Any]) -> list[Message]:
    """Decode a request or a response. A request may have no message to show."""
    parts = [as_dict(part) for part in as_list(body.get("parts"))]
    if body.get("kind") != "response":
        return [_request_part(part) for part in parts if not _is_bookkeeping(part)]
    results = [part for part in parts if part.get("part_kind") == _HOSTED_TOOL_RESULT]
    others = [part for part in parts if part not in results]
    hosted = [replace(_request_part(part), is_internal=True) for part in results]
    return [_response(body, others), *hosted]


def call_in(part: dict[str, Any]) -> ToolCall:
    """Decode the part of a tool call."""
    return tool_call(*map(part.get, ("tool_call_id", "tool_name", "args")))


def _response(body: dict[str, Any], parts: list[dict[str, Any]]) -> Message:
    texts, thoughts, calls = [], [], []
    for part in parts:
        kind = as_text(part.get("part_kind"))
        if kind.endswith("tool-call"):
            calls.append(call_in(part))
        elif kind == "thinking":
            thoughts.append(as_text(part.get("content")))
        else:
            texts.append(_text_of(part))
    usage = as_dict(body.get("usage"))
    lacks_lifetime = bool(usage.get("cache_write_tokens")) and "cache_write_1h_tokens" not in usage
    has_other_output = any(part.get("part_kind") in ("builtin-tool-call", "file") for part in parts)
    names = ("input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens")
    return Message(
        "assistant",
        "\n".join(texts),
        shown_text=_output_text(parts),
        tool_calls=tuple(calls),
        reasoning="\n".join(thoughts),
        model=as_text(body.get("model_name")),
        usage=usage_of(**{name: usage.get(name) for name in names}),
        billing=Billing(
            tier=tier_in(as_dict(body.get("provider_details"))),
            cache_write_1h_tokens=count_of(usage.get("cache_write_1h_tokens")),
            input_audio_tokens=count_of(usage.get("input_audio_tokens")),
            output_audio_tokens=count_of(usage.get("output_audio_tokens")),
            output_reasoning_tokens=count_of(usage.get("output_reasoning_tokens")),
            is_partial=lacks_lifetime or has_other_output,
        ),
    )


def _output_text(parts: list[dict[str, Any]]) -> str:
    """Return a response's text as `result.output` has it: the last that no hosted call divides."""
    texts = [""]
    for part in parts:
        if part.get("part_kind") in ("text", "speech"):
            texts[-1] += as_text(part.get("transcript") or part.get("content"))
        elif part.get("part_kind") == "builtin-tool-call":
            texts.append("")
    return next(filter(None, reversed(texts)), "")


def _text_of(part: dict[str, Any]) -> str:
    """Return a part's text, or else its kind in brackets."""
    match part:
        case {"part_kind": "compaction"}:
            return summary_of(part.get("content"))
        case {"transcript": str(text)} | {"content": str(text)}:
            return text
    return f"[{as_text(part.get('part_kind'))}]"


def _is_bookkeeping(part: dict[str, Any]) -> bool:
    """Whether a part only records a change of the run's tools, settings or instructions.

    Their kinds are named like `tool-availability-delta`. New instructions have a text to show.
    """
    is_record = as_text(part.get("part_kind")).endswith(("-delta", "-baseline"))
    return is_record and not part.get("content")


def _request_part(part: dict[str, Any]) -> Message:
    kind, content = as_text(part.get("part_kind")), part.get("content")
    if kind in ("user-prompt", "system-prompt"):
        role: Role = "user" if kind == "user-prompt" else "system"
        return Message(role, text_of(content), images=images_of(content))
    if kind == "speech":
        return Message(role_of(part.get("speaker")), _text_of(part))
    if kind not in ("tool-return", _HOSTED_TOOL_RESULT, "retry-prompt", "retry-feedback"):
        return Message("unknown", _text_of(part))
    return Message(
        "tool" if part.get("tool_name") else "system",
        as_text(content),
        name=as_text(part.get("tool_name")),
        tool_call_id=as_text(part.get("tool_call_id")),
        is_error=kind.startswith("retry-")
        or part.get("outcome") in ("failed", "denied", "retried"),
    )
