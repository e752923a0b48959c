"""Reads everything that ever happened in a thread, on all branches, as turns."""

from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from statehouse._search.text import text_of
from statehouse.conversations.attribution import starts_turn
from statehouse.conversations.causes import has_unknown_sources
from statehouse.conversations.clients import Client, resolved
from statehouse.conversations.decoders import decoder_of, fits_any_layout
from statehouse.conversations.generations import replay_generations
from statehouse.conversations.model import (
    CALLING_THREAD,
    INPUT,
    STORE_WRITES,
    UPDATE,
    Message,
    Placeholder,
    Role,
    Step,
)
from statehouse.conversations.reading import decode_keys
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import Labels, attribute_value
from statehouse.conversations.threads import labels_at
from statehouse.conversations.users import users_of
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph.decoder.summary import labels_of_checkpoints
from statehouse.integrations.langgraph.layout import CHECKPOINTS, THREAD_DELETED, THREAD_KEYS
from statehouse.models.events import (
    AttributesChange,
    ErasureChange,
    Read,
    RemovalChange,
    ReplayEvent,
)
from statehouse.models.history import ForkPoint

_NEVER: Final = datetime.min.replace(tzinfo=UTC)


class Agent(NamedTuple):
    """A fully qualified agent."""

    namespace: str
    agent_id: str


class Said(NamedTuple):
    """A message, or a change of other state in the form of one."""

    message: Message
    step: Step
    committed_at: datetime | None
    is_input: bool
    """Whether the caller supplied it."""
    is_answer: bool
    """Whether the assistant said it to the user, and not to itself or in a resent history."""
    may_be_shown: bool = False
    """Whether the user may have seen it although it is no answer. Only the application knows."""


@dataclass(slots=True, eq=False)
class Turn:
    """What happened from one input until the next.

    Attributes:
        thread: Its thread.
        earlier: The turn before it, whose messages it may have seen.
        commits: Its commits.
        said: Its messages, in order.
        reads: What it read, other than its thread's own keys.
        reads_by_steps: The same for each commit, with the steps that it recorded.
        checkpoints: The key and commit_ts of its LangGraph checkpoints.
        writes: The commits in which it wrote other keys. Background work is not listed.
        has_unknown_reads: Whether it may have read more than was recorded.
    """

    thread: Agent
    earlier: "Turn | None" = field(default=None, repr=False)
    commits: list[int] = field(default_factory=list)
    said: list[Said] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    reads_by_steps: list[tuple[tuple[Step, ...], list[Read]]] = field(default_factory=list)
    checkpoints: list[tuple[str, int]] = field(default_factory=list)
    writes: list[int] = field(default_factory=list)
    has_unknown_reads: bool = False

    @property
    def question(self) -> str:
        """The user's message that began it."""
        texts = [item.message.text for item in self.said if item.message.role == "user"]
        inputs = [item for item in self.said if item.is_input and item.message.role == "user"]
        return inputs[-1].message.text if inputs else next(iter(texts), "")

    def mark_as_subagent(self) -> None:
        """A subagent talks to its caller, not to the user."""
        self.said = [
            said._replace(is_input=False, is_answer=False, may_be_shown=False) for said in self.said
        ]

    def with_earlier(self) -> list["Turn"]:
        """Return the turns that it may have seen, and itself, oldest first."""
        turns: list[Turn] = [self]
        while earlier := turns[-1].earlier:
            turns.append(earlier)
        return turns[::-1]


@dataclass(slots=True)
class ThreadHistory:
    """One generation of a thread: its id may have been reused after a removal.

    Attributes:
        agent: Its agent.
        thread_id: The framework's id.
        users: The ids of its users.
        turns: Its turns, oldest first.
        fork: Its fork point, if it is a fork. The commits before that are its parent's.
        forks: The forks that were made of it.
        losses: A placeholder for each kind of data that cannot be read.
    """

    agent: Agent
    thread_id: str
    users: tuple[str, ...]
    turns: list[Turn]
    fork: ForkPoint | None
    forks: tuple[ForkPoint, ...]
    losses: set[Placeholder]


async def read_history(client: Client, agent: Agent, end_ts: int) -> list[ThreadHistory]:
    """Return the generations of a thread, oldest first. There are none if it is not a thread."""
    client = client.with_options(namespace=agent.namespace)
    generations: list[list[ReplayEvent]] = [[]]
    replay = replay_generations(client, agent.agent_id, end_ts, with_reads=True, preview_bytes=0)
    with suppress(NotFoundError):
        async with aclosing(replay) as events:
            async for event in events:
                generations[-1].append(event)
                if _ends_thread(event):
                    generations.append([])
    histories = [await _history(client, agent, events) for events in generations if events]
    return list(filter(None, histories))


def _ends_thread(event: ReplayEvent) -> bool:
    """Deleting a thread keeps an agent that has a claim or other keys, and ends by untagging it."""
    kind = AttributesChange if event.metadata.reason == THREAD_DELETED else RemovalChange
    return any(isinstance(row.system_change, kind | RemovalChange) for row in event.operations)


async def identify(client: Client, agent_id: str, at: int) -> tuple[str, tuple[str, ...]] | None:
    """Return a thread's id and users at a commit, or None if it was not known to be a thread."""
    with suppress(NotFoundError, TrimmedError):
        framework, labels = await labels_at(client, agent_id, at, Labels())
        if decoder := decoder_of(framework):
            users = tuple(user.id for user in users_of(labels.redacted().metadata))
            return await decoder.thread_id(Source(client, agent_id, at)), users
    return None


async def users_in(client: Client, turn: Turn) -> tuple[str, ...]:
    """Return the users that a turn's runs name, or else those that its thread had by then."""
    agent_id = turn.thread.agent_id
    if turn.checkpoints:
        with suppress(NotFoundError, TrimmedError):
            source = Source(client, agent_id, turn.checkpoints[-1][1])
            if users := (await labels_of_checkpoints(source, turn.checkpoints)).redacted().users:
                return tuple(attribute_value(user.id) for user in users)
    identity = await identify(client, agent_id, turn.said[-1].step.commit_ts) if turn.said else None
    return identity[1] if identity else ()


async def _history(
    client: Client, agent: Agent, events: Sequence[ReplayEvent]
) -> ThreadHistory | None:
    keys = {event.commit_ts: [row.key for row in event.operations if row.key] for event in events}
    losses = set(_losses_in(events))
    try:
        decoded = await decode_keys(client, agent.agent_id, keys)
    except TrimmedError:
        decoded, losses = {}, {*losses, Placeholder.of("trimmed")}
    if not decoded and not (losses and _looks_like_thread(agent, events)):
        return None
    turns = _turns(agent, events, {ts: commit.steps for ts, commit in decoded.items()})
    texts = [item.message.text for turn in turns for item in turn.said]
    # An object of the application's own class is no message, and so no answer.
    losses.update(
        text for text in texts if isinstance(text, Placeholder) and text.reason != "unsupported"
    )
    # A deletion also removes the attributes that name the user.
    writes = [
        event for event in events if any(row.key and not row.deleted for row in event.operations)
    ]
    points = [event.commit_ts for event in (events[-1], *writes[-1:])]
    identity = None
    for at in points:
        identity = identity or await identify(client, agent.agent_id, at)
    lineage = await resolved(client.lineage(agent.agent_id))
    fork = next((point for point in lineage.ancestry[:1] if point.forked_at in keys), None)
    thread_id, users = identity or (agent.agent_id, ())
    return ThreadHistory(agent, thread_id, users, turns, fork, lineage.forks, losses)


def _looks_like_thread(agent: Agent, events: Sequence[ReplayEvent]) -> bool:
    keys = {row.key for event in events for row in event.operations if row.key}
    return any(fits_any_layout(agent.agent_id, key) for key in keys)


def _losses_in(events: Sequence[ReplayEvent]) -> Iterator[Placeholder]:
    """Trimmed values are not among them: most are bookkeeping, and the decoder marks the rest."""
    for event in events:
        if any(
            row.erased or isinstance(row.system_change, ErasureChange) for row in event.operations
        ):
            yield Placeholder.of("erased")


def _turns(
    agent: Agent, events: Sequence[ReplayEvent], steps: dict[int, tuple[Step, ...]]
) -> list[Turn]:
    """Group by when the steps started: LangGraph may commit an input after the steps it starts."""
    times = {event.commit_ts: event.committed_at for event in events}
    unique: dict[tuple[str, str], Step] = {}
    for step in (step for group in steps.values() for step in group):
        # The checkpoint that applies a task's result shows the step again, and more exactly.
        unique[step.path, step.id] = step

    def start(step: Step) -> tuple[datetime, int]:
        return step.started_at or times.get(step.commit_ts) or _NEVER, step.commit_ts

    turns, turn_of, groups = [Turn(agent)], dict[tuple[str, str], Turn](), [list[Step]()]
    for step in sorted(unique.values(), key=start):
        if groups[-1] and _begins_turn(step):
            turns.append(Turn(agent, turns[-1]))
            groups.append([])
        turn_of[step.path, step.id] = turns[-1]
        groups[-1].append(step)
    seen: set[tuple[bool, Message]] = set()
    for turn, group in zip(turns, groups, strict=True):
        # A step that runs a subgraph starts before the subgraph's steps, and ends after them.
        for step in sorted(group, key=lambda step: (not _begins_turn(step), *_end(step))):
            if step.removed and not (step.starts_run or step.path):
                turn.said = [_after_edits(said, step) for said in turn.said]
            turn.said += _said_in(step, times.get(step.commit_ts), seen)
        if not _ends_with_answer(turn):
            turn.said = [said._replace(may_be_shown=not said.is_input) for said in turn.said]
    turn = turns[0]
    for event in events:
        for step in steps.get(event.commit_ts, ())[-1:]:
            turn = turn_of[step.path, step.id]
        _add_commit(turn, event, steps.get(event.commit_ts, ()))
    return turns


def _add_commit(turn: Turn, event: ReplayEvent, steps: tuple[Step, ...]) -> None:
    turn.commits.append(event.commit_ts)
    if reads := [read for read in event.reads or () if is_outside(read)]:
        turn.reads += reads
        turn.reads_by_steps.append((steps, reads))
    turn.has_unknown_reads |= has_unknown_sources(event.metadata)
    if CALLING_THREAD in event.metadata.extra:
        turn.mark_as_subagent()
    listed = event.metadata.extra.get(STORE_WRITES, "").split()
    turn.writes += [int(ts) for ts in listed if ts.isdecimal() and len(ts) < 19]
    # Other frameworks than LangGraph commit a step's writes together with its messages.
    keys = [row.key for row in event.operations if row.key]
    if keys and not any(key.startswith(THREAD_KEYS) for key in keys):
        turn.writes.append(event.commit_ts)
    if steps:  # A checkpoint without any may be the first of the next turn.
        turn.checkpoints += [(key, event.commit_ts) for key in keys if key.startswith(CHECKPOINTS)]


def _after_edits(said: Said, step: Step) -> Said:
    """An answer that its own run rewrote, as a guardrail does, was seen only if it was streamed."""
    old = said.message
    is_rewritten = any(new.id == old.id and new.text != old.text for new in step.messages)
    if said.is_answer and old.id and is_rewritten:
        return said._replace(is_answer=False, may_be_shown=True)
    return said


def _ends_with_answer(turn: Turn) -> bool:
    """If not, the application shows something else: a field of the state, or a tool's result."""
    last = [
        said.message
        for said in turn.said
        if said.message.role in ("assistant", "tool")
        and not (said.step.path or said.is_input or said.step.name == UPDATE)
    ][-1:]
    return any(item.role == "assistant" and item.text and not item.tool_calls for item in last)


def _end(step: Step) -> tuple[int, int]:
    return step.commit_ts, -len(step.path)


def _begins_turn(step: Step) -> bool:
    """A step that replaces messages with a summary may write that in the user's name."""
    asks = bool(step.messages) and step.messages[0].role == "user" and not step.removed
    return not step.path and (starts_turn(step) or (asks and not step.name))


def is_outside(read: Read) -> bool:
    """Return whether a read returned a value, other than an integration's own bookkeeping."""
    is_own = not read.observed and fits_any_layout(read.agent_id, read.key)
    return bool(read.version) and not is_own


def _said_in(step: Step, time: datetime | None, seen: set[tuple[bool, Message]]) -> Iterator[Said]:
    """Yield what a step adds. `seen` has the messages of earlier steps that have an id."""
    is_input = step.name == INPUT and not step.path
    for message in step.messages:
        identity = bool(step.path), replace(message, tool_calls=(), images=())
        if message.id and identity in seen:
            continue
        seen.add(identity)
        is_reply = message.role == "assistant" and not (step.path or is_input)
        is_edit = step.name == UPDATE and bool(step.removed)
        is_given = is_input or (message.role == "user" and _begins_turn(step))
        yield Said(message, step, time, is_given, is_reply and not is_edit, is_reply and is_edit)
    role: Role = "user" if is_input else "unknown"
    for name, value in step.updates.items():
        text = value if isinstance(value, str) else text_of(value)
        yield Said(Message(role, text, name=name), step, time, is_input, is_answer=False)
    for interrupt in step.interrupts:
        # An approval repeats a tool call, and is usually for an operator.
        message = Message("unknown", text_of(interrupt.value), name="interrupt")
        yield Said(message, step, time, False, False, may_be_shown=not interrupt.tool_calls)
    for answer in step.answers:
        yield Said(Message("user", text_of(answer)), step, time, is_input=True, is_answer=False)
