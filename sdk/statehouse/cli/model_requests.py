"""The part of `explain` that shows what a thread's model was given, and why a step failed."""

from collections.abc import Iterator, Sequence
from typing import Final

from statehouse._values.formatting import counted, one_line
from statehouse.cli import output
from statehouse.cli.settings import Settings
from statehouse.conversations.model import Conversation, Step
from statehouse.integrations.langgraph._decoder import request_summary
from statehouse.integrations.langgraph._decoder.request_summary import (
    CALLS_SHOWN,
    TRACEBACK_LINES_SHOWN,
    Line,
)
from statehouse.integrations.langgraph._decoder.requests import (
    StepRecord,
    answering_step,
    has_records,
    nested_steps,
    read_step_record,
)

_EARLIER_STEPS_MAX: Final = 16


class ThreadRequests:
    """The records that explain the end of a page of a LangGraph thread."""

    def __init__(self, settings: Settings, page: Conversation, *, full: bool) -> None:
        self._settings = settings
        self._page = page
        self._full = full
        self._steps = list(nested_steps(page.steps))

    def print_summary(self) -> None:
        """Print how the last request differs from the thread, and a failed step's traceback."""
        record, notice = self._last_calls(with_previous=True)
        for line in (*filter(None, [notice]), *self._call_lines(record), *self._traceback_lines()):
            output.line(line)

    def print_requests(self) -> None:
        """Print the whole of those requests. Fails if there are none."""
        record, notice = self._last_calls(with_previous=False)
        if not record.calls:
            output.fail(notice or "The thread has no answer of a model at that point.")
        requests = [call.request() for call in record.calls]
        for line in filter(None, [notice, _earlier_calls_notice(record)]):
            output.note(line)
        if self._settings.json:
            output.json_document(requests)
            return
        for number, request in enumerate(requests, 1):
            if len(requests) > 1:
                output.line(f"===== call {number} of {len(requests)}: {one_line(request.node)}")
            output.line("\n".join(request.lines()))

    def _last_calls(self, *, with_previous: bool) -> tuple[StepRecord, str]:
        """Return the record of a failed call or else of the last answer, and any caveat."""
        failed = self._failed_step()
        if failed and (record := self._read(failed, with_previous=with_previous)).calls:
            return record, ""
        answering = answering_step(self._page)
        if answering is None or not request_summary.has_answer(answering):
            # A graph may keep its answer outside a list of messages.
            record = self._latest_in_run(len(self._steps), with_previous=with_previous)
            notice = request_summary.missing_notice(record, thread_has_records=True)
            return record, notice if record.problem else ""
        record = self._read(answering, with_previous=with_previous)
        if record.calls:
            return record, ""
        is_recorded = has_records(self._settings.client, self._page.agent_id)
        notice = request_summary.missing_notice(record, thread_has_records=is_recorded)
        if record.problem or not is_recorded:
            return record, notice
        # One node may call the model, and a later one turn its result into the answer.
        end = next(index for index, step in enumerate(self._steps) if step is answering)
        earlier = self._latest_in_run(end + 1, with_previous=with_previous)
        if earlier.calls:
            notice += " This is the latest call that was recorded earlier in its run:"
        return earlier, notice

    def _latest_in_run(self, end: int, *, with_previous: bool) -> StepRecord:
        for step in self._steps[:end][::-1][:_EARLIER_STEPS_MAX]:
            record = self._read(step, with_previous=with_previous)
            if record.calls or record.problem:
                return record
            if step.starts_run and step.path == self._page.path:
                break
        return StepRecord()

    def _failed_step(self) -> Step | None:
        """Return the innermost step at which the last run failed, if it did."""
        for run in self._page.runs[-1:]:
            if run.status == "failed":
                # The other tasks of a failed step are cancelled, and count as failed too.
                failed = [step for step in nested_steps(run.steps) if step.status == "failed"]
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

    def _call_lines(self, record: StepRecord) -> Iterator[str]:
        if notice := _earlier_calls_notice(record):
            yield notice
        summaries = [request_summary.summary_of(call) for call in record.calls]
        for summary in summaries:
            start = "given to " if summary.is_readable else ""
            yield one_line(f"[{summary.node}]  {start}{summary.heading}")
            yield from _labelled(summary.all_differences if self._full else summary.differences)
            if summary.changes_heading:
                yield summary.changes_heading
                yield from _labelled(summary.changes)
        if any(summary.is_readable for summary in summaries):
            yield "Add --request for all that the model was given."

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
