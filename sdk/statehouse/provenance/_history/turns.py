"""Gives the turns of `conversations/_attribution/turns.py` their messages, reads and writes.

A turn lasts from one input of the user to the next. It is the unit that a trace follows: whatever
a turn read may be in anything that it said or wrote. Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from statehouse._client.algorithms.search.text import text_of
from statehouse.conversations._attribution.causes import has_unknown_sources
from statehouse.conversations._attribution.turns import (
    begins_turn,
    group_into_turns,
    is_from_langgraph,
    with_own_id,
)
from statehouse.conversations._chat_history.answers import Item
from statehouse.conversations._chat_history.tool_outcomes import CallOutcome
from statehouse.conversations._chat_history.tool_reviews import review_request_in
from statehouse.conversations._files import FILES, file_text, files_in
from statehouse.conversations._formats.content import as_list
from statehouse.conversations.customers import CustomerId
from statehouse.conversations.model import (
    CALLING_THREAD,
    EARLIER,
    IMPORT_REASON,
    IMPORTED_ANSWERS,
    INPUT,
    STORE_WRITES,
    UPDATE,
    Interrupt,
    Message,
    Placeholder,
    Role,
    Step,
    ToolCall,
)
from statehouse.integrations.langgraph._decoder.titles import title_of_input
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, THREAD_KEYS, time_of_id
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.history import ForkPoint
from statehouse.provenance._history.versions import application_reads
from statehouse.provenance._verdicts.matching import Reply

_EARLIEST_TIME: Final = datetime.min.replace(tzinfo=UTC)
_LARGE_RESULTS_FOLDER: Final = "/large_tool_results/"
_COMMIT_TS_DIGITS_MAX: Final = 18
"""A longer number may not fit the 64 bits of a commit_ts. Any client can write the metadata."""


class Agent(NamedTuple):
    """A fully qualified agent."""

    namespace: str
    agent_id: str


class CheckpointVersion(NamedTuple):
    """The key of a LangGraph checkpoint, and the commit that wrote it."""

    key: str
    commit_ts: int


class CommitReads(NamedTuple):
    """The steps that one commit recorded, and what they read between them."""

    steps: tuple[Step, ...]
    reads: list[Read]


@dataclass(slots=True, eq=False)
class TurnMessage:
    """A message of a turn. A change of other state, or an interrupt, is also given this form.

    Attributes:
        message: The content.
        step: The step that added it.
        committed_at: When that step happened; see `ThreadTurn.time_of`.
        is_input: Whether the caller supplied it.
        is_reply: Whether it is the kind of input that answers an interrupt.
        is_state: Whether it stands for a field of the state other than the messages.
        is_answer: Whether the user got it, by the rule in `conversations/_chat_history/answers.py`.
        may_be_shown: Whether the user may have seen it although it is no answer. Only the
            application knows.
        value: If it stands for other state or an interrupt, the value that its text shows.
        replies_to: The user's message before it. For a user's message, the answer before it.
    """

    message: Message
    step: Step
    committed_at: datetime | None
    is_input: bool = False
    is_reply: bool = False
    is_state: bool = False
    is_answer: bool = False
    may_be_shown: bool = False
    value: Any = None
    replies_to: str = ""

    @property
    def content(self) -> Any:
        """The message or state value to pass to a `Matcher`.

        State is passed as it is stored, not as it is displayed. `correct_threads` reads the stored
        form, and verdicts apply only if it sees the same strings.
        """
        content = self.message if self.value is None else self.value
        return content if self.message.role == "tool" else self.in_context(content)

    def in_context(self, part: Any) -> Reply:
        """Return a part of the message, with the message on which its meaning may depend."""
        # A tool's result quotes its sources, which mean the same whatever the user had asked.
        return Reply(part, "" if self.message.role == "tool" else self.replies_to)

    @property
    def commit_ts(self) -> int:
        """The commit that recorded it."""
        return self.step.commit_ts


@dataclass(slots=True, eq=False)
class ThreadTurn:
    """What happened in a thread from one input until the next.

    Attributes:
        thread: Its thread.
        previous: The turn before it, whose messages it may have seen.
        commits: The commit_ts of its commits, in order.
        commit_times: The time of each commit of its thread, by commit_ts.
        imported_commits: The commits of its thread that an import made.
        steps: Its steps, including those of subgraphs, in the order in which they started.
        messages: Its messages, in order.
        calls: The tool calls whose outcome came about in it.
        reads: What it read, other than its thread's own keys.
        reads_by_commit: The same reads, with the steps that may have made them.
        checkpoints: Its LangGraph checkpoints.
        write_commits: The commits in which it wrote other keys. Background work is not listed.
        has_unknown_reads: Whether it may have read more than was recorded.
        records_reads: Whether its framework records reads of memories at all.
        is_imported: Whether it was copied from another database, which recorded no reads.
        is_subagent: Whether another thread called it, so that no user wrote or saw its messages.
    """

    thread: Agent
    previous: ThreadTurn | None = field(default=None, repr=False)
    commits: list[int] = field(default_factory=list)
    commit_times: Mapping[int, datetime | None] = field(default_factory=dict, repr=False)
    imported_commits: frozenset[int] = field(default=frozenset(), repr=False)
    steps: list[Step] = field(default_factory=list)
    messages: list[TurnMessage] = field(default_factory=list)
    calls: list[CallOutcome] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    reads_by_commit: list[CommitReads] = field(default_factory=list)
    checkpoints: list[CheckpointVersion] = field(default_factory=list)
    write_commits: list[int] = field(default_factory=list)
    has_unknown_reads: bool = False
    records_reads: bool = True
    is_imported: bool = False
    is_subagent: bool = False

    @property
    def question(self) -> str:
        """The text of the user's message that began it, or empty if there is none."""
        from_user = []
        for item in self.messages:
            if item.message.role == "user" and not item.is_reply:
                from_user.append(item)
        # A caller may send the whole conversation again, and then the new message is the last.
        for item in reversed(from_user):
            if item.is_input:
                return _question_of(item)
        if from_user:
            return from_user[0].message.text
        return ""

    @property
    def ends_with_answer(self) -> bool:
        """Whether its run returned an answer."""
        return any(item.is_answer and item.step.name != UPDATE for item in self.messages)

    def time_of(self, step: Step) -> datetime | None:
        """Return when a step was committed, or when it ran in the source of an import."""
        if step.commit_ts not in self.imported_commits:
            return self.commit_times.get(step.commit_ts)
        return _source_time(step)

    def call_of(self, result: TurnMessage) -> ToolCall | None:
        """Return the call that one of its messages is the result of, if that is known."""
        call_id = result.message.tool_call_id
        if result.message.role != "tool" or not call_id:
            return None
        outcomes = [outcome for outcome in self.calls if outcome.call.id == call_id]
        if len(outcomes) > 1:  # Some models number the calls of each response from zero.
            outcomes = [outcome for outcome in outcomes if outcome.step.id == result.step.id]
        return outcomes[0].call if len(outcomes) == 1 else None

    def mark_as_subagent(self) -> None:
        """Note that another thread called this one, so that no user wrote or saw its messages."""
        self.is_subagent = True
        for item in self.messages:
            item.is_input = False
            item.is_answer = False
            item.may_be_shown = False

    def with_earlier_turns(self) -> list[ThreadTurn]:
        """Return the turns that it may have seen, and itself, oldest first."""
        turns = []
        turn: ThreadTurn | None = self
        while turn is not None:
            turns.append(turn)
            turn = turn.previous
        turns.reverse()
        return turns


@dataclass(slots=True, eq=False)
class ThreadHistory:
    """One generation of a thread. If its id is used again after a deletion, that is another.

    Attributes:
        agent: Its agent.
        thread_id: The framework's id.
        customers: Those that its metadata names.
        has_several_tenants: Whether that names several, so that only a turn shows its own.
        of_clerks: The tenants in it that may be a clerk's.
        turns: Its turns, oldest first.
        fork: Its fork point, if it is a fork. The commits before that are its parent's.
        forks: The forks that were made of it.
        losses: A placeholder for each kind of data that cannot be read.
        is_deleted: Whether it has been deleted, so that it cannot be resumed.
    """

    agent: Agent
    thread_id: str
    customers: tuple[CustomerId, ...]
    has_several_tenants: bool
    of_clerks: frozenset[tuple[str, str]]
    turns: list[ThreadTurn]
    fork: ForkPoint | None
    forks: tuple[ForkPoint, ...]
    losses: set[Placeholder]
    is_deleted: bool

    @property
    def is_erased(self) -> bool:
        """Whether an erasure has left none of its messages."""
        texts = (item.message.text for turn in self.turns for item in turn.messages)
        has_erasure = any(loss.reason == "erased" for loss in self.losses)
        return has_erasure and all(isinstance(text, Placeholder) for text in texts)

    def is_inherited(self, commit_ts: int) -> bool:
        """Return whether a commit was made in the thread that this one is a fork of."""
        return self.fork is not None and commit_ts <= self.fork.forked_at


def split_into_turns(
    agent: Agent, events: Sequence[ReplayEvent], steps_by_commit: Mapping[int, tuple[Step, ...]]
) -> list[ThreadTurn]:
    """Return the turns of one generation of a thread, oldest first. There is at least one.

    Args:
        agent: The thread.
        events: Its commits, oldest first, with their reads.
        steps_by_commit: The steps that each of them recorded, by commit_ts.
    """
    steps_by_commit = {at: tuple(map(with_own_id, steps)) for at, steps in steps_by_commit.items()}
    commit_times = {event.commit_ts: event.committed_at for event in events}
    imported = frozenset(item.commit_ts for item in events if item.metadata.reason == IMPORT_REASON)
    # The messages from before a pruned thread's oldest checkpoint have no start time. With the
    # import's time, they would come after all later turns.
    for commit_ts in imported:
        for step in steps_by_commit.get(commit_ts, ()):
            if step.name == EARLIER:
                commit_times[commit_ts] = _source_time(step)
    turns: list[ThreadTurn] = []
    turn_by_step: dict[tuple[str, str], ThreadTurn] = {}
    seen_messages: set[_MessageIdentity] = set()
    previous = None
    for group in group_into_turns(agent.agent_id, steps_by_commit, commit_times):
        steps = group.steps
        turn = ThreadTurn(agent, previous=previous, commit_times=commit_times, steps=steps)
        turn.calls = group.calls
        turn.imported_commits = imported
        turn.is_imported = any(step.commit_ts in imported for step in steps)
        _add_messages(turn, seen_messages)
        _mark_answers(turn, group.answers)
        for step in steps:
            turn_by_step[step.path, step.id] = turn
        turns.append(turn)
        previous = turn
    _link_replies(turns)

    # A commit belongs to the turn of its last step. One without steps, which is bookkeeping,
    # belongs to the same turn as the commit before it.
    turn = turns[0]
    for event in events:
        recorded = steps_by_commit.get(event.commit_ts, ())
        if recorded:
            last_step = recorded[-1]
            turn = turn_by_step[last_step.path, last_step.id]
        _add_commit(turn, event, recorded)
    return turns


def _source_time(step: Step) -> datetime | None:
    if step.name == EARLIER:
        return time_of_id(step.id)  # Its id is that of the oldest checkpoint with its messages.
    return step.ended_at or step.started_at


def _question_of(item: TurnMessage) -> str:
    """Return what the user asked in the input that an item is a part of."""
    if not item.is_state:
        return item.message.text
    # An input often sets options too, as in {"messages": ["Hi"], "is_blocked": False}.
    for message in reversed(item.step.messages):
        if message.role == "user":
            return message.text
    return title_of_input(dict(item.step.updates))


def _link_replies(turns: list[ThreadTurn]) -> None:
    """Set `replies_to` on all messages."""
    last_question = last_answer = ""
    for turn in turns:
        for item in turn.messages:
            is_from_user = item.message.role == "user"
            item.replies_to = last_answer if is_from_user else last_question
            # The reply to an interrupt is often a mere approval, which names no subject.
            if is_from_user and item.is_input and not item.is_reply:
                last_question = _question_of(item)
            elif item.message.role == "assistant" and item.message.text:
                last_answer = item.message.text


# -- The order of a turn's steps


def _in_message_order(turn: ThreadTurn) -> list[Step]:
    """Return the steps of a turn in the order of their messages: the input, then as they ended."""

    # A step that runs a subgraph starts before the subgraph's steps, and ends after them. So
    # within one commit, the more deeply nested step comes first.
    def end_of(step: Step) -> tuple[int, int]:
        return step.commit_ts, -len(step.path)

    # An import copies one graph after the other, so there only the stored times show the order.
    def imported_end_of(step: Step) -> tuple[datetime, int]:
        ended_at = step.ended_at or step.started_at or turn.commit_times.get(step.commit_ts)
        return ended_at or _EARLIEST_TIME, -len(step.path)

    steps = sorted(turn.steps, key=end_of)
    if turn.is_imported:
        steps.sort(key=imported_end_of)
    else:
        steps = _with_results_in_order(steps)
    inputs = []
    others = []
    for step in steps:
        if begins_turn(step):
            inputs.append(step)
        else:
            others.append(step)
    return inputs + others


def _with_results_in_order(steps: list[Step]) -> list[Step]:
    """Return steps that are in commit order, but with LangGraph's results in the order they ended.

    LangGraph stores each result in the background while the next step runs, so a model's answer
    can be committed before the tool's result that it repeats. The other steps keep their places.
    """
    results = []
    for place, step in enumerate(steps):
        if is_from_langgraph(step) and step.status == "completed" and step.ended_at is not None:
            results.append((step.ended_at, place))
    ordered = list(steps)
    for (_, place), (_, source) in zip(results, sorted(results), strict=True):
        ordered[place] = steps[source]
    return ordered


# -- The messages of a turn


class _MessageIdentity(NamedTuple):
    """Recognizes a message that a later step stores again.

    A subgraph's message counts once more when it reaches the main conversation, because only there
    is it an answer.
    """

    is_in_subgraph: bool
    message: Message


def _add_messages(turn: ThreadTurn, seen: set[_MessageIdentity]) -> None:
    """Fill in a turn's messages. `seen` has those of earlier turns, and gets this turn's."""
    for step in _in_message_order(turn):
        committed_at = turn.time_of(step)
        turn.messages.extend(_replies(step, committed_at))
        turn.messages.extend(_new_messages(step, committed_at, seen))
        turn.messages.extend(_other_content(turn, step, committed_at))


def _replies(step: Step, committed_at: datetime | None) -> list[TurnMessage]:
    """Return the replies to the interrupts of a step, which precede all that it then produced."""
    replies = []
    for reply in (*step.answers, *as_list(step.updates.get(IMPORTED_ANSWERS))):
        message = Message("user", text_of(reply))
        replies.append(TurnMessage(message, step, committed_at, is_input=True, is_reply=True))
    return replies


def _new_messages(
    step: Step, committed_at: datetime | None, seen: set[_MessageIdentity]
) -> list[TurnMessage]:
    """Return the messages that a step adds, without those that it only stores again."""
    is_input_step = _is_callers_input(step)
    added = []
    moved_results = _moved_results(step).values()
    whole = {result.tool_call_id: result for result in moved_results}
    for stored in step.messages:
        message = whole.get(stored.tool_call_id, stored)
        identity = _MessageIdentity(
            is_in_subgraph=bool(step.path), message=replace(message, tool_calls=(), images=())
        )
        # Without an id, an equal message may really have been said twice.
        if message.id and identity in seen:
            continue
        seen.add(identity)

        item = TurnMessage(message, step, committed_at)
        if is_input_step or (message.role == "user" and begins_turn(step)):
            item.is_input = True
        elif message.role == "assistant" and step.name != INPUT:
            item.may_be_shown = True  # It may have been streamed, even from a subgraph.
        added.append(item)
    return added


def _moved_results(step: Step) -> dict[str, Message]:
    """Return the tool results that deepagents moved into files, with their whole text, by path.

    It does that to a long result, and leaves only the file's path and a preview in the message.
    """
    results = {}
    for path, record in files_in(step.updates).items():
        if record is None or _LARGE_RESULTS_FOLDER not in path:
            continue
        for message in step.messages:
            first_line = message.text.partition("\n")[0]
            if message.tool_call_id and first_line.endswith(f" at this path: {path}"):
                results[path] = replace(message, text=file_text(record))
    return results


def _other_content(
    turn: ThreadTurn, step: Step, committed_at: datetime | None
) -> list[TurnMessage]:
    """Return a step's changes of other state, and its interrupts."""
    is_input_step = _is_callers_input(step)
    role: Role = "user" if is_input_step else "unknown"
    content = []
    for name, value in step.updates.items():
        if name == IMPORTED_ANSWERS:
            continue
        if name == FILES and (moved := _moved_results(step)):
            value = {path: record for path, record in value.items() if path not in moved}
        # A placeholder is a string, and must stay one so that the loss is noticed.
        text = value if isinstance(value, str) else text_of(value)
        message = Message(role, text, name=name)
        item = TurnMessage(message, step, committed_at, is_state=True, value=value)
        item.is_input = is_input_step
        content.append(item)
    for interrupt in step.interrupts:
        if _is_asked_by_subgraph(interrupt, step, turn):
            continue
        # A request to approve a tool call is usually for an operator. Any other interrupt, such as
        # "Shall I refund 1000 dollars?", may be a question to the user.
        is_approval_request = review_request_in(interrupt) is not None
        message = Message("unknown", text_of(interrupt.value), name="interrupt")
        item = TurnMessage(message, step, committed_at, value=interrupt.value)
        item.may_be_shown = not is_approval_request
        content.append(item)
    return content


def _is_asked_by_subgraph(interrupt: Interrupt, step: Step, turn: ThreadTurn) -> bool:
    """Return whether a step only passes on the interrupt of a subgraph.

    The subgraph's step has it in the right place among the messages. An imported outer step has
    only the last of several questions, and would show it before the replies to the earlier ones.
    """
    for other in turn.steps:
        if len(other.path) > len(step.path) and interrupt in other.interrupts:
            return True
    return False


def _is_callers_input(step: Step) -> bool:
    return step.name == INPUT and not step.path


def _mark_answers(turn: ThreadTurn, answers: list[Item]) -> None:
    """Set `is_answer` on the messages that a chat history has as answers, on any branch."""
    identities = {(answer.writer.id, answer.message.text) for answer in answers}
    for item in turn.messages:
        is_reply = item.message.role in ("assistant", "tool")
        if is_reply and (item.step.id, item.message.text) in identities:
            item.is_answer = True
            item.may_be_shown = False


# -- The reads and writes of a turn


def _add_commit(turn: ThreadTurn, event: ReplayEvent, steps: tuple[Step, ...]) -> None:
    turn.commits.append(event.commit_ts)
    reads = application_reads(event)
    if reads:
        turn.reads.extend(reads)
        turn.reads_by_commit.append(CommitReads(steps=steps, reads=reads))
    if has_unknown_sources(event.metadata):
        turn.has_unknown_reads = True
    if CALLING_THREAD in event.metadata.extra:
        turn.mark_as_subagent()

    # A LangGraph step writes to the store in separate commits, and lists them in its metadata.
    for number in event.metadata.extra.get(STORE_WRITES, "").split():
        if number.isdecimal() and len(number) <= _COMMIT_TS_DIGITS_MAX:
            turn.write_commits.append(int(number))
    # Other frameworks commit a step's writes together with its messages.
    keys = [operation.key for operation in event.operations if operation.key]
    is_langgraph_commit = any(key.startswith(THREAD_KEYS) for key in keys)
    if keys and not is_langgraph_commit:
        turn.write_commits.append(event.commit_ts)

    # A checkpoint without steps may be the first of the next turn, and name that turn's user.
    if steps:
        for key in keys:
            if key.startswith(CHECKPOINTS):
                turn.checkpoints.append(CheckpointVersion(key, event.commit_ts))
