"""Groups the steps that a thread's commits recorded into turns, each with its answers. No I/O.

`impact` and a trace both use this, so they agree on what a customer was told after a read. Which
message is an answer, and which call ran, is decided as in the chat history.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime

from statehouse.conversations._chat_history.answers import Item, answers_in
from statehouse.conversations._chat_history.tool_outcomes import CallOutcome, call_outcomes
from statehouse.conversations._chat_history.turn_order import in_start_order, starts_turn
from statehouse.conversations._decoding.decoders import installed
from statehouse.conversations.model import Step


@dataclass(slots=True, eq=False)
class RecordedTurn:
    """What happened from one input until the next, on any branch.

    Attributes:
        steps: Its steps, including those of subgraphs, in the order in which they started.
        answers: The messages that its user got.
        calls: The tool calls whose outcome came about in it.
    """

    steps: list[Step]
    answers: list[Item] = field(default_factory=list)
    calls: list[CallOutcome] = field(default_factory=list)


def group_into_turns(
    agent_id: str,
    steps_by_commit: Mapping[int, Sequence[Step]],
    commit_times: Mapping[int, datetime | None],
) -> list[RecordedTurn]:
    """Return the turns of one generation of a thread, oldest first. There is at least one.

    Args:
        agent_id: The thread's agent.
        steps_by_commit: The steps that each commit recorded, after `with_own_id`.
        commit_times: The times to use for steps that have no start time, by commit_ts.
    """
    recorded = [step for steps in steps_by_commit.values() for step in steps]
    steps = in_start_order(recorded, commit_times)
    if steps and _turns_can_overlap(agent_id, steps[0]):
        turns = _overlapping_turns(steps)
    else:
        turns = _consecutive_turns(steps)

    steps = [step for turn in turns for step in turn.steps]
    turn_by_step = {(step.path, step.id): turn for turn in turns for step in turn.steps}
    # A subgraph answers only its caller.
    for answer in answers_in(step for step in steps if not step.path):
        writer = answer.step if answer.writer.path else answer.writer
        turn_by_step[writer.path, writer.id].answers.append(answer)
    # Only LangGraph's history shows whether a reviewer was asked about a call.
    records_approvals = any(map(is_from_langgraph, steps))
    for outcome in call_outcomes(steps):
        if not records_approvals:
            outcome = replace(outcome, status="unknown")
        turn_by_step[outcome.step.path, outcome.step.id].calls.append(outcome)
    return turns


def is_from_langgraph(step: Step) -> bool:
    """Return whether a step is LangGraph's, whose commits may be out of order."""
    return step.resume is not None and bool(step.resume.checkpoint_id)


def with_own_id(step: Step) -> Step:
    """Keep the deletion of a session's item apart from the step that wrote it under the same id."""
    is_deletion = bool(step.removed) and not step.messages and step.resume is None
    return replace(step, id=f"{step.id}/deleted") if is_deletion else step


def begins_turn(step: Step) -> bool:
    """Return whether a step has the input of a new turn, in any framework."""
    if step.path:
        return False  # A subgraph's input comes from its parent, not from the user.
    if starts_turn(step):
        return True
    # Sessions of other frameworks have unnamed steps and may not mark their runs, so there a
    # user's message begins a turn. But a step that also removes messages is a summary, which may
    # be written in the user's name. Example: a step replaces 40 messages with the single user
    # message "Summary of the conversation: ...". The user did not write that.
    if step.name or step.removed or not step.messages:
        return False
    return step.messages[0].role == "user"


def _turns_can_overlap(agent_id: str, step: Step) -> bool:
    return any(decoder.turns_overlap and decoder.owns(agent_id, step.id) for decoder in installed())


def _consecutive_turns(steps: Sequence[Step]) -> list[RecordedTurn]:
    turns = [RecordedTurn([])]
    for step in steps:
        if turns[-1].steps and begins_turn(step):
            turns.append(RecordedTurn([]))
        turns[-1].steps.append(step)
    return turns


def _overlapping_turns(steps: Sequence[Step]) -> list[RecordedTurn]:
    """Group steps by their runs, where those of other turns may be stored in between.

    A run without a question continues a turn, because an approval or a retry gets a new run id. It
    continues the latest turn, or if that is answered, an unanswered one that has been active since.

    For example, run A asks for a refund, reads a memory and waits for approval. Run B has no
    question, and answers "Refunded". B's steps belong to A's turn. Had the user asked something
    else before B appeared, they would not.
    """
    turns: list[RecordedTurn] = []
    turn_by_run: dict[str, RecordedTurn] = {}
    active: list[RecordedTurn] = []
    for step in steps:
        if not turns or begins_turn(step):
            turn = RecordedTurn([])
            turns.append(turn)
            active = []
        elif step.run_id in turn_by_run:
            turn = turn_by_run[step.run_id]
        else:
            turn = next((other for other in active if not _is_answered(other)), turns[-1])
        turn.steps.append(step)
        if turn not in active:
            active.append(turn)
        if step.run_id:
            turn_by_run[step.run_id] = turn
    return turns


def _is_answered(turn: RecordedTurn) -> bool:
    """Return whether its last message is the assistant's text, without a call to wait for."""
    for step in reversed(turn.steps):
        if step.messages:
            last = step.messages[-1]
            return last.role == "assistant" and bool(last.text) and not last.tool_calls
    return False
