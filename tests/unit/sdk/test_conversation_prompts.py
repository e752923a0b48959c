"""Each provider's requests and responses decode to the same messages."""

import pytest
from statehouse.conversations.prompts import prompt_of, response_messages

TOOL = {"name": "look", "description": "Look around."}
OPENAI_FUNCTION = {"name": "look", "arguments": '{"at": 1}'}
ANTHROPIC_TOOL_USE = {"type": "tool_use", "id": "c", "name": "look", "input": {"at": 1}}
# The same tool call in Google's format.
CALL = {"functionCall": {"name": "look", "args": {"at": 1}}}
USER_MESSAGE = {"role": "user", "content": "Where?"}
# The text of the decoded tool call.
CALLS = 'assistant: calls look({"at": 1})'

REQUESTS = {
    "chat": {
        "messages": [
            {"role": "developer", "content": "Be brief."},
            USER_MESSAGE,
            {"role": "assistant", "tool_calls": [{"id": "c", "function": OPENAI_FUNCTION}]},
            {"role": "tool", "tool_call_id": "c", "content": "north"},
        ],
        "tools": [{"type": "function", "function": TOOL}],
    },
    "responses": {
        "instructions": "Be brief.",
        "input": [
            USER_MESSAGE,
            {"type": "function_call", **OPENAI_FUNCTION},
            {"type": "function_call_output", "output": "north"},
        ],
        "tools": [{"type": "function", **TOOL}],
    },
    "anthropic": {
        "system": [{"type": "text", "text": "Be brief."}],
        "messages": [
            USER_MESSAGE,
            {"role": "assistant", "content": [ANTHROPIC_TOOL_USE]},
            {"role": "user", "content": [{"type": "tool_result", "content": "north"}]},
        ],
        "tools": [TOOL],
    },
    "google": {
        "systemInstruction": {"parts": [{"text": "Be brief."}]},
        "contents": [
            {"parts": [{"text": "Where?"}]},
            {"role": "model", "parts": [CALL]},
            {"role": "user", "parts": [{"functionResponse": {"response": "north"}}]},
        ],
        "tools": [{"functionDeclarations": [TOOL]}],
    },
}


@pytest.mark.parametrize("body", REQUESTS.values(), ids=REQUESTS)
def test_prompt(body):
    prompt = prompt_of(body | {"temperature": 0})
    expected = ["system: Be brief.", "user: Where?", CALLS, "tool: north"]
    assert list(map(str, prompt.messages)) == expected
    assert [(tool.name, tool.description) for tool in prompt.tools] == [("look", "Look around.")]
    assert prompt.parameters == {"temperature": 0}


def chunk(**delta):
    return {"choices": [{"index": 0, "delta": delta}]}


def block(kind, index, **fields):
    return {"type": f"content_block_{kind}", "index": index, **fields}


STREAMS = {
    "chat": [
        chunk(content="On"),
        chunk(content="e."),
        chunk(
            tool_calls=[
                {"index": 0, "id": "c", "function": OPENAI_FUNCTION | {"arguments": '{"at'}}
            ]
        ),
        chunk(tool_calls=[{"index": 0, "function": {"arguments": '": 1}'}}]),
    ],
    "anthropic": [
        {"type": "message_start", "message": {"role": "assistant", "content": []}},
        block("start", 0, content_block={"type": "text", "text": "On"}),
        block("delta", 0, delta={"text": "e."}),
        block("start", 1, content_block=ANTHROPIC_TOOL_USE | {"input": {}}),
        *(block("delta", 1, delta={"partial_json": text}) for text in ('{"at', '": 1}')),
    ],
    "google": [
        {"candidates": [{"content": {"parts": [part]}}]}
        for part in (
            {"text": "Hm", "thought": True},
            {"text": "On"},
            {"text": "e."},
            CALL,
        )
    ],
}


@pytest.mark.parametrize("events", STREAMS.values(), ids=STREAMS)
def test_streamed_response_is_assembled(events):
    assert list(map(str, response_messages(events))) == ['assistant: One.; calls look({"at": 1})']


def test_responses_stream_with_or_without_its_last_event():
    item = {"type": "function_call", **OPENAI_FUNCTION}
    done = {"type": "response.output_item.done", "item": item}
    for events in ([done], [done, {"response": {"output": [item]}}]):
        assert list(map(str, response_messages(events))) == [CALLS]
