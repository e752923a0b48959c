"""Turns a graph's checkpoints and task results into steps."""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final

from statehouse.conversations._files import FILES
from statehouse.conversations._formats.content import as_dict, as_list, as_text, unreadable
from statehouse.conversations.model import (
    EARLIER,
    FORK,
    IMPORTED_ANSWERS,
    INPUT,
    UPDATE,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Status,
    Step,
)
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder.changes import Change, Edge, MessageChannel
from statehouse.integrations.langgraph._decoder.files import (
    changed_files,
    is_deep_agent,
    with_changed_files_only,
)
from statehouse.integrations.langgraph._decoder.functional import (
    END,
    PREVIOUS,
    content_of,
    shown_values,
    split_input,
)
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader, Task
from statehouse.integrations.langgraph._decoder.resume_code import code_of_fork, graph_guard
from statehouse.integrations.langgraph._decoder.serialization import error_text, message_of
from statehouse.integrations.langgraph._decoder.state import message_channel, read_state
from statehouse.integrations.langgraph._format.chunks import NO_VALUE
from statehouse.integrations.langgraph._format.layout import (
    BRANCH,
    ERROR,
    INTERRUPT,
    RESUME,
    SENDS,
    START,
    node_of_path,
)

CALLED_TASK: Final = "task"
"""The name of the step of a `@task`, whose own name is not stored."""

NULL_TASK_ID: Final = "00000000-0000-0000-0000-000000000000"
_SEND_PATH: Final = re.compile(r"~__pregel_push, (\d{10})")
CALL_PATH_PREFIX: Final = "~__pregel_push, ~"
_STEP_NAMES_BY_SOURCE: Final = {"input": INPUT, "update": UPDATE, "fork": FORK}
_NO_EDITS: Final[tuple[str, object]] = ("hitl_edited_tool_calls", {})
"""What `HumanInTheLoopMiddleware` writes after an answer that edits no call."""


@dataclass(slots=True)
class Transition:
    """What happened between a checkpoint and its child, or after the latest checkpoint."""

    parent: Checkpoint | None
    child: Checkpoint | None
    tasks: list[Task]
    sends: list[Any]
    """The parent's `Send`s, each of which starts a task."""
    change: Change = field(default_factory=Change)
    updates: dict[str, Any] = field(default_factory=dict)
    """The changed state, unless the tasks account for all of it."""
    pending: dict[str, Change] = field(default_factory=dict)
    """Without a child, the change that each step will make, by its id."""
    input: Step | None = None
    """The run's input, unless a task has written it to the state."""
    inherited: set[str] = field(default_factory=set)
    """At the start of a subgraph, the fingerprints of the messages of the graph that called it."""
    state_before_input: list[Message] = field(default_factory=list)
    """The thread's messages, if an input has an answer and so may repeat some of them."""
    ends_run: bool | None = False
    """Whether the child leaves nothing to run. None for old formats, which do not show that."""
    output: Message | None = None
    """The child's last message, if the run may have ended with it."""
    clears_chat: bool = False
    """See `Step.clears_chat`."""

    @property
    def is_functional(self) -> bool:
        """Whether it is known to run an `@entrypoint`, the only node that the input starts."""
        if self.parent is None or START not in self.parent.next_nodes:
            return False
        names = {_name_of(task, self) for task in self.tasks if task.id != NULL_TASK_ID} - {""}
        is_other_node = bool(names) and INPUT not in names
        return is_other_node or PREVIOUS in (self.child or self.parent).versions

    @property
    def send_nodes(self) -> list[str]:
        """The node of each `Send`."""
        return [as_text(as_dict(send).get("node")) for send in self.sends]

    @property
    def has_stopped_task(self) -> bool:
        """Whether the last stored attempt of any task failed or was interrupted."""
        completed = {task.id for task in self.tasks if _status(task) == "completed"}
        return any(task.id not in completed for task in self.tasks)

    @property
    def has_all_results(self) -> bool:
        """Whether the tasks made the whole change. `durability="exit"` stores few of them."""
        parent, child = self.parent, self.child
        spans_steps = parent is not None and child is not None and child.step > parent.step + 1
        return bool(self.tasks) and not (spans_steps or self.has_stopped_task)


async def read_transitions(
    reader: GraphReader, channel: MessageChannel, edges: Sequence[Edge]
) -> list[Transition]:
    """Read what happened between each checkpoint and its parent."""
    parents = [parent for parent, _ in edges if parent]
    await reader.tasks(parents)
    await reader.values([(parent, SENDS) for parent in parents if SENDS in parent.descriptors])
    await reader.load_next_nodes([*parents, *(child for _, child in edges)])
    transitions = []
    for (parent, child), change in zip(edges, await channel.changes(edges), strict=True):
        transition = await read_tasks(reader, parent) if parent else Transition(None, None, [], [])
        transition.child, transition.change = child, change
        if child.source != "loop":
            # Results that this child did not use belong to another branch.
            stopped_tasks = [task for task in transition.tasks if _status(task) != "completed"]
            transition.tasks = [] if child.source == "fork" else stopped_tasks
        if not transition.has_all_results:
            transition.updates = await _changed_state(reader, transition, child, channel.name)
        if not channel.additions_only:
            await _drop_unchanged_files(reader, transition)
        await _read_run_start(reader, channel, transition)
        if child.source in ("loop", "update") and not await has_work(reader, parent, child):
            transition.ends_run = None if child.has_node_channels else True
            if child.source == "loop" and not reader.keys.ns:
                transition.output = await channel.last_message(child)
        if child.source == "update":
            transition.clears_chat = await _clears_chat(channel, transition, child)
        transitions.append(transition)
    return transitions


async def _clears_chat(channel: MessageChannel, transition: Transition, child: Checkpoint) -> bool:
    """Return whether an `update_state` left no message, and no summary in another field."""
    old_version = transition.parent.versions.get(channel.name) if transition.parent else None
    has_written_messages = child.versions.get(channel.name) != old_version
    has_new_content = bool(transition.change.new) or any(transition.updates.values())
    return has_written_messages and not has_new_content and not await channel.messages(child)


async def has_work(reader: GraphReader, parent: Checkpoint | None, child: Checkpoint) -> bool:
    """Return whether a checkpoint starts any task."""
    for node in child.next_nodes:
        # A trigger lasts one step, but stays forever if its node has been removed from the graph.
        old_version = parent.versions.get(BRANCH + node) if parent else None
        is_unchanged = old_version is not None and old_version == child.versions.get(BRANCH + node)
        is_stale = is_unchanged and parent is not None and node in parent.next_nodes
        if node != END and not is_stale:
            return True
    (sends,) = await reader.values([(child, SENDS)])
    return bool(as_list(sends))


async def read_pending(
    reader: GraphReader, channel: MessageChannel, checkpoint: Checkpoint
) -> Transition:
    """Read the results of the tasks that a checkpoint started, before another applies them."""
    await reader.load_next_nodes([checkpoint])
    transition = await read_tasks(reader, checkpoint)
    for task in transition.tasks:
        transition.pending[_step_id(task)] = await channel.pending_change(checkpoint, task)
    if not channel.additions_only:
        await _drop_unchanged_files(reader, transition)
    await _read_run_start(reader, channel, transition)
    return transition


async def _drop_unchanged_files(reader: GraphReader, transition: Transition) -> None:
    """Reduce the writes to a deep agent's files to those that changed something."""
    parent, child = transition.parent, transition.child
    if parent is not None:
        transition.tasks = await with_changed_files_only(reader, parent, transition.tasks)
    if child is not None and FILES in transition.updates and is_deep_agent(child):
        update = await changed_files(reader, parent, child)
        if update:
            transition.updates[FILES] = update
        elif update is not None:
            del transition.updates[FILES]


async def _read_run_start(
    reader: GraphReader, channel: MessageChannel, transition: Transition
) -> None:
    """Fill in `input`, `state_before_input` and `inherited`, if a transition begins a run."""
    parent, child = transition.parent, transition.child
    has_input = parent is not None and START in parent.next_nodes
    if parent and has_input and not (child and child.source == "fork"):
        is_written = any(_status(task) == "completed" for task in transition.tasks)
        if transition.is_functional or not (is_written or (child and child.source == "loop")):
            transition.input = await _input_step(reader, channel, parent)
        if not reader.keys.ns and _resent_count(_input_messages(transition, channel.name)):
            transition.state_before_input = await channel.messages(parent)
    checkpoint = child or parent
    is_start = has_input or (child is not None and START in _nodes_run(parent, child))
    if checkpoint and is_start:
        transition.inherited = set(map(_fingerprint, await _caller_messages(reader, checkpoint)))


async def _input_step(reader: GraphReader, channel: MessageChannel, checkpoint: Checkpoint) -> Step:
    (value,) = await reader.values([(checkpoint, START)])
    messages, rest = split_input(value)
    if len(messages) > 1:  # Some callers send the whole conversation with each question.
        saved = list(map(content_of, await channel.messages(checkpoint)))
        if saved == list(map(content_of, messages[:-1]))[: len(saved)]:
            messages = messages[len(saved) :]
    step_id, commit_ts = f"{checkpoint.id}/input", checkpoint.commit_ts
    return Step(
        id=step_id,
        commit_ts=commit_ts,
        name=INPUT,
        started_at=checkpoint.created_at,
        ended_at=checkpoint.created_at,
        messages=tuple(replace(item, commit_ts=commit_ts, step_id=step_id) for item in messages),
        updates={} if rest is None else {INPUT: rest},
        path=reader.keys.ns,
        starts_run=True,
        has_input=True,
        run_id=as_text(checkpoint.metadata.get("run_id")),
    )


def is_separate_input(step: Step) -> bool:
    """Return whether a step only shows an input, which no task wrote to the state."""
    is_input = step.name == INPUT and step.status == "completed"
    return is_input and not step.is_task and not step.is_checkpoint


async def _caller_messages(reader: GraphReader, checkpoint: Checkpoint) -> list[Message]:
    """Return the messages of the graph that called a subgraph, as far as they can be read."""
    if checkpoint.caller is None:
        return []
    path, checkpoint_id = checkpoint.caller
    caller = reader.of_graph(path)
    with suppress(NotFoundError, TrimmedError):
        (call,) = await caller.checkpoints([(checkpoint_id, caller.source.commit_ts)])
        if not call.loss:
            channel = MessageChannel(caller, await message_channel(caller, call))
            (value,) = await caller.values([(call, START)])
            messages = [*await channel.messages(call), *split_input(value)[0]]
            return [message for message in messages if not _is_unreadable(message)]
    return []


async def read_tasks(
    reader: GraphReader, checkpoint: Checkpoint, sends: list[Any] | None = None
) -> Transition:
    """Read the tasks that a checkpoint started, and its `Send`s unless they are given."""
    (tasks,) = await reader.tasks([checkpoint])
    if sends is None:
        (sends,) = await reader.values([(checkpoint, SENDS)])
    tasks = [task for task in tasks if any(name != RESUME for name, _ in task.writes)]
    tasks = [task for task in tasks if not _is_exit_record(task, checkpoint)]
    return Transition(checkpoint, None, tasks, as_list(sends))


def task_steps(transition: Transition) -> list[Step]:
    """Return a step for each attempt, with nothing but its id and its node."""
    return [
        Step(_step_id(task), task.commit_ts, _name_of(task, transition))
        for task in transition.tasks
    ]


def _is_exit_record(task: Task, checkpoint: Checkpoint) -> bool:
    """Return whether a task only carries the delta writes of a run with `durability="exit"`.

    LangGraph stores those with the checkpoint before the run, under ids that sort by superstep.
    """
    first_steps = (f"{checkpoint.step + offset:08d}-" for offset in (1, 2))
    return task.id != NULL_TASK_ID and task.id.startswith(("ffffffff-", *first_steps))


async def _changed_state(
    reader: GraphReader, transition: Transition, child: Checkpoint, messages_channel: str
) -> dict[str, Any]:
    parent = transition.parent
    before = parent.versions if parent else {}
    names = [
        name
        for name, version in child.versions.items()
        if version != before.get(name) and (name != messages_channel or name == PREVIOUS)
    ]
    state = await read_state(reader, child, names)
    (tasks,) = await reader.tasks([parent]) if parent else [[]]
    others = [task for task in tasks if task not in transition.tasks]
    for name in child.deltas.intersection(state):
        # A delta channel has no stored value, so show what was written to it.
        if writes := [value for task in others for value in task.values(name)]:
            state[name] = _combined(writes)
        elif transition.tasks:
            del state[name]
    return state


class StepBuilder:
    """Builds the steps of consecutive transitions, and tracks which step added each message.

    Parallel steps are in the order in which they ran, or else `in_state_order` of their messages.
    """

    def __init__(self, path: str, channel: str, *, in_state_order: bool = False) -> None:
        self._in_state_order = in_state_order
        self._path = path
        self._channel = channel
        self._tail: list[Message | None] = []
        """The end of the message list. None is a message from before the first transition."""
        self._starts_run = False
        self._has_steps = False

    @property
    def messages(self) -> tuple[Message, ...]:
        """The messages that the steps so far added and did not remove."""
        return tuple(message for message in self._tail if message is not None)

    def steps(self, transition: Transition) -> list[Step]:
        """Return the steps of the next transition."""
        steps = self._with_input(transition, self._steps(transition))
        steps = [_mark_resent(step, transition, self._channel) for step in steps]
        steps = _with_end_of_run(list(map(_hide_structured_output, steps)), transition)
        shown = [message for step in steps for message in step.messages]
        return [
            replace(
                step,
                messages=tuple(
                    item for item in step.messages if not _is_inherited(item, transition)
                ),
                updates=shown_values(step.updates, self._channel, shown),
            )
            for step in steps
        ]

    def _with_input(self, transition: Transition, steps: list[Step]) -> list[Step]:
        """Begin the run with its input, if that needs a step of its own."""
        first, parent = transition.input, transition.parent
        if first is None or parent is None:
            return steps
        if [(step.name, step.status) for step in steps] == [(INPUT, "pending")]:
            return [replace(steps[0], messages=first.messages, updates=first.updates)]
        first = replace(first, resume=self._resume_point(parent.commit_ts, parent, reruns=True))
        start = 1 if steps and steps[0].name == EARLIER else 0
        following = [replace(step, starts_run=False) for step in steps[start : start + 1]]
        self._starts_run = bool(transition.child and transition.child.source != "loop")
        return [*steps[:start], first, *following, *steps[start + 1 :]]

    def _steps(self, transition: Transition) -> list[Step]:
        parent, child = transition.parent, transition.child
        steps = self._task_steps(transition)
        if child is None:
            return steps + self._pending_steps(transition, steps)
        # `earlier` collects the messages that may predate this transition, and `final` the changes
        # that no task made.
        earlier = Step(f"{child.id}/earlier", child.commit_ts, EARLIER, path=self._path)
        if parent is not None and parent.loss and not self._has_steps:
            earlier = replace(earlier, messages=(unreadable(parent.loss),))
        final = self._checkpoint_step(transition, child)
        earlier, *steps, final = self._attribute(transition, child, [earlier, *steps, final])
        if self._in_state_order:
            steps = _in_state_order(steps, transition.change.new)
        has_changes = final.messages or final.removed or final.updates
        # With `durability="exit"`, a run that only approves a draft changes nothing, but ends.
        is_cut = bool(earlier.messages) and not transition.has_stopped_task
        is_only_end = transition.ends_run and not (transition.has_all_results or is_cut)
        if child.source in ("update", "fork") or has_changes or is_only_end:
            steps.append(replace(final, starts_run=final.starts_run or self._starts_run))
            self._starts_run = child.source == "update"
        elif child.source == "input":
            # The input reaches the state in the next step.
            self._starts_run = True
        self._has_steps = True
        return [earlier, *steps] if earlier.messages else steps

    def _task_steps(self, transition: Transition) -> list[Step]:
        """Return a step for each attempt, in commit order. A repeated task starts a new run."""
        parent, child = transition.parent, transition.child
        if parent is None:
            return []
        steps: list[Step] = []
        attempted: set[str] = set()
        # An update runs nothing. The call that follows it may come much later.
        started_at = None if parent.source == "update" else parent.created_at
        starts_run = self._starts_run or parent.source == "input"
        was_stopped = any(_status(task) != "completed" for task in transition.tasks)
        if child and not was_stopped and parent.source != "fork" and _was_resumed(parent, child):
            starts_run, started_at = True, None
        for task in _in_running_order(transition.tasks):
            if task.id in attempted:
                # The time of the resuming call is not stored, and waiting is not part of a run.
                starts_run, started_at, attempted = True, None, set()
            attempted.add(task.id)
            started_at = started_at or _ended_at(task, transition)
            step = self._task_step(transition, parent, task)
            steps.append(replace(step, started_at=started_at, starts_run=starts_run))
            starts_run = False
        self._starts_run = starts_run
        return steps

    def _task_step(self, transition: Transition, parent: Checkpoint, task: Task) -> Step:
        status, child = _status(task), transition.child
        updates = {
            name: _combined(task.values(name))
            for name, value in task.writes
            if (name != self._channel or name == PREVIOUS)
            and (child or parent).is_state(name)
            and not _is_node_write(parent, name, value)
            and (name, value) != _NO_EDITS
        }
        answers = () if task.id == NULL_TASK_ID else task.answers
        if answers and task.ended_at is None:
            # Other savers keep a task's last question, but not always the answer to that one.
            updates, answers = {IMPORTED_ANSWERS: list(answers)} | updates, ()
        questions = [item for value in task.values(INTERRUPT) for item in interrupts_in(value)]
        if status == "completed" and child is not None:
            resume = self._resume_point(child.commit_ts, child, reruns=True)
        else:
            commit_ts = max(task.commit_ts, parent.commit_ts)
            resume = self._resume_point(commit_ts, parent, status, questions=questions)
        node = _name_of(task, transition)
        is_summary = node.startswith("SummarizationMiddleware") and task.values(self._channel)
        return Step(
            id=_step_id(task),
            commit_ts=task.commit_ts,
            name=node,
            status=status,
            ended_at=_ended_at(task, transition),
            updates=updates,
            error="".join(map(error_text, task.values(ERROR))),
            interrupts=tuple(questions),
            answers=answers,
            has_input=_is_input(task, transition),
            path=self._path,
            run_id=as_text((child or parent).metadata.get("run_id")),
            resume=resume,
            lacks_usage=bool(is_summary or updates.get("_summarization_event")),
        )

    def _checkpoint_step(self, transition: Transition, child: Checkpoint) -> Step:
        """Return the step for whatever a checkpoint changed that no task accounts for."""
        parent, source = transition.parent, as_text(child.source)
        if child.loss:
            return Step(child.id, child.commit_ts, path=self._path)
        nodes = [] if transition.has_all_results else _nodes_run(parent, child)
        if source == "loop" and not transition.has_all_results:
            nodes = list(dict.fromkeys([*transition.send_nodes, *nodes]))
        # With LangGraph's `durability="exit"`, a run stores only one checkpoint.
        is_whole_run = (
            parent is None or START in nodes or bool(nodes and PREVIOUS in child.versions)
        )
        # After a cut, the input is among the earlier messages.
        is_after_cut = transition.change.is_reset or bool(parent and parent.loss)
        is_input_elsewhere = transition.input is not None or is_after_cut
        name = ", ".join(node for node in nodes if node != START) or (INPUT if nodes else "")
        starts_run = is_whole_run or transition.has_stopped_task or source in _STEP_NAMES_BY_SOURCE
        return Step(
            id=child.id,
            commit_ts=child.commit_ts,
            name=_STEP_NAMES_BY_SOURCE.get(source, name),
            started_at=parent.created_at if parent and not starts_run else child.created_at,
            ended_at=child.created_at,
            updates=transition.updates,
            path=self._path,
            starts_run=starts_run,
            has_input=is_whole_run and source == "loop" and not is_input_elsewhere,
            run_id=as_text(child.metadata.get("run_id")),
            resume=self._resume_point(child.commit_ts, child, reruns=True),
            clears_chat=transition.clears_chat,
        )

    def _attribute(
        self, transition: Transition, child: Checkpoint, steps: list[Step]
    ) -> list[Step]:
        """Apply a change, and give each message to the step that wrote it.

        If the parent's messages are unreadable, messages that may predate this transition go to the
        first step. Any other message that no task wrote goes to the last step.
        """
        old, new = transition.change.old, transition.change.new
        if transition.change.is_reset:
            self._tail = []
        self._tail = [None] * (len(old) - len(self._tail)) + self._tail
        start = len(self._tail) - len(old)
        old_by_fingerprint: dict[str, deque[tuple[Message, Message | None]]] = defaultdict(deque)
        for message, attributed in zip(old, self._tail[start:], strict=True):
            old_by_fingerprint[_fingerprint(message)].append((message, attributed))
        del self._tail[start:]
        # With `durability="exit"`, a whole new run can follow the tasks of one that did not finish.
        # Its input has discarded what those wrote.
        parent = transition.parent
        is_new_run = steps[-1].has_input and parent is not None and START not in parent.next_nodes
        authors = _Authors([] if is_new_run else transition.tasks, self._channel)
        is_parent_unreadable = transition.change.is_reset or any(map(_is_unreadable, old))
        # A node that edits a message in place writes nothing.
        has_sole_task = transition.has_all_results and len(transition.tasks) == 1
        writer = authors.sole_writer or steps[-2 if has_sole_task else -1].id
        added, removed = defaultdict(list), defaultdict(list)
        inputs = list(transition.input.messages if transition.input else ())
        for message in new:
            # A message that was written without an id gets one in a DeltaChannel's next snapshot.
            matches = old_by_fingerprint.get(_fingerprint(message)) or old_by_fingerprint.get(
                _fingerprint(message, "")
            )
            if matches:
                self._tail.append(matches.popleft()[1])
                continue
            if source := _pop_same(inputs, message):
                self._tail.append(
                    replace(message, commit_ts=source.commit_ts, step_id=source.step_id)
                )
                continue
            is_earlier = is_parent_unreadable and not _is_unreadable(message)
            step_id = authors.of(message) or (steps[0].id if is_earlier else writer)
            added[step_id].append(replace(message, commit_ts=child.commit_ts, step_id=step_id))
            self._tail.append(added[step_id][-1])
        for message, attributed in (
            match for matches in old_by_fingerprint.values() for match in matches
        ):
            if not (_is_unreadable(message) or any(map(_is_unreadable, new[-1:]))):
                removed[authors.of(message) or writer].append(attributed or message)
        return [
            replace(
                step,
                messages=step.messages + tuple(added[step.id]),
                removed=tuple(removed[step.id]),
            )
            for step in steps
        ]

    def _pending_steps(self, transition: Transition, steps: list[Step]) -> list[Step]:
        """Add finished tasks' messages to `steps`, and return the tasks without a result."""
        inputs = list(transition.input.messages if transition.input else ())
        for index, step in enumerate(steps):
            change = transition.pending[step.id]
            added = [
                replace(message, commit_ts=step.commit_ts, step_id=step.id)
                for message in _difference(change.new, change.old)
                if not _pop_same(inputs, message)
            ]
            removed = _difference(change.old, change.new)
            steps[index] = replace(step, messages=tuple(added), removed=tuple(removed))
        parent = transition.parent
        if parent is None:
            return []
        names = [INPUT if node == START else node for node in parent.next_nodes]
        if transition.is_functional:
            # The name of an `@entrypoint` is stored only with its result.
            has_result = any(
                not task.path.startswith(CALL_PATH_PREFIX) for task in transition.tasks
            )
            names = [] if has_result else ["entrypoint"]
        names += transition.send_nodes
        for name in {task.id: _name_of(task, transition) for task in transition.tasks}.values():
            if name in names:
                names.remove(name)
        return [
            Step(
                id=f"{parent.id}/{index}",
                commit_ts=parent.commit_ts,
                name=name,
                status="pending",
                started_at=steps[-1].started_at if steps else parent.created_at,
                path=self._path,
                starts_run=name == INPUT,
                has_input=name == INPUT,
                resume=self._resume_point(parent.commit_ts, parent, "pending"),
            )
            for index, name in enumerate(names)
        ]

    def _resume_point(
        self,
        commit_ts: int,
        checkpoint: Checkpoint,
        status: Status = "completed",
        *,
        reruns: bool = False,
        questions: Sequence[Interrupt] = (),
    ) -> ResumePoint:
        """Return how to continue from a checkpoint.

        With LangGraph's `durability="async"`, the results of the next nodes can be committed before
        the checkpoint, so a fork inherits them. LangGraph reuses those results unless the call
        passes the checkpoint's id.
        """
        sends_header = checkpoint.descriptors.get(SENDS, NO_VALUE).header
        has_sends = sends_header and not checkpoint.is_empty_list(SENDS)
        has_work = self._path or checkpoint.next_nodes or has_sends
        passes_checkpoint_id = reruns and has_work and not self._path
        code = code_of_fork(
            checkpoint.metadata | checkpoint.uuid_users,
            status=status,
            questions=questions,
            has_work=bool(has_work or status == "failed"),
            checkpoint_id=checkpoint.id if passes_checkpoint_id else None,
            is_typescript=checkpoint.is_typescript,
        )
        guard = graph_guard(commit_ts, is_typescript=checkpoint.is_typescript)
        return guard.around_point(ResumePoint(commit_ts, checkpoint.id, code_parts=code))


class _Authors:
    """Finds the task that wrote a message, by id or else by content: reducers may add ids."""

    def __init__(self, tasks: Sequence[Task], channel: str) -> None:
        self._by_id: dict[str, str] = {}
        self._by_content: dict[tuple[str, str], deque[str]] = defaultdict(deque)
        writers = [task for task in tasks if task.values(channel)]
        self.sole_writer = _step_id(writers[0]) if len(writers) == 1 else None
        for task in writers:
            for message in map(message_of, task.messages(channel)):
                self._by_id[message.id] = _step_id(task)
                self._by_content[message.role, message.text].append(_step_id(task))

    def of(self, message: Message) -> str | None:
        """Return the id of the step, if any task wrote the message."""
        if message.id and message.id in self._by_id:
            return self._by_id[message.id]
        candidates = self._by_content.get((message.role, message.text))
        return candidates.popleft() if candidates else None


def pending_messages(
    messages: Sequence[Message], transition: Transition, steps: Sequence[Step]
) -> tuple[Message, ...]:
    """Apply the changes of tasks that finished after the latest checkpoint, as `get_state` does."""
    # LangGraph applies results by the paths of their tasks, whichever finished first.
    order = [transition.input.id] if transition.input and transition.is_functional else []
    order += map(_step_id, transition.tasks)
    by_id = {step.id: step for step in steps}
    result = list(messages)
    for step in filter(None, map(by_id.get, order)):
        edits = {message.id: message for message in step.messages if message.id}
        result = _difference(result, [item for item in step.removed if item.id not in edits])
        result = [edits.pop(message.id, message) for message in result]
        result += [message for message in step.messages if not message.id or message.id in edits]
    return tuple(result)


def _is_input(task: Task, transition: Transition) -> bool:
    """Return whether a task writes a turn's input. An update that comes with a reply does not."""
    is_resuming = any(_status(other) == "interrupted" for other in transition.tasks)
    return _name_of(task, transition) == INPUT and not is_resuming


def _with_end_of_run(steps: list[Step], transition: Transition) -> list[Step]:
    """Set `ends_run` and `output`. Only the last step of a transition can end its run."""
    if transition.child is not None and transition.child.loss:
        return steps
    marked = [replace(step, ends_run=False) for step in steps[:-1]]
    for last in steps[-1:]:
        marked.append(replace(last, ends_run=transition.ends_run, output=transition.output))
    return marked


def _hide_structured_output(step: Step) -> Step:
    """Mark the message with which an agent only confirms its structured response.

    The application can choose its text. It is a tool's result, or in LangChain.js any message.
    """
    if not step.messages:
        return step
    *others, last = step.messages
    is_python = last.role == "tool" and step.updates.get("structured_response") is not None
    is_typescript = last.role != "user" and step.updates.get("structuredResponse") is not None
    if is_python or is_typescript:
        return replace(step, messages=(*others, replace(last, shown_text="")))
    return step


def _in_state_order(steps: list[Step], state: Sequence[Message]) -> list[Step]:
    """Sort the steps that added messages by where the state has those. The others stay."""
    writers = [step for step in steps if step.messages]
    if len(writers) < 2:
        return steps
    in_order = iter(sorted(writers, key=lambda step: state.index(step.messages[-1])))
    return [next(in_order) if step.messages else step for step in steps]


def _input_messages(transition: Transition, channel: str) -> list[Message]:
    """Return the messages of a run's input, including those that the state already had."""
    if transition.input is not None:
        return list(transition.input.messages)
    return [message_of(item) for task in transition.tasks for item in task.messages(channel)]


def _resent_count(messages: Sequence[Message]) -> int:
    """Return how many messages an input has up to its last answer that a question follows."""
    count = 0
    answers_end = 0
    for position, message in enumerate(messages):
        if message.role == "assistant":
            answers_end = position + 1
        elif message.role == "user":
            count = answers_end
    return count


def _mark_resent(step: Step, transition: Transition, channel: str) -> Step:
    """Mark the old messages in an input.

    Some clients send the whole conversation with each question, and so bring back what was trimmed.
    For example, of the input q1 a1 q2, only q2 is new. That is known if the state has one of the
    input's answers. Otherwise a1 may as well be new, such as a notice that the application showed.
    """
    if step.name != INPUT or not transition.state_before_input:
        return step
    answers = {item.text for item in transition.state_before_input if item.role == "assistant"}
    repeats_state = any(
        message.role == "assistant" and message.text and message.text in answers
        for message in _input_messages(transition, channel)
    )
    count = _resent_count(step.messages) if repeats_state else 0
    marked = [replace(message, is_internal=True) for message in step.messages[:count]]
    return replace(step, messages=(*marked, *step.messages[count:]))


def _difference(messages: Sequence[Message], others: Sequence[Message]) -> list[Message]:
    """Return the messages that remain after taking away one for each of the others."""
    counts, remaining = Counter(map(_fingerprint, others)), []
    for message in messages:
        counts[fingerprint := _fingerprint(message)] -= 1
        if counts[fingerprint] < 0:
            remaining.append(message)
    return remaining


def _pop_same(messages: list[Message], message: Message) -> Message | None:
    """Remove and return the first of the messages that has the content of another."""
    for index, candidate in enumerate(messages):
        if content_of(candidate) == content_of(message):
            return messages.pop(index)
    return None


def _is_inherited(message: Message, transition: Transition) -> bool:
    # The subgraph's reducer may have given the message its id.
    return bool(transition.inherited) and not transition.inherited.isdisjoint(
        (_fingerprint(message), _fingerprint(message, ""))
    )


def _combined(writes: list[Any]) -> Any:
    """Return a channel's only write, or else all of them: how they combine is up to its reducer."""
    return writes[0] if len(writes) == 1 else writes


def _is_unreadable(message: Message) -> bool:
    return isinstance(message.text, Placeholder)


def _fingerprint(message: Message, message_id: str | None = None) -> str:
    message_id = message.id if message_id is None else message_id
    content = message.text, message.reasoning, message.tool_calls, message.tool_call_id
    return repr((message_id, message.role, message.name, message.is_error, content, message.blocks))


def _in_running_order(attempts: Sequence[Task]) -> list[Task]:
    """Return the attempts of a checkpoint's tasks in the order in which they ran.

    That is the order of their commits, except that an import copies one task after the other. If
    two parallel tasks were interrupted, both first attempts still ran before either second one.
    """
    first_imported, repeated_imported, recorded = [], [], []
    seen: set[str] = set()
    for attempt in sorted(attempts, key=lambda task: task.commit_ts):
        if attempt.ended_at is not None:
            recorded.append(attempt)
        elif attempt.id in seen:
            repeated_imported.append(attempt)
        else:
            first_imported.append(attempt)
        seen.add(attempt.id)
    return first_imported + repeated_imported + recorded


def _step_id(task: Task) -> str:
    """Name one attempt of a task. `Step.task_id` is the inverse."""
    return f"{task.id}@{task.commit_ts}"


def _status(task: Task) -> Status:
    if task.values(ERROR):
        return "failed"
    return "interrupted" if task.values(INTERRUPT) else "completed"


def _ended_at(task: Task, transition: Transition) -> datetime | None:
    """Return when a task ended, by the clock that its run's checkpoints have.

    Only the node's clock has timed the task, and it may differ from the application's. So that time
    counts only as a distance from another commit, whose time is known by both clocks.
    """
    parent, child = transition.parent, transition.child
    if child is not None and child.source != "loop":
        child = None
    applied_at = child.created_at if child and _status(task) == "completed" else None
    if task.ended_at is None or parent is None:
        return applied_at
    times = [item.ended_at for item in transition.tasks]
    is_plain = all(times) and all(_status(item) == "completed" for item in transition.tasks)
    known: tuple[datetime | None, datetime | None]
    if child and is_plain and not _was_resumed(parent, child):
        # A checkpoint is created as soon as the last of its tasks has ended.
        known = child.created_at, max(filter(None, times))
    elif child and (not all(times) or _is_nearer(task.ended_at, child, parent)):
        known = child.created_at, child.committed_at
    elif all(times):
        known = parent.created_at, parent.committed_at
    else:  # The parent was imported, so its commit says nothing about the clocks.
        return task.ended_at
    by_application, by_node = known
    if by_application is None or by_node is None:
        return task.ended_at
    ended_at = by_application + (task.ended_at - by_node)
    ended_at = max(ended_at, parent.created_at or ended_at)
    return min(ended_at, applied_at or ended_at)


def _is_nearer(time: datetime, first: Checkpoint, second: Checkpoint) -> bool:
    """Return whether the first checkpoint was committed nearer to a time than the second."""
    if first.committed_at is None or second.committed_at is None:
        return False
    return abs(first.committed_at - time) < abs(second.committed_at - time)


def _is_node_write(checkpoint: Checkpoint, channel: str, value: Any) -> bool:
    """Return whether a write is a node's name, which old formats stored in the node's channel."""
    return checkpoint.has_node_channels and value == channel


def _name_of(task: Task, transition: Transition) -> str:
    name = node_of_path(task.path) or task.node
    if (match := _SEND_PATH.match(task.path)) and int(match[1]) < len(transition.sends):
        name = as_text(as_dict(transition.sends[int(match[1])]).get("node"))
    elif task.path.startswith(CALL_PATH_PREFIX):
        name = CALLED_TASK
    elif task.id == NULL_TASK_ID:
        name = INPUT
    elif not task.path and not name:
        name = _infer_node(task, transition)
    return INPUT if name == START else name


def _infer_node(task: Task, transition: Transition) -> str:
    """Return the node of a task that was stored without a path, or "" if several are possible."""
    parent, child = transition.parent, transition.child
    if parent is None:
        return ""
    names = [name for name, value in task.writes if _is_node_write(parent, name, value)]
    if not names:
        has_run = child is not None and child.source == "loop"
        names = _nodes_run(parent, child) if child and has_run else parent.next_nodes
        names = names + transition.send_nodes
    return names[0] if len(set(names)) == 1 else ""


def _nodes_run(parent: Checkpoint | None, child: Checkpoint) -> list[str]:
    before = parent.versions_seen if parent else {}
    return [
        node
        for node, seen in child.versions_seen.items()
        if seen and seen != before.get(node) and node not in (INTERRUPT, "__input__")
    ]


def _was_resumed(parent: Checkpoint, child: Checkpoint) -> bool:
    return child.versions_seen.get(INTERRUPT) != parent.versions_seen.get(INTERRUPT)


def interrupts_in(value: Any) -> list[Interrupt]:
    items = value if isinstance(value, list) else [value]
    return [
        Interrupt(as_text(as_dict(item).get("id")), as_dict(item).get("value", item))
        for item in items
    ]
