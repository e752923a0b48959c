"""Follows words through a thread: where it had them, what removed them, and which calls got them.

It reports what was stored, and names no culprit: a worker that never gets the chat may be meant to
do without it.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.formatting import counted
from statehouse.conversations._threads.text_search import text_of_value
from statehouse.conversations.model import EARLIER, FORK, INPUT, UPDATE, Step
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._decoder.request_summary import has_answer
from statehouse.integrations.langgraph._decoder.requests import (
    RecordedCall,
    StepRecords,
    has_records,
    split_answer,
    steps_by_end,
)
from statehouse.integrations.langgraph._decoder.steps import CALLED_TASK
from statehouse.integrations.langgraph._words.matching import (
    INTERRUPT_ANSWER,
    USER_MESSAGE,
    Matcher,
    part_beside_answer,
    unreadable_parts,
)
from statehouse.integrations.langgraph._words.model import (
    LOSSES,
    REASONING,
    Finding,
    FollowedWords,
    Passage,
    node_of,
)
from statehouse.integrations.langgraph._words.state import StateFollower
from statehouse.integrations.langgraph._words.steps import (
    ThreadSteps,
    is_whole_run,
    parallel_tasks,
    read_steps,
)
from statehouse.models.state import At

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_END_CHARS: Final = 120
_NOT_SEEN: Final = (
    "These words were not found in the thread, or in the memories that its steps read,"
    " as far as you may read those."  # The node leaves out other reads without a trace.
)
_ONLY_IN_REQUESTS: Final = (
    "A model was given these words, but no step was found that stored them in the thread."
)
_ONLY_IN_REPLIES: Final = (
    "A model wrote these words, but no step was found that stored them in the thread."
)
_NOT_REMOVED: Final = "No step was found that removed them from the state."
_NO_CALLS: Final = "This run has no recorded model call."
_NOT_RECORDING: Final = f"{_NO_CALLS} To record them, pass record_requests=True to Python's saver."
_WHOLE_RUNS: Final = (
    'Several nodes are stored as one step, as with durability="exit" or after a prune. What each'
    " wrote or removed is unknown, and the calls of their subgraphs may be out of order."
)
_WRITTEN_BY_HAND: Final = (
    "No model call wrote this answer: it came from update_state. The calls are of an earlier one."
)
_REWORDING: Final = "Only these words were searched for: a rewording is not found."


@for_both_clients
async def follow_words(
    client: AsyncStatehouse,
    agent_id: str,
    text: str,
    at: At | None = None,
    *,
    step_id: str = "",
    progress: Callable[[str], None] = lambda _: None,
) -> FollowedWords:
    """Follow words through a LangGraph thread, up to a point.

    The calls are those from the input that led to the last answer, or to the step `step_id`, and
    those of any earlier step that lost the words. If a node of that turn was not given the words,
    they also go back to the last call that was.

    Raises:
        InvalidRequestError: The text has no words or too many, or the thread is not LangGraph's.
        NotFoundError: There is no such thread at that point, or its history was erased.
        TrimmedError: Retention has removed the point.
    """
    matcher = Matcher(text)
    progress("reading the thread's steps")
    thread = await read_steps(client, agent_id, at, step_id)
    state = StateFollower(thread, matcher)
    await state.prepare()
    calls = _CallFollower(thread, matcher, state)
    by_step: list[_StepFindings] = []
    for position, step in enumerate(thread.steps):
        progress(f"searching step {position + 1:,} of {len(thread.steps):,}")
        found = _StepFindings(step, await state.reads_of(step), await state.changes_of(step))
        if position >= thread.turn_start:
            found.calls = await calls.calls_of(step)
        elif any(item.kind in LOSSES for item in found.changes) and not matcher.in_step(step):
            # A step that took the words out and wrote them again, as in a summary, lost nothing.
            found.calls = await calls.calls_of_earlier(step)
        if step is thread.end:
            end = Finding(thread.end_kind, step, node_of(step), _start_of_result(step))
            found.changes.append(end)
        by_step.append(found)
    progress("searching the calls of earlier turns")
    await _add_earlier_calls(by_step[: thread.turn_start], by_step[thread.turn_start :], calls)
    findings = _numbered([finding for found in by_step for finding in found.all])
    if not any(finding.kind == "first seen" for finding in findings):
        progress("searching earlier versions of the memories")
        losses = await state.earlier_versions.losses_before(state.readings.values())
        # A step reads its memories before it does anything else.
        positions = {id(step): position for position, step in enumerate(thread.steps)}
        findings = sorted([*losses, *findings], key=lambda finding: positions[id(finding.step)])
    notices = [*_notices_of_absence(thread, findings), *state.earlier_versions.notices()]
    if not calls.recorded_steps and not calls.problems:
        may_record = thread.has_lost_history or await has_records(
            client, agent_id, thread.source.commit_ts
        )
        notices.append(_NO_CALLS if may_record else _NOT_RECORDING)
    notices += _notices_of_gaps(thread, state, calls)
    marked = _with_early_calls_marked(findings, thread.steps)
    return FollowedWords(text, marked, (*notices, _REWORDING))


@dataclass(slots=True)
class _StepFindings:
    """What one step did with the words. `calls` is empty unless they are to be listed."""

    step: Step
    reads: list[Finding]
    changes: list[Finding]
    calls: list[Finding] = field(default_factory=list)

    @property
    def all(self) -> list[Finding]:
        return [*self.reads, *self.calls, *self.changes]


async def _add_earlier_calls(
    earlier: Sequence[_StepFindings], turn: Sequence[_StepFindings], follower: _CallFollower
) -> None:
    """List the calls since the nodes that lack the words in the last turn were last given them.

    Trimming the messages for a model leaves no trace in the state, so only the calls show when it
    began. Each node counts by itself: a summarizer may still get what the answering model does not.
    """
    turn_calls = [call for found in turn for call in found.calls]
    informed = _nodes_given(turn_calls)
    lacking = {call.node for call in turn_calls if call.given == "no"} - informed
    searched: list[tuple[_StepFindings, list[Finding]]] = []
    unexplained, has_reached_source = set(lacking), False
    for found in reversed(earlier):
        if not unexplained or has_reached_source:
            break
        calls = found.calls or await follower.calls_of_earlier(found.step)
        searched.append((found, calls))
        unexplained -= _nodes_given(calls)
        has_reached_source = any(finding.kind == "first seen" for finding in found.all)
    count = _steps_to_last_given([_nodes_given(calls) for _, calls in searched], lacking)
    if not count and not informed:
        # After a handoff, the last call that had them is another node's. If there is none, the
        # first that was not given them follows their source.
        had_words = [any(call.call_had_words for call in calls) for _, calls in searched]
        if any(had_words):
            count = had_words.index(True) + 1
        elif has_reached_source:
            count = len(searched)
    for found, calls in searched[:count]:
        found.calls = calls


def _steps_to_last_given(given: Sequence[set[str]], nodes: set[str]) -> int:
    """Return how many steps back include the last given call of each node that has one.

    `given` has the nodes that were given the words in each step, the latest step first.
    """
    distances: dict[str, int] = {}
    for distance, given_nodes in enumerate(given, 1):
        for node in given_nodes & nodes:
            distances.setdefault(node, distance)
    return max(distances.values(), default=0)


def _nodes_given(calls: Sequence[Finding]) -> set[str]:
    return {call.node for call in calls if call.given == "yes"}


def _numbered(findings: Sequence[Finding]) -> list[Finding]:
    numbers = itertools.count(1)
    return [
        replace(finding, number=next(numbers)) if finding.kind == "call" else finding
        for finding in findings
    ]


class _CallFollower:
    """Searches the requests and replies of steps. `calls_of` must be given them in order.

    Attributes:
        recorded_steps: The steps so far that have recorded calls.
        problems: How many records or requests cannot be read, by the sentence that says why.
    """

    def __init__(self, thread: ThreadSteps, matcher: Matcher, state: StateFollower) -> None:
        self.recorded_steps: list[Step] = []
        self.problems = Counter[str]()
        self._records = StepRecords(thread.source, thread.commits)
        self._commits = thread.commits
        self._matcher = matcher
        self._state = state

    async def calls_of(self, step: Step) -> list[Finding]:
        """Return a finding for each call that a step made, or seems to have made."""
        if not _may_have_calls(step):
            return []
        record = await self._records.of(step)
        findings = [self._search(step, call) for call in record.calls]
        if record.calls:
            self.recorded_steps.append(step)
        elif record.problem:
            self.problems[f"the record cannot be read: {record.problem}"] += 1
        # A trimmed commit does not show whether it had a record.
        had_record = record.problem and step.commit_ts in self._commits
        if not record.calls and (had_record or self._has_new_answer(step)):
            findings.append(Finding("call", step, node_of(step), given="not recorded"))
        return await self._with_result(step, findings)

    async def calls_of_earlier(self, step: Step) -> list[Finding]:
        """Return a finding for each recorded call of a step of an earlier turn."""
        if not _may_have_calls(step):
            return []
        record = await self._records.of(step)
        if record.problem and not record.calls:
            self.problems[f"the record cannot be read: {record.problem}"] += 1
        return await self._with_result(step, [self._search(step, call) for call in record.calls])

    async def _with_result(self, step: Step, calls: list[Finding]) -> list[Finding]:
        """Add what became of the words to each of a step's calls that had them."""
        if not any(call.call_had_words for call in calls):
            return calls
        had_words, result = await self._in_result(step)
        last_given = max((at for at, call in enumerate(calls) if call.given == "yes"), default=0)
        findings = []
        for index, call in enumerate(calls):
            with_result = replace(
                call,
                result_had_words=had_words,
                result=result,
                is_given_later=index < last_given,
            )
            findings.append(with_result if call.call_had_words else call)
        return findings

    def _search(self, step: Step, call: RecordedCall) -> Finding:
        finding = Finding("call", step, call.node, given="not recorded")
        try:
            passage = self._matcher.in_request(call)
        except LostValueError as error:
            self.problems[str(error)] += 1
            return finding
        finding = replace(
            finding, given="yes" if passage else "no", passage=passage, error=call.error
        )
        replies = call.replies()
        if not replies:
            return finding
        in_reply = self._matcher.in_replies(replies)
        only_in = part_beside_answer(in_reply)
        return replace(
            finding,
            # A model that only thought of the words, or only looked them up, has left them out.
            reply_had_words=in_reply is not None and not only_in,
            reply=in_reply,
            only_in=only_in,
            is_reply_empty=all(reply.is_empty for reply in replies),
            stop_reason=replies[0].stop_reason,
        )

    def _has_new_answer(self, step: Step) -> bool:
        """Return whether a step wrote an assistant's message that no recorded call accounts for.

        The caller of a subgraph repeats its messages. And one node may call the model, while a
        later one turns its result into the answer.
        """
        if step.subgraphs or not has_answer(step):
            return False
        if any(other.name == CALLED_TASK for other in self.recorded_steps):
            return False  # A message that a `@task` returns is shown with its `@entrypoint`.
        answer = [item for item in step.messages if item.role == "assistant"][-1]
        if not answer.text:
            return True
        results = (text_of_value(dict(other.updates)) for other in reversed(self.recorded_steps))
        return not any(answer.text in result for result in results)

    async def _in_result(self, step: Step) -> tuple[bool | None, Passage | None]:
        """Return whether a step's result has the words, if that is known, and where."""
        if step.status != "completed" or is_whole_run(step):
            return None, None
        passage = self._matcher.in_step(step)
        # `create_agent` runs a tool with a `Send` that can carry the whole state. Words in that
        # `Send` are no result of the step, so it is not searched.
        if passage is None and not any(message.tool_calls for message in step.messages):
            passage = await self._state.in_other_writes(step)
        if passage is None and unreadable_parts(step):
            return None, None
        return passage is not None, passage


def _may_have_calls(step: Step) -> bool:
    return step.status != "pending" and step.name not in (INPUT, FORK, EARLIER)


def _with_early_calls_marked(findings: list[Finding], steps: Sequence[Step]) -> tuple[Finding, ...]:
    """Mark the calls that lacked the words before they could have had them. Those lost nothing."""
    early = _before_the_words(findings)
    first = findings[len(early)] if len(early) < len(findings) else None
    if first is not None and first.kind == "first seen":
        if first.passage and first.passage.place.endswith((USER_MESSAGE, INTERRUPT_ANSWER)):
            # What a person wrote is listed with a step's result, but the step had it when it began.
            # For example, a run with `durability="exit"` is one step, with the question and calls.
            informed = _findings_within(first.step, early)
            early = early[: len(early) - len(informed)]
        # A parallel task may be listed later, but it began before there were any words to lose.
        for task in parallel_tasks(steps, first.step):
            early += _before_the_words(_findings_within(task, findings))
    too_early = {id(finding) for finding in early if finding.given == "no"}
    too_early -= {id(finding) for finding in _after_first_reply(findings, steps)}
    return tuple(
        replace(item, is_too_early=True) if id(item) in too_early else item for item in findings
    )


def _after_first_reply(findings: Sequence[Finding], steps: Sequence[Step]) -> list[Finding]:
    """Return the findings after the first reply that had the words, except in parallel tasks."""
    for index, finding in enumerate(findings):
        if finding.reply and finding.only_in != REASONING:
            parallel = {id(step) for step in steps_by_end(parallel_tasks(steps, finding.step))}
            return [later for later in findings[index + 1 :] if id(later.step) not in parallel]
    return []


def _before_the_words(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings up to the first that shows that something had the words."""
    for index, finding in enumerate(findings):
        if finding.kind in ("first seen", "seen again", *LOSSES) or finding.given == "yes":
            return list(findings[:index])
    return list(findings)


def _findings_within(task: Step, findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings of a step and of its subgraphs."""
    step_ids = {id(step) for step in steps_by_end([task])}
    return [finding for finding in findings if id(finding.step) in step_ids]


def _start_of_result(step: Step) -> Passage | None:
    """Return the start of a step's error, of its answer, or else of the longest thing it wrote."""
    replies = [item for item in step.messages if item.role == "assistant"]
    answers = [text for item in replies if (text := split_answer(item)[0].text)]
    texts = [step.error] if step.error else answers or sorted(step.lines(None), key=len)
    if not texts:
        return None
    text = " ".join(texts[-1].split())
    return Passage("", ((text if len(text) <= _END_CHARS else text[:_END_CHARS] + "…", False),))


def _notices_of_absence(thread: ThreadSteps, findings: Sequence[Finding]) -> Iterator[str]:
    kinds = {finding.kind for finding in findings}
    if kinds.isdisjoint({"first seen", "overwritten"}):
        if any(finding.given == "yes" for finding in findings):
            yield _ONLY_IN_REQUESTS
        elif any(finding.reply for finding in findings):
            yield _ONLY_IN_REPLIES
        else:
            yield _NOT_SEEN
    elif kinds.isdisjoint(LOSSES):
        yield _NOT_REMOVED
    if thread.end is not None and thread.end.name == UPDATE and thread.end_kind == "answer":
        yield _WRITTEN_BY_HAND


def _notices_of_gaps(
    thread: ThreadSteps, state: StateFollower, calls: _CallFollower
) -> Iterator[str]:
    """Say what could not be searched."""
    steps = thread.steps
    if thread.has_lost_history:
        yield (
            "The thread's older history was trimmed, deleted or erased. What those steps read,"
            " wrote and removed may be missing."
        )
    reasons = Counter(reason for step in steps for reason in unreadable_parts(step))
    for reason, count in sorted(reasons.items()):
        what = "binary or of an unsupported type" if reason == "unsupported" else reason
        yield f"Not searched: values of {counted(count, 'step')} that are {what}."
    if state.unread_memories:
        count = len(state.unread_memories)
        yield (
            f"Not searched: {counted(count, 'version')} of memories that steps read. They were"
            " erased or trimmed, or you may not read them."
        )
    if thread.unplaced_count:
        subgraphs = counted(thread.unplaced_count, "subgraph")
        yield f"Not searched: {subgraphs} whose calling step is not stored."
    for problem, count in calls.problems.items():
        yield f"Not searched in {counted(count, 'case')}, because {problem}."
    for name in sorted(state.unread_fields):
        yield f"Whether the field {name} kept them is unknown: its value cannot be read."
    if any(map(is_whole_run, steps)):
        yield _WHOLE_RUNS
