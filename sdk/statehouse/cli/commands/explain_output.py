"""The output of `explain`: a tree, or the answer with one line for each of its inputs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Final

import click

from statehouse import conversations
from statehouse._values.codec import Preview
from statehouse._values.formatting import counted, escape, format_login, format_ts, one_line
from statehouse.cli.common.conversation import step_descriptions, step_lines
from statehouse.conversations import is_framework_key
from statehouse.conversations._attribution import causes
from statehouse.conversations._threads.detection import framework_keys
from statehouse.conversations._threads.last_answer import page_answer
from statehouse.conversations._threads.reading import read_page
from statehouse.conversations._threads.redaction import for_display, redacted_value
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.integrations.langgraph._decoder.requests import ANSWER_LOOKBACK_STEPS
from statehouse.integrations.langgraph._format.layout import NEWEST
from statehouse.memories.store_layout import memory_name
from statehouse.models import ABSENT
from statehouse.models.events import Read, format_metadata
from statehouse.models.explanation import ExplainedCommit, Explanation, Tree

if TYPE_CHECKING:
    from statehouse import Statehouse
    from statehouse.cli.common.settings import Settings
    from statehouse.conversations import AgentCommit, Conversation, Message
    from statehouse.models.events import Operation
    from statehouse.models.state import At, StateResult

_TREE_LINES_MAX: Final = 50
"""A tree of this size is short enough to be printed whole."""
_CONVERSATION_LINES_MAX: Final = 22
"""The same for a tree with the steps of a conversation, whose summary is easier to read."""
UNKNOWN_SOURCES: Final = "Its sources are unknown: not all of its writer's reads were recorded."
_DISTANCE_MAX: Final = 8
_INPUTS_DETAILED_MAX: Final = 3
_VERSIONS_LISTED_MAX: Final = 3
"""Of one key. A bot that rewrites a profile in each turn reads as many versions as it has turns."""
_CAUSES_LISTED_MAX: Final = 8
_TOOL_RESULTS_LISTED_MAX: Final = 6
_TEXT_WIDTH_MAX: Final = 200
_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)

_Key = tuple[str, str, str]
"""A namespace, an agent and a key."""


def last_page(client: Statehouse, agent: str, at: At | None) -> Conversation | None:
    """Return the latest steps of a thread, or None if the agent is not a thread."""
    with suppress(InvalidRequestError, NotFoundError, PermissionDeniedError):
        return read_page(client, agent, at, limit=ANSWER_LOOKBACK_STEPS, with_abandoned=False)
    return None


def last_answer(client: Statehouse, page: Conversation) -> tuple[str, int] | None:
    """Return a key and the commit that stored a page's last answer, or else its last step."""
    agent = page.agent_id
    with suppress(InvalidRequestError, NotFoundError, PermissionDeniedError):
        points = [(step.id, causes.applied_at(step)) for step in page.steps]
        if answer := page_answer(page):
            points.append((answer.step_id, answer.commit_ts))
        for step_id, commit_ts in points[-1:]:
            for event in client.replay(agent, commit_ts, commit_ts, preview_bytes=0):
                keys = [
                    item.key
                    for item in event.operations
                    if is_framework_key(agent, item.key, page.framework)
                ]
                return next(
                    ((key, commit_ts) for key in (NEWEST, step_id, *keys) if key in keys), None
                )
    return None


def explanation_lines(
    settings: Settings,
    explanation: Explanation,
    root: ExplainedCommit,
    *,
    is_answer: bool,
    full: bool,
    raw: bool,
) -> Iterator[str]:
    """Yield the tree, its nearest part or its summary. The lines are escaped and styled."""
    described = explanation
    if is_answer and not full:
        # Only the summary is shown, and decoding all steps of a long run can take minutes.
        described = replace(explanation, commits={root.commit_ts: root})
    descriptions = {} if raw else step_descriptions(settings, described)
    fetch = cache(partial(_fetch, settings.client, None if full else _TEXT_WIDTH_MAX))
    tree = Tree(explanation, descriptions, fetch, full=full)
    lines_max = _CONVERSATION_LINES_MAX if descriptions else _TREE_LINES_MAX
    if full or raw or (not is_answer and len(explanation.tree(descriptions)) <= lines_max):
        yield from map(escape, tree.lines())
        return
    nearest = None if is_answer or descriptions else _nearest_part(explanation)
    if nearest is None:
        yield from _short_lines(settings.client, explanation, root, tree.heading())
    else:
        yield from map(escape, Tree(nearest, {}, fetch).lines())
    if explanation.truncated:
        yield "Earlier commits were not examined: set a higher limit to include them."
    yield f"Add --full for the tree of {len(explanation.commits):,} commits."


def _fetch(client: Statehouse, preview_bytes: int | None, read: Read) -> StateResult | None:
    """Return the version that was read, or None if it cannot be read now."""
    with suppress(*_READ_ERRORS):
        record = client.with_options(namespace=read.namespace).get_state(
            read.agent_id, read.key, version=read.version, preview_bytes=preview_bytes
        )
        # If the agent's name was reused for a fork, this number may now be another version's.
        if record.commit_ts == read.commit_ts:
            return for_display(record)
    return None


def _nearest_part(explanation: Explanation) -> Explanation | None:
    """Omit the distant commits so that the tree fits. None if the direct inputs alone do not."""
    nearest = None
    for distance in range(1, _DISTANCE_MAX + 1):
        commits = {
            ts: item for ts, item in explanation.commits.items() if item.distance <= distance
        }
        part = replace(explanation, commits=commits, truncated=False)
        if len(part.tree()) > _TREE_LINES_MAX:
            break
        nearest = part
    return nearest


def _short_lines(
    client: Statehouse, explanation: Explanation, root: ExplainedCommit, heading: list[str]
) -> Iterator[str]:
    """Yield the commit that set the value, and all its inputs. The lines are escaped and styled."""
    writer = _writer(client, explanation, root)
    turn = causes.turn_inputs(client, writer) if writer else causes.TurnInputs()
    yield from map(escape, [*heading, *_context_lines(explanation, root, writer, turn)])
    users = causes.authors_of(client, writer) if writer else ()
    answer = _answer(explanation, root, writer)
    versions = _versions_by_key(_inputs(explanation, root, _bookkeeping(client, explanation)))
    described = {
        read: causes.memory_line(client, read, question=turn.question, answer=answer, users=users)
        for reads in versions.values()
        for read in reads[:_VERSIONS_LISTED_MAX]
    }
    # A key stands where its likeliest version would, and begins with the one that was read last.
    keys = dict.fromkeys(_key_of(item.read) for item in causes.in_guessed_order(described.values()))
    memories = [described[read] for key in keys for read in versions[key][:_VERSIONS_LISTED_MAX]]
    for index, memory in enumerate(memories):
        replaced = redacted_value(memory.read.key, causes.replaced_value(client, memory.read))
        yield _memory_line(memory, is_changed=replaced is not ABSENT)
        is_notable = replaced is not ABSENT or memory.other_users
        if index == 0 or (is_notable and index < _INPUTS_DETAILED_MAX):
            yield from (escape(f"  {line}") for line in _origin_lines(client, memory, replaced))
        reads = versions[_key_of(memory.read)]
        if len(reads) > _VERSIONS_LISTED_MAX and memory.read == reads[_VERSIONS_LISTED_MAX - 1]:
            yield _omitted_versions_line(reads, is_complete=not explanation.truncated)
    if len(keys) > 1:
        yield causes.ORDER_NOTICE


def _key_of(read: Read) -> _Key:
    return read.namespace, read.agent_id, read.key


def _versions_by_key(reads: Sequence[Read]) -> dict[_Key, list[Read]]:
    versions: dict[_Key, list[Read]] = {}
    for read in reads:
        versions.setdefault(_key_of(read), []).append(read)
    return versions


def _omitted_versions_line(reads: Sequence[Read], *, is_complete: bool) -> str:
    count = counted(len(reads) - _VERSIONS_LISTED_MAX, "more version")
    name = one_line(memory_name(reads[0].agent_id, reads[0].key))
    at_least = "" if is_complete else "at least "
    return escape(f"... left out: {at_least}{count} of {name}, read earlier; see `history`")


def _inputs(explanation: Explanation, root: ExplainedCommit, bookkeeping: set[Read]) -> list[Read]:
    """Return what a commit and the steps of its conversation read, latest first."""
    commits, pending = {}, [root]
    while pending:
        commit = pending.pop()
        if commit.commit_ts not in commits:
            commits[commit.commit_ts] = commit
            earlier = [read.commit_ts for read in commit.reads if read in bookkeeping]
            known = map(explanation.commits.get, (*commit.linked, *earlier))
            pending += filter(None, known)
    inputs: dict[tuple[str, str, str, int], Read] = {}
    for commit_ts in sorted(commits, reverse=True):
        for read in commits[commit_ts].reads:
            if read not in bookkeeping:
                inputs.setdefault((read.namespace, read.agent_id, read.key, read.version), read)
    return list(inputs.values())


def _bookkeeping(client: Statehouse, explanation: Explanation) -> set[Read]:
    """Return the reads that integrations made of their own keys."""
    by_agent: dict[tuple[str, str], list[Read]] = {}
    for commit in explanation.commits.values():
        for read in commit.reads:
            if not read.observed:
                by_agent.setdefault((read.namespace, read.agent_id), []).append(read)
    found: set[Read] = set()
    for (namespace, agent_id), reads in by_agent.items():
        scoped, at = client.with_options(namespace=namespace), max(read.commit_ts for read in reads)
        keys = framework_keys(scoped, agent_id, [read.key for read in reads], at)
        found.update(read for read in reads if read.key in keys)
    return found


def _operation(explanation: Explanation, root: ExplainedCommit) -> Operation | None:
    names = explanation.agent_id, explanation.key
    return next((row for row in root.operations if (row.agent_id, row.key) == names), None)


def _writer(
    client: Statehouse, explanation: Explanation, root: ExplainedCommit
) -> AgentCommit | None:
    with suppress(*_READ_ERRORS):
        if (row := _operation(explanation, root)) and row.version:
            return conversations.written_by(client, row.agent_id, row.key, row.version)
    return None


def _answer(explanation: Explanation, root: ExplainedCommit, writer: AgentCommit | None) -> str:
    """Return the text that is explained: a thread's answer, or else the value."""
    if writer and writer.steps and writer.agent_id == explanation.agent_id:
        messages = [item for step in writer.steps for item in step.messages]
        answers = [item for item in messages if item.role == "assistant"]
        return " ".join(
            causes.text_of([item.text, *(call.arguments for call in item.tool_calls)])
            for item in answers[-1:]
        )
    row = _operation(explanation, root)
    return "" if row is None or isinstance(row.value, Preview) else causes.text_of(row.value)


def _context_lines(
    explanation: Explanation,
    root: ExplainedCommit,
    writer: AgentCommit | None,
    turn: causes.TurnInputs,
) -> Iterator[str]:
    """Yield the step that wrote the explained value, after what led to it."""
    if writer and writer.steps:
        # A commit may end with a step that says nothing, such as a task of the functional API.
        step = next((each for each in reversed(writer.steps) if each.messages), writer.steps[-1])
        yield f"  in thread {one_line(writer.agent_id)}"
        yield from (f"  {line}" for line in _turn_lines(turn, step.messages[-3:]))
        yield from (f"  {line}" for line in step_lines(step)[-3:])
    for cause in root.metadata.caused_by[:_CAUSES_LISTED_MAX]:
        commit = explanation.commits.get(cause)
        author = format_metadata(commit.metadata, commit.login) if commit else []
        yield "  ".join([f"caused by commit {cause}", *author])


def _turn_lines(turn: causes.TurnInputs, shown: Sequence[Message] = ()) -> Iterator[str]:
    if turn.question:
        yield f"user: {_shortened(turn.question)}"
    results = [item for item in turn.tool_results if item not in shown]
    if len(results) > _TOOL_RESULTS_LISTED_MAX:
        yield "... earlier results of tools are left out; `replay` shows them"
    yield from (_shortened(str(item)) for item in results[-_TOOL_RESULTS_LISTED_MAX:])


def _memory_line(memory: causes.MemoryLine, *, is_changed: bool) -> str:
    read = memory.read
    name = memory_name(read.agent_id, read.key) + (f" v{read.version}" if read.version else "")
    notes = ["changed"] if is_changed else []
    if read.rank:
        notes.append(f"rank {read.rank}")
    if memory.other_users:
        notes.append(f"from user {', '.join(map(str, memory.other_users))}")
    text = "".join(
        click.style(escape(part), bold=True, underline=True) if is_shared else escape(part)
        for part, is_shared in memory.parts(_TEXT_WIDTH_MAX)
    )
    return escape(one_line("  ".join([f"read {name}", *notes]))) + f"  | {text}"


def _origin_lines(client: Statehouse, memory: causes.MemoryLine, replaced: object) -> Iterator[str]:
    if replaced is not ABSENT:
        yield f"was: {_shortened(causes.text_of(replaced))}"
    if (writer := memory.writer) is None:
        return
    parts = [f"written by commit {writer.commit_ts}", format_ts(writer.committed_at)]
    if writer.steps:
        parts += format_login(writer.login)
        parts.append(one_line(f"in thread {writer.agent_id}  [{writer.steps[-1].name}]"))
    else:
        parts += format_metadata(writer.metadata, writer.login)
    yield "  ".join(parts)
    if causes.has_unknown_sources(writer.metadata):
        yield UNKNOWN_SOURCES
    yield from (f"after {line}" for line in _turn_lines(causes.turn_inputs(client, writer)))


def _shortened(text: str) -> str:
    return one_line(text if len(text) <= _TEXT_WIDTH_MAX else text[:_TEXT_WIDTH_MAX] + "...")
