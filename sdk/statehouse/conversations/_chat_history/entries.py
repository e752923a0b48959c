"""Turns steps into the messages and gaps of a chat history. Nothing here does I/O.

`answers.py` decides what each message is. This module selects the kinds that the caller asked for,
adds the calls of answer tools, and marks the point at which retention has cut the steps.
It alone omits a chat that was cleared: whatever else uses `answers.py` must still see those turns.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import get_args

from statehouse.conversations._chat_history.answers import (
    Gap,
    Item,
    Turn,
    loss_of,
    shown_text,
    turns_of,
)
from statehouse.conversations._chat_history.tool_outcomes import CallOutcome, call_outcomes
from statehouse.conversations.model import (
    EARLIER,
    INPUT,
    GapReason,
    HistoryExtra,
    HistoryGap,
    HistoryMessage,
    PlaceholderReason,
    Step,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryRules:
    """What the steps themselves do not say.

    Attributes:
        answer_tools: The tools whose calls the user is shown. None if they cannot be read.
        include: What to keep besides the questions and answers of the current branch.
    """

    answer_tools: frozenset[str] | None
    include: frozenset[HistoryExtra]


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
    turn: Turn


def entries_of(
    steps: Sequence[Step], rules: EntryRules, *, has_earlier: bool
) -> tuple[list[HistoryEntry], bool]:
    """Return the entries of the whole turns among some steps, and whether none precede them.

    Args:
        steps: Consecutive steps as in `Conversation.all_steps`.
        rules: The rules.
        has_earlier: Whether the thread has steps before these.
    """
    if (clearing := _last_clearing(steps)) is not None:
        steps, has_earlier = steps[clearing + 1 :], False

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

    turns = [turn for turn in turns_of(steps, has_earlier=has_earlier) if turn.steps]
    # A placeholder in the step at the cut becomes a gap by itself.
    if cut_reason is not None and _reason_of_cut(steps[:1]) is None:
        turns[0].parts.insert(0, Gap(cut_reason, steps[0], "cut"))
    calls = _answer_calls(steps, rules)
    entries = []
    for turn in turns:
        if turn.has_start:
            entries += _entries_of_turn(turn, calls, rules.include)
    return entries, not has_earlier


def _last_clearing(steps: Sequence[Step]) -> int | None:
    """Return the index of the last step that cleared the chat, unless time travel undid that."""
    for index in reversed(range(len(steps))):
        if steps[index].clears_chat and not steps[index].is_abandoned:
            return index
    return None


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
            if reason := loss_of(message):
                return reason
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


def _entries_of_turn(
    turn: Turn, calls: dict[str, list[CallOutcome]], include: frozenset[HistoryExtra]
) -> list[HistoryEntry]:
    has_calls = any(step.id in calls and not step.is_abandoned for step in turn.steps)
    parts_by_step: dict[str, list[Item | Gap]] = {}
    for part in turn.parts:
        is_answered_by_tool = has_calls and isinstance(part, Gap) and part.reason == "no_answer"
        if _is_wanted(part, include) and not is_answered_by_tool:
            parts_by_step.setdefault(part.step.id, []).append(part)

    entries = []
    for step in turn.steps:
        parts = parts_by_step.get(step.id, [])
        contents = [(part.name, _content_of(part)) for part in parts]
        # A step can hold a whole turn, in which the calls lie between the question and the answer.
        start = sum(1 for _ in takewhile(_is_from_user, parts))
        contents[start:start] = [
            (f"call {outcome.call.id}", _content_of_call(step, outcome))
            for outcome in calls.get(step.id, ())
        ]
        for name, content in contents:
            entry = HistoryEntry(
                content=content, position=f"{step.id}#{name}", commit_ts=step.commit_ts, turn=turn
            )
            entries.append(entry)
    return entries


def _is_wanted(part: Item | Gap, include: frozenset[HistoryExtra]) -> bool:
    if isinstance(part, Gap):
        is_filled = part.reason == "interrupt" and "interrupt" in include
        return not is_filled
    if part.is_abandoned and "abandoned" not in include:
        return False
    return part.kind in ("question", "answer") or part.kind in include


def _is_from_user(part: Item | Gap) -> bool:
    if isinstance(part, Gap):
        return part.reason == "input"
    # A caller replies to ADK's long-running tool with that tool's result.
    return part.message.role == "user" or (part.message.role, part.writer.name) == ("tool", INPUT)


def _content_of(part: Item | Gap) -> HistoryMessage | HistoryGap:
    if isinstance(part, Gap):
        return _gap_at(part.step, part.reason)
    message, writer = part.message, part.writer
    is_question = part.kind == "question"
    node = "" if writer.name == EARLIER else writer.name
    return HistoryMessage(
        id=message.id or f"{part.step.id}#{part.name}",
        role="user" if _is_from_user(part) else "assistant",
        text=shown_text(message),
        created_at=(writer.started_at if is_question else None) or writer.ended_at,
        commit_ts=message.commit_ts or writer.commit_ts,
        kind=part.kind or "intermediate",
        images=message.images,
        is_abandoned=part.is_abandoned,
        author="" if is_question else message.name or node,
        value=part.value,
    )


def _content_of_call(step: Step, outcome: CallOutcome) -> HistoryMessage | HistoryGap:
    if outcome.status != "ran":
        return _gap_at(step, "unconfirmed")
    return HistoryMessage(
        id=f"{step.id}#{outcome.call.id}",
        role="assistant",
        text="",
        created_at=outcome.step.ended_at,
        commit_ts=outcome.step.commit_ts,
        kind="answer",
        tool_call=outcome.call,
        is_abandoned=step.is_abandoned,
        author=outcome.step.name,
    )


def _gap_at(step: Step, reason: GapReason) -> HistoryGap:
    if reason in get_args(PlaceholderReason):
        return HistoryGap(reason)  # There is nothing to read, and adjacent ones become one gap.
    if step.resume is None:
        return HistoryGap(reason, commit_ts=step.commit_ts)
    checkpoint_id = step.resume.checkpoint_id or None
    return HistoryGap(reason, checkpoint_id=checkpoint_id, commit_ts=step.resume.commit_ts)
