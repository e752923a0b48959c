"""Token counts and text are extracted from each provider's responses, streamed or not."""

from __future__ import annotations

import json
from random import Random
from types import SimpleNamespace

import pytest
from statehouse.recorder import providers
from statehouse.recorder.digests import Digests
from statehouse.recorder.usage import tokens_of, usages_of


def stream(*events):
    return {
        "text": "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n"
    }


CHAT_USAGE = {
    "prompt_tokens": 10,
    "completion_tokens": 5,
    "prompt_tokens_details": {"cached_tokens": 4},
}
RESPONSE = {
    "output": [{"type": "message", "content": [{"type": "output_text", "text": "a well"}]}],
    "usage": {"input_tokens": 10, "output_tokens": 5, "input_tokens_details": {"cached_tokens": 4}},
}
ANTHROPIC_USAGE = {
    "input_tokens": 3,
    "cache_read_input_tokens": 4,
    "cache_creation_input_tokens": 3,
}
GEMINI_USAGE = {"promptTokenCount": 10, "candidatesTokenCount": 3, "thoughtsTokenCount": 2}
INTERACTION_USAGE = {"total_input_tokens": 10, "total_output_tokens": 3, "total_thought_tokens": 2}
INTERACTION_USAGE |= {"total_cached_tokens": 4, "total_tokens": 15}

RESPONSES = {
    "chat": {"body": {"choices": [{"message": {"content": "a well"}}], "usage": CHAT_USAGE}},
    "chat, streamed": stream(
        {"choices": [{"delta": {"content": "a "}}], "usage": None},
        {"choices": [{"delta": {"content": "well"}}]},
        {"choices": [], "usage": CHAT_USAGE},
    ),
    "responses": {"body": RESPONSE},
    "responses, streamed": stream(
        {"type": "response.output_text.delta", "delta": "a "},
        {"type": "response.output_text.delta", "delta": "well"},
        {"type": "response.output_text.done", "text": "a well"},
        {"type": "response.completed", "response": RESPONSE},
    ),
    "anthropic": {
        "body": {
            "content": [{"type": "text", "text": "a well"}],
            "usage": ANTHROPIC_USAGE | {"output_tokens": 5},
        }
    },
    "anthropic, streamed": stream(
        {"type": "message_start", "message": {"usage": ANTHROPIC_USAGE | {"output_tokens": 1}}},
        {"type": "content_block_start", "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a "}},
        {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "well"}},
        {"type": "message_delta", "delta": {}, "usage": {"output_tokens": 5}},
    ),
    "google": {
        "body": {
            "candidates": [{"content": {"parts": [{"text": "a well"}]}}],
            "usageMetadata": GEMINI_USAGE | {"cachedContentTokenCount": 4},
        }
    },
    "google, streamed": stream(
        {"candidates": [{"content": {"parts": [{"text": "a "}]}}], "usageMetadata": GEMINI_USAGE},
        {
            "candidates": [{"content": {"parts": [{"text": "well"}]}}],
            "usageMetadata": GEMINI_USAGE | {"cachedContentTokenCount": 4},
        },
    ),
    "google's interactions": {
        "body": {
            "steps": [
                {"type": "thought", "signature": "x"},
                {"type": "model_output", "content": [{"type": "text", "text": "a well"}]},
            ],
            "usage": INTERACTION_USAGE,
        }
    },
    "google's interactions, streamed": stream(
        {"event_type": "step.start", "index": 0, "step": {"type": "model_output"}},
        {"event_type": "step.delta", "index": 0, "delta": {"type": "text", "text": "a "}},
        {"event_type": "step.delta", "index": 0, "delta": {"type": "text", "text": "well"}},
        {"event_type": "interaction.completed", "interaction": {"usage": INTERACTION_USAGE}},
    ),
}


@pytest.mark.parametrize("provider", RESPONSES)
def test_tokens_and_text_of_a_response(provider):
    cache_write = {"cache_write": 3} if "anthropic" in provider else {}
    reasoning = {"output_reasoning": 2} if "google" in provider else {}
    assert tokens_of(usages_of(RESPONSES[provider])) == {
        **reasoning,
        "input": 10,
        "output": 5,
        "cache_read": 4,
        **cache_write,
    }
    assert providers.response_preview(RESPONSES[provider]) == "a well"


@pytest.mark.parametrize(
    "body",
    [
        {"choices": [{"message": {"tool_calls": [{"function": {"name": "look"}}]}}]},
        {"output": [{"type": "function_call", "name": "look"}]},
        {"content": [{"type": "tool_use", "name": "look"}]},
        {"candidates": [{"content": {"parts": [{"functionCall": {"name": "look"}}]}}]},
    ],
)
def test_preview_names_the_called_tool(body):
    assert providers.response_preview({"body": body}) == "[calls look]"


@pytest.mark.parametrize(
    "response",
    [
        stream({"id": "c1", "error": {"code": 502, "message": "busy"}, "choices": []}),
        stream({"choices": [{"error": {"message": "busy"}, "finish_reason": "error"}]}),
        stream({"type": "error", "code": "server_error", "message": "busy"}),
        stream({"event_type": "error", "error": {"message": "busy"}}),
        {"text": ": wait\r\revent: error\rdata: busy\r\r"},
        {"text": 'data: {}\n\n{\n "error": {\n  "message": "busy"\n }\n}\n'},
        {"text": '{"done": false}\n{"error": "busy"}\n', "content_type": "application/x-ndjson"},
        {"body": [{"candidates": [{}]}, {"error": {"message": "busy"}}]},
        {"body": {"error": {"message": "busy"}}},
    ],
)
def test_error_with_a_successful_status(response):
    assert providers.error_text(response | {"status": 200}) == "failed busy"


@pytest.mark.parametrize(
    "response",
    [
        stream({"type": "response.completed", "response": {"error": None}}),
        stream({"choices": [{"delta": {"content": 'a\ndata: {"error": "busy"}'}}]}),
        {"body": {"id": "job-1", "status": "running", "error": {"message": None}}},
    ],
)
def test_successful_response_has_no_error(response):
    assert providers.error_text(response) == ""


def test_stream_without_usage_has_no_tokens():
    assert tokens_of(usages_of(stream({"choices": [{"delta": {"content": "a"}}]}))) is None


FIELD_NAMES = (
    "usage",
    "steps",
    "choices",
    "message",
    "content",
    "text",
    "delta",
    "output",
    "type",
    "response",
)


def random_json(random, levels=5):
    kind = random.randrange(5 if levels else 3)
    if kind < 3:
        return (None, random.randrange(9), random.choice(FIELD_NAMES))[kind]
    items = [random_json(random, levels - 1) for _ in range(random.randrange(4))]
    return (
        items
        if kind == 3
        else dict(zip(random.sample(FIELD_NAMES, len(items)), items, strict=True))
    )


def test_unknown_response_shapes_never_raise():
    for seed in range(2000):
        body = random_json(Random(seed))
        usages_of({"body": body})
        texts = (
            providers.error_text({"body": body}),
            providers.error_text({"body": body, "status": 500}),
            providers.response_preview({"body": body}),
            providers.request_preview({"body": body}),
        )
        assert all(isinstance(text, str) for text in texts)


@pytest.mark.parametrize(
    ("target", "body", "expected"),
    [
        ("POST /v1/messages", {"model": "old"}, ("POST /v1/messages", {"model": "new"})),
        ("POST /v1/models/old:generate", {}, ("POST /v1/models/new:generate", {})),
        ("POST /v1/embeddings", {"model": "other"}, ("POST /v1/embeddings", {"model": "other"})),
    ],
)
def test_model_substitution(target, body, expected):
    assert providers.with_models(target, body, {"old": "new"}) == expected


def request_for(content=b"", query=b"", content_type="", salt="salt"):
    url = SimpleNamespace(path="/v1/audio", query=query)
    headers = {"content-type": content_type}
    request = SimpleNamespace(method="POST", url=url, headers=headers)
    return providers.request_of(request, content, Digests(salt))


def test_different_queries_and_uploads_are_different_requests():
    assert request_for(query=b"city=Rome") != request_for(query=b"city=Oslo")
    assert request_for(query=b"city=Rome&api_key=k1") == request_for(query=b"city=Rome&api_key=k2")
    assert "Rome" not in str(request_for(query=b"city=Rome"))

    def upload(boundary, file):
        content_type = f"multipart/form-data; boundary={boundary}"
        return request_for(
            f"--{boundary} {file} --{boundary}--".encode(), content_type=content_type
        )

    assert upload("b1", "wav 1") == upload("b2", "wav 1")
    assert upload("b1", "wav 1") != upload("b1", "wav 2")


def test_queries_are_compared_even_with_a_body_or_secret_like_names():
    assert request_for(b"{}", b"city=Rome") != request_for(b"{}", b"city=Oslo")
    assert request_for(query=b"keyword=a") != request_for(query=b"keyword=b")
    assert request_for(query=b"token=BTC") != request_for(query=b"token=ETH")


def test_digests_depend_on_the_salt_of_the_run():
    assert request_for(query=b"pin=1") != request_for(query=b"pin=1", salt="other")
    assert request_for(b"pin=1") != request_for(b"pin=1", salt="other")
