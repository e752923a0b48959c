"""Decodes the requests and responses of OpenAI's, Anthropic's and Google's APIs into messages.

The input is untrusted: a malformed value may raise any of `MALFORMED_ERRORS`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from statehouse.conversations.content import as_dict, as_list, as_text, text_of
from statehouse.conversations.formats import messages_of, text_in
from statehouse.conversations.model import Message

_SYSTEM_FIELDS: Final = ("system", "instructions", "systemInstruction", "system_instruction")
_MESSAGE_FIELDS: Final = ("messages", "input", "contents", "prompt")
_ITEM_DONE_EVENT: Final = "response.output_item.done"
_TEXT_DELTA_FIELDS: Final = ("text", "thinking", "partial_json")


@dataclass(frozen=True, slots=True)
class Tool:
    """A tool that was offered to the model. `definition` has its other fields."""

    name: str
    description: str
    definition: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Prompt:
    """A request to a model. `parameters` has the fields that are neither messages nor tools."""

    messages: list[Message]
    tools: list[Tool]
    parameters: dict[str, Any]


def prompt_of(body: dict[str, Any]) -> Prompt:
    """Decode the body of a request."""
    parameters = dict(body)
    messages = []
    for name in _SYSTEM_FIELDS:
        if content := parameters.pop(name, None):
            parts = as_dict(content).get("parts")
            messages.append(Message("system", text_in(parts or content)))
    for name in _MESSAGE_FIELDS:
        content = parameters.pop(name, [])
        if isinstance(content, list) and all(isinstance(item, dict | str) for item in content):
            messages += _messages(content)
        elif content is not None:
            messages.append(Message("user", as_text(content)))
    tools = [tool for entry in as_list(parameters.pop("tools", None)) for tool in _tools(entry)]
    return Prompt(messages, tools, parameters)


def response_messages(items: list[Any]) -> list[Message]:
    """Decode a response, given as its body or as the events of its stream."""
    events = [as_dict(item) for item in items]
    if any("choices" in event for event in events):
        return _messages(_chat_choices(events))
    if any("candidates" in event for event in events):
        return _messages(_candidates(events))
    if blocks := _streamed_blocks(events):
        return _messages([{"role": "assistant", "content": blocks}])
    for event in reversed(events):
        result = as_dict(event.get("response") or event.get("interaction")) or event
        if output := as_list(result.get("output") or result.get("steps")):
            return _messages(output)
        if "role" in result:
            return _messages([result])
    return _messages(event["item"] for event in events if event.get("type") == _ITEM_DONE_EVENT)


def _tools(entry: Any) -> list[Tool]:
    fields = as_dict(entry)
    if declarations := fields.get("functionDeclarations") or fields.get("function_declarations"):
        others = {name: value for name, value in fields.items() if value is not declarations}
        entries = [*as_list(declarations), *([others] if others else [])]
        return [tool for declaration in entries for tool in _tools(declaration)]
    definition = dict(as_dict(fields.get("function") or fields.get("custom")) or fields)
    name = definition.pop("name", None) or fields.get("type") or ", ".join(fields)
    return [Tool(as_text(name), as_text(definition.pop("description", None)), definition)]


def _messages(items: Iterable[Any]) -> list[Message]:
    return [message for item in items for message in _messages_of(item)]


def _messages_of(item: Any) -> list[Message]:
    if not isinstance(item, dict):
        return [Message("user", as_text(item))]
    if item.get("type") == "text":
        return [Message("user", as_text(item.get("text")))]
    return messages_of(item)


def _chat_choices(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the message of each choice, with the fragments of a stream joined."""
    messages: dict[Any, dict[str, Any]] = {}
    for choice in (choice for event in events for choice in as_list(event.get("choices"))):
        message = messages.setdefault(choice.get("index"), {"role": "assistant", "tool_calls": []})
        message |= as_dict(choice.get("message"))
        delta = as_dict(choice.get("delta")) or {"content": choice.get("text")}
        _append(message, delta, ("content", "refusal", "reasoning", "reasoning_content"))
        for fragment in as_list(delta.get("tool_calls")):
            calls = message["tool_calls"]
            # Some providers give all calls the same index, so a new id starts a call too.
            matches = [
                call
                for call in calls
                if call.get("index") == fragment.get("index")
                and fragment.get("id") in (None, "", call.get("id"))
            ]
            if matches:
                _append(matches[-1]["function"], as_dict(fragment.get("function")), ("arguments",))
            else:
                calls.append(fragment | {"function": dict(as_dict(fragment.get("function")))})
    return list(messages.values())


def _candidates(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the content of each of Google's candidates, with the fragments of a text joined."""
    contents: dict[Any, list[dict[str, Any]]] = {}
    for candidate in (item for event in events for item in as_list(event.get("candidates"))):
        parts = contents.setdefault(candidate.get("index", 0), [])
        for part in as_list(as_dict(candidate.get("content")).get("parts")):
            last = parts[-1] if parts else {}
            if "text" in last and "text" in part and last.get("thought") == part.get("thought"):
                last["text"] += part["text"]
            else:
                parts.append(dict(part))
    return [{"role": "model", "parts": parts} for parts in contents.values()]


def _streamed_blocks(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Assemble the content blocks of Anthropic's stream."""
    blocks: dict[Any, dict[str, Any]] = {}
    for event in events:
        if event.get("type") == "content_block_start":
            blocks[event["index"]] = dict(event["content_block"])
        elif event.get("type") == "content_block_delta":
            _append(blocks[event["index"]], event["delta"], _TEXT_DELTA_FIELDS)
    return [
        block | {"input": block.get("partial_json") or block.get("input")}
        for block in blocks.values()
    ]


def _append(target: dict[str, Any], delta: dict[str, Any], names: Iterable[str]) -> None:
    for name in names:
        if delta.get(name):
            target[name] = as_text(target.get(name)) + text_of(delta[name])
