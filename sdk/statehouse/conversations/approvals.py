"""Finds the requests to approve a tool call in a chat's messages, and the responses to them.

The AI SDK has them as parts of its model messages and as states of its UI messages. OpenAI's
Responses API has them as items. No JSON value raises.
"""

from collections.abc import Iterable
from typing import Any

from statehouse.conversations.content import as_dict, as_list, as_text
from statehouse.conversations.formats import messages_of
from statehouse.conversations.model import Interrupt


def requests_in(item: dict[str, Any]) -> list[Interrupt]:
    """Return what a message asks a human to approve. The value of each is its tool call."""
    call_ids: dict[str, str] = {}
    for part in _parts(item):
        match part:
            case {"isAutomatic": True}:
                pass
            case {
                "type": "tool-approval-request",
                "approvalId": str(name),
                "toolCallId": str(call),
            } | {"state": "approval-requested", "approval": {"id": str(name)}, "toolCallId": call}:
                call_ids[name] = as_text(call)
            case {"type": "mcp_approval_request"}:
                call_ids[as_text(part.get("id"))] = as_text(part.get("call_id") or part.get("id"))
    messages = messages_of(item) if call_ids else []
    calls = {call.id: call.to_dict() for message in messages for call in message.tool_calls}
    return [Interrupt(name, calls.get(call, {"id": call})) for name, call in call_ids.items()]


def responses_in(item: dict[str, Any]) -> dict[str, str]:
    """Return the AI SDK's decisions in a message as text, by the id of the request."""
    decisions = {}
    for part in _parts(item):
        match part:
            case ({"type": "tool-approval-response", "approvalId": str(name)} as response) | {
                "approval": {"id": str(name), "approved": bool()} as response
            }:
                decision = "approved" if response.get("approved") else "denied"
                reason = as_text(response.get("reason"))
                decisions[name] = f"{decision}: {reason}" if reason else decision
    return decisions


def pending_in(items: Iterable[Any]) -> list[Interrupt]:
    """Return the requests that have no response in these messages, and whose call has no result."""
    pending: list[Interrupt] = []
    for item in map(as_dict, items):
        if pending:
            results = {each.tool_call_id for each in messages_of(item) if each.role == "tool"}
            answered = results.union(responses_in(item))
            pending = [each for each in pending if answered.isdisjoint((each.id, each.value["id"]))]
        pending += requests_in(item)
    return pending


def _parts(item: dict[str, Any]) -> list[dict[str, Any]]:
    return [item, *map(as_dict, as_list(item.get("parts")) or as_list(item.get("content")))]
