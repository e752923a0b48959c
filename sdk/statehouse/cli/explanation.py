"""The short form of `explain`: the answer, and the inputs that are most likely to be its cause."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from statehouse import ABSENT, conversations
from statehouse._values.formatting import format_ts, format_value_summary, one_line
from statehouse.cli.conversation import step_lines
from statehouse.conversations import causes, is_framework_key
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph.store_layout import memory_name
from statehouse.models.events import Read, format_metadata
from statehouse.models.explanation import ExplainedCommit, Explanation

if TYPE_CHECKING:
    from statehouse import Statehouse

TREE_LINES_MAX: Final = 20
"""A tree of this size is short enough to be printed whole."""
_INPUTS_DETAILED_MAX: Final = 3
_INPUTS_LISTED_MAX: Final = 8
_TEXT_WIDTH_MAX: Final = 200
_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)


def short_lines(
    client: Statehouse, explanation: Explanation, root: ExplainedCommit, headline: str
) -> Iterator[str]:
    """Yield the commit that set the value, and its inputs: changed ones first, then by rank."""
    yield headline
    yield from (f"  {line}" for line in _context_lines(client, explanation, root))
    for cause in root.metadata.caused_by[:_INPUTS_LISTED_MAX]:
        commit = explanation.commits.get(cause)
        yield "  ".join(
            [f"caused by {cause}", *(format_metadata(commit.metadata) if commit else ())]
        )
    inputs = _inputs(explanation, root)
    replaced = {
        read: causes.replaced_value(client, read)
        for read in list(inputs)[: causes.MEMORIES_COMPARED_MAX]
    }
    ordered = sorted(
        replaced,
        key=lambda read: causes.priority(
            read, is_changed=replaced[read] is not ABSENT, runs_ago=inputs[read]
        ),
    )
    for index, read in enumerate(ordered[:_INPUTS_LISTED_MAX]):
        is_changed = replaced[read] is not ABSENT
        notes = ["changed"] * is_changed + [f"rank {read.rank}"] * bool(read.rank)
        name = one_line(memory_name(read.agent_id, read.key))
        yield "  ".join(
            [f"read {name} " + (f"v{read.version}" if read.version else "(absent)"), *notes]
        )
        if index == 0 or (is_changed and index < _INPUTS_DETAILED_MAX):
            yield from (f"  {line}" for line in _input_lines(client, read, replaced[read]))
    if (omitted := len(inputs) - _INPUTS_LISTED_MAX) > 0:
        yield f"and {omitted:,} more reads"
    if explanation.truncated:
        yield "Earlier commits were not examined: set a higher limit to include them."
    yield f"Add --full for the tree of {len(explanation.commits):,} commits."


def _inputs(explanation: Explanation, root: ExplainedCommit) -> dict[Read, int]:
    """Return what a commit and the steps of its conversation read, latest first.

    Each read has the number of later commits that read something.
    """
    commits, pending = {}, [root]
    while pending:
        commit = pending.pop()
        if commit.commit_ts not in commits:
            commits[commit.commit_ts] = commit
            earlier = [read.commit_ts for read in commit.reads if _is_bookkeeping(read)]
            known = map(explanation.commits.get, (*commit.linked, *earlier))
            pending += filter(None, known)
    per_commit = (
        [read for read in commits[commit_ts].reads if not _is_bookkeeping(read)]
        for commit_ts in sorted(commits, reverse=True)
    )
    inputs: dict[tuple[str, str, str, int], tuple[Read, int]] = {}
    for age, reads in enumerate(filter(None, per_commit)):
        for read in reads:
            inputs.setdefault((read.namespace, read.agent_id, read.key, read.version), (read, age))
    return dict(inputs.values())


def _is_bookkeeping(read: Read) -> bool:
    return not read.observed and is_framework_key(read.agent_id, read.key)


def _context_lines(
    client: Statehouse, explanation: Explanation, root: ExplainedCommit
) -> list[str]:
    """Return the step that wrote the explained value, after the user's message that led to it."""
    names = explanation.agent_id, explanation.key
    version = next((row.version for row in root.operations if (row.agent_id, row.key) == names), 0)
    with suppress(*_READ_ERRORS):
        if writer := version and conversations.written_by(client, *names, version):
            question = causes.question_before(client, writer)
            lines = [f"in thread {one_line(writer.agent_id)}"] if writer.steps else []
            lines += [f"user: {_shortened(question)}"] if question else []
            return lines + [line for step in writer.steps[-1:] for line in step_lines(step)[-3:]]
    return []


def _input_lines(client: Statehouse, read: Read, replaced: Any) -> Iterator[str]:
    if not read.version:
        return
    client = client.with_options(namespace=read.namespace)
    with suppress(*_READ_ERRORS):
        record = client.get_state(read.agent_id, read.key, version=read.version)
        if record.commit_ts != read.commit_ts:
            return
        absence = "erased" if record.erased else "deleted"
        value = format_value_summary(record.value, _TEXT_WIDTH_MAX) if record.exists else absence
        yield f"value: {value}"
        if replaced is not ABSENT:
            yield f"was:   {format_value_summary(replaced, _TEXT_WIDTH_MAX)}"
        writer = conversations.written_by(client, read.agent_id, read.key, read.version)
        if writer is None:
            return
        parts = [f"written by {writer.commit_ts}", format_ts(writer.committed_at)]
        if writer.steps:
            parts.append(one_line(f"in thread {writer.agent_id}  [{writer.steps[-1].name}]"))
        yield "  ".join(parts + ([] if writer.steps else format_metadata(writer.metadata)))
        if question := causes.question_before(client, writer):
            yield f"after user: {_shortened(question)}"


def _shortened(text: str) -> str:
    return one_line(text if len(text) <= _TEXT_WIDTH_MAX else text[:_TEXT_WIDTH_MAX] + "...")
