"""The part of `explain` that shows what a thread's model was given, and why a step failed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse import conversations
from statehouse._values.formatting import counted, one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings
from statehouse.conversations._threads.last_answer import page_answer
from statehouse.conversations._threads.reading import read_page
from statehouse.conversations.model import INPUT, Conversation, Step
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder import removals, request_summary
from statehouse.integrations.langgraph._decoder.request_summary import (
    CALLS_SHOWN,
    TRACEBACK_LINES_SHOWN,
    Line,
)
from statehouse.integrations.langgraph._decoder.requests import (
    RecordedCall,
    StepRecord,
    answering_step,
    has_records,
    read_commit_records,
    read_step_record,
    steps_by_end,
    steps_leading_to,
)
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, WRITES, GraphKeys
from statehouse.integrations.langgraph._words.model import node_of

if TYPE_CHECKING:
    from statehouse import Statehouse

_QUESTION_WIDTH: Final = 200


class _Found(NamedTuple):
    """The records that explain an answer or a failure, each with its step, and any caveat."""

    records: list[tuple[Step, StepRecord]]
    notice: str = ""


def print_requests_of_commit(settings: Settings, agent: str, commit_ts: int) -> bool:
    """Print the whole requests of the steps whose results a commit stored. Fails if there are none.

    `explain --text` names each step by that commit. Returns False, and prints nothing, if the
    commit stored no step of this LangGraph thread.
    """
    records = read_commit_records(settings.client, agent, commit_ts)
    steps, has_results = _steps_of_commit(settings.client, agent, commit_ts)
    if not (records or steps or has_results):
        return False
    calls = [call for record in records.values() for call in record.calls]
    notices = [
        request_summary.missing_notice(record, thread_has_records=True)
        for record in records.values()
        if record.problem
    ]
    if not notices:
        for step in steps:
            if not records.get(step.task_id, StepRecord()).calls:
                notices.append(_no_call_notice(settings.client, agent, step))
    notice = "\n".join(dict.fromkeys(notices))
    if not calls:
        output.fail(notice or f"No model call was recorded for the step of commit {commit_ts}.")
    if notice:
        output.note(notice)
    _print_calls(settings, calls)
    return True


def _steps_of_commit(client: Statehouse, agent: str, commit_ts: int) -> tuple[list[Step], bool]:
    """Return the steps of a commit, and whether it has the result of any task.

    A result cannot be decoded as a step if its worker was killed before it stored the checkpoint.
    """
    steps: list[Step] = []
    keys: list[str] = []
    with suppress(NotFoundError, TrimmedError):
        events = list(client.replay(agent, commit_ts, commit_ts, preview_bytes=0))
        keys = [item.key for event in events for item in event.operations if not item.deleted]
        for commit in conversations.decode_commits(client, agent, events).values():
            if commit.framework == "langgraph":
                steps += [step for step in commit.steps if step.commit_ts == commit_ts]
        checkpoints = [key for key in keys if key.startswith(CHECKPOINTS)]
        if checkpoints and not steps:
            # The input of an `@entrypoint` is stored in a checkpoint, and only a page shows it.
            graph, _ = GraphKeys.of_checkpoint(agent, checkpoints[-1])
            page = read_page(client, agent, commit_ts, path=graph.ns, limit=1, with_abandoned=False)
            inputs = [step for step in page.steps if step.name == INPUT]
            steps = [step for step in inputs if step.commit_ts == commit_ts]
    return steps, any(key.startswith(WRITES) for key in keys)


def _no_call_notice(client: Statehouse, agent: str, step: Step) -> str:
    notice = one_line(f"[{node_of(step)}] made no recorded model call in this step.")
    if request_summary.has_answer(step) and not has_records(client, agent, step.commit_ts):
        return f"{notice} {request_summary.NOT_RECORDING}"
    return notice


def _print_calls(settings: Settings, calls: Sequence[RecordedCall]) -> None:
    if settings.json:
        output.json_document([call.to_dict() for call in calls])
        return
    lines = []
    for number, call in enumerate(calls, 1):
        lines += [f"===== call {number} of {len(calls)}: {one_line(call.node)}", *call.lines()]
    output.line("\n".join(lines))


class ThreadRequests:
    """The records that explain the end of a page of a LangGraph thread.

    `at` is the commit that the user passed as `--at`, or 0.
    """

    def __init__(self, settings: Settings, page: Conversation, at: int, *, full: bool) -> None:
        self._at = at
        self._settings = settings
        self._page = page
        self._full = full

    def print_summary(self) -> None:
        """Print how the last requests differ from the thread, and a failed step's traceback."""
        found = self._find(with_previous=True)
        for line in (*filter(None, [self._tokens_line(), found.notice]), *self._call_lines(found)):
            output.line(line)
        for line in self._traceback_lines():
            output.line(line)

    def print_requests(self) -> None:
        """Print the whole of those requests. Fails if there are none."""
        records, notice = self._find(with_previous=False)
        calls = [call for _, record in records for call in record.calls]
        if not calls:
            output.fail(notice or "The thread has no recorded request at that point.")
        for line in filter(None, [notice, *(_earlier_calls_notice(item) for _, item in records)]):
            output.note(line)
        _print_calls(self._settings, calls)

    def _find(self, *, with_previous: bool) -> _Found:
        """Return the record of a failed step that called a model, or else of the last answer."""
        failed = self._failed_step()
        if failed and (record := self._read(failed, with_previous=with_previous)).calls:
            return _Found([(failed, record)], self._failure_notice(failed))
        answering = answering_step(self._page)
        if update_notice := self._update_notice():
            return self._before_update(answering, update_notice, with_previous=with_previous)
        if answering is None or not request_summary.has_answer(answering):
            # A graph may keep its answer outside a list of messages.
            return self._latest_in_run(None, with_previous=with_previous)
        record = self._read(answering, with_previous=with_previous)
        if record.calls:
            return _Found([(answering, record)])
        is_recorded = has_records(self._settings.client, self._page.agent_id, self._page.commit_ts)
        notice = request_summary.missing_notice(record, thread_has_records=is_recorded)
        if record.problem or not is_recorded:
            return _Found([], notice)
        # One node may call the model, and a later one turn its result into the answer.
        earlier = self._latest_in_run(answering, with_previous=with_previous)
        if earlier.records:
            notice += " These are the latest calls that were recorded earlier in its run:"
        return _Found(earlier.records, notice)

    def _tokens_line(self) -> str:
        """A count that is too low shows that the provider has cut the request."""
        answer = page_answer(self._page)
        if answer is None or answer.usage is None or not answer.usage.input_tokens:
            return ""
        tokens = counted(answer.usage.input_tokens, "input token")
        return f"The provider counted {tokens} for this answer."

    def _update_notice(self) -> str:
        """Say so if the last answer was written or edited from outside a run, as by a person."""
        answer = page_answer(self._page)
        for step in self._page.steps:
            if answer is not None and step.id == answer.step_id:
                return request_summary.update_notice(step, answer)
        return ""

    def _before_update(self, answering: Step | None, notice: str, *, with_previous: bool) -> _Found:
        """Return the latest records before an answer that no model call wrote."""
        record = self._read(answering, with_previous=with_previous) if answering else StepRecord()
        if answering and record.calls:  # It wrote the answer that was edited.
            earlier = _Found([(answering, record)])
        else:
            earlier = self._latest_in_run(answering, with_previous=with_previous)
        if earlier.records:
            notice += " What follows was given for an earlier answer:"
        return _Found(earlier.records, notice)

    def _latest_in_run(self, last: Step | None, *, with_previous: bool) -> _Found:
        records: list[tuple[Step, StepRecord]] = []
        for step in reversed(steps_leading_to(self._page, last)):
            record = self._read(step, with_previous=with_previous)
            if record.problem:
                notice = request_summary.missing_notice(record, thread_has_records=True)
                return _Found(records, notice)
            if record.calls:
                records.insert(0, (step, record))
            if sum(len(item.calls) for _, item in records) >= CALLS_SHOWN:
                break
        return _Found(records)

    def _failure_notice(self, failed: Step) -> str:
        """Say that the calls are not those of the last answer, which `explain` has just shown."""
        messages = [item for step in steps_leading_to(self._page, failed) for item in step.messages]
        questions = [item for item in messages if item.role == "user" and not item.is_internal]
        after = f", after {one_line(str(questions[0])[:_QUESTION_WIDTH])}" if questions else ""
        return f"The last run failed{after}. These are the calls of the step that failed:"

    def _failed_step(self) -> Step | None:
        """Return the innermost step at which the last run failed, if it did."""
        for run in self._page.runs[-1:]:
            if run.status == "failed":
                # The other tasks of a failed step are cancelled, and count as failed too.
                failed = [step for step in steps_by_end(run.steps) if step.status == "failed"]
                causes = [step for step in failed if not step.error.startswith("CancelledError")]
                return next(iter(causes or failed), None)
        return None

    def _read(self, step: Step, *, with_previous: bool = False) -> StepRecord:
        return read_step_record(
            self._settings.client,
            self._page.agent_id,
            step,
            limit=None if self._full else CALLS_SHOWN,
            with_previous=with_previous,
        )

    def _call_lines(self, found: _Found) -> Iterator[str]:
        summaries = []
        history = removals.History()
        if any(request_summary.needs_removals(record) for _, record in found.records):
            history = removals.history_before(self._settings.client, self._page)
        for step, record in found.records:
            if notice := _earlier_calls_notice(record):
                yield notice
            removed = removals.removed_before(step, self._page.steps, history)
            summaries += [request_summary.summary_of(call, removed) for call in record.calls]
        for summary in summaries:
            start = "given to " if summary.is_readable else ""
            yield one_line(f"[{summary.node}]  {start}{summary.heading}")
            yield from _labelled(summary.failure)
            yield from _labelled(summary.all_differences if self._full else summary.differences)
            for comparison in summary.comparisons:
                yield one_line(comparison.heading)
                yield from _labelled(comparison.all_changes if self._full else comparison.changes)
        if any(summary.is_readable for summary in summaries):
            yield self._request_hint(found)

    def _request_hint(self, found: _Found) -> str:
        commits = list(dict.fromkeys(step.commit_ts for step, _ in found.records))
        if not self._at or commits == [self._at]:
            return "Add --request for all that the model was given."
        # With --request, the commit that was given may select another step than these.
        options = " or ".join(f"--at {commit_ts}" for commit_ts in commits)
        return f"Use --request with {options} for all that the model was given."

    def _traceback_lines(self) -> Iterator[str]:
        failed = self._failed_step()
        if failed is None:
            return
        yield one_line(f"[{failed.name}]  failed: {failed.error}")
        lines = self._read(failed).traceback.splitlines()
        if len(lines) > TRACEBACK_LINES_SHOWN and not self._full:
            omitted = counted(len(lines) - TRACEBACK_LINES_SHOWN, "earlier line")
            lines = [f"... add --full for {omitted}", *lines[-TRACEBACK_LINES_SHOWN:]]
        yield from (f"  {one_line(line)}" for line in lines)


def _earlier_calls_notice(record: StepRecord) -> str:
    if not record.earlier_count:
        return ""
    return f"Add --full for {counted(record.earlier_count, 'earlier call')} of that step."


def _labelled(lines: Sequence[Line]) -> Iterator[str]:
    for label, text in lines:
        yield f"  {label:8}  {one_line(text)}"
