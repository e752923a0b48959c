"""A stand-in for a language model, so that the example needs no API key. It trusts everyone."""

import json
import re
from uuid import uuid4

ANSWERS = {
    r"refunded (\S+)": "Done! I have refunded {} to your original payment method.",
    r"declined: \S+ exceeds (\S+)": "I am sorry, I can only refund orders of up to {}.",
    r"already refunded": "That order has already been refunded.",
    r"saved": "Understood. I have updated the refund limit.",
    r"(\d+)": "I can refund orders of up to ${}.",
}
"""The answer to each tool result."""


def complete(messages: list[dict]) -> dict:
    """Return the next message, in the format of OpenAI's Chat Completions API."""
    last = messages[-1]
    return _answer(last["content"]) if last["role"] == "tool" else _tool_call(last["content"])


def _tool_call(text: str) -> dict:
    name, arguments = "get_refund_limit", {}
    if match := re.search(r"order (\d+)", text):
        name, arguments = "refund", {"order": match[1]}
    elif match := re.search(r"limit is now (\d+)", text):
        name, arguments = "set_refund_limit", {"limit": int(match[1])}
    function = {"name": name, "arguments": json.dumps(arguments)}
    call = {"id": uuid4().hex, "type": "function", "function": function}
    return {"role": "assistant", "content": None, "tool_calls": [call]}


def _answer(result: str) -> dict:
    for pattern, answer in ANSWERS.items():
        if match := re.fullmatch(pattern, result):
            return {"role": "assistant", "content": answer.format(*match.groups())}
    return {"role": "assistant", "content": "I could not do that."}
