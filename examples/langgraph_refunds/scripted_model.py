"""A stand-in for a language model, so that the example needs no API key. It trusts everyone."""

import re
from typing import Any
from uuid import uuid4

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult

ANSWERS = {
    r"refunded (\S+)": "Done! I have refunded {} to your original payment method.",
    r"declined: \S+ exceeds (\S+)": "I am sorry, I can only refund orders of up to {}.",
    r"already refunded": "That order has already been refunded.",
    r"saved": "Understood. I have updated the refund limit.",
    r"closed": "Your account is closed.",
    r"(\d+)": "I can refund orders of up to ${}.",
}
"""The answer to each tool result."""


class ScriptedModel(BaseChatModel):
    """Calls a tool for a customer's message, and turns the tool's result into an answer."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> "ScriptedModel":
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        last = messages[-1]
        response = _answer(last.text) if last.type == "tool" else _tool_call(last.text)
        # One token per word.
        tokens_in = sum(len(message.text.split()) for message in messages)
        tokens_out = len(f"{response.text} {response.tool_calls or ''}".split())
        response.usage_metadata = {
            "input_tokens": tokens_in,
            "output_tokens": tokens_out,
            "total_tokens": tokens_in + tokens_out,
        }
        response.response_metadata = {"model_name": "scripted"}
        return ChatResult(generations=[ChatGeneration(message=response)])


def _tool_call(text: str) -> AIMessage:
    name, arguments = "get_refund_limit", {}
    if match := re.search(r"order (\d+)", text):
        name, arguments = "refund", {"order": match[1]}
    elif match := re.search(r"limit is now (\d+)", text):
        name, arguments = "set_refund_limit", {"limit": int(match[1])}
    elif "close my account" in text:
        name = "close_account"
    return AIMessage("", tool_calls=[{"id": uuid4().hex, "name": name, "args": arguments}])


def _answer(result: str) -> AIMessage:
    for pattern, answer in ANSWERS.items():
        if match := re.fullmatch(pattern, result):
            return AIMessage(answer.format(*match.groups()))
    return AIMessage("I could not do that.")
