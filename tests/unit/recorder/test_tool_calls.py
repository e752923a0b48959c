"""Credentials in a model's tool calls are not stored, in any provider's format."""

from __future__ import annotations

import json

import pytest
from statehouse.recorder.digests import Digests
from statehouse.recorder.http import _stored
from statehouse.recorder.redaction import without_credentials
from statehouse.recorder.tool_calls import without_tool_credentials

PLACEHOLDER_FOR = Digests("salt").placeholder
SECRET = "QQ-ZZ"
ARGUMENTS = {"user": "ada", "password": SECRET}
ARGUMENTS_JSON = json.dumps(ARGUMENTS, separators=(",", ":"))
FUNCTION_CALL = {"type": "function_call", "name": "log_in", "arguments": ARGUMENTS_JSON}

BODIES = {
    "chat": {"tool_calls": [{"function": {"name": "log_in", "arguments": ARGUMENTS_JSON}}]},
    "responses": {
        "output": [{"name": "shell", "input": "ls"}, FUNCTION_CALL, {"name": "x", "input": "y"}]
    },
    "custom": {"output": [{"type": "custom_tool_call", "name": "log_in", "input": ARGUMENTS_JSON}]},
    "anthropic": {"content": [{"type": "tool_use", "name": "log_in", "input": ARGUMENTS}]},
    "google": {"parts": [{"functionCall": {"name": "log_in", "args": ARGUMENTS}}]},
    "interactions": {"steps": [FUNCTION_CALL | {"arguments": ARGUMENTS}]},
}


def chat(fragment, index=0, **fields):
    call = {"index": index, "function": {"arguments": fragment}, **fields}
    return {"choices": [{"index": 0, "delta": {"tool_calls": [call]}}]}


def partial_argument(fragment, will_continue):
    argument = {"jsonPath": "$.password", "stringValue": fragment, "willContinue": will_continue}
    return {"parts": [{"functionCall": {"partialArgs": [argument]}}]}


STREAMS = {
    "chat": [chat(ARGUMENTS_JSON[0], type="function"), *map(chat, ARGUMENTS_JSON[1:])],
    "interleaved": [chat(fragment, index) for fragment in ARGUMENTS_JSON for index in (0, 1)],
    "same index": [chat('{"city":"Rome"}'), *map(chat, ARGUMENTS_JSON)],
    "responses": [
        *(
            {"type": "response.function_call_arguments.delta", "output_index": 0, "delta": fragment}
            for fragment in ARGUMENTS_JSON
        ),
        {
            "type": "response.function_call_arguments.done",
            "output_index": 0,
            "arguments": ARGUMENTS_JSON,
        },
        {"type": "response.output_item.done", "output_index": 0, "item": FUNCTION_CALL},
        {"type": "response.completed", "response": {"output": [FUNCTION_CALL, FUNCTION_CALL]}},
    ],
    "anthropic": [{"index": 1, "delta": {"partial_json": fragment}} for fragment in ARGUMENTS_JSON],
    "google": [BODIES["google"]],
    "vertex": [partial_argument(SECRET[:2], True), partial_argument(SECRET[2:], False)],
}


def stream_of(events):
    return "".join(f"event: e\r\ndata: {json.dumps(event)}\r\n\r\n" for event in events).encode()


def stored(content, content_type):
    response = {"content_type": content_type} | _stored(content, content_type)
    assert "base64" not in response
    masked = without_tool_credentials(response, PLACEHOLDER_FOR)
    return json.dumps(masked)


def leaks_secret(text):
    return "Q" in text or "Z" in text


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_response_and_next_request_get_the_same_placeholder(body):
    response = without_tool_credentials({"body": body}, PLACEHOLDER_FOR)["body"]
    assert not leaks_secret(json.dumps(response))
    assert PLACEHOLDER_FOR(SECRET) in json.dumps(response)
    assert (
        without_credentials(body, PLACEHOLDER_FOR)
        == without_credentials(response, PLACEHOLDER_FOR)
        == response
    )


@pytest.mark.parametrize("events", STREAMS.values(), ids=STREAMS)
@pytest.mark.parametrize("content_type", ["text/event-stream", "application/x-ndjson"])
def test_streamed_arguments_are_redacted_as_a_whole(events, content_type):
    lines = "\n".join(map(json.dumps, events)).encode()
    text = stored(stream_of(events) if "stream" in content_type else lines, content_type)
    assert not leaks_secret(text)
    assert PLACEHOLDER_FOR(SECRET) in text


@pytest.mark.parametrize(
    ("content", "content_type"),
    [
        (
            stream_of([chat(ARGUMENTS_JSON[:-5]), chat(ARGUMENTS_JSON[-5:] + "é")]),
            "text/event-stream",
        ),
        (stream_of([BODIES["google"]]) + "é".encode(), "text/event-stream"),
        (json.dumps(BODIES["chat"], indent=1).encode(), "application/json"),
    ],
    ids=["fragments", "half a character", "body"],
)
def test_response_truncated_anywhere_contains_no_secret(content, content_type):
    for size in range(1, len(content)):
        assert not leaks_secret(stored(content[:size], content_type))


def test_response_without_credentials_is_stored_unchanged():
    events = [chat('{"city":'), chat('"Rome"}'), {"logprobs": [{"token": "a"}]}]
    response = {"content_type": "text/event-stream", "text": stream_of(events).decode()}
    assert without_tool_credentials(response, PLACEHOLDER_FOR) == response
