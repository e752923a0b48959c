"""Decides what a customer asked and was answered. The history, traces and the console all use it.

The rule: a turn is what the customer sent, and what its run returned.

- The question is the new user message of the run's input.
- The answer is the last message of the state when the run has finished: the assistant's text, or a
  tool's result. A run that failed, waits or is still running has none.
- A message that `update_state` adds counts too, because it comes from the application and no run.
  But it is a reply to a run, as to an interrupt, if that run still waits with a draft, or if it is
  a user message from which a run then continues. It may be a reviewer's revision or feedback.

That a node wrote a message proves nothing: it may be a draft, a worker's note, or an answer that a
guardrail then blocked. Such messages get another kind, and where the customer may have seen
something that the rule leaves out, there is a gap.

The rule knows no framework. Each decoder supplies the facts, in `Step.has_input`, `Step.ends_run`,
`Step.output` and `Message.shown_text`. Nothing here does I/O.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby, zip_longest
from typing import Any

from statehouse.conversations._chat_history.tool_outcomes import call_outcomes
from statehouse.conversations._formats.content import MALFORMED_ERRORS, as_list
from statehouse.conversations.model import (
    EARLIER,
    FORK,
    IMPORTED_ANSWERS,
    INPUT,
    UPDATE,
    GapReason,
    HistoryKind,
    Message,
    Placeholder,
    Role,
    Step,
)


@dataclass(slots=True, eq=False, kw_only=True)
class Item:
    """A message of a turn.

    Attributes:
        message: Its last form within the turn.
        kind: What it is to the customer. None if it is nothing to show, even on request.
        step: The step of the main conversation that added it.
        writer: The step that gave it its text, which may be a later one or one of a subgraph.
        name: Distinguishes it from everything else of `step`.
        value: The question or reply of an interrupt, if that is not a text.
        is_abandoned: Whether the thread did not continue from it.
    """

    message: Message
    kind: HistoryKind | None
    step: Step
    writer: Step
    name: str
    value: Any = None
    is_abandoned: bool = False


@dataclass(frozen=True, slots=True)
class Gap:
    """A place where the customer may have seen more. `step` and `name` are as in an `Item`."""

    reason: GapReason
    step: Step
    name: str


@dataclass(slots=True, eq=False)
class Turn:
    """The steps from one input until the next. Only these can change what its parts say.

    Attributes:
        has_start: Whether the steps that were given go back far enough to decide its parts.
        steps: Its steps.
        parts: Its messages and gaps, in order.
    """

    has_start: bool
    steps: list[Step] = field(default_factory=list)
    parts: list[Item | Gap] = field(default_factory=list)


def turns_of(steps: Iterable[Step], *, has_earlier: bool = False) -> list[Turn]:
    """Apply the rule. An abandoned branch becomes a part of the turn at which it branches off.

    Args:
        steps: Consecutive steps of a main conversation, as in `Conversation.all_steps`.
        has_earlier: Whether the thread has steps before these.
    """
    current = _Branch(has_earlier=has_earlier)
    for is_abandoned, group in groupby(steps, lambda step: step.is_abandoned):
        branch = _Branch(has_earlier=False) if is_abandoned else current
        for step in group:
            branch.add(step)
        if is_abandoned:
            for abandoned in branch.finish():
                current.turns[-1].steps += abandoned.steps
                current.turns[-1].parts += abandoned.parts
    return current.finish()


def answers_in(steps: Iterable[Step]) -> list[Item]:
    """Return the answers among consecutive steps of a main conversation."""
    answers = []
    for turn in turns_of(steps):
        for part in turn.parts:
            if isinstance(part, Item) and part.kind == "answer":
                answers.append(part)
    return answers


def shown_text(message: Message) -> str:
    """Return a message's text as its framework gives it to the application."""
    return message.text if message.shown_text is None else message.shown_text


def loss_of(message: Message) -> GapReason | None:
    """Return why a message cannot be read, or None if it can."""
    if message.role == "unknown" and isinstance(message.text, Placeholder):
        return message.text.reason
    return None


class _Branch:
    """Splits the steps of one branch into turns."""

    def __init__(self, *, has_earlier: bool) -> None:
        self._open = _OpenTurn(has_start=not has_earlier)
        self.turns = [self._open.turn]
        self._has_draft: bool | None = None if has_earlier else False
        """Whether an unfinished run's last message is an assistant's text. None if unknown."""

    def add(self, step: Step) -> None:
        self._track_draft(step)
        if self._open.ends_before(step):
            self._open.close()
            is_in_dialogue = self._open.is_paused and not step.has_input
            needs_earlier_steps = step.name == UPDATE and self._has_draft is None
            self._open = _OpenTurn(has_start=not needs_earlier_steps)
            self._open.is_paused = is_in_dialogue
            self.turns.append(self._open.turn)
        self._open.add(step, has_draft=bool(self._has_draft))

    def _track_draft(self, step: Step) -> None:
        if step.ends_run is not False or step.status == "failed" or step.name == INPUT:
            self._has_draft = False
        elif step.messages and step.name != UPDATE:
            last = step.messages[-1]
            self._has_draft = last.role == "assistant" and _is_speech(last)
        elif step.has_input:
            self._has_draft = False

    def finish(self) -> list[Turn]:
        self._open.close()
        return self.turns


class _OpenTurn:
    """Builds one turn, a step at a time."""

    def __init__(self, *, has_start: bool) -> None:
        self.turn = Turn(has_start=has_start)
        self.is_paused = False
        """Whether an interrupt has stopped the run, which has not finished since."""
        self._question: Item | None = None
        self._edited_question: tuple[Step, Message] | None = None
        self._written: list[Item] = []
        """The messages that the turn has added and not removed."""
        self._last_step: Step | None = None
        """The latest step of the run, until that has finished."""
        self._has_finished = False
        self._has_loss = False

    # -- Where a turn ends

    def ends_before(self, step: Step) -> bool:
        """Return whether a step belongs to the next turn."""
        # An unreadable message may be a question. Otherwise an encrypted thread would be one turn.
        if step.name == EARLIER or any(map(loss_of, step.messages)):
            return True
        if step.has_input:
            return not self._is_retry(step)
        if step.name == UPDATE:
            return not _replaces_messages(step) and any(map(_is_speech, _added_by(step)))
        # A chat can be one endless run that interrupts for each message, and it must have pages
        # too. A subgraph's dialogue stays in one turn, because its caller repeats it at the end.
        is_in_subgraph = any(item.writer.path for item in self._written)
        has_reply = any(message.role == "user" for message in _added_by(step))
        return has_reply and self._is_resumed_by(step) and not is_in_subgraph

    def _is_retry(self, step: Step) -> bool:
        """Return whether a step's input is this turn's question again."""
        question = _question_in(step)
        if question is not None:
            return bool(question.id and self._question and self._question.message == question)
        # An input adds nothing to the state if that already has its message.
        may_have_question = self._question is not None or not self.turn.has_start
        is_open = self._last_step is None or self._last_step.ends_run is False
        return may_have_question and is_open and not self._has_finished

    def _is_resumed_by(self, step: Step) -> bool:
        return bool(_replies_of(step)) or (self.is_paused and step.starts_run)

    # -- Steps

    def add(self, step: Step, *, has_draft: bool) -> None:
        """Take the next step. `has_draft` says whether a run waits with a draft after it."""
        self.turn.steps.append(step)
        if step.name == EARLIER:
            self._add_state_at_cut(step)
        elif step.name == UPDATE:
            self._add_update(step, has_draft=has_draft)
        elif step.name == FORK:
            # LangGraph's copy of a checkpoint has its messages, but not the step that wrote them.
            if any(map(_is_speech, _added_by(step))):
                self._add_gap("input", step)
        elif not _is_aside(step):
            self._add_step_of_run(step)

    def close(self) -> None:
        """Note that the turn has no further steps."""
        last = self._last_step
        if last is None:
            return
        if _may_end_run(last):
            self._finish_run(last)
        elif not self.is_paused:
            unreturned = [item for item in self._written if item.kind in (None, "intermediate")]
            if any(_can_answer(item.message) for item in unreturned):
                self._add_gap("unfinished", last)

    def _add_step_of_run(self, step: Step) -> None:
        if self._last_step is not None and _is_another_run(self._last_step, step):
            self._finish_run(self._last_step)
        self._apply_edited_question()
        if step.status != "pending":
            self._mark_update_as_reply()
        if self._written and self._written[-1].kind == "trimmed" and step.name != INPUT:
            self._reopen_cut(self._written[-1])

        inner_steps = list(_dialogue_in_subgraphs(step))
        for inner in inner_steps:
            self._add_content(step, inner)
        if step.has_input:
            self._add_input(step)
        else:
            self._add_content(step, step, has_replies=not inner_steps)
        self._add_interrupts(step, inner_steps)

        self._last_step = step
        if step.ends_run:
            self._finish_run(step)

    def _add_input(self, step: Step) -> None:
        """Add the question, and a gap if the input may have had something else to show."""
        question = _question_in(step)
        start = len(self.turn.parts)
        if step.name == INPUT:
            others = self._add_messages(step, step, skipped=question)
            self._written = [item for item in self._written if item not in others]
            self._add_question(question, step)
            lacks_question = self._question is None and bool(step.updates)
        else:  # The step is a whole run, as with `durability="exit"`.
            self._add_question(question, step)
            added = self._add_messages(step, step, skipped=question)
            others = [item for item in added if item.message.role == "user"]
            lacks_question = self._question is None
        left_out = [item for item in others if _is_speech(item.message)]
        for item in left_out:
            item.kind = "intermediate"
        if (left_out or lacks_question) and not self._has_loss:
            self.turn.parts.insert(start, Gap("input", step, "input"))

    def _add_question(self, question: Message | None, step: Step) -> None:
        if question is not None and self._question is None:
            self._question = self._add_item(question, "question", step, step, "question")

    def _add_content(self, step: Step, writer: Step, *, has_replies: bool = True) -> None:
        """Add the replies that resumed a step, and then its messages."""
        replies = _replies_of(writer) if has_replies else []
        texts = [message.text for message in writer.messages if message.role == "user"]
        for index, reply in enumerate(replies):
            if reply not in texts:
                self._add_dialogue("user", reply, step, writer, f"reply {index}")
        # A reply can also come as a message: in `Command(update=...)`, as the result of ADK's
        # long-running tool, or from a run with `durability="exit"`, which stores no replies.
        is_reply_step = self.is_paused and has_replies and not replies
        for item in self._add_messages(step, writer):
            is_from_user = item.message.role == "user"
            is_from_caller = writer.name == INPUT or (writer.starts_run and is_from_user)
            is_reply = is_reply_step and is_from_caller and item.message.role != "system"
            if is_reply or (is_from_user and item.message.text in replies):
                item.kind = "interrupt"

    def _add_interrupts(self, step: Step, inner_steps: list[Step]) -> None:
        if not step.interrupts:
            return
        self.is_paused = True
        # A run that pauses returns its state too, as in: say "Which order?", then wait for a reply.
        if self._written and self._written[-1].kind == "intermediate":
            self._written[-1].kind = "interrupt"
        for index, interrupt in enumerate(step.interrupts):
            asker = next((inner for inner in inner_steps if interrupt in inner.interrupts), step)
            self._add_dialogue("assistant", interrupt.value, step, asker, f"interrupt {index}")
        self._add_gap("interrupt", step)

    def _add_update(self, step: Step, *, has_draft: bool) -> None:
        for message in step.messages:
            if self._question and message.id and message.id == self._question.message.id:
                self._edited_question = step, message
        added = [item for item in self._add_messages(step, step) if _is_speech(item.message)]
        if not added:
            return
        if _replaces_messages(step):  # It may be a summary as well as a corrected answer.
            self._add_gap("input", step)
        elif has_draft:  # A revised draft becomes the answer only if the run returns it.
            for item in added:
                item.kind = "interrupt"
            self._add_gap("interrupt", step)
        else:
            for item in added:
                item.kind = "question" if item.message.role == "user" else "answer"

    def _apply_edited_question(self) -> None:
        """Count an edit of the question once the graph runs on it. A later repair never does."""
        if self._question is None or self._edited_question is None:
            return
        step, message = self._edited_question
        self._edited_question = None
        if message.text != self._question.message.text:
            self._question.is_abandoned = True
            self._question = self._add_item(message, "question", step, step, "question")

    def _mark_update_as_reply(self) -> None:
        """Treat the user messages of an `update_state` as replies, now that a run uses them.

        That is how a reviewer gives feedback to a graph that stops with `interrupt_before`.
        """
        added = [item for item in self._written if item.step.name == UPDATE]
        replies = [item for item in added if item.kind == "question"]
        for item in replies:
            item.kind = "interrupt"
        if replies:
            self._add_gap("interrupt", replies[0].step)

    def _add_state_at_cut(self, step: Step) -> None:
        """Add messages whose runs are gone, so that only their order hints at the answers."""
        items = self._add_messages(step, step)
        for item, following in zip_longest(items, items[1:]):
            ends_turn = following is None or following.message.role == "user"
            is_likely = item.message.role == "user" or ends_turn
            item.kind = "trimmed" if is_likely and _is_speech(item.message) else None
        if step.ends_run:
            self._finish_run(step)

    def _reopen_cut(self, last: Item) -> None:
        """Note that the cut is inside a run, whose end decides about the last message before it."""
        if last.message.role == "assistant":
            last.kind = "intermediate"

    # -- The answer

    def _finish_run(self, step: Step) -> None:
        last = self._last_message(step)
        if last is not None and _can_answer(last.message) and not self._may_be_refusal(last):
            last.kind = "answer"
        elif not self._has_loss:
            self._add_gap("no_answer", step)
        self._last_step = None
        self._has_finished = True
        self.is_paused = False

    def _last_message(self, step: Step) -> Item | None:
        """Return the state's last message at the end of a run, if this turn wrote it."""
        for item in reversed(self._written):
            if step.output is None or _is_same(item.message, step.output):
                return item
        return None

    def _may_be_refusal(self, item: Item) -> bool:
        """Return whether a tool's result may only say that a reviewer rejected its call."""
        if item.message.role != "tool":
            return False
        if self.turn.steps[0].name == EARLIER:
            return True  # The steps that would show a review, or structured output, are gone.
        if not self.is_paused:
            return False
        if any(message.tool_calls for message in item.writer.messages):
            return True  # The step has the call too, and so hides what happened in between.
        for outcome in reversed(call_outcomes(self.turn.steps)):
            if outcome.call.id == item.message.tool_call_id:
                return outcome.status != "ran"
        return True

    # -- Messages

    def _add_messages(self, step: Step, writer: Step, skipped: Message | None = None) -> list[Item]:
        """Apply what a step did to the turn's messages, and return those that it added."""
        edited_ids = _edited_ids(writer)
        for message in writer.removed:
            if message.id not in edited_ids:
                self._remove(message)
        added = []
        for index, message in enumerate(writer.messages):
            if reason := loss_of(message):
                self.turn.parts.append(Gap(reason, step, f"{writer.id}#{index}"))
                self._has_loss = True
                continue
            if message is skipped or message.is_internal:
                continue
            is_edit = message.id in edited_ids
            if self._update_known(message, writer, is_edit=is_edit):
                continue
            # An edit of an older message is nothing new to show, unless the run returns it.
            item = self._add_item(message, None, step, writer, str(index))
            self._written.append(item)
            if not is_edit:
                added.append(item)
                if message.role == "assistant" and _is_speech(message):
                    item.kind = "intermediate"
        return added

    def _update_known(self, message: Message, writer: Step, *, is_edit: bool) -> bool:
        """Apply an edit, or a subgraph's message that its caller repeats. False for a new one."""
        for item in reversed(self._written):
            is_repeat = len(item.writer.path) > len(writer.path) and _is_same(item.message, message)
            # What a run has returned stays as the customer saw it.
            is_open_edit = is_edit and item.message.id == message.id and item.kind != "answer"
            if is_repeat or is_open_edit:
                if item.message.text != message.text:
                    item.writer = writer
                item.message = message
                return True
        return False

    def _remove(self, message: Message) -> None:
        for item in reversed(self._written):
            if _is_same(item.message, message):
                self._written.remove(item)
                if item.kind in ("intermediate", "interrupt") and item.message.role == "assistant":
                    item.kind = None
                return

    def _add_dialogue(self, role: Role, value: Any, step: Step, writer: Step, name: str) -> None:
        is_text = isinstance(value, str)
        message = Message(role, value if is_text else "")
        item = self._add_item(message, "interrupt", step, writer, name)
        item.value = None if is_text else value

    def _add_item(
        self, message: Message, kind: HistoryKind | None, step: Step, writer: Step, name: str
    ) -> Item:
        item = Item(
            message=message,
            kind=kind,
            step=step,
            writer=writer,
            name=name if writer is step else f"{writer.id}#{name}",
            is_abandoned=step.is_abandoned,
        )
        self.turn.parts.append(item)
        return item

    def _add_gap(self, reason: GapReason, step: Step) -> None:
        self.turn.parts.append(Gap(reason, step, reason))


def _question_in(step: Step) -> Message | None:
    """Return the new user message of a step that has an input."""
    # An input that reuses an id is still something that the user sent.
    messages = step.messages if step.name == INPUT else _added_by(step)
    from_user = [item for item in messages if item.role == "user" and _is_speech(item)]
    # A whole run in one step does not show which of several came from a node, as a summary does.
    if not from_user or (len(from_user) > 1 and step.name != INPUT):
        return None
    return from_user[-1]


def _is_aside(step: Step) -> bool:
    """Return whether a session's entry is no part of the exchange, as a system prompt is."""
    if step.ends_run is not None or step.status != "completed" or step.output is not None:
        return False
    return not any(item.role == "assistant" or loss_of(item) for item in step.messages)


def _may_end_run(step: Step) -> bool:
    """Return whether a step succeeded, in a format that does not record where runs end."""
    return step.ends_run is None and step.status == "completed"


def _is_another_run(previous: Step, step: Step) -> bool:
    """Return whether a run ended with the previous step, in a session that does not record ends.

    Without run ids, a complete reply that is stored after another, such as a human agent's, does
    not replace it. The entries of one Claude response share its id, and are one reply.
    """
    if not _may_end_run(previous):
        return False
    if previous.run_id or step.run_id:
        return previous.run_id != step.run_id
    is_later_reply = _may_end_run(step) and not step.name and step.commit_ts != previous.commit_ts
    previous_ids = {message.id for message in previous.messages if message.id}
    return is_later_reply and previous_ids.isdisjoint(message.id for message in step.messages)


def _dialogue_in_subgraphs(step: Step) -> Iterator[Step]:
    """Yield the steps of the subgraphs that were interrupted or resumed, innermost first."""
    for subgraph in step.subgraphs:
        steps: list[Step] = []
        for inner in subgraph.steps:
            if inner.name not in (INPUT, EARLIER):  # These repeat the caller's conversation.
                steps += [*_dialogue_in_subgraphs(inner), inner]
        if any(inner.interrupts or _replies_of(inner) for inner in steps):
            yield from steps


def _replies_of(step: Step) -> list[Any]:
    return [*step.answers, *as_list(step.updates.get(IMPORTED_ANSWERS))]


def _edited_ids(step: Step) -> set[str]:
    removed_ids = {message.id for message in step.removed if message.id}
    return removed_ids.intersection(message.id for message in step.messages)


def _added_by(step: Step) -> list[Message]:
    edited_ids = _edited_ids(step)
    return [message for message in step.messages if message.id not in edited_ids]


def _replaces_messages(step: Step) -> bool:
    edited_ids = _edited_ids(step)
    return any(message.id not in edited_ids for message in step.removed)


def _is_same(first: Message, second: Message) -> bool:
    """Return whether two messages are one. A reducer may give a message its id later."""
    has_other_id = bool(first.id and second.id) and first.id != second.id
    return not has_other_id and (first.role, first.text) == (second.role, second.text)


def _is_speech(message: Message) -> bool:
    return message.role in ("user", "assistant") and _has_content(message)


def _has_content(message: Message) -> bool:
    text = shown_text(message)
    is_readable = not (message.is_internal or isinstance(text, Placeholder))
    return is_readable and bool(text or message.images)


def _can_answer(message: Message) -> bool:
    if message.role not in ("assistant", "tool") or message.is_error:
        return False
    return _has_content(message) and not _is_structured(shown_text(message))


def _is_structured(text: str) -> bool:
    """Return whether a text is a JSON object or array, of which an application shows only a part.

    Providers return structured output as the assistant's text, and no framework stores that it
    asked for it. For example, {"reply": "We will call you.", "fraud_score": 0.9}.
    """
    if not text.lstrip().startswith(("{", "[")):
        return False
    try:
        json.loads(text)
    except MALFORMED_ERRORS:
        return False
    return True
