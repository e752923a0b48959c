"""Extracts the model name, token counts and a text preview from provider requests and responses.

OpenAI, Anthropic and Google differ only in field names. An unknown shape never raises; it yields no
tokens or no text.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from statehouse.recorder.calls import MODEL, CallRequest
from statehouse.recorder.digests import Digests
from statehouse.recorder.redaction import storable, without_credentials

TEXT_MAX: Final = 200
VERSION: Final = re.compile(r"/v\d+(alpha|beta)?\d*(?=/)")
"""The API version in a path. It is stripped, because an SDK upgrade may change it."""
BOUNDARY: Final = re.compile(r"boundary=\"?([^;\"]+)")
"""The boundary of a multipart form, which is random."""
CLIENT_PARAMETER: Final = re.compile(rb"(key|api[-_]?key|api-version|beta)=", re.I)
"""Query parameters that configure the provider's client, and are not part of the request."""
NAMED_IN_PATH: Final = re.compile(r"(?<=models/)[^/:]+(?=:)")
"""Google puts the model name in the path."""
INPUT_TOKENS: Final = (
    *("prompt_tokens", "input_tokens", "promptTokenCount", "toolUsePromptTokenCount"),
    *("total_input_tokens", "total_tool_use_tokens"),
)
OUTPUT_TOKENS: Final = (
    *("completion_tokens", "output_tokens", "candidatesTokenCount", "thoughtsTokenCount"),
    *("total_output_tokens", "total_thought_tokens"),
)


def request_of(request: Any, content: bytes, digests: Digests) -> CallRequest:
    """Convert an HTTP request, dropping its headers and credentials.

    Only a digest is kept of its query, and of a body that is not JSON.
    """
    fields: dict[str, Any] = {"target": target_of(request)}
    if content:
        try:
            fields["body"] = without_credentials(json.loads(content), digests.placeholder)
        except ValueError:
            upload, content = upload_of(request, content)
            # A form may hold a password, and so needs the slow digest.
            fields["body"] = upload | {"digest": digests.placeholder(digests.of_bytes(content))}
    parameters = request.url.query.split(b"&")
    if query := b"&".join(part for part in parameters if not CLIENT_PARAMETER.match(part)):
        fields["query"] = digests.placeholder(query.decode("latin-1"))
    return CallRequest(
        MODEL, model_of(fields["target"], fields.get("body")) or fields["target"], fields
    )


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
    match = NAMED_IN_PATH.search(target)
    return match[0] if match else ""


def with_models(target: str, body: Any, models: Mapping[str, str]) -> tuple[str, Any]:
    """Apply model substitutions to a request's target and body."""
    new = models.get(model_of(target, body))
    if new is None:
        return target, body
    if isinstance(body, dict) and "model" in body:
        return target, body | {"model": new}
    return NAMED_IN_PATH.sub(lambda _: new, target), body


def tokens_of(response: dict[str, Any]) -> dict[str, int] | None:
    """Return the `input` and `output` token counts, and any `cache_read` and `cache_write`."""
    counts: dict[str, Any] = {}
    for item in _items(response):
        for usage in (
            _at(item, "usage"),
            _at(item, "usageMetadata"),
            _at(item, "response", "usage"),
            _at(item, "message", "usage"),
            _at(item, "interaction", "usage"),
        ):
            if isinstance(usage, dict):
                counts |= {name: value for name, value in usage.items() if value is not None}

    def count(*names: str) -> int:
        return sum(value for name in names if isinstance(value := counts.get(name), int))

    read = count("cache_read_input_tokens", "cachedContentTokenCount", "total_cached_tokens")
    written = count("cache_creation_input_tokens")
    for details in ("prompt_tokens_details", "input_tokens_details"):
        cached = _at(counts, details, "cached_tokens")
        read += cached if isinstance(cached, int) else 0
    # Anthropic's input count excludes cached tokens; the other providers include them.
    cached_separately = count("cache_read_input_tokens", "cache_creation_input_tokens")
    tokens = {
        "input": cached_separately + count(*INPUT_TOKENS),
        "output": count(*OUTPUT_TOKENS),
    }
    if not any(tokens.values()):
        return None  # Some models are billed by the second.
    cache = {"cache_read": read, "cache_write": written}
    return tokens | {name: size for name, size in cache.items() if size}


def request_preview(request: dict[str, Any]) -> str:
    """Preview the last message sent to a model, or a tool's arguments."""
    if "arguments" in request:
        return _short(json.dumps(request["arguments"], ensure_ascii=False))
    body = request.get("body")
    for name in ("messages", "input", "contents", "prompt"):
        if content := _at(body, name):
            return _short(_text(content[-1] if isinstance(content, list) else content))
    return ""


def response_preview(response: dict[str, Any]) -> str:
    """Preview a model's text and tool calls, or a tool's result."""
    if "result" in response:
        return _short(json.dumps(response["result"], ensure_ascii=False))
    items = _items(response)
    return _short("".join(_text(content) for item in items for content in _contents(item)))


def _items(response: dict[str, Any]) -> list[Any]:
    """The JSON of a response: one object, or all events of a stream."""
    if "body" in response:
        return [response["body"]]
    items = []
    for line in response.get("text", "").splitlines():
        if line.startswith("data:"):
            try:
                items.append(json.loads(line[5:]))
            except ValueError:  # [DONE]
                continue
    return items


def _contents(item: Any) -> Iterator[Any]:
    """Yield the fields of a response or stream event that may contain text or a tool call."""
    choice = _at(item, "choices", 0)
    yield _at(choice, "message") or _at(choice, "delta")
    yield _at(item, "output")
    yield _at(item, "content")
    yield _at(item, "content_block")
    yield _at(item, "candidates", 0, "content")
    yield _at(item, "steps")
    yield _at(item, "step")
    if _at(item, "event_type") == "step.delta" and _at(item, "delta", "type") == "text":
        yield _at(item, "delta")
    kind = str(_at(item, "type"))
    if kind.endswith("output_item.added"):
        yield _at(item, "item")
    if kind.endswith(("output_text.delta", "content_block_delta")):
        yield _at(item, "delta")


def error_text(response: dict[str, Any]) -> str:
    """Return the provider's error message, or "" if the call succeeded."""
    if response.get("status", 0) >= 400:
        body = response.get("body")
        content = _at(body, "error", "message") or _at(body, "error") or response.get("text", "")
        return f"{response['status']} {_short(content) if isinstance(content, str) else ''}".strip()
    # Some errors arrive with a successful HTTP status.
    for item in _items(response):
        for result in (item, _at(item, "response"), _at(item, "interaction")):
            if _at(result, "status") == "failed":
                return f"failed {_short(str(_at(result, 'error', 'message') or ''))}".strip()
    return ""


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
    function_name = _at(content, "function", "name") or _at(content, "functionCall", "name")
    if _at(content, "type") in ("tool_use", "function_call"):
        function_name = _at(content, "name")
    return f"-> {function_name} " if function_name else ""


def _at(node: Any, *steps: str | int) -> Any:
    """Follow a path through nested JSON, returning None if it does not exist."""
    for step in steps:
        if isinstance(node, dict) and isinstance(step, str):
            node = node.get(step)
        elif isinstance(node, list) and isinstance(step, int) and step < len(node):
            node = node[step]
        else:
            return None
    return node


def _short(text: str) -> str:
    text = storable(" ".join(text.split()))
    return text if len(text) <= TEXT_MAX else text[: TEXT_MAX - 3] + "..."
