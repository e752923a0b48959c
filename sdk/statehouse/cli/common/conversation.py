"""Shows the commits of framework integrations as messages and steps, instead of keys and bytes."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from itertools import islice
from os.path import commonprefix
from typing import Final
from urllib.parse import unquote

import click

from statehouse import conversations
from statehouse._values.formatting import (
    SUMMARY_WIDTH_MAX,
    counted,
    format_login,
    format_ts,
    one_line,
)
from statehouse._values.names import RESERVED
from statehouse.cli.common.effect_lines import effect_line
from statehouse.cli.common.settings import Settings
from statehouse.conversations import is_framework_key
from statehouse.conversations._decoding.decoders import fits_any_layout
from statehouse.conversations._decoding.tagging import FRAMEWORK
from statehouse.conversations._threads.reading import may_have_abandoned, read_page
from statehouse.conversations.model import INPUT, Conversation, DecodedCommit, Step, status_word
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations._base.recorded_requests import concerns_only_requests
from statehouse.models.diff import Diff
from statehouse.models.effects import is_routine_lease
from statehouse.models.events import Operation, ReplayEvent, format_metadata
from statehouse.models.explanation import ExplainedCommit, Explanation

raw_option = click.option(
    "--raw", is_flag=True, help="Show stored keys and values instead of decoded conversations."
)

ABANDONED: Final = "(abandoned)"
"""Marks a step that the conversation did not continue from."""

_BATCH_SIZE: Final = 100
_THREADS_REMEMBERED_MAX: Final = 1000
"""Following a namespace never ends, so only its most recently active threads are remembered."""
_ERROR_ID: Final = "<error>"
"""Stands for a step's error among the ids of its messages."""
_TASK_ID_LENGTH: Final = 6
_SUBAGENT_TOOL: Final = "task"
"""The tool with which deepagents calls a subagent."""


class _AbandonedSteps:
    """Tells which steps of a thread are abandoned now, reading only as far back as it is asked."""

    def __init__(self, settings: Settings, agent: str) -> None:
        self._settings = settings
        self._agent = agent
        self._steps: set[tuple[str, str]] = set()
        """The path and the id of each abandoned step on the pages that were read."""
        self._oldest_page: Conversation | None = None
        self._has_more = True

    def includes(self, step: Step) -> bool:
        """Return whether a step of a commit is abandoned."""
        if self._has_more and self._oldest_page is None:
            # Most threads have no branch, and searching them would decode each step twice.
            self._has_more = may_have_abandoned(self._settings.client, self._agent, step.commit_ts)
        while self._has_more and not self._has_read_back_to(step.commit_ts):
            self._read_previous_page()
        # The step that deletes a chat's message has the id of that message's own step.
        is_deletion = bool(step.removed) and step.resume is None
        return (step.path, step.id) in self._steps and not is_deletion

    def _has_read_back_to(self, commit_ts: int) -> bool:
        page = self._oldest_page
        return page is not None and any(step.commit_ts < commit_ts for step in page.steps)

    def _read_previous_page(self) -> None:
        newer = self._oldest_page
        try:
            page = read_page(
                self._settings.client,
                self._agent,
                at=newer.commit_ts if newer else None,
                limit=_BATCH_SIZE,
                before=newer.earlier if newer else None,
            )
        except (NotFoundError, TrimmedError):
            self._has_more = False  # The thread was deleted, so it has no current branch.
            return
        for branch in page.abandoned:
            self._add(branch.steps)
        self._oldest_page = page
        self._has_more = page.earlier is not None

    def _add(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self._steps.add((step.path, step.id))
            for subgraph in step.subgraphs:
                self._add(subgraph.steps)


class _ShownSteps:
    """Remembers what was shown of one thread, so that no step or message is shown twice."""

    def __init__(self, settings: Settings, agent: str, *, verbose: bool) -> None:
        self.abandoned = _AbandonedSteps(settings, agent)
        self._verbose = verbose
        self._shown_steps: set[tuple[str, str]] = set()
        self._subgraph_messages: set[tuple[str, str, str, int]] = set()
        """(parent path, parent node, message id, message hash) of each message already shown."""
        self._caller_messages: set[tuple[str, str, str, int]] = set()
        """The same for the messages that a step showed itself. An import commits a step before
        its subgraphs, which must then not show them again."""

    def new_lines(self, step: Step) -> list[str]:
        """Return a step's lines, unless they were shown for the commit before."""
        if step.path and (step.name, step.status) == (INPUT, "completed") and not step.lines():
            return []  # The subgraph got nothing but its caller's messages.
        lines = step_lines(
            self._without_repeats(step), None if self._verbose else SUMMARY_WIDTH_MAX
        )
        # A LangGraph step spans two commits, so it is deduplicated by id. Steps without a resume
        # point also need the commit_ts: adding and removing a session item share the item's id.
        identity = step.id, "" if step.resume else str(step.commit_ts)
        if identity in self._shown_steps:
            return []
        self._shown_steps.add(identity)
        return lines

    def _without_repeats(self, step: Step) -> Step:
        """Leave out what both a step and its subgraphs have, the second time."""
        hashes = {message.id: hash(str(message)) for message in step.messages if message.id}
        if step.error:
            hashes[_ERROR_ID] = hash(step.error)
        segments = step.path.split("|") if step.path else []
        repeated = set()
        for message_id, digest in hashes.items():
            for depth, segment in enumerate(segments):
                in_caller = (
                    "|".join(segments[:depth]),
                    segment.partition(":")[0],
                    message_id,
                    digest,
                )
                self._subgraph_messages.add(in_caller)
                if in_caller in self._caller_messages and message_id != _ERROR_ID:
                    repeated.add(message_id)
            in_step = step.path, step.name, message_id, digest
            if in_step in self._subgraph_messages:
                repeated.add(message_id)
            else:
                self._caller_messages.add(in_step)
        return replace(
            step,
            messages=tuple(message for message in step.messages if message.id not in repeated),
            removed=tuple(message for message in step.removed if message.id not in repeated),
            error="" if _ERROR_ID in repeated else step.error,
        )


Replay = Callable[..., Iterable[ReplayEvent]]
"""`Statehouse.replay` with an agent and some options already filled in."""


def is_thread(settings: Settings, agent: str) -> bool:
    """Return whether an integration has marked an agent as one of its threads."""
    return bool(agent) and FRAMEWORK in settings.client.get_attributes(agent)


class EventFormatter:
    """Formats the events of one agent, or of the namespace if `agent` is "", in commit order.

    If the events lack the previous values, `read_before` is a replay that has them. It is called
    only for updates that are shown as keys, at most once for each batch of events. Without
    `has_all_keys`, the events have only some of their keys, and are not decoded as steps.
    """

    def __init__(
        self,
        settings: Settings,
        agent: str,
        *,
        verbose: bool,
        raw: bool,
        read_before: Replay | None = None,
        has_all_keys: bool = True,
    ) -> None:
        self._has_all_keys = has_all_keys
        self._read_before = read_before
        self._settings = settings
        self._agent = agent
        self._verbose = verbose
        self._is_raw = raw or settings.json
        self._shown_in = lru_cache(_THREADS_REMEMBERED_MAX)(
            partial(_ShownSteps, settings, verbose=verbose)
        )
        self._first_ts = 0
        self.entries_since_repeat = 0
        """How many entries followed the last step that an event before the first may have shown."""

    def entries(
        self, events: Iterable[ReplayEvent], *, live: bool = False
    ) -> Iterator[ReplayEvent | str]:
        """Yield the output for events. With `live`, events are not batched, to avoid delay."""
        for entry in self._entries(iter(events), live):
            yield entry
            self.entries_since_repeat += 1

    def _entries(self, events: Iterator[ReplayEvent], live: bool) -> Iterator[ReplayEvent | str]:
        for first in events:
            self._first_ts = self._first_ts or first.commit_ts
            if self._is_raw:
                yield from self._settings.entries([first], self._verbose)
                continue
            may_have_steps = self._has_all_keys and _may_have_steps(self._agent, first)
            if self._read_before is None and not may_have_steps:
                yield from self._event_entries(first, None)
                continue
            batch = [first, *islice(events, 0 if live else _BATCH_SIZE - 1)]
            if not self._agent:
                yield from self._namespace_entries(batch)
                continue
            decoded = conversations.decode_commits(self._settings.client, self._agent, batch)
            if self._read_before is not None:
                batch = _with_previous_values(batch, decoded, self._read_before)
            for event in batch:
                yield from self._event_entries(event, decoded.get(event.commit_ts))

    def _namespace_entries(self, batch: list[ReplayEvent]) -> Iterator[ReplayEvent | str]:
        parts = [part for event in batch for part in split_by_agent(event)]
        parts_by_agent: dict[str, list[ReplayEvent]] = {}
        for part in parts:
            parts_by_agent.setdefault(part.agent_id, []).append(part)
        decoded = {
            agent: decode_if_readable(self._settings, agent, own_parts)
            for agent, own_parts in parts_by_agent.items()
        }
        for part in parts:
            yield from self._event_entries(part, decoded[part.agent_id].get(part.commit_ts))

    def _event_entries(
        self, event: ReplayEvent, decoded: DecodedCommit | None
    ) -> Iterator[ReplayEvent | str]:
        # A customer's copy of their data is made from this output. Recorded requests have the
        # application's prompts, and their erasure has the reason of another customer's request.
        operations = [op for op in event.operations if not concerns_only_requests(op)]
        event = replace(event, operations=[op for op in operations if not is_routine_lease(op)])
        if not self._verbose and (line := effect_line(event)):
            yield line
            return
        if decoded is not None:
            header = f"{format_ts(event.committed_at)}  commit={event.commit_ts}"
            if not self._agent:
                header += f"  agent={one_line(event.agent_id)}"
            shown = self._shown_in(self._agent or event.agent_id)
            operations = [op for op in event.operations if not _is_bookkeeping(op)]
            if not decoded.steps and operations and all(op.deleted for op in operations):
                deleted = f"deleted {counted(len(operations), 'key')}"
                yield "  ".join([header, deleted, *format_metadata(event.metadata, event.login)])
            for step in decoded.steps:
                lines = shown.new_lines(step)
                marks = [ABANDONED] if lines and shown.abandoned.includes(step) else []
                start = "  ".join([header, *format_login(event.login), *marks])
                yield from (f"{start}  {line}" for line in lines)
                if lines and step.commit_ts < self._first_ts:
                    self.entries_since_repeat = 0
            others = [op for op in operations if op.key not in decoded.keys]
            event = replace(event, operations=others)
        yield from self._settings.entries([event], self._verbose)


def split_by_agent(event: ReplayEvent) -> list[ReplayEvent]:
    """Return an event of a namespace as one event for each agent that it wrote to."""
    operations: dict[str, list[Operation]] = {}
    for operation in event.operations:
        operations.setdefault(operation.agent_id, []).append(operation)
    return [replace(event, agent_id=agent, operations=own) for agent, own in operations.items()]


def decode_if_readable(
    settings: Settings, agent: str, commits: Iterable[ReplayEvent]
) -> dict[int, DecodedCommit]:
    """Decode the commits of one of many agents. If that fails, its keys are shown instead."""
    try:
        return conversations.decode_commits(settings.client, agent, commits)
    except (NotFoundError, PermissionDeniedError, TrimmedError):
        return {}


def step_lines(step: Step, width_max: int | None = SUMMARY_WIDTH_MAX) -> list[str]:
    """Return a step's lines, each with its subgraphs and node."""
    # A subagent's result has the same label as its steps.
    node = step.name
    if step.tools == (_SUBAGENT_TOOL,) and step.is_task:
        node = _call_label(f"{node}:{step.id}")
    name = one_line(" > ".join(filter(None, [*map(_call_label, step.path.split("|")), node])))
    lines = step.lines(width_max) or [status_word(step.status)]
    return [f"[{name}]  {line}" if name else line for line in lines]


def _call_label(segment: str) -> str:
    """Shorten `node:task id`. The start of the id tells parallel calls of one node apart."""
    node, colon, task_id = segment.partition(":")
    return node + colon + task_id[:_TASK_ID_LENGTH]


def _with_previous_values(
    batch: list[ReplayEvent], decoded: Mapping[int, DecodedCommit], read: Replay
) -> list[ReplayEvent]:
    """Add the previous values to the updates of an application's own keys in a thread."""
    keys = []
    for event in batch:
        step_keys = decoded[event.commit_ts].keys if event.commit_ts in decoded else ()
        for op in event.operations:
            is_update = op.system_change is None and op.version > 1 and not op.deleted
            if is_update and op.key not in step_keys and not _is_bookkeeping(op):
                keys.append(op.key)
    if not keys:
        return batch
    prefix = commonprefix(keys)  # noqa: RUF071 - these are not paths
    try:
        events = list(read(start_ts=batch[0].commit_ts, limit=len(batch), prefix=prefix))
    except TrimmedError:
        # Only a replay without a start skips trimmed history. It may read further back than needed.
        end_ts = batch[-1].commit_ts
        events = list(read(start_ts=None, end_ts=end_ts, last=len(batch), prefix=prefix))
    with_before = {
        (event.commit_ts, op.key, op.version): op
        for event in events
        for op in event.operations
        if op.before is not None
    }
    completed = []
    for event in batch:
        operations = [
            with_before.get((event.commit_ts, op.key, op.version), op) for op in event.operations
        ]
        completed.append(replace(event, operations=operations))
    return completed


def _is_bookkeeping(operation: Operation) -> bool:
    """Return whether this is a record that integrations write along with their keys."""
    change = operation.system_change
    if change is None:
        return operation.key.startswith(RESERVED)
    return change.kind in ("attributes", "ownership")


def _may_have_steps(agent: str, event: ReplayEvent) -> bool:
    return any(fits_any_layout(agent or op.agent_id, op.key) for op in event.operations)


def diff_lines(settings: Settings, changes: Diff) -> list[str]:
    """Return a diff's lines, with the keys of integrations compared as conversations."""
    agents = (changes.agent_id, changes.other)
    if not any(fits_any_layout(agent, change.key) for agent in agents for change in changes.keys):
        return changes.lines()
    sides = [(changes.agent_id, changes.a), (changes.other, changes.b)]
    paths = [set(conversations.list_paths(settings.client, *side)) for side in sides]
    all_paths = paths[0] | paths[1]
    # Compare only the main conversation, which includes the results of subgraphs and subagents. If
    # there is none, compare those that changed: a key's last segment is its conversation's path.
    changed_paths = {unquote(change.key.rpartition("/")[2]) for change in changes.keys}
    lines, other_changes = [], changes.keys
    for path in [""] if "" in all_paths else sorted(all_paths & changed_paths):
        pair = [
            read_page(settings.client, *side, path=path, with_abandoned=False)
            if path in existing
            else None
            for side, existing in zip(sides, paths, strict=True)
        ]
        framework = next(filter(None, pair)).framework
        first, second = (item or Conversation(framework, "", path, 0) for item in pair)
        differences = first.compare(second).lines() + _stop_lines(first, second)
        lines += (
            [f"conversation {one_line(path)}", *differences]
            if path and differences
            else differences
        )
        other_changes = tuple(
            change
            for change in other_changes
            if not any(is_framework_key(agent, change.key, framework) for agent in agents)
        )
    # If only bookkeeping differs, there is nothing better to show.
    return lines + replace(changes, keys=other_changes).lines() if lines else changes.lines()


def _stop_lines(first: Conversation, second: Conversation) -> list[str]:
    """Compare the errors and interrupts at which two conversations stopped."""
    before, after = (
        [
            line
            for run in conversation.runs[-1:]
            for step in run.steps
            if step.status == run.status and step.status in ("failed", "interrupted")
            for line in step_lines(replace(step, messages=(), updates={}, answers=()))
        ]
        for conversation in (first, second)
    )
    removed = [f"- {line}" for line in before if line not in after]
    return removed + [f"+ {line}" for line in after if line not in before]


def step_descriptions(settings: Settings, explanation: Explanation) -> dict[int, list[str]]:
    """Return the lines of the steps in each commit that an integration made, by commit_ts."""
    by_agent: dict[tuple[str, str], list[ExplainedCommit]] = {}
    for commit in explanation.commits.values():
        for operation in commit.operations:
            if fits_any_layout(operation.agent_id, operation.key):
                by_agent.setdefault((operation.namespace, operation.agent_id), []).append(commit)
                break
    descriptions: dict[int, list[str]] = {}
    for (namespace, agent), commits in by_agent.items():
        try:
            decoded = conversations.decode_commits(
                settings.client.with_options(namespace=namespace), agent, commits
            )
        except (NotFoundError, PermissionDeniedError, TrimmedError):
            continue  # The keys are shown instead.
        descriptions |= {
            commit_ts: [line for step in commit.steps for line in step_lines(step)]
            for commit_ts, commit in decoded.items()
        }
    return descriptions
