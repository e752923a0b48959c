"""Finds the requests to approve a tool call in a chat's messages, and the responses to them.

The AI SDK has them as parts of its model messages and as states of its UI messages. OpenAI's
Responses API has them as items. No JSON value raises.
"""

from collections.abc import Iterable
from typing import Any

from statehouse.conversations._formats.content import as_dict, as_list, as_text
from statehouse.conversations._formats.formats import messages_of
from statehouse.conversations.model import Interrupt


def requests_in(item: dict[str, Any]) -> list[Interrupt]:
    """Return what a message asks a human to approve. The value of each is its tool call."""
    call_ids_by_request: dict[str, str] = {}
    for part in _parts(item):
        match part:
            case {"isAutomatic": True}:
                pass  # The AI SDK decided by itself, so nobody was asked.
            case {  # The AI SDK's model messages
                "type": "tool-approval-request",
                "approvalId": str(request_id),
                "toolCallId": str(call_id),
            }:
                call_ids_by_request[request_id] = call_id
            case {  # The AI SDK's UI messages
                "state": "approval-requested",
                "approval": {"id": str(request_id)},
                "toolCallId": call_id,
            }:
                call_ids_by_request[request_id] = as_text(call_id)
            case {"type": "mcp_approval_request"}:  # OpenAI, where the request is also the call
                request_id = as_text(part.get("id"))
                call_ids_by_request[request_id] = as_text(part.get("call_id") or part.get("id"))
    if not call_ids_by_request:
        return []

    calls_by_id = {}
    for message in messages_of(item):
        for call in message.tool_calls:
            calls_by_id[call.id] = call.to_dict()
    requests = []
    for request_id, call_id in call_ids_by_request.items():
        # If the call is in another message, only its id is known.
        requests.append(Interrupt(id=request_id, value=calls_by_id.get(call_id, {"id": call_id})))
    return requests


def responses_in(item: dict[str, Any]) -> dict[str, str]:
    """Return the AI SDK's decisions in a message as text, by the id of the request."""
    decisions = {}
    for part in _parts(item):
        match part:
            case {"type": "tool-approval-response", "approvalId": str(request_id)}:
                decisions[request_id] = _decision_text(part)
            case {"approval": {"id": str(request_id), "approved": bool()} as approval}:
                decisions[request_id] = _decision_text(approval)
    return decisions


def _decision_text(response: dict[str, Any]) -> str:
    """Return a text such as `approved`, or `denied: too expensive`."""
    decision = "approved" if response.get("approved") else "denied"
    reason = as_text(response.get("reason"))
    return f"{decision}: {reason}" if reason else decision


def pending_in(items: Iterable[Any]) -> list[Interrupt]:
    """Return the requests that have no response in these messages, and whose call has no result."""
    pending: list[Interrupt] = []
    for value in items:
        item = as_dict(value)
        if pending:
            pending = _unanswered(pending, item)
        pending.extend(requests_in(item))
    return pending


def _unanswered(requests: list[Interrupt], item: dict[str, Any]) -> list[Interrupt]:
    """Return the requests for which a message has neither a response nor the call's result."""
    answered_ids = set(responses_in(item))
    for message in messages_of(item):
        if message.role == "tool":
            answered_ids.add(message.tool_call_id)
    unanswered = []
    for request in requests:
        call_id = request.value["id"]
        if request.id not in answered_ids and call_id not in answered_ids:
            unanswered.append(request)
    return unanswered


def _parts(item: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the parts of a message, after the message itself: OpenAI's items have no parts."""
    parts = as_list(item.get("parts")) or as_list(item.get("content"))
    return [item, *map(as_dict, parts)]
