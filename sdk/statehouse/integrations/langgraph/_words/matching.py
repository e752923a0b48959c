"""Looks for the words in messages, values and requests, by the rule of the search of threads."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from statehouse.conversations._files import file_text, files_in, without_files
from statehouse.conversations._formats.content import REASONING_BLOCKS, join_lines
from statehouse.conversations._threads.text_search import (
    Excerpt,
    TextQuery,
    text_of_message,
    text_of_value,
)
from statehouse.conversations.model import TEXT_BLOCK, Message, Placeholder, Step
from statehouse.integrations.langgraph._decoder.blocks import TRANSCRIPT_BLOCK, without_encoded_data
from statehouse.integrations.langgraph._decoder.requests import (
    RecordedCall,
    Reply,
    split_answer,
    tool_name,
)
from statehouse.integrations.langgraph._decoder.serialization import message_of
from statehouse.integrations.langgraph._format.requests import Part
from statehouse.integrations.langgraph._words.model import REASONING, Passage

INTERRUPT_ANSWER: Final = "answer to an interrupt"
USER_MESSAGE: Final = "user message"

_REPLY: Final = "model's reply"
_SPOKEN_REPLY: Final = "transcript of the model's reply"
_SETTINGS_WITH_TEXT: Final = frozenset(
    {"instructions", "response_format", "response_schema", "response_json_schema"}
    | {"text", "output_config", "output_format"}
)
"""The settings that a model reads. It does not learn of a budget of 2000 from `max_tokens=2000`."""
_PYTHON_ESCAPE: Final = re.compile(r"\\(?:'|x(?P<code>[0-9a-f]{2}))")


class Matcher:
    """Matches each distinct text once, because every request repeats most of the one before.

    Raises:
        InvalidRequestError: The text has no words, or too many.
    """

    def __init__(self, text: str) -> None:
        self._query = TextQuery(text)
        self._excerpts: dict[tuple[str, bool], tuple[Excerpt, bool]] = {}
        self._pieces: dict[tuple[Part, ...], Passage | None] = {}

    def in_text(self, place: str, text: str) -> Passage | None:
        """Return the passage of a text that has the words, if it has them."""
        is_typed = place.endswith(USER_MESSAGE)
        if (text, is_typed) not in self._excerpts:
            self._excerpts[text, is_typed] = self._closest_excerpt(text, is_typed)
        excerpt, has_all_words = self._excerpts[text, is_typed]
        return Passage(place, excerpt, is_scattered=not has_all_words) if excerpt else None

    def _closest_excerpt(self, text: str, is_typed: bool) -> tuple[Excerpt, bool]:
        excerpt, has_all_words = self._query.closest_excerpt(text, is_typed=is_typed)
        if not excerpt and (decoded := _decode_python_escapes(text)) != text:
            return self._query.closest_excerpt(decoded)
        return excerpt, has_all_words

    def in_value(self, place: str, value: Any) -> Passage | None:
        """Search JSON-compatible data."""
        return self.in_text(place, without_encoded_data(text_of_value(value)))

    def in_message(self, message: Message) -> Passage | None:
        """Search a message, with its blocks, its reasoning, its tool calls and its artifact."""
        place = _place_of(message)
        if not message.blocks:
            return self._in_plain_message(place, message)
        text = join_lines(block.text for block in message.blocks if block.kind == TEXT_BLOCK)
        passages = [self._in_plain_message(place, replace(message, text=text))]
        article = "an" if message.role == "assistant" else "a"
        for block in message.blocks:
            passages.append(self.in_text(f"{block.kind} block of {article} {place}", block.text))
        # Each of the words may be in another block.
        whole = replace(message, text=join_lines(block.text for block in message.blocks))
        return best_of(passages) or self._in_plain_message(place, whole)

    def _in_plain_message(self, place: str, message: Message) -> Passage | None:
        """Search a message without its blocks.

        No model is given an artifact, and providers often drop earlier reasoning. So the place says
        so if only one of those has the words.
        """
        anywhere = self.in_text(place, text_of_message(message))
        if anywhere is None and message.shown_text:
            # A phrase may cross text blocks: a stream can begin a new one in the middle of a word.
            return self.in_text(place, message.shown_text)
        if anywhere is None or not (message.artifact or message.reasoning):
            return anywhere
        return (
            self.in_text(place, text_of_message(replace(message, artifact="", reasoning="")))
            or self.in_text("artifact of a tool result", message.artifact)
            or self.in_text("reasoning of an assistant message", message.reasoning)
            or anywhere
        )

    def in_messages(self, messages: Iterable[Message]) -> Passage | None:
        """Return the best passage of any of some messages."""
        return best_of(map(self.in_message, messages))

    def in_files(self, step: Step) -> dict[str, Passage | None]:
        """Search each of a deep agent's files that a step wrote or deleted, by its place."""
        return {
            f"file {path}": self.in_text(f"file {path}", file_text(record))
            for path, record in files_in(step.updates).items()
        }

    def in_fields(self, step: Step) -> dict[str, Passage | None]:
        """Search what a step wrote to each other field of the state, by the field's name."""
        return {
            name: self.in_value(f"field {name}", value)
            for name, value in without_files(step.updates).items()
        }

    def in_step(self, step: Step) -> Passage | None:
        """Search all that a step produced, and the answers that a person gave it."""
        return best_of(
            [
                *(self.in_value(INTERRUPT_ANSWER, answer) for answer in step.answers),
                self.in_messages(step.messages),
                *self.in_fields(step).values(),
                *self.in_files(step).values(),
                *(self.in_value("interrupt", item.value) for item in step.interrupts),
                self.in_text("error", step.error),
            ]
        )

    def in_request(self, call: RecordedCall) -> Passage | None:
        """Search a call's messages, tools and settings. Raises LostValueError if it cannot."""
        if call.problem or not call.parts:
            call.request()  # This raises the error that says why.
        settings = call.parts[0]
        passages = []
        for piece in _pieces_of(call.parts):
            if piece not in self._pieces:
                self._pieces[piece] = self._in_piece(settings, piece)
            passages.append(self._pieces[piece])
        return best_of(passages)

    def in_replies(self, replies: Sequence[Reply]) -> Passage | None:
        """Search what a call's replies said and called, else their blocks and their reasoning."""
        in_answers: list[Passage | None] = []
        others: list[tuple[str, str]] = []
        for reply in replies:
            answer, rest = split_answer(reply.message)
            is_spoken = any(block.kind == TRANSCRIPT_BLOCK for block in reply.message.blocks)
            place = _SPOKEN_REPLY if is_spoken else _REPLY
            in_answers.append(self._in_plain_message(place, answer))
            for block in rest.blocks:
                is_reasoning = block.kind in REASONING_BLOCKS
                others.append((REASONING if is_reasoning else f"{block.kind} block", block.text))
            others.append((REASONING, rest.reasoning))
        return best_of(in_answers) or best_of(
            self.in_text(f"model's {part}", text) for part, text in others
        )

    def _in_piece(self, settings: Part, piece: tuple[Part, ...]) -> Passage | None:
        """Search one tool, one message or the settings, by decoding a request with only that."""
        request = RecordedCall("", [settings, *piece]).request()
        if request.tools:
            (tool,) = request.tools
            return self.in_value(f"definition of the tool {tool_name(tool)}", tool)
        if request.messages:
            (fields,) = request.messages
            return self.in_message(message_of(fields))
        return best_of(
            self.in_value(f"setting {name}", value)
            for name, value in request.settings.items()
            if name in _SETTINGS_WITH_TEXT
        )


def best_of(passages: Iterable[Passage | None]) -> Passage | None:
    """Return the first passage in which the words stand together, or else the first of all."""
    return min(filter(None, passages), key=lambda passage: passage.is_scattered, default=None)


def part_beside_answer(passage: Passage | None) -> str:
    """Name the part that `in_replies` found, such as `mcp_call block`. "" if it is the answer."""
    if passage is None or passage.place in (_REPLY, _SPOKEN_REPLY):
        return ""
    return passage.place.removeprefix("model's ")


def unreadable_parts(step: Step) -> set[str]:
    """Return why parts of a step's result cannot be read, such as `encrypted`."""
    texts = [message.text for message in step.messages]
    values = [item.value for item in step.interrupts]
    return reasons_in([texts, values, dict(step.updates), list(step.answers)])


def reasons_in(value: Any) -> set[str]:
    """Return the reason of each `Placeholder` in a value."""
    reasons: set[str] = set()
    pending = [value]
    while pending:
        match pending.pop():
            case Placeholder() as placeholder:
                reasons.add(placeholder.reason)
            case list(items):
                pending += items
            case dict(named):
                pending += named.values()
    return reasons


def _decode_python_escapes(text: str) -> str:
    r"""Decode the escapes that Python has and JSON lacks.

    A prompt such as `f"Use {documents}"` has the `repr` of a list, where O'Brien is `O\'Brien`.
    """
    return _PYTHON_ESCAPE.sub(
        lambda escape: chr(int(escape["code"], 16)) if escape["code"] else "'", text
    )


def _place_of(message: Message) -> str:
    if message.role == "tool":
        return "tool result"
    if message.role == "user":
        return USER_MESSAGE
    return "message" if message.role == "unknown" else f"{message.role} message"


def _pieces_of(parts: Sequence[Part]) -> list[tuple[Part, ...]]:
    """Split a request into its messages, each with its blocks, and then its tools and settings."""
    messages: list[tuple[Part, ...]] = []
    others: list[tuple[Part, ...]] = []
    for part in parts:
        if part.kind == "message":
            messages.append((part,))
        elif part.kind == "block" and messages:
            messages[-1] += (part,)
        elif part.kind in ("tool", "settings"):
            others.append((part,))
    return messages + others
