"""Decides which messages of some steps the user wrote or was shown. Nothing here does I/O.

    a message                                               is in the history
    ------------------------------------------------------  ---------------------------------------
    the user's, in an input                                 as it was sent
    the user's role, but written by a node                  only if it can stand for an input
    the assistant's, with text                              in the last form that its turn gave it
    a call of an answer tool                                if it ran
    a marked summary, a system prompt, other tool use       no
    removed later, as by trimming                           still

A guess never drops a message. One that merely looks like a summary stays, with `is_uncertain`.

What may be missing becomes a gap: a message that cannot be read, a call of an answer tool whose
outcome is unknown, and everything before the point at which retention has cut the steps.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from statehouse.conversations.content import as_text
from statehouse.conversations.decoders import Decoder
from statehouse.conversations.model import (
    EARLIER,
    IMPORTED_ANSWERS,
    INPUT,
    UPDATE,
    GapReason,
    HistoryGap,
    HistoryMessage,
    Message,
    Placeholder,
    Step,
)
from statehouse.conversations.tool_outcomes import CallOutcome, call_outcomes


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryRules:
    """What the steps themselves do not say.

    Attributes:
        decoder: The thread's decoder.
        answer_tools: The tools whose calls the user is shown. None if they cannot be read.
        with_abandoned: Whether to keep abandoned messages.
    """

    decoder: Decoder
    answer_tools: frozenset[str] | None
    with_abandoned: bool


@dataclass(slots=True)
class HistoryTurn:
    """The steps from one input until the next. Only these can change what their entries say.

    Attributes:
        has_start: Whether its first step is among the steps that were read.
        last_step_id: Its last step so far.
        entries_by_message_id: Its entries, by the framework's id of their message.
        edits: The `update_state` calls that have edited messages since a node last ran.
    """

    has_start: bool
    last_step_id: str = ""
    entries_by_message_id: dict[str, "HistoryEntry"] = field(default_factory=dict)
    edits: list[Step] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class HistoryEntry:
    """A message of the history, or a gap.

    Attributes:
        content: The message or the gap.
        position: Identifies it within the thread, whichever steps were read along with it.
        commit_ts: The commit of its step.
        turn: Its turn.
    """

    content: HistoryMessage | HistoryGap
    position: str
    commit_ts: int
    turn: HistoryTurn


def entries_of(
    steps: Sequence[Step], rules: EntryRules, *, has_earlier: bool
) -> tuple[list[HistoryEntry], bool]:
    """Return the entries of the whole turns among some steps, and whether none precede them.

    Args:
        steps: Consecutive steps as in `Conversation.all_steps`.
        rules: The rules.
        has_earlier: Whether the thread has steps before these.
    """
    cut_reason = None
    cut = _last_cut(steps)
    if cut is not None:
        cut_reason = _reason_of_cut(steps[: cut + 1])
        if cut_reason is not None or not has_earlier:
            # The step at the cut has all the messages that the state had. Anything that is still
            # readable before it would repeat those.
            steps, has_earlier = steps[cut:], False
            cut_reason = cut_reason or "trimmed"
        else:
            steps = steps[cut + 1 :]  # The reason is in a step that has not been read yet.

    collector = _Collector(rules, _answer_calls(steps, rules), has_earlier=has_earlier)
    # A placeholder in the step at the cut becomes a gap by itself.
    if cut_reason is not None and _reason_of_cut(steps[:1]) is None:
        collector.add_gap(steps[0], "cut", cut_reason)
    for step in steps:
        collector.add(step)

    entries = []
    for entry in collector.entries:
        is_abandoned = isinstance(entry.content, HistoryMessage) and entry.content.is_abandoned
        if entry.turn.has_start and (rules.with_abandoned or not is_abandoned):
            entries.append(entry)
    return entries, not has_earlier


def _last_cut(steps: Sequence[Step]) -> int | None:
    """Return the index of the last step that stands for earlier ones which cannot be read."""
    for index in reversed(range(len(steps))):
        if steps[index].name == EARLIER:
            return index
    return None


def _reason_of_cut(steps: Sequence[Step]) -> GapReason | None:
    """Return the reason of the last placeholder in the steps up to a cut."""
    for step in reversed(steps):
        for message in step.messages:
            if _is_unreadable(message):
                return _reason_of(message)
    return None


def _answer_calls(steps: Sequence[Step], rules: EntryRules) -> dict[str, list[CallOutcome]]:
    """Return the calls that reached the user or may have, by the id of their outermost step."""
    if rules.answer_tools is not None and not rules.answer_tools:
        return {}
    outermost_ids = {}
    for step in steps:
        for inner in _with_nested(step):
            outermost_ids[inner.path, inner.id] = step.id
    calls: dict[str, list[CallOutcome]] = {}
    for outcome in call_outcomes(steps):
        if outcome.status not in ("ran", "unknown"):
            continue
        if rules.answer_tools is None:
            outcome = replace(outcome, status="unknown")
        elif outcome.call.name not in rules.answer_tools:
            continue
        calls.setdefault(outermost_ids[outcome.step.path, outcome.step.id], []).append(outcome)
    return calls


def _with_nested(step: Step) -> Iterator[Step]:
    yield step
    for subgraph in step.subgraphs:
        for inner in subgraph.steps:
            yield from _with_nested(inner)


class _Indexed(NamedTuple):
    """A message and its index in `Step.messages`."""

    position: int
    message: Message


class _Collector:
    """Turns steps into entries, one step at a time."""

    def __init__(
        self, rules: EntryRules, calls: dict[str, list[CallOutcome]], *, has_earlier: bool
    ) -> None:
        self.entries: list[HistoryEntry] = []
        self._decoder = rules.decoder
        self._calls = calls
        self._has_earlier = has_earlier
        self._turn = HistoryTurn(has_start=not has_earlier)
        self._input_texts: set[str] = set()
        """The texts of the last input that have not become a message yet."""
        self._is_input_unshown = False
        """Whether the last input has texts, and no message of the user has followed it yet."""

    def add(self, step: Step) -> None:
        """Take the next step."""
        self._note_input(step)
        edited_ids = {message.id for message in step.removed if message.id}
        new_messages = []
        for index, message in enumerate(step.messages):
            # An input that reuses an id is still something that the user sent.
            is_new = message.id not in edited_ids or (step.name, message.role) == (INPUT, "user")
            if _is_unreadable(message):
                new_messages.append(_Indexed(index, message))
            elif is_new and (shown := self._as_shown(message, step)):
                new_messages.append(_Indexed(index, shown))

        # An unreadable message may be a question. Otherwise an encrypted thread would be one turn.
        has_question = any(message.role != "assistant" for _, message in new_messages)
        # An abandoned turn lies inside a current one, which may go on after it.
        if (step.name == INPUT or has_question) and not step.is_abandoned:
            self._turn = HistoryTurn(has_start=True)
        self._turn.last_step_id = step.id
        self._apply_edits(step)

        # A step can hold a whole turn, in which the calls lie between the question and the answer.
        while new_messages and new_messages[0].message.role == "user":
            self._add_message(step, *new_messages.pop(0))
        for outcome in self._calls.get(step.id, ()):
            self._add_call(step, outcome)
        for index, message in new_messages:
            self._add_message(step, index, message)

    # -- Whose message it is

    def _note_input(self, step: Step) -> None:
        """Remember the texts that came from outside as something other than a message."""
        values = [*step.answers, step.updates.get(IMPORTED_ANSWERS)]
        if step.name == INPUT:
            values.extend(step.updates.values())
        texts = set(_texts_in(values))
        if texts or step.name == INPUT:
            self._input_texts = texts
            self._is_input_unshown = bool(texts)

    def _as_shown(self, message: Message, step: Step) -> Message | None:
        """Return a message that a step added, or None if the user neither wrote nor saw it.

        A node may write in the user's role, as for a summary or a critique of a draft. Such a
        message is the user's if it repeats a text that came from outside, as `HumanMessage(text)`
        does after `text = interrupt("Anything else?")`. If no message has that input yet, it may
        have it in other words, such as "Reply to this email: ...". Otherwise it is the node's own.
        """
        if message.is_internal or not message.text or isinstance(message.text, Placeholder):
            return None
        if message.role == "assistant":
            return message
        if message.role != "user":
            return None
        text = message.text.strip()
        if self._decoder.carries_input(step):
            self._is_input_unshown = False
            return message
        if text in self._input_texts:
            self._input_texts.remove(text)
            self._is_input_unshown = False
            return replace(message, is_uncertain=False)
        if self._is_input_unshown:
            # A summary can precede the message that has the input.
            self._is_input_unshown = message.is_uncertain
            return replace(message, is_uncertain=True)
        return None

    # -- Edits

    def _apply_edits(self, step: Step) -> None:
        """Apply the edits that happened before the user saw the turn's answer.

        A node that rewrites an answer of its own turn, as a guardrail does, changes what is shown.
        So does `update_state`, but only if the graph then goes on: the user edited the question, or
        an operator edited a draft. An edit after the turn's end, such as a repair, does not change
        what the user was told.
        """
        if step.name == UPDATE:
            if not step.is_abandoned:
                self._turn.edits.append(step)
            return
        if not step.is_abandoned:
            for edit in self._turn.edits:
                self._edit(edit, may_edit_question=True)
            self._turn.edits.clear()
        self._edit(step, may_edit_question=False)

    def _edit(self, step: Step, *, may_edit_question: bool) -> None:
        edited_ids = {message.id for message in step.removed if message.id}
        for index, message in enumerate(step.messages):
            entry = self._turn.entries_by_message_id.get(message.id)
            if entry is None or message.id not in edited_ids:
                continue
            old = entry.content
            if not isinstance(old, HistoryMessage) or old.is_abandoned != step.is_abandoned:
                continue
            if message.role == "assistant":
                entry.content = replace(old, text=message.text, images=message.images)
            elif may_edit_question and message.text != old.text:
                entry.content = replace(old, is_abandoned=True)
                self._add_message(step, index, message)

    # -- Entries

    def add_gap(self, step: Step, name: str, reason: GapReason) -> None:
        """Add a gap, with a name that is unique within its step."""
        self._add_entry(step, name, HistoryGap(reason=reason))

    def _add_message(self, step: Step, index: int, message: Message) -> None:
        if _is_unreadable(message):
            self.add_gap(step, str(index), _reason_of(message))
            return
        is_question = message.role == "user"
        content = HistoryMessage(
            id=message.id or f"{step.id}#{index}",
            role="user" if is_question else "assistant",
            text=message.text,
            created_at=(step.started_at if is_question else None) or step.ended_at,
            commit_ts=message.commit_ts or step.commit_ts,
            images=message.images,
            is_abandoned=step.is_abandoned,
            is_uncertain=message.is_uncertain,
        )
        entry = self._add_entry(step, str(index), content)
        if message.id:
            self._turn.entries_by_message_id[message.id] = entry

    def _add_call(self, step: Step, outcome: CallOutcome) -> None:
        name = f"call {outcome.call.id}"
        if outcome.status != "ran":
            self.add_gap(step, name, "unconfirmed")
            return
        content = HistoryMessage(
            id=f"{step.id}#{outcome.call.id}",
            role="assistant",
            text=as_text(outcome.call.arguments),
            created_at=outcome.step.ended_at,
            commit_ts=outcome.step.commit_ts,
            tool_call=outcome.call,
            is_abandoned=step.is_abandoned,
        )
        self._add_entry(step, name, content)

    def _add_entry(
        self, step: Step, name: str, content: HistoryMessage | HistoryGap
    ) -> HistoryEntry:
        entry = HistoryEntry(
            content=content, position=f"{step.id}#{name}", commit_ts=step.commit_ts, turn=self._turn
        )
        self.entries.append(entry)
        return entry


def _is_unreadable(message: Message) -> bool:
    return message.role == "unknown" and isinstance(message.text, Placeholder)


def _reason_of(message: Message) -> GapReason:
    return message.text.reason if isinstance(message.text, Placeholder) else "malformed"


def _texts_in(value: Any) -> Iterator[str]:
    """Yield the strings in some JSON-compatible data."""
    if isinstance(value, str):
        yield value.strip()
    elif isinstance(value, list):
        for item in value:
            yield from _texts_in(item)
    elif isinstance(value, dict):
        for item in value.values():
            yield from _texts_in(item)
