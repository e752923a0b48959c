"""What a message says, in a form that can be compared whichever blocks it is made of."""

from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple, Self

from langchain_core.messages import BaseMessage

from statehouse.conversations._formats.content import (
    REASONING_BLOCKS,
    as_dict,
    join_lines,
    reasoning_of,
    role_of,
    text_of,
)
from statehouse.conversations._formats.images import MARKER, image_url
from statehouse.integrations.langgraph._decoder.serialization import message_of

PREVIEW_CHARS: Final = 160

_HIDDEN_REASONING: Final = "[reasoning]"
"""Stands for reasoning that the provider has encrypted or redacted."""


class Attachment(NamedTuple):
    """A block without text.

    Attributes:
        marker: Its type in brackets, such as `[image]` or `[audio]`.
        url: Tells images apart. Other attachments have none, and are compared only by their type.
    """

    marker: str
    url: str = ""


def identity_of(message: Any) -> object:
    """Return a message's id or, if it has none, that of the object."""
    return getattr(message, "id", None) or id(message)


@dataclass(slots=True)
class Content:
    """The parts of a message that a model sees. Equal contents say the same.

    Attributes:
        identity: The result of `identity_of`.
        role: Its role.
        text: Its text, without the attachments and the reasoning.
        calls: The name and the arguments of each tool that it calls.
        attachments: Its images, files and so on.
        reasoning: Its reasoning, or "".
    """

    identity: object = field(compare=False)
    role: str
    text: str
    calls: tuple[Any, ...] = ()
    attachments: tuple[Attachment, ...] = ()
    reasoning: str = ""

    @classmethod
    def of(cls, message: Any) -> Self:
        """Describe a LangChain message, or any of the shorthands that `add_messages` accepts."""
        if isinstance(message, BaseMessage):
            fields = vars(message)
            role = _role_of_type(fields.get("role") or message.type)
            tool_calls = fields.get("tool_calls")
            calls = tuple((call["name"], call["args"]) for call in tool_calls) if tool_calls else ()
            body = message.content
            reasoning = message.additional_kwargs.get("reasoning_content") or ""
        else:
            plain = message_of(message)
            role, reasoning = plain.role, plain.reasoning
            calls = tuple((call.name, call.arguments) for call in plain.tool_calls)
            body = _blocks_in_shorthand(message) or plain.text
        if isinstance(body, str):
            return cls(identity_of(message), role, body, calls, (), reasoning)
        text, attachments, reasoning_in_blocks = _split_blocks(body)
        reasoning = reasoning_in_blocks or reasoning
        return cls(identity_of(message), role, text, calls, attachments, reasoning)

    def has_words_of(self, other: "Content") -> bool:
        """Return whether two messages differ at most in their attachments and their reasoning."""
        return (self.role, self.text, self.calls) == (other.role, other.text, other.calls)

    def whole(self) -> str:
        """Return the text, the attachments and the calls of tools, for display."""
        body = " ".join(filter(None, [self.text, *(item.marker for item in self.attachments)]))
        calls = [f"calls {name}({arguments})" for name, arguments in self.calls]
        return "; ".join(filter(None, [body, *calls]))

    def preview(self, start: int = 0) -> str:
        """Return the role, and a piece of `whole` on one line."""
        text = self.whole()
        shown = " ".join(text[start : start + PREVIEW_CHARS].split()) or "(empty)"
        is_cut = len(text) > start + PREVIEW_CHARS
        return f"{self.role}: {'...' if start else ''}{shown}{'...' if is_cut else ''}"


@lru_cache(maxsize=32)
def _role_of_type(name: str) -> str:
    """A streamed answer has the type `AIMessageChunk`."""
    return role_of(name.removesuffix("MessageChunk").lower())


def _blocks_in_shorthand(message: Any) -> list[Any]:
    match message:
        case {"content": list(blocks)} | [str(), list(blocks)]:
            return blocks
    return []


def _split_blocks(blocks: list[Any]) -> tuple[str, tuple[Attachment, ...], str]:
    """Return the text, the attachments and the reasoning in a list of content blocks."""
    texts, attachments, reasonings = [], [], []
    for block in blocks:
        kind = as_dict(block).get("type")
        if kind == "text":  # The usual kinds come first: a call may compare thousands of blocks.
            texts.append(block["text"])
        elif kind == "tool_use":
            continue
        elif kind in REASONING_BLOCKS:
            reasonings.append(reasoning_of([block]) or _HIDDEN_REASONING)
        elif url := image_url(block):
            attachments.append(Attachment(MARKER, url))
        elif (text := text_of([block])) == f"[{kind}]":
            attachments.append(Attachment(text))
        else:
            texts.append(text)
    return join_lines(texts), tuple(attachments), join_lines(reasonings)
