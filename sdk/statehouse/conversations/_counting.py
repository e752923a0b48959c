"""Counts each model call once, by its recorded request, or else by its message.

A message is taken for a recorded reply if it has the same usage. A node may give it a new id, or
pass it to a later step that adds it to the conversation.
"""

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar


class _Reply(Protocol):
    @property
    def usage(self) -> Hashable: ...


Reply = TypeVar("Reply", bound=_Reply)


@dataclass(frozen=True, slots=True)
class StepCalls(Generic[Reply]):
    """The model calls of one step.

    Attributes:
        responses: One message for each call whose usage is known.
        is_incomplete: Whether its recorded requests show that `responses` may lack a call.
    """

    responses: list[Reply]
    is_incomplete: bool


def count_calls(
    steps: Sequence[tuple[Sequence[Reply], Sequence[Reply]]],
) -> list[StepCalls[Reply]]:
    """Return each step's calls, given the messages that it created and its recorded replies."""
    matches = [_match(generated, recorded) for generated, recorded in steps]
    unshown = Counter(reply.usage for _, replies, _ in matches for reply in replies)
    result = []
    for (_, recorded), (shown, replies, messages) in zip(steps, matches, strict=True):
        unrecorded = []
        for message in messages:
            if unshown[message.usage]:
                unshown[message.usage] -= 1
            else:
                unrecorded.append(message)
        uncounted = sum(reply.usage is None for reply in recorded)
        # Such a message may report another call, or the sum of the recorded ones.
        is_ambiguous = bool(replies) and len(unrecorded) > uncounted
        responses = shown + replies + ([] if is_ambiguous else unrecorded)
        result.append(StepCalls(responses, is_ambiguous or uncounted > len(unrecorded)))
    return result


def _match(
    generated: Sequence[Reply], recorded: Sequence[Reply]
) -> tuple[list[Reply], list[Reply], list[Reply]]:
    """Return a step's messages that it has recorded, its other replies, and its other messages."""
    replies = [reply for reply in recorded if reply.usage]
    shown, others = [], []
    for message in (message for message in generated if message.usage):
        usages = [reply.usage for reply in replies]
        if message.usage in usages:
            del replies[usages.index(message.usage)]
            shown.append(message)
        else:
            others.append(message)
    return shown, replies, others
