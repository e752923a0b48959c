"""Summarizes each run of many threads as one row, for comparing releases, days or customers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.config import user_metadata
from statehouse.conversations._decoding.decoders import decoder_of
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import Labels, ThreadStatus, check_status
from statehouse.conversations._threads.exporting import read_threads
from statehouse.conversations._threads.outline import (
    OutlineRun,
    OutlineStep,
    is_only_update,
    totals_of,
    with_subagents,
)
from statehouse.conversations._threads.outlining import outline_of_page
from statehouse.conversations._threads.overview import UNREADABLE
from statehouse.conversations._threads.threads import checked_labels, checked_sort_key
from statehouse.conversations.model import EARLIER, Placeholder, Status, Thread, TokenUsage

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_RUN_STATUSES: Final = {"waiting": "interrupted", "failed": "failed"}
_TOOL_NODE: Final = "tools"
"""The node in which LangChain's agents run their tools."""
_ERROR_TYPE: Final = re.compile(
    r"[A-Za-z_][\w.]*(?=\()"  # Python's repr
    r"|\w*(Error|Exception)(?=: )"  # JavaScript's name
    r"|([A-Z][A-Z_]+|\d{3})(?=: |$)"  # Google ADK's code
    r"|API Error: \d{3}",  # Claude Agent SDK
    re.ASCII,
)
"""The rest of an error is left out, because it may quote a message."""


class ToolUse(NamedTuple):
    """A tool call, without its arguments and result.

    Attributes:
        name: The tool.
        failed: Whether it raised, or its result is marked as an error. None if it has no result,
            or if the framework does not mark errors.
    """

    name: str
    failed: bool | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """One call to a framework, such as `invoke`, without any message's text. None is unknown.

    Attributes:
        agent_id: The agent of its thread.
        thread_id: The framework's own id of that thread.
        framework: Such as `langgraph`.
        users: The ids of the thread's users.
        run_id: As `ConversationRun.id`.
        metadata: This run's scalar metadata, as text. The value of a credential is `<redacted>`.
        tags: This run's tags.
        status: `completed`, `failed`, `interrupted`, or `pending` if it has not ended. A call that
            resumes it is another run, and does not change this.
        error_type: If it failed, the class or code of the error, such as `TimeoutError`.
        is_abandoned: Whether the thread did not continue from it, as after a regeneration.
        started_at: The first time that it recorded.
        duration: From its start to its end.
        tokens: The tokens that were recorded, with those of subagents, by model. The model is ""
            if it is unknown.
        input_tokens: Their sum, or None if a model call is known to be missing.
        output_tokens: The same for the output.
        tool_calls: The calls that its models asked for, in order.
        counts_only_messages: Whether some requests were not recorded, so that the tokens lack any
            call that left no message, such as a router's.
    """

    agent_id: str
    thread_id: str
    framework: str
    users: tuple[str, ...]
    run_id: str
    metadata: Mapping[str, str] | None
    tags: tuple[str, ...] | None
    status: Status | None
    error_type: str | None
    is_abandoned: bool
    started_at: datetime | None
    duration: timedelta | None
    tokens: Mapping[str, TokenUsage] | None
    input_tokens: int | None
    output_tokens: int | None
    tool_calls: tuple[ToolUse, ...] | None
    counts_only_messages: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Return its line of `threads --export --runs`, with `duration_s` in seconds.

        `tokens` is a list there, so that a table has the same columns whichever models were used.
        """
        tokens = [
            {"model": model or None, **_usage_dict(usage)}
            for model, usage in (self.tokens or {}).items()
        ]
        calls = self.tool_calls
        return {
            "agent_id": self.agent_id,
            "thread_id": self.thread_id,
            "framework": self.framework,
            "users": list(self.users),
            "run_id": self.run_id,
            "metadata": None if self.metadata is None else dict(self.metadata),
            "tags": None if self.tags is None else list(self.tags),
            "status": self.status,
            "error_type": self.error_type,
            "is_abandoned": self.is_abandoned,
            "started_at": self.started_at.isoformat() if self.started_at else None,
            "duration_s": self.duration.total_seconds() if self.duration else None,
            "tokens": tokens or None,
            "input_tokens": self.input_tokens,
            "output_tokens": self.output_tokens,
            "counts_only_messages": self.counts_only_messages,
            "tool_calls": None if calls is None else [call._asdict() for call in calls],
        }


def _usage_dict(usage: TokenUsage) -> dict[str, Any]:
    # A provider that does not report its cache cannot be told from one that reports 0.
    return usage.to_dict() | {
        "cache_read_tokens": usage.cache_read_tokens or None,
        "cache_write_tokens": usage.cache_write_tokens or None,
    }


@for_both_clients
async def find_runs(
    client: AsyncStatehouse,
    *,
    metadata: Mapping[str, str | int | float | bool] | None = None,
    tags: Iterable[str] | None = None,
    framework: str | None = None,
    status: ThreadStatus | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
) -> list[RunSummary]:
    """Find the runs that match all filters, in the threads that the caller may read.

    It reads every thread that was active since `since`, unless a user or a framework narrows that.
    Runs that were deleted, erased or trimmed are missing.

    Args:
        client: The client.
        metadata: Values that the run must have, such as `{"release": "r2"}`, compared as text.
            A user, such as `user_id`, selects all runs of that user's threads.
        tags: Tags that the run must all have.
        framework: Such as `langgraph`.
        status: `waiting` for the runs that were interrupted, or `failed`.
        since: The earliest start, inclusive. Times must be timezone-aware.
        until: The latest start, exclusive.

    Returns:
        The runs, thread by thread, beginning with the most recently active thread.

    Raises:
        InvalidRequestError: A filter is malformed.
    """
    search = RunSearch(
        metadata=metadata, tags=tags, framework=framework, status=status, since=since, until=until
    )
    async with aclosing(read_threads(client, search.thread_filters, search.read)) as threads:
        return [run async for _, found in threads for run in found.runs]


class ThreadRuns(NamedTuple):
    """The matching runs of one thread, and whether all its steps could be read."""

    runs: list[RunSummary]
    is_complete: bool


class RunSearch:
    """The filters of `find_runs`, split into those for threads and those for their runs.

    Most frameworks index only a thread's latest metadata, tags and status. Selecting threads by
    those would miss earlier runs.
    """

    def __init__(
        self,
        *,
        metadata: Mapping[str, Any] | None,
        tags: Iterable[str] | None,
        framework: str | None,
        status: ThreadStatus | None,
        since: datetime | None,
        until: datetime | None,
    ) -> None:
        check_status(status)
        if until is not None:
            checked_sort_key(until, argument="until")
        others = dict(metadata or {})
        users = {name: others.pop(name) for name in user_metadata() if name in others}
        self.thread_filters = {"metadata": users, "framework": framework, "since": since}
        self._labels = checked_labels(others, tags=tags or ())
        self._status = status and _RUN_STATUSES[status]
        self._since = since
        self._until = until

    async def read(self, source: Source, thread: Thread) -> ThreadRuns:
        """Return the matching runs of a thread."""
        decoder = decoder_of(thread.framework)
        if decoder is None:
            return ThreadRuns([], is_complete=False)
        try:
            paths = await decoder.paths(source)
            if "" not in paths:
                return ThreadRuns([], is_complete=True)
            page = await decoder.read_with_abandoned(source, paths, "", None, None)
            outline = await outline_of_page(source.client, page)
            runs = [run for run in outline.runs if _is_call(run) and self._is_in_period(run)]
            labels = await decoder.run_labels(source, [run.run for run in runs]) if runs else []
        except UNREADABLE:
            return ThreadRuns([], is_complete=False)

        calls = _tool_calls(outline.runs, marks_errors=decoder.marks_tool_errors)
        summaries = [
            _summary(thread, run, own_labels, calls[run])
            for run, own_labels in zip(runs, labels, strict=True)
            if (own_labels or Labels()).includes(self._labels)
        ]
        matches = [run for run in summaries if self._status in (None, run.status)]
        return ThreadRuns(matches, is_complete=not any(map(_is_unreadable, outline.steps)))

    def _is_in_period(self, run: OutlineRun) -> bool:
        time = run.run.started_at or run.ended_at
        if time is None:
            return self._since is None and self._until is None
        is_early = self._since is not None and time < self._since
        is_late = self._until is not None and time >= self._until
        return not (is_early or is_late)


def _is_call(run: OutlineRun) -> bool:
    """Return False for an `update_state`, and for what only stands in for lost steps."""
    is_lost = all(item.follows_loss for item in run.steps)
    return not (is_lost or is_only_update(run.run))


def _is_unreadable(item: OutlineStep) -> bool:
    has_placeholder = any(isinstance(message.text, Placeholder) for message in item.messages)
    return has_placeholder or item.step.name == EARLIER


def _summary(
    thread: Thread, run: OutlineRun, labels: Labels | None, calls: Sequence[ToolUse]
) -> RunSummary:
    steps = list(with_subagents(run.steps))
    totals = totals_of(run.steps, is_cut=run.is_cut, stopped_at=run.resumes_from)
    status = _status(run)
    # A run that was stored at once, as with `durability="exit"`, has no time of its start.
    is_timed = not (totals.lacks_time or any(item.step.is_checkpoint for item in run.steps[:1]))
    has_duration = is_timed and status != "pending" and not totals.lacks_steps

    tokens: dict[str, TokenUsage] = {}
    for item in steps:
        for message in item.responses:
            if message.usage is not None:
                tokens[message.model] = tokens.get(message.model, TokenUsage()) + message.usage
    total = sum(tokens.values(), TokenUsage())
    has_total = bool(tokens) and not totals.lacks_calls

    metadata = None
    if labels is not None:
        metadata = {name: values[-1] for name, values in labels.redacted().metadata.items()}
    return RunSummary(
        agent_id=thread.agent_id,
        thread_id=thread.thread_id,
        framework=thread.framework,
        users=tuple(user.id for user in thread.users),
        run_id=run.run.id,
        metadata=metadata,
        tags=None if labels is None else labels.tags,
        status=status,
        error_type=_error_type(run) if status == "failed" else None,
        is_abandoned=run.steps[0].step.is_abandoned,
        started_at=run.run.started_at,
        duration=totals.duration if has_duration and totals.duration else None,
        tokens=tokens or None,
        input_tokens=total.input_tokens if has_total else None,
        output_tokens=total.output_tokens if has_total else None,
        tool_calls=None if any(map(_is_unreadable, steps)) else tuple(calls),
        counts_only_messages=totals.counts_only_messages,
    )


def _status(run: OutlineRun) -> Status | None:
    if run.run.status != "completed":
        return run.run.status
    # An ADK run goes on to its end after it has asked.
    if any(item.step.status == "interrupted" for item in run.steps):
        return "interrupted"
    return None if run.steps[-1].follows_loss else "completed"


def _error_type(run: OutlineRun) -> str | None:
    errors = [item.step.error for item in run.failures if item.step.status == "failed"]
    match = _ERROR_TYPE.match(errors[-1]) if errors else None
    return match[0] if match else None


def _tool_calls(
    runs: Sequence[OutlineRun], *, marks_errors: bool
) -> dict[OutlineRun, list[ToolUse]]:
    """Return the calls of each run. After an approval, a call's result is in a later run."""
    calls: dict[OutlineRun, list[ToolUse]] = {run: [] for run in runs}
    # Some providers reuse ids, so a result belongs to the latest call that still has none.
    unanswered: dict[str, list[tuple[OutlineRun, int]]] = {}

    def answer(call_id: str, *, failed: bool | None) -> None:
        owner, position = unanswered[call_id].pop()
        calls[owner][position] = calls[owner][position]._replace(failed=failed)
        if not unanswered[call_id]:
            del unanswered[call_id]

    for run in runs:
        if run.has_input:
            unanswered.clear()
        for item in with_subagents(run.steps):
            for message in item.generated:
                for call in message.tool_calls:
                    unanswered.setdefault(call.id, []).append((run, len(calls[run])))
                    calls[run].append(ToolUse(call.name, failed=None))
            for message in item.messages:
                if message.role == "tool" and message.tool_call_id in unanswered:
                    is_known = message.is_error or marks_errors
                    answer(message.tool_call_id, failed=message.is_error if is_known else None)
        # A tool that raises leaves no result, and its step does not name the call.
        if _count_raising_tools(run) == len(unanswered):
            for call_id in list(unanswered):
                answer(call_id, failed=True)
    return calls


def _count_raising_tools(run: OutlineRun) -> int:
    steps = [item.step for item in run.failures]
    return sum(step.status == "failed" and step.name == _TOOL_NODE for step in steps)
