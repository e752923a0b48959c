"""Reads LangGraph's requests to approve tool calls, and a reviewer's decisions about them.

Two documented protocols are understood. LangChain's `HumanInTheLoopMiddleware` asks about each
call, or about all at once:

    request   {"action_requests": [{"name": "send_email", "args": {...}}]}
    reply     {"decisions": [{"type": "edit", "edited_action": {"name": ..., "args": {...}}}]}

Hand-written handlers for Agent Inbox use LangGraph's `HumanInterrupt` and `HumanResponse`:

    request   [{"action_request": {"action": "send_email", "args": {...}}}]
    reply     [{"type": "edit", "args": {"action": "send_email", "args": {...}}}]

Any other interrupt or reply means what the application's code makes of it, so nothing is guessed.
Stored data is untrusted, and no JSON value raises.
"""

from dataclasses import dataclass
from typing import Any, Final

from statehouse.conversations._formats.content import as_dict
from statehouse.conversations.model import Interrupt, ToolCall

_APPROVALS: Final = ("approve", "accept")
_REFUSALS: Final = ("reject", "ignore", "respond", "response")
"""With the last two, the reviewer's text takes the place of the tool's result."""


@dataclass(frozen=True, slots=True)
class ReviewRequest:
    """An interrupt that asks whether tool calls may run.

    Attributes:
        calls: The calls. Their `id` is empty if the request does not have it.
        is_only_question: Whether its step is known to ask nothing else. A hand-written handler
            asks about one call after another, and history may not have kept every question.
    """

    calls: tuple[ToolCall, ...]
    is_only_question: bool


@dataclass(frozen=True, slots=True)
class Decision:
    """What a reviewer decided about one call.

    Attributes:
        is_approved: Whether the tool may run.
        edited: The tool and the arguments to run instead of the model's, if any.
    """

    is_approved: bool
    edited: ToolCall | None = None


def review_request_in(interrupt: Interrupt) -> ReviewRequest | None:
    """Return what an interrupt asks to approve, or None if it is not known to be such a request."""
    if interrupt.tool_calls:
        return ReviewRequest(interrupt.tool_calls, is_only_question=True)
    calls = []
    for item in _as_items(interrupt.value):
        match item:
            case {"action_request": {"action": str(name), "args": arguments}}:
                calls.append(ToolCall("", name, arguments))
            case _:
                return None
    if not calls:
        return None
    return ReviewRequest(tuple(calls), is_only_question=False)


def decisions_in(reply: Any) -> list[Decision] | None:
    """Return a reply's decisions in the order of the calls, or None unless all are understood."""
    decisions = []
    for item in _as_items(as_dict(reply).get("decisions", reply)):
        decision = _decision_of(as_dict(item))
        if decision is None:
            return None
        decisions.append(decision)
    return decisions


def _decision_of(fields: dict[str, Any]) -> Decision | None:
    kind = fields.get("type")
    if kind in _APPROVALS:
        return Decision(is_approved=True)
    if kind in _REFUSALS:
        return Decision(is_approved=False)
    if kind == "edit":
        match fields:
            case (
                {"edited_action": {"name": str(name), "args": arguments}}
                | {"editedAction": {"name": str(name), "args": arguments}}
                | {"args": {"action": str(name), "args": arguments}}
            ):
                return Decision(is_approved=True, edited=ToolCall("", name, arguments))
    return None


def _as_items(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
