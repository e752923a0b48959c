"""Cuts steps down to what an outline needs, so that thousands of them can stay in memory."""

from dataclasses import replace
from typing import Final

from statehouse.conversations.model import Conversation, Message, Placeholder, Step, ToolCall

CHANGED_FILES: Final = "changed files"
"""In an abridged step's `updates`: the paths of the files that it wrote or deleted."""

MERGED_STEPS: Final = "merged steps"
"""In an abridged step's `updates`: it stands for at least this many, which were not stored."""

_TEXT_LENGTH_MAX: Final = 400


def abridged_page(page: Conversation) -> Conversation:
    """Return a conversation with nothing but its abridged steps."""
    abandoned = [
        replace(branch, steps=tuple(map(abridged_step, branch.steps))) for branch in page.abandoned
    ]
    steps = tuple(map(abridged_step, page.steps))
    return replace(page, steps=steps, messages=(), state={}, abandoned=tuple(abandoned))


def abridged_step(step: Step) -> Step:
    """Return a step without its state, and with only the start of each text."""
    edited_ids = {message.id for message in step.removed if message.id}
    return replace(
        step,
        messages=tuple(
            abridged_message(item) for item in step.messages if item.id not in edited_ids
        ),
        removed=tuple(map(abridged_message, step.removed[:1])),
        updates={},
        error=_start_of(step.error),
        interrupts=(),
        answers=(),
        subgraphs=tuple(map(abridged_page, step.subgraphs)),
        output=None,
    )


def abridged_message(message: Message) -> Message:
    """Return a message without images and arguments, and with only the start of its text."""
    return Message(
        role=message.role,
        text=_start_of(message.text),
        id=message.id,
        name=message.name,
        tool_calls=tuple(ToolCall(call.id, call.name) for call in message.tool_calls),
        tool_call_id=message.tool_call_id,
        is_error=message.is_error,
        model=message.model,
        usage=message.usage,
        billing=message.billing,
        is_internal=message.is_internal,
    )


def _start_of(text: str) -> str:
    return text if isinstance(text, Placeholder) else text[:_TEXT_LENGTH_MAX]
