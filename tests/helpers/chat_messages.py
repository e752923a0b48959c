"""One conversation in each message format: two parallel tool calls, of which the second fails."""

QUESTION, ANSWER, FAILURE = "Refund order 1.", "Done.", "no address"
CALLS = [("a", "refund", {"order": 1}), ("b", "notify", {"by": "mail"})]
_CALLS_AS_TEXT = [("a", "refund", '{"order": 1}'), ("b", "notify", '{"by": "mail"}')]
_PAID = '{"paid": 80}'

FORMATS = {
    "openai-completions": [
        {"role": "user", "content": QUESTION},
        {
            "role": "assistant",
            "content": None,
            "tool_calls": [
                {"id": id_, "type": "function", "function": {"name": name, "arguments": text}}
                for id_, name, text in _CALLS_AS_TEXT
            ],
        },
        {"role": "tool", "tool_call_id": "a", "content": _PAID},
        {"role": "tool", "tool_call_id": "b", "content": [{"type": "text", "text": FAILURE}]},
        {"role": "assistant", "content": ANSWER, "refusal": None},
    ],
    "openai-responses": [
        {"role": "user", "content": [{"type": "input_text", "text": QUESTION}]},
        {"type": "reasoning", "id": "r", "summary": [{"type": "summary_text", "text": "Hm."}]},
        *(
            {"type": "function_call", "call_id": id_, "name": name, "arguments": text}
            for id_, name, text in _CALLS_AS_TEXT
        ),
        {"type": "function_call_output", "call_id": "a", "output": _PAID},
        {"type": "function_call_output", "call_id": "b", "output": FAILURE},
        {
            "type": "message",
            "role": "assistant",
            "content": [{"type": "output_text", "text": ANSWER, "annotations": []}],
        },
    ],
    "anthropic": [
        {"role": "user", "content": QUESTION},
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "Hm.", "signature": "s"},
                *({"type": "tool_use", "id": i, "name": n, "input": a} for i, n, a in CALLS),
            ],
        },
        {
            "role": "user",
            "content": [
                {"type": "tool_result", "tool_use_id": "a", "content": _PAID},
                {"type": "tool_result", "tool_use_id": "b", "content": FAILURE, "is_error": True},
            ],
        },
        {"role": "assistant", "content": [{"type": "text", "text": ANSWER}]},
    ],
    "bedrock": [
        {"role": "user", "content": [{"text": QUESTION}, {"cachePoint": {"type": "default"}}]},
        {
            "role": "assistant",
            "content": [
                {"reasoningContent": {"reasoningText": {"text": "Hm.", "signature": "s"}}},
                *({"toolUse": {"toolUseId": i, "name": n, "input": a}} for i, n, a in CALLS),
            ],
        },
        {
            "role": "user",
            "content": [
                {"toolResult": {"toolUseId": "a", "content": [{"json": {"paid": 80}}]}},
                {
                    "toolResult": {
                        "toolUseId": "b",
                        "status": "error",
                        "content": [{"text": FAILURE}],
                    }
                },
            ],
        },
        {"role": "assistant", "content": [{"text": ANSWER}]},
    ],
    "ai-sdk": [
        {"role": "user", "content": QUESTION},
        {
            "role": "assistant",
            "content": [
                {"type": "reasoning", "text": "Hm."},
                *(
                    {"type": "tool-call", "toolCallId": id_, "toolName": name, "input": arguments}
                    for id_, name, arguments in CALLS
                ),
            ],
        },
        {
            "role": "tool",
            "content": [
                {"type": "tool-result", "toolCallId": id_, "toolName": name, "output": output}
                for id_, name, output in [
                    ("a", "refund", {"type": "json", "value": {"paid": 80}}),
                    ("b", "notify", {"type": "error-text", "value": FAILURE}),
                ]
            ],
        },
        {"role": "assistant", "content": [{"type": "text", "text": ANSWER}]},
    ],
    "ai-sdk-ui": [
        {"id": "1", "role": "user", "parts": [{"type": "text", "text": QUESTION}]},
        {
            "id": "2",
            "role": "assistant",
            "parts": [
                {"type": "step-start"},
                {"type": "reasoning", "text": "Hm.", "state": "done"},
                {
                    "type": "tool-refund",
                    "toolCallId": "a",
                    "state": "output-available",
                    "input": {"order": 1},
                    "output": {"paid": 80},
                },
                {
                    "type": "dynamic-tool",
                    "toolName": "notify",
                    "toolCallId": "b",
                    "state": "output-error",
                    "input": {"by": "mail"},
                    "errorText": FAILURE,
                },
            ],
        },
        {"id": "3", "role": "assistant", "parts": [{"type": "text", "text": ANSWER}]},
    ],
}
