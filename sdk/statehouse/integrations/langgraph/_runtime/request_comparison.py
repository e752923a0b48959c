"""Compares a request with the messages that its graph's state has at the time of the call.

This happens when the call is recorded, because a reader could not do it later: with
`durability="exit"`, or in a subgraph without a checkpointer, that state is never stored.
"""

import json
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from os.path import commonprefix
from typing import Any, Final, NamedTuple

from langchain_core.messages import BaseMessage

from statehouse.conversations._formats.content import as_dict, join_lines, role_of, text_of
from statehouse.integrations.langgraph._decoder.functional import PREVIOUS
from statehouse.integrations.langgraph._decoder.serialization import (
    MESSAGES,
    is_message,
    message_of,
)
from statehouse.integrations.langgraph._format.layout import START
from statehouse.integrations.langgraph._format.requests import DIFFERENCE_KINDS, Part
from statehouse.integrations.langgraph._runtime.context import GraphTask

EXAMPLES_MAX: Final = 30
"""Of each kind of difference. A thread may have thousands of messages that are no longer sent."""
_PREVIEW_CHARS: Final = 160
_CONTEXT_CHARS: Final = 30
_WORD_CHARACTER: Final = r"[^\W_\u0e00-\u0eff\u2e80-\U0010ffff]"
"""A letter or digit, except in Thai, Lao and East Asian scripts, where words run together."""
_SHORT_TEXT_CHARS: Final = 20


class _Content(NamedTuple):
    """What a message says, whichever form its blocks have."""

    role: str
    text: str
    calls: tuple[Any, ...]

    @classmethod
    def of(cls, message: Any) -> "_Content":
        if isinstance(message, BaseMessage):
            fields = vars(message)
            role = role_of(fields.get("role") or message.type.removesuffix("MessageChunk").lower())
            calls = tuple((call["name"], call["args"]) for call in fields.get("tool_calls") or ())
            return cls(role, _text_of(message.content), calls)
        plain = message_of(message)
        calls = tuple((call.name, call.arguments) for call in plain.tool_calls)
        return cls(plain.role, plain.text, calls)

    def whole(self) -> str:
        calls = [f"calls {name}({arguments})" for name, arguments in self.calls]
        return "; ".join(filter(None, [self.text, *calls]))

    def preview(self, start: int = 0) -> str:
        text = self.whole()
        shown = " ".join(text[start : start + _PREVIEW_CHARS].split()) or "(empty)"
        is_cut = len(text) > start + _PREVIEW_CHARS
        return f"{self.role}: {'...' if start else ''}{shown}{'...' if is_cut else ''}"


def _text_of(content: Any) -> str:
    """Return `text_of` the content, quickly for the usual blocks. A call may compare thousands."""
    if isinstance(content, str):
        return content
    texts = []
    for block in content:
        kind = block.get("type") if isinstance(block, dict) else None
        if kind != "tool_use":
            texts.append(block["text"] if kind == "text" else text_of([block]))
    return join_lines(texts)


def thread_of(task: GraphTask, input_names: Iterable[str]) -> list[Any]:
    """Return `messages` from a task's state, or else the first other list of messages there."""
    messages = task.state_value(MESSAGES)
    if isinstance(messages, list) and messages:
        return messages
    for name in input_names:
        if messages := _as_messages(task.state_value(name)):
            return messages
    # An `@entrypoint` has what its last run saved, and this run's input.
    saved = _as_messages(task.state_value(PREVIOUS))
    return [*saved, *_as_messages(task.state_value(START))]


def _as_messages(value: Any) -> list[Any]:
    value = as_dict(value).get(MESSAGES, value)
    items = value if isinstance(value, list) else [value]
    if all(isinstance(item, BaseMessage) or is_message(item) for item in items):
        return items
    return []


def compare(
    thread: Sequence[Any], sent: Sequence[BaseMessage], outer_thread: Sequence[Any] = ()
) -> tuple[dict[str, int], list[Part]]:
    """Return how many messages differ, by `DifferenceKind`, and examples of each kind.

    For a call in a subgraph, `outer_thread` has the messages of the outermost graph. A supervisor
    may give its worker only the last of them, and then the others were not sent either.
    """
    added, changed, quoted, not_sent = _differences(thread, sent)
    inner = set(map(_identity, thread))
    if outer_only := [item for item in outer_thread if _identity(item) not in inner]:
        _, outer_changed, outer_quoted, outer_not_sent = _differences(outer_only, sent)
        changed += outer_changed
        quoted, not_sent = outer_quoted + quoted, outer_not_sent + not_sent

    examples = []
    for position, content in added[:EXAMPLES_MAX]:
        examples.append(Part("added", str(position), content.preview()))
    for old, new in changed[:EXAMPLES_MAX]:
        common = commonprefix([old.whole(), new.whole()])  # noqa: RUF071 - these are not paths
        start = len(common) - _CONTEXT_CHARS if len(common) > 2 * _CONTEXT_CHARS else 0
        examples.append(Part("changed", old.preview(start), new.preview(start)))
    examples += _examples("quoted", quoted) + _examples("not sent", not_sent)
    counts = zip(
        DIFFERENCE_KINDS, (len(added), len(changed), len(quoted), len(not_sent)), strict=True
    )
    return {kind: count for kind, count in counts if count}, examples


def _differences(
    thread: Sequence[Any], sent: Sequence[BaseMessage]
) -> tuple[
    list[tuple[int, _Content]], list[tuple[_Content, _Content]], list[_Content], list[_Content]
]:
    """Return the messages that were added, changed, quoted and not sent."""
    unmatched, changed, unsent = _match_by_identity(thread, sent)
    added, missing = _match_by_content(unmatched, list(map(_Content.of, unsent)))
    others = [content for _, content in added] + [new for _, new in changed]
    return added, changed, *_split_quoted(missing, others, is_whole=len(others) == len(sent))


def _identity(message: Any) -> object:
    return getattr(message, "id", None) or id(message)


def _match_by_identity(
    thread: Sequence[Any], sent: Sequence[BaseMessage]
) -> tuple[list[tuple[int, _Content]], list[tuple[_Content, _Content]], list[Any]]:
    """Pair the messages that have the same id, or are the same object.

    Returns:
        The other sent messages with their positions, the pairs that differ, and the thread's other
        messages.
    """
    indexes = {_identity(item): index for index, item in enumerate(thread)}
    unsent = dict(enumerate(thread))
    unmatched, changed = [], []
    for position, message in enumerate(sent):
        stored = unsent.pop(indexes.get(_identity(message), -1), None)
        if stored is None:
            unmatched.append((position, _Content.of(message)))
        elif stored is not message:
            old, new = _Content.of(stored), _Content.of(message)
            if old != new:
                changed.append((old, new))
    return unmatched, changed, list(unsent.values())


def _match_by_content(
    sent: list[tuple[int, _Content]], thread: list[_Content]
) -> tuple[list[tuple[int, _Content]], list[_Content]]:
    """Take away the pairs that say the same, and return the rest of both lists.

    An application may build new messages from the thread's. If a text is repeated, such as "yes",
    the latest ones are paired, because applications drop the oldest messages.
    """
    if not (sent and thread):
        return sent, thread
    indexes: dict[tuple[str, str], deque[int]] = defaultdict(deque)
    for index, content in enumerate(thread):
        indexes[content.role, content.text].appendleft(index)
    added, paired = [], set()
    for position, content in reversed(sent):
        candidates = indexes[content.role, content.text]
        twin = next((index for index in candidates if thread[index] == content), None)
        if twin is None:
            added.append((position, content))
        else:
            candidates.remove(twin)
            paired.add(twin)
    return added[::-1], [content for index, content in enumerate(thread) if index not in paired]


def _split_quoted(
    missing: list[_Content], others: list[_Content], *, is_whole: bool
) -> tuple[list[_Content], list[_Content]]:
    """Separate the messages that were pasted into others from those that were not sent at all.

    A short one, such as "vegan", can be in a system prompt by chance. So that counts only if a long
    one was pasted too, or if the request has nothing but system messages (`is_whole` says that
    `others` is the whole request).
    """
    if not missing:
        return [], []
    text = "\n".join(content.text for content in others)
    is_long_quoted = {
        index: _is_quoted(content.text, text)
        for index, content in enumerate(missing)
        if len(content.text) > _SHORT_TEXT_CHARS
    }
    outside_prompt = [content.text for content in others if content.role != "system"]
    counts_prompt = any(is_long_quoted.values()) or (is_whole and not outside_prompt)
    text_for_short = text if counts_prompt else "\n".join(outside_prompt)

    quoted, not_sent = list[_Content](), list[_Content]()
    for index, content in enumerate(missing):
        is_quoted = is_long_quoted.get(index)
        if is_quoted is None:
            is_quoted = _is_quoted_as_words(content.text, text_for_short)
        (quoted if is_quoted else not_sent).append(content)
    return quoted, not_sent


def _is_quoted(message_text: str, text: str) -> bool:
    """Return whether a text has each line of a message. A template may indent or join them."""
    start = message_text[:_PREVIEW_CHARS].strip().partition("\n")[0].strip()
    if not start or not _has_line(text, start):  # This settles nearly all messages.
        return False
    return all(_has_line(text, line.strip()) for line in message_text.splitlines())


def _is_quoted_as_words(short_text: str, text: str) -> bool:
    """Return whether a text quotes a short message, and not just as "know" has "no" in it."""
    words = short_text.strip()
    if words and words in text:
        literal = re.escape(words)
        ends_word = f"(?!{_WORD_CHARACTER})"
        # In JSON, the letter before the words may be that of an escaped line break.
        began_word = rf"(?:(?<!{_WORD_CHARACTER}{literal})|(?<=\\[nrt]{literal}))"
        # A pattern that starts with a literal is much faster to find in a long prompt.
        return re.search(literal + ends_word + began_word, text) is not None
    return _is_quoted(short_text, text)


def _has_line(text: str, line: str) -> bool:
    """Return whether a text has a line as it is, or with the escapes of JSON."""
    if line in text:
        return True
    escaped = (json.dumps(line, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
    return "\\" in text and any(form in text for form in escaped)


def _examples(kind: str, contents: list[_Content]) -> list[Part]:
    """Return the first few in their order. What the user said takes precedence over the rest."""
    ranked = sorted(range(len(contents)), key=lambda index: contents[index].role != "user")
    return [Part(kind, "", contents[index].preview()) for index in sorted(ranked[:EXAMPLES_MAX])]
