"""Extracts the model name, errors and a text preview from provider requests and responses.

OpenAI, Anthropic and Google differ only in field names. An unknown shape never raises; it yields no
text.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from statehouse.recorder import sse, uploads
from statehouse.recorder.calls import MODEL, CallRequest
from statehouse.recorder.digests import Digests
from statehouse.recorder.redaction import storable, without_credentials

PREVIEW_LENGTH_MAX: Final = 200
VERSION: Final = re.compile(r"/v\d+(alpha|beta)?\d*(?=/)")
"""The API version in a path. It is stripped, because an SDK upgrade may change it."""
BOUNDARY: Final = re.compile(r"boundary=\"?([^;\"]+)")
"""The boundary of a multipart form, which is random."""
CLIENT_PARAMETER: Final = re.compile(rb"(key|api[-_]?key|api-version|beta)=", re.I)
"""Query parameters that configure the provider's client, and are not part of the request."""
MODEL_IN_PATH: Final = re.compile(r"(?<=models/)[^/:]+(?=:)")
"""Google puts the model name in the path."""
END_EVENTS_BY_START_EVENT: Final = {
    "message_start": ("message_stop",),
    "response.created": ("response.completed", "response.incomplete", "response.failed"),
}
"""The events that end an Anthropic or OpenAI Responses stream, by the event that starts it."""


def request_of(request: Any, content: bytes, digests: Digests) -> CallRequest:
    """Convert an HTTP request, dropping its headers and credentials.

    Only a digest is kept of its query, and of a body that is not JSON.
    """
    fields: dict[str, Any] = {"target": target_of(request)}
    if uploads.is_chunk(request):
        fields["body"] = _upload_digest(request, content, digests)
        return CallRequest(MODEL, fields["target"], fields)
    if content:
        try:
            fields["body"] = without_credentials(json.loads(content), digests.placeholder)
        except ValueError:
            fields["body"] = _upload_digest(request, content, digests)
    parameters = request.url.query.split(b"&")
    if query := b"&".join(part for part in parameters if not CLIENT_PARAMETER.match(part)):
        fields["query"] = digests.placeholder(query.decode("latin-1"))
    return CallRequest(
        MODEL, model_of(fields["target"], fields.get("body")) or fields["target"], fields
    )


def _upload_digest(request: Any, content: bytes, digests: Digests) -> dict[str, Any]:
    upload, content = upload_of(request, content)
    # A form may hold a password, so use scrypt: an HMAC alone is cheap to brute-force.
    return upload | {"digest": digests.placeholder(digests.of_bytes(content))}


def target_of(request: Any) -> str:
    """The method and path of a request."""
    return f"{request.method} {VERSION.sub('', request.url.path)}"


def upload_of(request: Any, content: bytes) -> tuple[dict[str, Any], bytes]:
    """The type and size of a body that is not JSON, and its content without the form's boundary."""
    content_type = request.headers.get("content-type", "")
    if boundary := BOUNDARY.search(content_type):
        content = content.replace(boundary[1].encode(), b"")
    return {"content_type": content_type.partition(";")[0], "size_bytes": len(content)}, content


def model_of(target: str, body: Any) -> str:
    """Return the model of a request, or "" if it has none."""
    if isinstance(body, dict) and isinstance(body.get("model"), str):
        return str(body["model"])
    match = MODEL_IN_PATH.search(target)
    return match[0] if match else ""


def with_models(target: str, body: Any, models: Mapping[str, str]) -> tuple[str, Any]:
    """Apply model substitutions to a request's target and body."""
    replacement = models.get(model_of(target, body))
    if replacement is None:
        return target, body
    if isinstance(body, dict) and "model" in body:
        return target, body | {"model": replacement}
    return MODEL_IN_PATH.sub(lambda _: replacement, target), body


def request_preview(request: dict[str, Any]) -> str:
    """Preview the last message sent to a model, or a tool's arguments."""
    if "arguments" in request:
        return _truncate(json.dumps(request["arguments"], ensure_ascii=False))
    body = request.get("body")
    for name in ("messages", "input", "contents", "prompt"):
        if content := at(body, name):
            return _truncate(_text(content[-1] if isinstance(content, list) else content))
    return ""


def response_preview(response: dict[str, Any]) -> str:
    """Preview a model's text and tool calls, or a tool's result."""
    if "result" in response:
        return _truncate(json.dumps(response["result"], ensure_ascii=False))
    items = items_of(response)
    return _truncate("".join(_text(content) for item in items for content in _contents(item)))


def items_of(response: dict[str, Any]) -> list[Any]:
    """Return the JSON of a response: its body, or each event or line of a stream."""
    if "body" in response:
        body = response["body"]
        # Without `alt=sse`, Google streams the elements of an array.
        return body if isinstance(body, list) and at(body, 0, "candidates") else [body]
    if not sse.is_stream(response):
        is_json = "json" in response.get("content_type", "")
        lines = response.get("text", "").split("\n") if is_json else []
        return [item for item in map(_parse_json, lines) if item is not None]
    items = []
    for event in sse.parse(response["text"]):
        # Google ends a failed stream with bare JSON instead of an event.
        item = _parse_json(event.text if event.data is None else event.data)
        if event.type == "error" and not at(item, "error"):
            item = {"error": item or event.data or "error"}
        if item is not None:
            items.append(item)
    return items


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):  # Such as [DONE], or a comment.
        return None


def _contents(item: Any) -> Iterator[Any]:
    """Yield the fields of a response or stream event that may contain text or a tool call."""
    choice = at(item, "choices", 0)
    yield at(choice, "message") or at(choice, "delta")
    yield at(item, "output")
    yield at(item, "content")
    yield at(item, "content_block")
    yield at(item, "candidates", 0, "content")
    yield at(item, "steps")
    yield at(item, "step")
    if at(item, "event_type") == "step.delta" and at(item, "delta", "type") == "text":
        yield at(item, "delta")
    event_type = str(at(item, "type"))
    if event_type.endswith("output_item.added"):
        yield at(item, "item")
    if event_type.endswith(("output_text.delta", "content_block_delta")):
        yield at(item, "delta")


def error_text(response: dict[str, Any]) -> str:
    """Return the provider's error message, or "" if the call succeeded."""
    if response.get("status", 0) >= 400:
        body = response.get("body")
        content = at(body, "error", "message") or at(body, "error") or response.get("text", "")
        return (
            f"{response['status']} {_truncate(content) if isinstance(content, str) else ''}".strip()
        )
    # Some errors arrive with a successful HTTP status.
    is_stream = sse.is_stream(response)
    for item in items_of(response):
        for result in (item, at(item, "response"), at(item, "interaction")):
            if at(result, "status") == "failed":
                return _failure_text(at(result, "error"))
        # A resource such as a job or a file may have an `error`, although the request succeeded.
        is_resource = not is_stream and (at(item, "id") or at(item, "name"))
        if (error := at(item, "error")) and not is_resource:
            return _failure_text(error)
        if is_stream and "error" in (at(item, "type"), at(item, "event_type")):
            return _failure_text(item)
        choice = at(item, "choices", 0)
        if at(choice, "error") or at(choice, "finish_reason") == "error":
            return _failure_text(at(choice, "error"))
    return ""


def _failure_text(error: Any) -> str:
    message = error if isinstance(error, str) else at(error, "message") or at(error, "code")
    return f"failed {_truncate(str(message or ''))}".strip()


def is_cut_short(response: dict[str, Any]) -> bool:
    """Return whether a stream lacks the event that must end it, as after a proxy's timeout."""
    event_types = {str(at(item, "type")) for item in items_of(response) if "text" in response}
    return any(
        first in event_types and event_types.isdisjoint(last)
        for first, last in END_EVENTS_BY_START_EVENT.items()
    )


def _text(content: Any, levels: int = 6) -> str:
    if isinstance(content, str):
        return content
    if isinstance(content, list) and levels:
        return "".join(_text(part, levels - 1) for part in content)
    if not isinstance(content, dict) or not levels:
        return ""
    for name in ("text", "content", "parts", "output", "response", "tool_calls"):
        if text := _text(content.get(name), levels - 1):
            return text
    function_name = at(content, "function", "name") or at(content, "functionCall", "name")
    if at(content, "type") in ("tool_use", "function_call"):
        function_name = at(content, "name")
    return f" [calls {function_name}] " if function_name else ""


def at(node: Any, *steps: str | int) -> Any:
    """Follow a path through nested JSON, returning None if it does not exist."""
    for step in steps:
        if isinstance(node, dict) and isinstance(step, str):
            node = node.get(step)
        elif isinstance(node, list) and isinstance(step, int) and step < len(node):
            node = node[step]
        else:
            return None
    return node


def _truncate(text: str) -> str:
    text = storable(" ".join(text.split()))
    return text if len(text) <= PREVIEW_LENGTH_MAX else text[: PREVIEW_LENGTH_MAX - 3] + "..."
