"""Reads in what models are asked and answer: the model's name, tokens, and the last text.

What OpenAI, Anthropic and Google send differs in names only. Nothing here raises on what it does
not know: then there are no tokens, or no text.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final

from statehouse.recorder.calls import MODEL, Question
from statehouse.recorder.redaction import storable, without_credentials

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from statehouse.recorder.digests import Digests

TEXT_MAX: Final = 200
VERSION: Final = re.compile(r"/v\d+(alpha|beta)?\d*(?=/)")
"""Of the provider's interface: the same library's next release may ask another one."""
BOUNDARY: Final = re.compile(r"boundary=\"?([^;\"]+)")
"""Of the parts of a form: another one each time."""
CLIENT_PARAMETER: Final = re.compile(rb"(key|api[-_]?key|api-version|beta)=", re.I)
"""Query parameters that configure the provider's client, and are not part of what it asks."""
NAMED_IN_PATH: Final = re.compile(r"(?<=models/)[^/:]+(?=:)")
"""Google's requests name the model there."""
INPUT_TOKENS: Final = (
    *("prompt_tokens", "input_tokens", "promptTokenCount", "toolUsePromptTokenCount"),
    *("total_input_tokens", "total_tool_use_tokens"),
)
OUTPUT_TOKENS: Final = (
    *("completion_tokens", "output_tokens", "candidatesTokenCount", "thoughtsTokenCount"),
    *("total_output_tokens", "total_thought_tokens"),
)


def question_of(request: Any, content: bytes, digests: Digests) -> Question:
    """What an HTTP request asks, without its headers and credentials.

    Of its query, and of a body that is not JSON, there is only a digest.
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
    return Question(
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
    """The model that a request asks; "" for one that asks none."""
    if isinstance(body, dict) and isinstance(body.get("model"), str):
        return str(body["model"])
    found = NAMED_IN_PATH.search(target)
    return found[0] if found else ""


def with_models(target: str, body: Any, models: Mapping[str, str]) -> tuple[str, Any]:
    """The request with other models in place of those it names."""
    new = models.get(model_of(target, body))
    if new is None:
        return target, body
    if isinstance(body, dict) and "model" in body:
        return target, body | {"model": new}
    return NAMED_IN_PATH.sub(lambda _: new, target), body


def tokens_of(response: dict[str, Any]) -> dict[str, int] | None:
    """`input`, `output`, and where there was a cache `cache_read` and `cache_write`."""
    told: dict[str, Any] = {}
    for item in _items(response):
        for usage in (
            _at(item, "usage"),
            _at(item, "usageMetadata"),
            _at(item, "response", "usage"),
            _at(item, "message", "usage"),
            _at(item, "interaction", "usage"),
        ):
            if isinstance(usage, dict):
                told |= {name: value for name, value in usage.items() if value is not None}

    def count(*names: str) -> int:
        return sum(value for name in names if isinstance(value := told.get(name), int))

    read = count("cache_read_input_tokens", "cachedContentTokenCount", "total_cached_tokens")
    written = count("cache_creation_input_tokens")
    for details in ("prompt_tokens_details", "input_tokens_details"):
        cached = _at(told, details, "cached_tokens")
        read += cached if isinstance(cached, int) else 0
    # Anthropic counts what was cached beside the rest, all others count it in.
    beside = count("cache_read_input_tokens", "cache_creation_input_tokens")
    tokens = {
        "input": beside + count(*INPUT_TOKENS),
        "output": count(*OUTPUT_TOKENS),
    }
    if not any(tokens.values()):
        return None  # some are paid by the second
    cache = {"cache_read": read, "cache_write": written}
    return tokens | {name: size for name, size in cache.items() if size}


def asked_text(request: dict[str, Any]) -> str:
    """The last thing that was said to a model, or what a tool was given."""
    if "arguments" in request:
        return _short(json.dumps(request["arguments"], ensure_ascii=False))
    body = request.get("body")
    for name in ("messages", "input", "contents", "prompt"):
        if said := _at(body, name):
            return _short(_text(said[-1] if isinstance(said, list) else said))
    return ""


def answered_text(response: dict[str, Any]) -> str:
    """What a model said, or the tools that it called; what a tool returned."""
    if "result" in response:
        return _short(json.dumps(response["result"], ensure_ascii=False))
    items = _items(response)
    return _short("".join(_text(said) for item in items for said in _said(item)))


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


def _said(item: Any) -> Iterator[Any]:
    """Where a response, or an event of a stream, may hold text or begin to call a tool."""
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
    """What the provider said of an error; "" if there was none."""
    if response.get("status", 0) >= 400:
        body = response.get("body")
        said = _at(body, "error", "message") or _at(body, "error") or response.get("text", "")
        return f"{response['status']} {_short(said) if isinstance(said, str) else ''}".strip()
    # Some errors come as an answer.
    for item in _items(response):
        for answer in (item, _at(item, "response"), _at(item, "interaction")):
            if _at(answer, "status") == "failed":
                return f"failed {_short(str(_at(answer, 'error', 'message') or ''))}".strip()
    return ""


def _text(said: Any, levels: int = 6) -> str:
    if isinstance(said, str):
        return said
    if isinstance(said, list) and levels:
        return "".join(_text(part, levels - 1) for part in said)
    if not isinstance(said, dict) or not levels:
        return ""
    for name in ("text", "content", "parts", "output", "response", "tool_calls"):
        if text := _text(said.get(name), levels - 1):
            return text
    called = _at(said, "function", "name") or _at(said, "functionCall", "name")
    if _at(said, "type") in ("tool_use", "function_call"):
        called = _at(said, "name")
    return f"-> {called} " if called else ""


def _at(node: Any, *steps: str | int) -> Any:
    """What lies there, or None."""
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
