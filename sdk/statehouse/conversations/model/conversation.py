"""A conversation, with its steps and runs."""

from __future__ import annotations

import json
import uuid
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import zip_longest
from typing import Any
from urllib.parse import quote

from statehouse._values.formatting import SUMMARY_WIDTH_MAX, one_line
from statehouse.conversations._files import (
    FILES,
    Files,
    file_text,
    files_in,
    is_files,
    without_files,
)
from statehouse.conversations.model.messages import (
    Interrupt,
    Message,
    Part,
    Placeholder,
    TokenUsage,
    ids_of,
    text_of,
)
from statehouse.conversations.model.rendering import (
    file_diff_lines,
    file_lines,
    message_lines,
    shortened,
)
from statehouse.conversations.model.runs import (
    grouped,
    lacks_inner_steps,
    responses_of_runs,
    status_of_run,
    usage_by_model,
)
from statehouse.conversations.model.step_names import (
    INPUT,
    Status,
)
from statehouse.models.diff import FieldChange, json_diff


@dataclass(frozen=True, slots=True)
class ResumePoint(Part):
    """Where to fork a conversation so that its framework can continue it.

    `conversations.fork` uses it. A plain `client.fork` at `commit_ts` may also have results of
    later steps, which only `code` leaves behind.

    Attributes:
        commit_ts: The commit to fork at.
        checkpoint_id: The checkpoint that the fork continues from, if the framework has any.
        agent_prefix: The prefix that the framework's integration gives to agent names.
        code_parts: The code before and after the name.
        escapes_name: Whether the integration percent-encodes the name in the agent's name.
        requires_uuid: Whether the framework only resumes sessions that are named by a UUID. Any
            other name is then replaced with a UUID that is derived from it.
        check_parts: The code before and after the fork's agent that comes first. It locks the
            fork, and raises if that has changed, so that running the code again repeats nothing.
    """

    commit_ts: int
    checkpoint_id: str = ""
    agent_prefix: str = ""
    code_parts: tuple[str, str] = ("", "")
    escapes_name: bool = False
    requires_uuid: bool = False
    check_parts: tuple[str, str] = ("", "")

    def agent_id(self, name: str) -> str:
        """Return the agent to fork into.

        Args:
            name: The new thread, session or store.
        """
        name = self._valid_name(name)
        if self.escapes_name:
            name = quote(name, safe="")
        return self.agent_prefix + name

    def code(self, name: str) -> str:
        """Return the code that continues the fork, in the language of its application.

        Each decision in it, such as `answer`, is a name that its reader must define.

        Args:
            name: The new thread, session or store.
        """
        before, after = self.code_parts
        quoted_name = json.dumps(self._valid_name(name), ensure_ascii=False)
        quoted_agent = json.dumps(self.agent_id(name), ensure_ascii=False)
        check = quoted_agent.join(self.check_parts) if any(self.check_parts) else ""
        return check + before + quoted_name + after

    def _valid_name(self, name: str) -> str:
        if not self.requires_uuid:
            return name
        try:
            return str(uuid.UUID(name))
        except ValueError:
            return str(uuid.uuid5(uuid.NAMESPACE_URL, self.agent_prefix + name))


@dataclass(frozen=True, slots=True)
class Step(Part):
    """One unit of work: an attempt to run a graph's node, or an entry of a session.

    Attributes:
        id: Identifies it within the conversation.
        commit_ts: The commit that recorded its result.
        name: The node or agent, `input` for the caller's input, or empty if that is not stored.
        status: `completed`, `failed`, `interrupted`, or `pending` if it has no result yet.
        started_at: The earliest time at which it can have started.
        ended_at: The earliest time by which it is known to have ended, if any.
        messages: The messages that it added or edited, but not those that a subgraph inherits.
        removed: The messages that it removed, and the old form of those that it edited.
        updates: What it wrote to other state, by name. Of a deep agent's `files`, these are only
            the ones that it changed, with None for a deleted one.
        error: The error, if it failed.
        interrupts: What it asked for, if it was interrupted.
        subgraphs: The conversations of the subgraphs or subagents that it ran.
        path: The subgraph or subagent that it belongs to, within the agent.
        starts_run: Whether it is the first step of a call to the framework, such as `invoke`.
        run_id: The framework's id for that call, if it stores one.
        resume: Where to fork in order to continue after it.
        answers: What a human answered to the interrupts of its previous attempt.
        is_abandoned: Whether it is on a branch that the conversation has left. Only `read` sets it.
        has_input: Whether it has the input of a new turn, as opposed to the reply to an interrupt.
        ends_run: Whether its run had finished after it. None if the framework does not record
            that; the run then counts as finished unless another of its steps follows.
        output: If its run may end with it, the last message of the state. None means the last
            one that the steps added.
        lacks_usage: Whether its run is known to have used tokens that no message reports, as for
            writing a summary.
        clears_chat: Whether the application removed all messages with it, outside any run, and
            wrote nothing in their place. `chat_history` begins after the last such step.
        recorded_replies: The reply to each model call that it recorded, as with LangGraph's
            `record_requests=True`, with its usage and the start of its text. Only `read` sets it.
    """

    id: str
    commit_ts: int
    name: str = ""
    status: Status = "completed"
    started_at: datetime | None = None
    ended_at: datetime | None = None
    messages: tuple[Message, ...] = ()
    removed: tuple[Message, ...] = ()
    updates: Mapping[str, Any] = field(default_factory=dict)
    error: str = ""
    interrupts: tuple[Interrupt, ...] = ()
    subgraphs: tuple[Conversation, ...] = ()
    path: str = ""
    starts_run: bool = False
    run_id: str = ""
    resume: ResumePoint | None = None
    answers: tuple[Any, ...] = ()
    is_abandoned: bool = False
    has_input: bool = False
    ends_run: bool | None = None
    output: Message | None = field(default=None, compare=False, repr=False)
    lacks_usage: bool = field(default=False, compare=False, repr=False)
    clears_chat: bool = field(default=False, compare=False, repr=False)
    recorded_replies: tuple[Message, ...] = field(default=(), compare=False, repr=False)

    @property
    def task_id(self) -> str:
        """The id that all attempts of its LangGraph task share. For any other step, its `id`."""
        task_id, _, _commit_ts = self.id.partition("@")
        return task_id

    @property
    def is_task(self) -> bool:
        """Whether it is the stored result of one attempt of a LangGraph task."""
        return self.task_id != self.id

    @property
    def is_checkpoint(self) -> bool:
        """Whether it is a change that only a LangGraph checkpoint stores, and no task's result.

        Examples are an `update_state`, and a whole run with `durability="exit"`.
        """
        return self.resume is not None and self.resume.checkpoint_id == self.id

    @property
    def tools(self) -> tuple[str, ...]:
        """The tools whose results it added."""
        names = []
        for message in self.messages:
            if message.role == "tool" and message.name and message.name not in names:
                names.append(message.name)
        return tuple(names)

    def lines(self, width_max: int | None = SUMMARY_WIDTH_MAX) -> list[str]:
        """Return one readable line per answer, message, update, interrupt and error.

        Each changed file gets a line, and so does each tool call of a message that is too long.

        Args:
            width_max: Shorten longer lines to this many characters. None keeps them whole.
        """
        # An edit is in both lists, with the same id. It gets one line, with the new text.
        edited_ids = ids_of(self.messages) & ids_of(self.removed)
        lines = []
        for answer in self.answers:
            lines.append(f"answered: {text_of(answer)}")
        for message in self.removed:
            if message.id not in edited_ids:
                lines.append(f"removed {message}")
        for message in self.messages:
            prefix = "edited " if message.id in edited_ids else ""
            lines += message_lines(message, prefix, width_max)
        lines += file_lines(files_in(self.updates), is_input=self.name == INPUT)
        for name, value in without_files(self.updates).items():
            lines.append(f"{name} = {text_of(value)}")
        for interrupt in self.interrupts:
            lines.append(f"waiting: {text_of(interrupt.value)}")
        if self.status == "failed":
            lines.append(f"failed: {self.error}" if self.error else "failed")
        return [shortened(line, width_max) for line in lines]


@dataclass(frozen=True, slots=True)
class AbandonedBranch(Part):
    """Steps that ran, but that the conversation did not continue from.

    An edited question, a regenerated answer and the earlier of two concurrent runs each leave one.
    The framework no longer loads its messages, but the user has seen them.

    Attributes:
        after: The id of the step that it follows, which may be on another abandoned branch. Empty
            if it branches off before the page's first step.
        steps: Its steps, oldest first.
    """

    after: str
    steps: tuple[Step, ...]

    @classmethod
    def of(cls, after: str, steps: Iterable[Step]) -> AbandonedBranch:
        """Create a branch, and mark its steps and those of their subgraphs as abandoned.

        Args:
            after: The id of the step that it follows.
            steps: Its steps.
        """
        return cls(after, _marked_abandoned(steps))


def _marked_abandoned(steps: Iterable[Step]) -> tuple[Step, ...]:
    marked = []
    for step in steps:
        subgraphs = []
        for subgraph in step.subgraphs:
            subgraphs.append(replace(subgraph, steps=_marked_abandoned(subgraph.steps)))
        marked.append(replace(step, is_abandoned=True, subgraphs=tuple(subgraphs)))
    return tuple(marked)


@dataclass(frozen=True, slots=True)
class ConversationRun(Part):
    """The steps of one call to the framework, such as `invoke`.

    Attributes:
        id: The framework's id for the call, or else the id of the first step.
        status: `failed`, `interrupted`, `pending` or `completed`, as of the point that was read.
        steps: Its steps.
        started_at: When it started.
        ended_at: When its last step ended.
        usage: The tokens of its model calls by model, including those of subgraphs. The model is ""
            if it is unknown. A call is known from its recorded request, or else from its message.
        is_partial: Whether it, or one of its subgraphs, began before the page that was read.
        responses: The messages and recorded replies that `usage` counts, one per model call.
    """

    id: str
    status: Status
    steps: tuple[Step, ...]
    started_at: datetime | None
    ended_at: datetime | None
    usage: Mapping[str, TokenUsage]
    is_partial: bool
    responses: tuple[Message, ...] = field(default=(), compare=False, repr=False)

    @property
    def duration(self) -> timedelta | None:
        """The time from its start to the end of its last step."""
        if self.started_at is None or self.ended_at is None:
            return None
        return max(self.ended_at - self.started_at, timedelta())

    def to_dict(self) -> dict[str, Any]:
        """Return all fields but `responses` as a JSON-compatible dict, with ISO 8601 times."""
        usage = {model: tokens.to_dict() for model, tokens in self.usage.items()}
        result = Part.to_dict(self) | {"usage": usage}
        del result["responses"]
        return result


@dataclass(frozen=True, slots=True)
class ConversationDiff:
    """The differences between two conversations. It is falsy only if they are known to be equal.

    Attributes:
        common: The messages that both begin with.
        removed: The remaining messages of the first.
        added: The remaining messages of the second.
        state: The differences in their other state.
        files: The files of a deep agent whose content differs. Each `path` is that of a file, and
            `before` and `after` are its text.
        not_compared: The fields of the state that are or contain a `Placeholder`, and so may
            differ in ways that `state` does not show.
    """

    common: tuple[Message, ...]
    removed: tuple[Message, ...]
    added: tuple[Message, ...]
    state: tuple[FieldChange, ...]
    files: tuple[FieldChange, ...] = ()
    not_compared: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.removed or self.added or self.state or self.files or self.not_compared)

    def lines(self) -> list[str]:
        """Return readable lines: `- message`, `+ message`, then the changed state and files."""
        lines = []
        for message in self.removed:
            lines.append(f"- {one_line(str(message))}")
        for message in self.added:
            lines.append(f"+ {one_line(str(message))}")
        for change in self.state:
            lines.append(str(change))
        for change in self.files:
            lines += file_diff_lines(change)
        for name in self.not_compared:
            lines.append(f"? {one_line(name)}: not compared, because it cannot be read in full")
        return lines


@dataclass(frozen=True, slots=True)
class Conversation(Part):
    """A thread or session at one point in history, or one page of it.

    Attributes:
        framework: The framework that wrote it.
        agent_id: The agent that stores it.
        path: The subgraph or subagent within the agent; "" for the main one.
        commit_ts: The point that was read.
        steps: The steps of the current branch, oldest first.
        messages: The messages that these steps added and did not remove again, in order. Without a
            `limit`, that is what the framework would load.
        state: The other state after the last step, as JSON-compatible data. For LangGraph, it is
            that of the last checkpoint, without the `updates` of steps that finished since.
        interrupts: The interrupts that wait for a response.
        earlier: The value for `before` that reads the previous page, or None on the first page.
        abandoned: The branches that it has left. They are in neither `steps` nor `messages`.
    """

    framework: str
    agent_id: str
    path: str
    commit_ts: int
    steps: tuple[Step, ...] = ()
    messages: tuple[Message, ...] = ()
    state: Mapping[str, Any] = field(default_factory=dict)
    interrupts: tuple[Interrupt, ...] = ()
    earlier: str | None = None
    abandoned: tuple[AbandonedBranch, ...] = ()

    @property
    def runs(self) -> tuple[ConversationRun, ...]:
        """The steps, grouped by the call to the framework that ran them."""
        return self._runs_of(self.steps)

    @property
    def all_steps(self) -> tuple[Step, ...]:
        """The steps, with those of each abandoned branch at the point where it branches off."""
        branches_after: dict[str, list[Step]] = {}
        for branch in self.abandoned:
            branches_after.setdefault(branch.after, []).extend(branch.steps)
        ordered = []
        remaining = deque([*branches_after.pop("", ()), *self.steps])
        while remaining:
            step = remaining.popleft()
            ordered.append(step)
            remaining.extendleft(reversed(branches_after.pop(step.id, ())))
        return tuple(ordered)

    @property
    def all_runs(self) -> tuple[ConversationRun, ...]:
        """`all_steps`, grouped like `runs`. No run has both current and abandoned steps."""
        return self._runs_of(self.all_steps)

    def _runs_of(self, steps: Iterable[Step]) -> tuple[ConversationRun, ...]:
        groups = grouped(steps)
        return tuple(
            ConversationRun(
                id=group[0].run_id or group[0].id,
                status=status_of_run(group, following),
                steps=tuple(group),
                started_at=group[0].started_at,
                ended_at=max((step.ended_at for step in group if step.ended_at), default=None),
                usage=usage_by_model(responses),
                is_partial=(self.earlier is not None and not group[0].starts_run)
                or lacks_inner_steps(group),
                responses=tuple(responses),
            )
            for (group, following), responses in zip(
                zip_longest(groups, groups[1:]), responses_of_runs(groups), strict=True
            )
        )

    def steps_leading_to(self, step: Step) -> tuple[Step, ...]:
        """Return the page's steps from its start up to a step, along that step's own branch.

        Args:
            step: One of `all_steps`.
        """
        predecessors: dict[str, str] = {}
        for branch in (AbandonedBranch(after="", steps=self.steps), *self.abandoned):
            previous_id = branch.after
            for member in branch.steps:
                predecessors[member.id] = previous_id
                previous_id = member.id
        steps_by_id = {member.id: member for member in self.all_steps}
        path = []
        step_id = step.id
        while step_id in steps_by_id:
            path.append(steps_by_id.pop(step_id))
            step_id = predecessors[step_id]
        return tuple(reversed(path))

    def compare(self, other: Conversation) -> ConversationDiff:
        """Compare with another branch or point. Read both without a `limit`.

        Args:
            other: The second conversation.
        """
        common_count = 0
        for first, second in zip(self.messages, other.messages, strict=False):
            if not _has_same_content(first, second):
                break
            common_count += 1
        before, after = dict(self.state), dict(other.state)
        not_compared = [
            name
            for name in before
            if name in after and _has_placeholder([before[name], after[name]])
        ]
        for name in not_compared:
            if isinstance(before[name], Placeholder) or isinstance(after[name], Placeholder):
                del before[name], after[name]
        files: tuple[FieldChange, ...] = ()
        if is_files(before.get(FILES, {})) and is_files(after.get(FILES, {})):
            files = _file_changes(before.pop(FILES, {}), after.pop(FILES, {}))
        return ConversationDiff(
            common=self.messages[:common_count],
            removed=self.messages[common_count:],
            added=other.messages[common_count:],
            state=json_diff(before, after),
            files=files,
            not_compared=tuple(not_compared),
        )

    def __str__(self) -> str:
        return "\n".join(map(str, self.messages))


def _file_changes(before: Files, after: Files) -> tuple[FieldChange, ...]:
    """Compare files by their content. Their times differ between any two runs."""
    old = {path: file_text(record) for path, record in before.items() if record}
    new = {path: file_text(record) for path, record in after.items() if record}
    changes = [
        replace(change, path=str(change.steps[0]), steps=(FILES, *change.steps))
        for change in json_diff(old, new)
    ]
    return tuple(sorted(changes, key=lambda change: change.path))


def _has_placeholder(value: Any) -> bool:
    pending = [value]
    while pending:
        match pending.pop():
            case Placeholder():
                return True
            case list(items):
                pending += items
            case dict(named):
                pending += named.values()
    return False


def _has_same_content(first: Message, second: Message) -> bool:
    """Return whether two messages are known to be equal apart from their ids."""
    if isinstance(first.text, Placeholder) and first.commit_ts != second.commit_ts:
        return False  # Equal placeholders may stand for different messages.
    return replace(first, id=second.id) == second
