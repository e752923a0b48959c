"""Messages, and what they consist of."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Final, Literal

Role = Literal["system", "user", "assistant", "tool", "unknown"]
PlaceholderReason = Literal["encrypted", "erased", "trimmed", "malformed", "unsupported"]

TEXT_BLOCK: Final = "text"
CITATION_BLOCK: Final = "citation"
"""The `Block.kind` of a passage of a message's text, and that of the sources that it cites."""

UNKNOWN_TIER: Final = "unknown"
"""The `Billing.tier` of a call whose framework does not keep it."""


class Part:
    """Base class of the conversation types."""

    __slots__ = ()

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a JSON-compatible dict, with ISO 8601 times."""
        instance: Any = self
        return {item.name: _as_json(getattr(self, item.name)) for item in fields(instance)}


def _as_json(value: Any) -> Any:
    match value:
        case Part():
            return value.to_dict()
        case datetime():
            return value.isoformat()
        case tuple():
            return [_as_json(item) for item in value]
    return value


class Placeholder(str):
    """Stands for a value that cannot be shown. It is a string, such as `<encrypted>`.

    Attributes:
        reason: `encrypted`, `erased`, `trimmed`, `malformed`, or `unsupported` for a value that is
            binary or that only the application's code could decode.
    """

    __slots__ = ("reason",)
    reason: PlaceholderReason

    @classmethod
    def of(cls, reason: PlaceholderReason, detail: str = "") -> Placeholder:
        """Create a placeholder.

        Args:
            reason: Why the value cannot be shown.
            detail: What is known about the value.
        """
        placeholder = cls(f"<{reason}: {detail}>" if detail else f"<{reason}>")
        placeholder.reason = reason
        return placeholder


@dataclass(frozen=True, slots=True)
class TokenUsage(Part):
    """The tokens of one or more model calls. Usages can be added.

    Attributes:
        input_tokens: All input tokens, including those read from or written to a cache.
        output_tokens: All output tokens, including reasoning.
        cache_read_tokens: The input tokens that were read from the provider's cache.
        cache_write_tokens: The input tokens that were written to it.
    """

    input_tokens: int = 0
    output_tokens: int = 0
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0

    def __add__(self, other: TokenUsage) -> TokenUsage:
        return TokenUsage(
            input_tokens=self.input_tokens + other.input_tokens,
            output_tokens=self.output_tokens + other.output_tokens,
            cache_read_tokens=self.cache_read_tokens + other.cache_read_tokens,
            cache_write_tokens=self.cache_write_tokens + other.cache_write_tokens,
        )


@dataclass(frozen=True, slots=True)
class Billing(Part):
    """What the price of a model call depends on, besides its model and its `TokenUsage`.

    Attributes:
        tier: The service tier, such as `flex`. Empty for the standard one, and `unknown` if the
            framework does not keep it.
        cache_write_1h_tokens: The tokens that were written to the cache for an hour.
        input_audio_tokens: The input tokens that were audio.
        output_audio_tokens: The output tokens that were audio.
        output_reasoning_tokens: The output tokens that are known to be reasoning.
        is_partial: Whether there may be further charges, as for a tool that the provider ran.
        is_cached: Whether the application's own cache had the reply. Its usage is then zero.
    """

    tier: str = ""
    cache_write_1h_tokens: int = 0
    input_audio_tokens: int = 0
    output_audio_tokens: int = 0
    output_reasoning_tokens: int = 0
    is_partial: bool = False
    is_cached: bool = False


@dataclass(frozen=True, slots=True)
class ToolCall(Part):
    """A model's request to call a tool.

    Attributes:
        id: The `tool_call_id` of the message that has its result.
        name: The tool.
        arguments: JSON-compatible data, or the model's text if that is not valid JSON.
    """

    id: str
    name: str
    arguments: Any = None

    def __str__(self) -> str:
        arguments = "" if self.arguments is None else text_of(self.arguments)
        return f"{self.name}({arguments})"


@dataclass(frozen=True, slots=True)
class Block(Part):
    """One piece of a message's content.

    Attributes:
        kind: `text`, `citation`, `transcript`, or the provider's type, such as `mcp_call`.
        text: The values in it, one per line, without ids, signatures and encoded data.
    """

    kind: str
    text: str = ""


@dataclass(frozen=True, slots=True)
class Message(Part):
    """One message. Messages are equal if their content is, wherever they were stored.

    Attributes:
        role: `system`, `user`, `assistant`, `tool`, or `unknown`.
        text: The text. Other content is named in brackets, such as `[image]`. If the message
            cannot be read, this is a `Placeholder`.
        id: The framework's id for it, if any.
        name: The tool of a tool result. Otherwise the author, if the framework names one.
        tool_calls: The tools that it calls.
        tool_call_id: The call that a tool result responds to.
        is_error: Whether it reports a failure.
        reasoning: The model's reasoning, if it was stored as text.
        model: The model that wrote it, if that was stored.
        usage: The tokens of that model call, if they were stored.
        commit_ts: The commit that added it to the conversation, or last edited it.
        step_id: The step that did so.
        images: The URL of each `[image]` in the text; a `data:` URL if the image is embedded.
            They are untrusted, and loading a remote one tells its host that the message was read.
        artifact: What a tool returned besides `text`, which the model does not see. It is JSON
            unless the tool returned a string.
        is_internal: Whether it is known not to be something new that the user wrote or saw: a
            marked summary, a hosted tool's result, or an old message that a caller sent again.
        shown_text: The text as the framework gives it to the application, if that is not `text`.
            It lacks the names in brackets, and is empty for structured output.
        billing: What else the price of its model call depends on.
        blocks: The content of a LangChain message in order, if it has more than text and images,
            such as citations or the results of tools that the provider ran.
    """

    role: Role
    text: str = ""
    id: str = ""
    name: str = ""
    tool_calls: tuple[ToolCall, ...] = ()
    tool_call_id: str = ""
    is_error: bool = False
    reasoning: str = ""
    model: str = field(default="", compare=False)
    usage: TokenUsage | None = field(default=None, compare=False)
    commit_ts: int = field(default=0, compare=False)
    step_id: str = field(default="", compare=False)
    images: tuple[str, ...] = field(default=(), repr=False)
    artifact: str = field(default="", repr=False)
    is_internal: bool = field(default=False, compare=False, repr=False)
    shown_text: str | None = field(default=None, compare=False, repr=False)
    billing: Billing | None = field(default=None, compare=False, repr=False)
    blocks: tuple[Block, ...] = field(default=(), compare=False, repr=False)

    def __str__(self) -> str:
        author: str = self.role
        if self.name:
            author += f" {self.name}"
        if self.is_error:
            author += " (error)"
        parts = []
        if self.text:
            parts.append(text_as_written(self))
        for call in self.tool_calls:
            parts.append(f"calls {call}")
        if not parts and self.reasoning:
            parts.append("[reasoning]")
        return f"{author}: {'; '.join(parts)}"


@dataclass(frozen=True, slots=True)
class Interrupt(Part):
    """A request for input or approval that paused a run.

    Attributes:
        id: The framework's id for it, if any.
        value: What was asked, as JSON-compatible data.
    """

    id: str
    value: Any

    @property
    def tool_calls(self) -> tuple[ToolCall, ...]:
        """The calls that it asks to approve, if it is a framework's own request for that."""
        match self.value:
            case {"id": str(call_id), "name": str(name), "arguments": arguments}:
                return (ToolCall(call_id, name, arguments),)
            # LangChain's HumanInTheLoopMiddleware asks about each call, or about all at once.
            case {"type": "tool_approval", "tool_call_id": str(call_id), "name": str(name)}:
                return (ToolCall(call_id, name, self.value.get("args")),)
            case {"action_requests": list(requests)} | {"actionRequests": list(requests)}:
                calls = []
                for request in requests:
                    if isinstance(request, dict) and isinstance(request.get("name"), str):
                        call = ToolCall(id="", name=request["name"], arguments=request.get("args"))
                        calls.append(call)
                return tuple(calls)
        return ()


def text_as_written(message: Message) -> str:
    """Return `message.text` for display, without the line breaks around each citation."""
    uncited = [block for block in message.blocks if block.kind != CITATION_BLOCK]
    if message.role != "assistant" or len(uncited) == len(message.blocks):
        return message.text
    return "\n".join(
        block.text if block.kind == TEXT_BLOCK else f"[{block.kind}]" for block in uncited
    )


def ids_of(messages: Iterable[Message]) -> set[str]:
    """Return the ids of the messages that have one."""
    return {message.id for message in messages if message.id}


def text_of(value: Any) -> str:
    """Return a value as JSON, or a placeholder as it is."""
    return value if isinstance(value, Placeholder) else json.dumps(value, ensure_ascii=False)
