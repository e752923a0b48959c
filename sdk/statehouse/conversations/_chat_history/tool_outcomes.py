"""Decides which tool calls of a LangGraph thread really ran, and with which arguments.

A customer was shown the arguments of each call of an answer tool that ran.

A result does not prove that, because a rejected call gets one too, such as "The user ignored this
draft". So what counts is whether the run paused between the call and its result, and what the
reviewer then decided:

    between the call and its result         result          outcome
    --------------------------------------  --------------  ----------------------------------
    no pause                                yes             ran
    asked, and approved or edited           yes             ran, with the edited arguments
    asked, and rejected                     any             not_run
    asked, and not answered yet             none            waiting
    asked, and the thread then moved on     none            not_run
    asked, then a run that stored no steps  any             unknown
    a pause or a reply that is unclear      any             unknown
    anything else                           error or none   unknown

An error is unknown because a tool can fail after it has sent its email. `tool_reviews.py` says
which requests and replies are understood. Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from statehouse.conversations._chat_history.tool_reviews import (
    Decision,
    decisions_in,
    review_request_in,
)
from statehouse.conversations._chat_history.turn_order import starts_turn
from statehouse.conversations._formats.content import as_list
from statehouse.conversations.model import (
    EARLIER,
    IMPORTED_ANSWERS,
    INPUT,
    UPDATE,
    Interrupt,
    Message,
    Step,
    ToolCall,
)

CallStatus = Literal["ran", "waiting", "not_run", "unknown"]
_Review = Literal["not_asked", "asked", "approved", "rejected", "unclear"]


@dataclass(frozen=True, slots=True)
class CallOutcome:
    """What became of a tool call.

    Attributes:
        call: The call, with a reviewer's edits.
        status: `ran`, `waiting` for approval, `not_run`, or `unknown` if history does not show it.
        step: The step with its result. Without one, the last step that dealt with it.
    """

    call: ToolCall
    status: CallStatus
    step: Step


def call_outcomes(steps: Iterable[Step]) -> list[CallOutcome]:
    """Return the outcome of each tool call, oldest first.

    A call that was run again from an earlier checkpoint has an outcome for each time.

    Args:
        steps: Whole turns of a thread, in the order in which the steps started. The steps of
            subgraphs may be among them, or nested in `Step.subgraphs`.
    """
    all_steps = _with_nested_steps(steps)
    tracker = _CallTracker(_Repeats(all_steps))
    for step in all_steps:
        tracker.add(step)
    return [call.outcome() for call in tracker.calls]


def _with_nested_steps(steps: Iterable[Step]) -> list[Step]:
    flat = []
    for step in steps:
        for subgraph in step.subgraphs:
            flat.extend(_with_nested_steps(subgraph.steps))
        flat.append(step)
    return flat


class _Repeats:
    """Recognizes what a step merely repeats from a subgraph that it ran.

    Such a step has all the subgraph's calls and results at once, and not the decisions between
    them. So each message and interrupt counts only in the innermost graph that has it.
    """

    def __init__(self, steps: Sequence[Step]) -> None:
        self._innermost: dict[Hashable, int] = {}
        for step in steps:
            if step.name == INPUT:
                continue  # A subgraph's input repeats its caller, not the other way round.
            items: list[Message | Interrupt] = [*step.messages, *step.interrupts]
            for item in items:
                identity = _identity_of(item)
                self._innermost[identity] = max(_depth_of(step), self._innermost.get(identity, 0))

    def is_repeated(self, item: Message | Interrupt, step: Step) -> bool:
        return _depth_of(step) < self._innermost.get(_identity_of(item), 0)


def _identity_of(item: Message | Interrupt) -> Hashable:
    if isinstance(item, Interrupt):
        return item.id or repr(item.value)
    if item.role == "tool":  # A result gets its own id only when a reducer adds it to the state.
        return item.tool_call_id, item.text
    return item.id, frozenset(call.id for call in item.tool_calls)


def _depth_of(step: Step) -> int:
    return len(step.path.split("|")) if step.path else 0


@dataclass(slots=True, eq=False)
class _TrackedCall:
    """What the steps so far show about a call.

    Attributes:
        call: The call, as its message last had it.
        message: The message that first had it.
        step: The last step that dealt with it.
        review: Whether a reviewer was asked, and the decision.
        edited: The reviewer's replacement.
        is_left_behind: Whether another turn has begun since the reviewer was asked.
        may_be_decided: Whether a run has ended since then that would not have stored a reply.
        result: Its result.
    """

    call: ToolCall
    message: Message
    step: Step
    review: _Review = "not_asked"
    edited: ToolCall | None = None
    is_left_behind: bool = False
    may_be_decided: bool = False
    result: Message | None = None

    @property
    def is_settled(self) -> bool:
        return self.result is not None or self.review in ("approved", "rejected")

    def outcome(self) -> CallOutcome:
        call = self.call
        if self.edited is not None:
            call = replace(self.edited, id=self.call.id)
        return CallOutcome(call=call, status=self._status(), step=self.step)

    def _status(self) -> CallStatus:
        if self.review == "rejected":
            return "not_run"
        if self.result is None:
            if self.review != "asked":
                return "unknown"  # It is running, or its process died before storing the result.
            if self.may_be_decided:
                return "unknown"
            return "not_run" if self.is_left_behind else "waiting"
        # A result although the reviewer is still asked means that the reply was not stored, as
        # with `durability="exit"`.
        if self.review in ("asked", "unclear") or self.result.is_error:
            return "unknown"
        # `update_state` writes a result by hand, and retention hides the steps of earlier ones.
        if self.step.name in (UPDATE, EARLIER):
            return "unknown"
        return "ran"


@dataclass(frozen=True, slots=True)
class _Pause:
    """A request for approval that waits for its reply."""

    calls: list[_TrackedCall]
    is_first_question: bool


class _CallTracker:
    """Follows the calls of a thread through its steps."""

    def __init__(self, repeats: _Repeats) -> None:
        self._repeats = repeats
        self.calls: list[_TrackedCall] = []
        # Some models number their calls from zero in each message, so an id means the latest one.
        self._by_id: dict[str, _TrackedCall] = {}
        self._pause_by_task: dict[tuple[str, str], _Pause] = {}
        self._pause_by_interrupt: dict[Hashable, _Pause] = {}

    def add(self, step: Step) -> None:
        """Take the next step. A step first gets its replies, and ends with its interrupts."""
        self._add_replies(step)
        if not step.path:
            self._pass_open_pauses(step)
        # Calls in an input are an old conversation that the caller sends again.
        if step.name != INPUT:
            for message in step.messages:
                if not self._repeats.is_repeated(message, step):
                    self._add_message(message, step)
        for interrupt in step.interrupts:
            if not self._repeats.is_repeated(interrupt, step):
                self._add_interrupt(interrupt, step)
            elif pause := self._pause_by_interrupt.get(_identity_of(interrupt)):
                # With `durability="exit"`, the step that began this very run comes after those
                # of its subgraph. The repeated interrupt shows that the run ended in the pause.
                for tracked in pause.calls:
                    tracked.is_left_behind = tracked.may_be_decided = False

    def _pass_open_pauses(self, step: Step) -> None:
        """Note what a step of the main graph means for the calls that still wait for a reply."""
        for pause in self._pause_by_task.values():
            for tracked in pause.calls:
                if _is_whole_run(step) and not tracked.is_left_behind:
                    tracked.may_be_decided = True
                elif starts_turn(step):
                    tracked.is_left_behind = True

    # -- Calls and results

    def _add_message(self, message: Message, step: Step) -> None:
        for call in message.tool_calls:
            known = self._by_id.get(call.id)
            if known is None or not _is_same_call(known, call, message):
                tracked = self._track(_TrackedCall(call, message, step))
                if step.name == EARLIER:  # A pause may be among the steps that are gone.
                    tracked.review = "unclear"
            elif known.result is None:
                known.call = call  # An edit of the message, before the tool has run.
            elif known.call != call and step.name == UPDATE:
                # An operator went back to before the call, and changed it for another attempt.
                self._track(_TrackedCall(call, message, step))
        if message.role == "tool" and message.tool_call_id in self._by_id:
            self._add_result(self._by_id[message.tool_call_id], message, step)

    def _add_result(self, tracked: _TrackedCall, result: Message, step: Step) -> None:
        if tracked.result is not None:
            rewrites_result = any(old.tool_call_id == result.tool_call_id for old in step.removed)
            if rewrites_result or _identity_of(result) == _identity_of(tracked.result):
                return
            # The step was run again from its checkpoint, under the same decision.
            tracked = self._track(replace(tracked))
        tracked.result = result
        tracked.step = step

    def _track(self, tracked: _TrackedCall) -> _TrackedCall:
        self.calls.append(tracked)
        self._by_id[tracked.call.id] = tracked
        return tracked

    # -- Requests for approval

    def _add_interrupt(self, interrupt: Interrupt, step: Step) -> None:
        request = review_request_in(interrupt)
        asked = self._find_calls(request.calls) if request else None
        if request is None or asked is None:
            # It may decide about any open call. Example: `interrupt("Send it?")` gets the reply
            # "no", and the handler adds the result "Cancelled".
            self._mark_unclear(("not_asked", "approved"))
            return
        if not request.is_only_question:
            self._mark_unclear(("not_asked",))

        calls = []
        for tracked in asked:
            if tracked.is_settled:  # The question is asked again, from an earlier checkpoint.
                tracked = self._track(_TrackedCall(tracked.call, tracked.message, step))
            tracked.review = "asked"
            tracked.is_left_behind = tracked.may_be_decided = False
            tracked.step = step
            calls.append(tracked)
        # A handler goes through a message's calls in order.
        is_about_first_call = calls[0].call.id == calls[0].message.tool_calls[0].id
        pause = _Pause(calls, is_first_question=request.is_only_question or is_about_first_call)
        self._pause_by_task[_task_of(step)] = pause
        self._pause_by_interrupt[_identity_of(interrupt)] = pause

    def _find_calls(self, requested: Sequence[ToolCall]) -> list[_TrackedCall] | None:
        """Return the calls that a request is about, or None if one of them is not known."""
        found: list[_TrackedCall] = []
        for call in requested:
            if call.id:
                tracked = self._by_id.get(call.id)
            else:
                tracked = self._find_by_arguments(call, excluded=found)
            if tracked is None:
                return None
            found.append(tracked)
        return found

    def _find_by_arguments(
        self, call: ToolCall, *, excluded: list[_TrackedCall]
    ) -> _TrackedCall | None:
        """Return the first unsettled call with these arguments, in the last message that has one.

        The last message counts because a model may write the same draft again after a rejection.
        """
        equal = []
        for tracked in self.calls:
            is_equal = tracked.call.name == call.name and tracked.call.arguments == call.arguments
            if is_equal and tracked not in excluded:
                equal.append(tracked)
        if not equal:
            return None
        for tracked in equal:
            if tracked.message is equal[-1].message and not tracked.is_settled:
                return tracked
        return equal[-1]

    def _mark_unclear(self, reviews: tuple[_Review, ...]) -> None:
        for tracked in self.calls:
            if tracked.result is None and tracked.review in reviews:
                tracked.review = "unclear"

    # -- Decisions

    def _add_replies(self, step: Step) -> None:
        imported = as_list(step.updates.get(IMPORTED_ANSWERS))
        replies: Sequence[Any] = step.answers or imported
        if not replies:
            return
        pause = self._pause_by_task.pop(_task_of(step), None)
        if pause is None:  # The question is gone.
            self._mark_unclear(("not_asked",))
            return

        # Of a step that asked several questions, other savers keep the last question and the
        # earlier replies. Example: a reviewer accepts a meeting and then rejects an email, and
        # PostgreSQL has "email?" and "accept". They belong together only if it was the first.
        is_reply_to_pause = len(replies) == 1 and (not imported or pause.is_first_question)
        decisions = decisions_in(replies[0]) if is_reply_to_pause else None
        if decisions is None or len(decisions) != len(pause.calls):
            for tracked in pause.calls:
                tracked.review = "unclear"
            return
        for tracked, decision in zip(pause.calls, decisions, strict=True):
            _apply(decision, tracked, step)


def _apply(decision: Decision, tracked: _TrackedCall, step: Step) -> None:
    tracked.review = "approved" if decision.is_approved else "rejected"
    tracked.edited = decision.edited
    tracked.step = step


def _is_same_call(known: _TrackedCall, call: ToolCall, message: Message) -> bool:
    """Return whether a message stores a known call again, rather than reusing its id."""
    if message.id and known.message.id:
        return message.id == known.message.id
    return known.result is None or known.call == call


def _is_whole_run(step: Step) -> bool:
    """Return whether a step is the only checkpoint of a run with `durability="exit"`.

    Such a run stores neither its reply nor the steps of a subgraph that finishes.
    """
    return step.is_checkpoint and step.starts_run and step.name not in (INPUT, UPDATE, "fork")


def _task_of(step: Step) -> tuple[str, str]:
    """Return what the attempts of one task have in common."""
    return step.path, step.task_id
