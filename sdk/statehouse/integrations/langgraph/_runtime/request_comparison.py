"""Compares a request with the messages that its graph's state has at the time of the call.

This happens when the call is recorded, because a reader could not do it later: with
`durability="exit"`, or in a subgraph without a checkpointer, that state is never stored.
"""

import json
import operator
import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from os.path import commonprefix
from typing import Any, Final, NamedTuple

from langchain_core.messages import BaseMessage

from statehouse.conversations._formats.content import as_dict
from statehouse.integrations.langgraph._decoder.functional import PREVIOUS
from statehouse.integrations.langgraph._decoder.serialization import (
    MESSAGES,
    is_message,
)
from statehouse.integrations.langgraph._format.layout import START
from statehouse.integrations.langgraph._format.requests import WHOLE_CHAT, Part
from statehouse.integrations.langgraph._runtime.context import GraphTask
from statehouse.integrations.langgraph._runtime.message_content import (
    PREVIEW_CHARS,
    Attachment,
    Content,
    identity_of,
)
from statehouse.integrations.langgraph._runtime.substrings import SearchableText

EXAMPLES_MAX: Final = 30
"""Of each kind of difference. A thread may have thousands of messages that are no longer sent."""
_CONTEXT_CHARS: Final = 30
_WORD_CHARACTER: Final = r"[^\W_\u0e00-\u0eff\u2e80-\U0010ffff]"
"""A letter or digit, except in Thai, Lao and East Asian scripts, where words run together."""
_SHORT_TEXT_CHARS: Final = 20


class _Added(NamedTuple):
    """A message of the request that the thread does not have, with its position in the request."""

    position: int
    content: Content


class _Changed(NamedTuple):
    """A message as the thread has it, and as the request has it."""

    old: Content
    new: Content


class _Quoted(NamedTuple):
    """A message that is inside another, and those of its attachments that the request lacks."""

    content: Content
    lost: Sequence[Attachment]


class _Differences(NamedTuple):
    added: list[_Added]
    changed: list[_Changed]
    quoted: list[_Quoted]
    not_sent: list[Content]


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
    thread: Sequence[Any],
    sent: Sequence[BaseMessage],
    outer_thread: Sequence[Any] = (),
    *,
    is_worker: bool = False,
) -> tuple[dict[str, int], list[Part]]:
    """Return how many messages differ, by `DifferenceKind`, and examples of each kind.

    For a call in a subgraph, `outer_thread` has the messages of the outermost graph. A supervisor
    may give its worker only the last of them, and then the others were not sent either. A worker
    that gets none of them is marked with `WHOLE_CHAT`.
    """
    found = _differences(thread, sent)
    if outer_thread:
        inner = set(map(identity_of, thread))
        if outer_only := [item for item in outer_thread if identity_of(item) not in inner]:
            outer = _differences(outer_only, sent)
            found.changed.extend(outer.changed)
            found.quoted[:0] = outer.quoted
            found.not_sent[:0] = outer.not_sent
    counts = {
        "added": len(found.added),
        "changed": len(found.changed),
        "quoted": len(found.quoted),
        "not sent": len(found.not_sent),
    }
    examples = _examples_of_sent(found)

    not_sent = found.not_sent
    if is_worker and not_sent:
        chat = set(map(identity_of, outer_thread or thread))
        if chat <= {content.identity for content in not_sent}:
            of_chat = [content for content in not_sent if content.identity in chat]
            not_sent = [content for content in not_sent if content.identity not in chat]
            counts[WHOLE_CHAT] = len(of_chat)
            examples += _not_sent_examples(of_chat, head=WHOLE_CHAT)
    examples += _not_sent_examples(not_sent)
    return {kind: count for kind, count in counts.items() if count}, examples


# -- Pairing the request's messages with the thread's


def _differences(thread: Sequence[Any], sent: Sequence[BaseMessage]) -> _Differences:
    added, changed, unsent = _match_by_identity(thread, sent)
    missing = list(map(Content.of, unsent))
    # An application may build new messages from the thread's. Those that are equal are paired
    # first, so that of two questions with the same words, the one with the same photo is chosen.
    added, missing, _ = _match_by_content(added, missing, operator.eq)
    added, missing, with_other_blocks = _match_by_content(added, missing, Content.has_words_of)
    changed += with_other_blocks
    others = [content for _, content in added] + [new for _, new in changed]
    quoted, not_sent = _split_quoted(missing, others, is_whole=len(others) == len(sent))
    return _Differences(added, changed, quoted, not_sent)


def _match_by_identity(
    thread: Sequence[Any], sent: Sequence[BaseMessage]
) -> tuple[list[_Added], list[_Changed], list[Any]]:
    """Pair the messages that have the same id, or are the same object.

    Returns:
        The other sent messages, the pairs that differ, and the thread's other messages.
    """
    indexes = {identity_of(item): index for index, item in enumerate(thread)}
    unsent = dict(enumerate(thread))
    unmatched, changed = [], []
    for position, message in enumerate(sent):
        stored = unsent.pop(indexes.get(identity_of(message), -1), None)
        if stored is None:
            unmatched.append(_Added(position, Content.of(message)))
        elif stored is not message:
            old, new = Content.of(stored), Content.of(message)
            if old != new:
                changed.append(_Changed(old, new))
    return unmatched, changed, list(unsent.values())


def _match_by_content(
    sent: list[_Added], thread: list[Content], is_pair: Callable[[Content, Content], bool]
) -> tuple[list[_Added], list[Content], list[_Changed]]:
    """Pair messages with the same role and text. Return the rest of both lists, and the pairs.

    If a text is repeated, such as "yes", the latest ones are paired, because applications drop the
    oldest messages.
    """
    if not (sent and thread):
        return sent, thread, []
    indexes = {(content.role, content.text): deque[int]() for _, content in sent}
    for index, content in enumerate(thread):
        if (content.role, content.text) in indexes:
            indexes[content.role, content.text].appendleft(index)
    unpaired = []
    pairs: dict[int, _Changed] = {}
    for item in reversed(sent):
        candidates = indexes[item.content.role, item.content.text]
        twin = next((index for index in candidates if is_pair(thread[index], item.content)), None)
        if twin is None:
            unpaired.append(item)
        else:
            candidates.remove(twin)
            pairs[twin] = _Changed(thread[twin], item.content)
    rest = [content for index, content in enumerate(thread) if index not in pairs]
    return unpaired[::-1], rest, [pairs[index] for index in sorted(pairs)]


# -- Finding the messages that were pasted into others


class _RequestText:
    """The text of some messages of a request, in which to look for quotations."""

    def __init__(self, contents: Iterable[Content], search_count: int = 0) -> None:
        self._text = "\n".join(content.text for content in contents)
        self._searchable = SearchableText(self._text, search_count)
        self._has_escapes = "\\" in self._text

    def quotes(self, message_text: str) -> bool:
        """Return whether it has each line of a message. A template may indent or join them."""
        # One long piece settles nearly all messages, however many lines they have.
        piece = message_text[:PREVIEW_CHARS].strip()
        if len(lines := piece.splitlines()) > 1:
            piece = max(map(str.strip, lines), key=len)
        if not piece or not self._has_line(piece):
            return False
        return all(self._has_line(line.strip()) for line in message_text.splitlines())

    def quotes_as_words(self, short_text: str) -> bool:
        """Return whether it quotes a short message, and not just as "know" has "no" in it."""
        words = short_text.strip()
        if words and words in self._text:
            literal = re.escape(words)
            ends_word = f"(?!{_WORD_CHARACTER})"
            # In JSON, the letter before the words may be that of an escaped line break.
            began_word = rf"(?:(?<!{_WORD_CHARACTER}{literal})|(?<=\\[nrt]{literal}))"
            # A pattern that starts with a literal is much faster to find in a long prompt.
            return re.search(literal + ends_word + began_word, self._text) is not None
        return self.quotes(short_text)

    def _has_line(self, line: str) -> bool:
        """Return whether it has a line as it is, or with the escapes of JSON."""
        if line in self._searchable:
            return True
        if not (self._has_escapes and _may_be_escaped(line)):
            return False
        if json.dumps(line)[1:-1] in self._searchable:
            return True
        return not line.isascii() and json.dumps(line, ensure_ascii=False)[1:-1] in self._searchable


def _may_be_escaped(line: str) -> bool:
    """Return whether JSON may write any character of a line with a backslash."""
    return '"' in line or "\\" in line or not (line.isascii() and line.isprintable())


def _split_quoted(
    missing: list[Content], others: list[Content], *, is_whole: bool
) -> tuple[list[_Quoted], list[Content]]:
    """Separate the messages that were pasted into others from those that were not sent at all.

    A short one, such as "vegan", can be in a system prompt by chance. So that counts only if a long
    one was pasted too, or if the request has nothing but system messages (`is_whole` says that
    `others` is the whole request).
    """
    if not missing:
        return [], []
    texts = {content.text for content in missing}
    short_texts = {text for text in texts if len(text) <= _SHORT_TEXT_CHARS}
    long_texts = texts - short_texts
    all_text = _RequestText(others, search_count=len(long_texts))
    quoted_texts = set(filter(all_text.quotes, long_texts))
    outside_prompt = [content for content in others if content.role != "system"]
    counts_prompt = bool(quoted_texts) or (is_whole and not outside_prompt)
    text_for_short = all_text if counts_prompt else _RequestText(outside_prompt)
    quoted_texts.update(filter(text_for_short.quotes_as_words, short_texts))

    given = {attachment for content in others for attachment in content.attachments}
    quoted, not_sent = [], []
    for content in missing:
        is_only_images = not content.text and any(item.url for item in content.attachments)
        if content.text in quoted_texts or (is_only_images and given >= set(content.attachments)):
            lost = [item for item in content.attachments if item not in given]
            quoted.append(_Quoted(content, lost))
        else:
            not_sent.append(content)
    return quoted, not_sent


# -- Examples


def _examples_of_sent(found: _Differences) -> list[Part]:
    """Return examples of the messages that were added, changed or quoted."""
    examples = [
        Part("added", str(position), content.preview())
        for position, content in found.added[:EXAMPLES_MAX]
    ]
    examples += [_changed_example(old, new) for old, new in found.changed[:EXAMPLES_MAX]]
    for index in _chosen([content for content, _ in found.quoted]):
        content, lost = found.quoted[index]
        note = f" (without its {_names_of(lost)})" if lost else ""
        examples.append(Part("quoted", "", content.preview() + note))
    return examples


def _changed_example(old: Content, new: Content) -> Part:
    """Show both forms from where their texts differ, and say what else does."""
    start = 0
    if not old.has_words_of(new):
        common = commonprefix([old.whole(), new.whole()])  # noqa: RUF071 - these are not paths
        start = len(common) - _CONTEXT_CHARS if len(common) > 2 * _CONTEXT_CHARS else 0

    notes = []
    lost = [item for item in old.attachments if item not in new.attachments]
    gained = [item for item in new.attachments if item not in old.attachments]
    if gained:
        notes.append(f"with {'another' if lost else 'an added'} {_names_of(gained)}")
    elif lost:
        notes.append(f"without its {_names_of(lost)}")
    elif old.attachments != new.attachments:
        notes.append("with its attachments in another order or number")
    if old.reasoning != new.reasoning:
        notes.append("with other reasoning" if new.reasoning else "without its reasoning")
    note = f" ({', '.join(notes)})" if notes else ""
    return Part("changed", old.preview(start), new.preview(start) + note)


def _names_of(attachments: Iterable[Attachment]) -> str:
    """Return the types of some attachments, such as `image and audio`."""
    return " and ".join(dict.fromkeys(item.marker.strip("[]") for item in attachments))


def _not_sent_examples(contents: list[Content], head: str = "") -> list[Part]:
    return [Part("not sent", head, contents[index].preview()) for index in _chosen(contents)]


def _chosen(contents: list[Content]) -> list[int]:
    """Return the indexes of the first few. What the user said takes precedence over the rest."""
    ranked = sorted(range(len(contents)), key=lambda index: contents[index].role != "user")
    return sorted(ranked[:EXAMPLES_MAX])
