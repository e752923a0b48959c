"""Attributes a version of a key to the step that wrote it and the steps that read it.

The node knows commits: which one wrote a version, and which ones read it. People ask about
conversations. This module translates, in three parts:

1. Versions. Replacing a key's attachment, such as a memory's vector, makes a new version with the
   same value. We call that an *attach*, and treat a write and the attaches after it as one value.
2. Commits. Each is assigned to one agent, and decoded into the steps of that agent's framework.
3. Answers. From a step that read the value, we follow the conversation to the end of its turn.
   The rule of the chat history chooses the answer among those steps.
"""

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, NamedTuple, cast

from statehouse.conversations._chat_history.answers import answers_in
from statehouse.conversations._chat_history.turn_order import (
    has_question,
    in_start_order,
    starts_turn,
)
from statehouse.conversations._decoding.decoders import Decoder, decoder_of, installed
from statehouse.conversations._threads.detection import framework_keys
from statehouse.conversations._threads.reading import check_positive, decode_keys
from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.model import (
    STORE_WRITES,
    AgentCommit,
    DecodedCommit,
    Message,
    Step,
)
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.models.diff import same
from statehouse.models.events import Read, ReplayEvent
from statehouse.models.explanation import ExplainedCommit
from statehouse.models.history import KeyVersion
from statehouse.models.impact import Impact

ScanProgress = Callable[[int, int], object]
"""Receives the number of commits that were scanned, and the total."""

CORRECTION: Final = "provenance.correction"
"""The name in `extra` with which a commit declares that it does not build on what it replaces."""

_LINKED_COMMITS_MAX: Final = 64
"""The maximum number of linked commits to fetch. Each attempt of a step may make several."""

_FOLLOWING_COMMITS_PER_PAGE: Final = 16
_FOLLOWING_COMMITS_MAX: Final = 1024
"""How far to follow a run for its answer."""

_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)
"""Raised for data that was deleted, that the caller may not read, or that retention removed."""


class Key(NamedTuple):
    """A fully qualified key."""

    namespace: str
    agent_id: str
    key: str


@for_both_clients
async def impact(
    client: Client,
    agent_id: str,
    key: str,
    version: int | None = None,
    *,
    limit: int | None = 100,
    after: int = 0,
    progress: ScanProgress | None = None,
    with_repeats: bool = False,
) -> Impact[AgentCommit]:
    """Find the threads and steps that read a version of a key, such as a store item.

    This is `Statehouse.impact`, with each commit attributed to an agent and decoded into steps.
    Versions that only replaced the attachment, as in a backfill, count as the same value.
    A commit that only repaired, deleted or undid the version is a correction, not a reader.

    Args:
        client: The client.
        agent_id: The agent.
        key: The key.
        version: Defaults to the latest.
        limit: The page size. None returns all readers.
        after: The `next` of the previous page.
        progress: Called during the scan with the number of commits scanned and the total.
        with_repeats: Whether to include the versions directly before and after it that wrote the
            same value again. A reader's `read.version` says which one it read.

    Returns:
        One page of readers, oldest first.

    Raises:
        InvalidRequestError: `version` or `limit` is 0.
        NotFoundError: The key has no such version.
        PointOutOfRangeError: `after` is after the latest commit.
    """
    check_positive(version=version, limit=limit)
    address = Key(client.namespace, agent_id, key)
    write = await _find_write(client, address, version)
    if write is None:
        problem = "was never written" if version is None else f"has no version {version}"
        raise NotFoundError(f"key {key!r} of agent {agent_id!r} {problem}")
    versions = await _versions_with_value(client, address, write, with_repeats=with_repeats)

    readers: list[AgentCommit] = []
    corrections: list[AgentCommit] = []
    is_trimmed = write.is_trimmed
    scan_end = 0
    # Attaches and corrections are not readers, so one page of the client may not fill ours.
    while True:
        request = client.impact(
            agent_id,
            key,
            versions.first,
            last_version=versions.last,
            limit=None if limit is None else limit - len(readers),
            after=after,
            progress=progress,
        )
        page = await resolved(request)
        for event in page.readers:
            if _only_attaches(event, address):
                continue
            commit = await agent_commit(client, event, address)
            commit = replace(commit, read=_matching_read(event))
            if await _is_correction(client, event, versions.written_at):
                corrections.append(commit)
            else:
                readers.append(commit)
        is_trimmed = is_trimmed or page.trimmed
        # Stop where the first page's scan would have, however many commits arrive meanwhile.
        scan_end = scan_end or page.served_at
        if page.next is None or page.next >= scan_end or len(readers) == limit:
            break
        after = page.next

    answered_readers = []
    for reader in _with_steps(readers, await _decode(client, readers)):
        answered_readers.append(replace(reader, answer=await _answer(client, reader)))
    return Impact(
        namespace=address.namespace,
        agent_id=agent_id,
        key=key,
        version=write.requested_version,
        commit_ts=write.commit_ts,
        readers=tuple(answered_readers),
        next=page.next,
        trimmed=is_trimmed,
        served_at=page.served_at,
        corrections=tuple(corrections),
    )


@for_both_clients
async def written_by(
    client: Client,
    agent_id: str,
    key: str,
    version: int | None = None,
) -> AgentCommit | None:
    """Find the conversation and step that wrote a version of a key, such as a store item.

    Args:
        client: The client.
        agent_id: The agent.
        key: The key.
        version: Defaults to the latest.

    Returns:
        The step's commit. If there is no such step or the caller may not read it, the commit that
        wrote the version. None if the key has no such version.

    Raises:
        InvalidRequestError: `version` is 0.
        TrimmedError: Retention has removed the version.
    """
    check_positive(version=version)
    address = Key(client.namespace, agent_id, key)
    write = await _find_write(client, address, version)
    if write is None:
        return None
    if write.is_trimmed:
        raise TrimmedError(
            f"retention has removed the write of version {write.requested_version} of key {key!r}",
            write.commit_ts,
        )
    explanation = await resolved(
        client.explain(agent_id, key, version=write.version, limit=_LINKED_COMMITS_MAX)
    )
    if explanation.root is None:
        return None

    commits = [await agent_commit(client, explanation.root, address)]
    for commit_ts in explanation.root.linked:
        linked = explanation.commits.get(commit_ts)
        # A commit that the caller may not read has no transaction id.
        if linked is not None and linked.txn_id:
            commits.append(await agent_commit(client, linked, address))
    decoded = await _decode(client, commits)
    write_commit, *linked_commits = _with_steps(commits, decoded)

    # The key may have been written in the same commit as a step, as with a chat's own keys.
    if write_commit.steps:
        decoder = cast("Decoder", decoder_of(decoded[write_commit.commit_ts].framework))
        if decoder.owns(agent_id, key) or decoder.steps_wrote_other_keys(write_commit.metadata):
            return write_commit
        return replace(write_commit, steps=())

    # Otherwise the write is a commit of its own, as with a LangGraph store. Either it links to its
    # step, or its step lists it.
    step_commit = _step_linked_from(write_commit, linked_commits, decoded)
    if step_commit is None:
        step_commit = await _step_that_lists(client, write_commit, address)
    return step_commit or write_commit


def _step_linked_from(
    write: AgentCommit, linked: Sequence[AgentCommit], decoded: Mapping[int, DecodedCommit]
) -> AgentCommit | None:
    """Choose the step that made a write, among the commits that the write links to.

    A write links to every attempt of its task, and of the tasks that enclose that one. The rule:
    take the most deeply nested task, and of its attempts the first that committed after the write.
    An attempt commits its result after its writes. If there is none after it, the write came from
    work that an attempt left in the background, so take the last attempt before it.

    For example, a node fails at commit 10, is retried, writes a memory at 12 and completes at 13.
    The attempt at 13 made the write.
    """
    candidates = []
    for commit in linked:
        if not commit.steps:
            continue
        decoder = cast("Decoder", decoder_of(decoded[commit.commit_ts].framework))
        steps = decoder.calling_steps(write.metadata, commit.steps)
        if steps:
            candidates.append(replace(commit, steps=tuple(steps)))

    def preference(commit: AgentCommit) -> tuple[int, bool, int]:
        # A nested task's path extends that of its caller, so it is the longer one.
        nesting = len(commit.steps[0].path)
        follows_write = commit.commit_ts >= write.commit_ts
        distance = abs(commit.commit_ts - write.commit_ts)
        return nesting, follows_write, -distance

    return max(candidates, key=preference, default=None)


async def _step_that_lists(client: Client, write: AgentCommit, key: Key) -> AgentCommit | None:
    """Find the step whose commit lists a write, in the thread that the write's metadata names.

    With LangGraph's `durability="exit"`, a write cannot link to its step, because the key of the
    run's only checkpoint is not known yet. That checkpoint lists the run's writes instead.
    """
    thread_id = write.metadata.extra.get("thread_id")
    if not thread_id:
        return None
    # Anyone can write metadata, so the thread's id may be invalid.
    with suppress(InvalidRequestError, *_READ_ERRORS):
        events = client.replay(
            thread_id, write.commit_ts, limit=_LINKED_COMMITS_MAX, preview_bytes=0
        )
        async with aclosing(each(events)) as stream:
            async for event in stream:
                listed_writes = event.metadata.extra.get(STORE_WRITES, "").split()
                if str(write.commit_ts) not in listed_writes:
                    continue
                commits = [await agent_commit(client, event, key)]
                (commit,) = _with_steps(commits, await _decode(client, commits))
                return commit if commit.steps else None
    return None


# -- Versions that share a value


@dataclass(frozen=True, slots=True, kw_only=True)
class _ValueWrite:
    """The write that set the value of a version.

    If version 3 wrote a memory and versions 4 and 5 replaced its vector, then the write of version
    5 is version 3.

    Attributes:
        requested_version: The version that was asked about.
        version: The version that wrote the value. Those after it, up to `requested_version`, are
            attaches. If the write was trimmed, this may be its oldest remaining attach.
        commit_ts: The commit of `version`, or 0 if that was trimmed too.
        is_trimmed: Whether retention has removed the write.
    """

    requested_version: int
    version: int
    commit_ts: int
    is_trimmed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _VersionRange:
    """Consecutive versions of a key that have the same value.

    Attributes:
        first: The first of them.
        last: The last of them.
        written_at: The commit of the first.
    """

    first: int
    last: int
    written_at: int


@dataclass(slots=True)
class _Attaches:
    """Consecutive attaches, seen from a version in one direction, and the version that ends them.

    Attributes:
        nearest: The first version in that direction, whether or not it is an attach.
        farthest: The last of the attaches, if there are any.
        end: The first version that is not an attach, unless the history ends before one.
    """

    nearest: KeyVersion
    farthest: KeyVersion | None = None
    end: KeyVersion | None = None


async def _find_write(client: Client, key: Key, version: int | None) -> _ValueWrite | None:
    """Return the write that set the value of a version, or None if there is no such version."""
    # Read backwards, starting with the version itself. 0 starts with the latest.
    start = 0 if version is None else version + 1
    attaches = await _read_attaches(client, key, start, newest_first=True)
    if attaches is None:
        return None
    requested = version or attaches.nearest.version
    if attaches.nearest.trimmed:
        return _ValueWrite(
            requested_version=requested, version=requested, commit_ts=0, is_trimmed=True
        )
    if attaches.nearest.version != requested:
        return None

    oldest = attaches.end or attaches.farthest or attaches.nearest
    is_trimmed = oldest.trimmed
    if is_trimmed:
        oldest = attaches.farthest or attaches.nearest
    return _ValueWrite(
        requested_version=requested,
        version=oldest.version,
        commit_ts=oldest.commit_ts,
        is_trimmed=is_trimmed,
    )


async def _versions_with_value(
    client: Client, key: Key, write: _ValueWrite, *, with_repeats: bool
) -> _VersionRange:
    """Return a write's version and its attaches, and optionally the writes that repeat it."""
    last_attach = await _last_attach(client, key, write.requested_version)
    if with_repeats and not write.is_trimmed:
        first = await _farthest_repeat(client, key, write.version, newest_first=True)
        last = await _farthest_repeat(client, key, last_attach, newest_first=False)
        if first and last:
            return _VersionRange(first=first.version, last=last.version, written_at=first.commit_ts)
    return _VersionRange(first=write.version, last=last_attach, written_at=write.commit_ts)


async def _last_attach(client: Client, key: Key, version: int) -> int:
    """Return the last of the attaches that directly follow a version, or else the version."""
    attaches = await _read_attaches(client, key, version, newest_first=False)
    if attaches is None or attaches.farthest is None:
        return version
    if attaches.nearest.version != version + 1:
        # Retention left a gap, so the attaches may belong to a newer write that it removed.
        return version
    return attaches.farthest.version


async def _farthest_repeat(
    client: Client, key: Key, version: int, *, newest_first: bool
) -> KeyVersion | None:
    """Return the farthest version in one direction up to which the value stays the same.

    Returns None if the value of `version` itself cannot be read.
    """
    direction = -1 if newest_first else 1
    rows = client.history(
        key.agent_id, key.key, after_version=version - direction, reverse=newest_first
    )
    farthest = None
    expected_version = version
    async with aclosing(each(rows)) as stream:
        async for row in stream:
            has_value = row.exists and not row.erased and not row.trimmed
            if row.version != expected_version or not has_value:
                break
            if farthest is not None and not same(row.value, farthest.value):
                break
            farthest = row
            expected_version += direction
    return farthest


async def _read_attaches(
    client: Client, key: Key, start: int, *, newest_first: bool
) -> _Attaches | None:
    """Read the versions beyond `start` until one is not an attach. None if there are none."""
    attaches = None
    # Most keys have no attaches, so read one version before streaming them all.
    for limit in (1, None):
        rows = client.history(
            key.agent_id,
            key.key,
            after_version=start,
            limit=limit,
            reverse=newest_first,
            preview_bytes=0,
        )
        async with aclosing(each(rows)) as stream:
            async for row in stream:
                if attaches is None:
                    attaches = _Attaches(nearest=row)
                if not row.attached:
                    attaches.end = row
                    return attaches
                attaches.farthest = row
        if attaches is None:
            return None
        start = attaches.nearest.version
    return attaches


# -- Commits that read a version without using it


def _matching_read(event: ReplayEvent) -> Read | None:
    """Return the read for which `Statehouse.impact` lists an event."""
    return event.reads[0] if event.reads else None


def _keys_written(event: ReplayEvent) -> set[Key]:
    return {Key(row.namespace, row.agent_id, row.key) for row in event.operations}


def _only_attaches(event: ReplayEvent, key: Key) -> bool:
    """Return whether a commit changed no value, and read the key to replace its attachment."""
    changes_no_value = all(operation.action == "attach" for operation in event.operations)
    return changes_no_value and key in _keys_written(event)


async def _is_correction(client: Client, event: ReplayEvent, written_at: int) -> bool:
    """Return whether a commit read a version only in order to get rid of it.

    Such a commit is not a reader, because it left nothing behind that can depend on the version.
    That is certain in two cases:

    - It changed only that key, and deleted it or declared itself a correction.
    - It undid the version: see `_restores_earlier_values`.

    Any other new value may have been computed from the version. For example, a commit that reads
    "refunds take 90 days" and deletes it is a correction. One that reads it and writes "refunds
    take 90 working days" is a reader.

    Args:
        client: The client.
        event: The commit.
        written_at: The commit that wrote the version.
    """
    read = _matching_read(event)
    if read is None:
        return False
    key = Key(read.namespace, read.agent_id, read.key)
    if _keys_written(event) == {key}:
        is_deletion = all(operation.deleted for operation in event.operations)
        if is_deletion or CORRECTION in event.metadata.extra:
            return True
    try:
        return await _restores_earlier_values(client, event, key, written_at)
    except _READ_ERRORS:
        return False


async def _restores_earlier_values(
    client: Client, event: ReplayEvent, key: Key, written_at: int
) -> bool:
    """Return whether a commit only put keys of one agent back to how they were before a write."""
    written = _keys_written(event)
    if key not in written:
        return False
    for other in written:
        is_same_agent = other.namespace == key.namespace and other.agent_id == key.agent_id
        # An operation without a key changes the agent as a whole.
        if not is_same_agent or not other.key:
            return False
    before_write = written_at - 1
    if before_write < 1:
        return False  # The write was the first commit, or was trimmed.

    for restored in (key, *(written - {key})):
        if not await _has_same_value(client, restored, before_write, event.commit_ts):
            return False
    if len(written) > 1:
        return True
    # If the version repeated its predecessor, writing that value again undoes nothing.
    return not await _has_same_value(client, key, written_at, event.commit_ts)


async def _has_same_value(client: Client, key: Key, first_ts: int, second_ts: int) -> bool:
    """Return whether a key is known to have had the same value, or none, at two commits."""
    first = await resolved(client.get_state(key.agent_id, key.key, key.namespace, at=first_ts))
    second = await resolved(client.get_state(key.agent_id, key.key, key.namespace, at=second_ts))
    if first.erased or second.erased:
        return False
    return bool(first.exists == second.exists and first.value == second.value)


# -- Commits as steps


async def agent_commit(
    client: Client, commit: ReplayEvent | ExplainedCommit, key: Key
) -> AgentCommit:
    """Assign a commit, which may have written to several agents, to one of them.

    The rule: prefer an agent in which it wrote a conversation, and then any agent other than that
    of `key`, which the caller already knows about. For example, a commit that adds a chat's
    message and updates a shared memory belongs to the chat.
    """
    visible = []
    for operation in commit.operations:
        # An operation on an agent that the caller may not read has no namespace.
        if operation.namespace:
            visible.append(operation)
    candidates = [operation for operation in visible if operation.agent_id != key.agent_id]
    candidates += [operation for operation in visible if operation.agent_id == key.agent_id]

    namespace, agent_id = key.namespace, key.agent_id
    if candidates:
        namespace, agent_id = candidates[0].namespace, candidates[0].agent_id
    agents = {(operation.namespace, operation.agent_id) for operation in candidates}
    if len(agents) > 1:
        for operation in candidates:
            scoped = client.with_options(namespace=operation.namespace)
            request = framework_keys(scoped, operation.agent_id, [operation.key], commit.commit_ts)
            if await resolved(request):
                namespace, agent_id = operation.namespace, operation.agent_id
                break

    keys = []
    for operation in visible:
        if operation.namespace == namespace and operation.agent_id == agent_id and operation.key:
            keys.append(operation.key)
    return AgentCommit(
        namespace=namespace,
        agent_id=agent_id,
        commit_ts=commit.commit_ts,
        committed_at=cast("datetime", commit.committed_at),
        metadata=commit.metadata,
        keys=tuple(keys),
    )


async def _decode(client: Client, commits: Sequence[AgentCommit]) -> dict[int, DecodedCommit]:
    """Decode the commits that an integration made, by commit_ts. Each agent is read once."""
    keys_by_agent: dict[tuple[str, str], dict[int, Sequence[str]]] = {}
    for commit in commits:
        keys_by_commit = keys_by_agent.setdefault((commit.namespace, commit.agent_id), {})
        keys_by_commit[commit.commit_ts] = commit.keys
    decoded: dict[int, DecodedCommit] = {}
    for (namespace, agent_id), keys_by_commit in keys_by_agent.items():
        scoped = client.with_options(namespace=namespace)
        # The commit is still listed if its steps can no longer be read.
        with suppress(*_READ_ERRORS):
            decoded.update(await decode_keys(scoped, agent_id, keys_by_commit))
    return decoded


def _with_steps(
    commits: Sequence[AgentCommit], decoded: Mapping[int, DecodedCommit]
) -> list[AgentCommit]:
    """Return the commits, with the steps of those that were decoded."""
    result = []
    for commit in commits:
        if commit.commit_ts in decoded:
            commit = replace(commit, steps=decoded[commit.commit_ts].steps)
        result.append(commit)
    return result


async def _steps_of_events(
    client: Client, agent_id: str, events: Sequence[ReplayEvent]
) -> list[Step]:
    """Return the steps that some of an agent's commits recorded, in commit order."""
    keys_by_commit = {}
    for event in events:
        keys_by_commit[event.commit_ts] = [operation.key for operation in event.operations]
    steps: list[Step] = []
    for commit in (await decode_keys(client, agent_id, keys_by_commit)).values():
        steps.extend(commit.steps)
    return steps


# -- The answer that followed a read


async def _answer(client: Client, reader: AgentCommit) -> Message | None:
    """Return the answer of a reader's turn, unless that was written before the reader's step."""
    if not reader.steps:
        return None
    if _turns_can_overlap(reader):
        turn = _rest_of_overlapping_turn(client, reader)
    else:
        turn = _rest_of_turn(client, reader)
    steps: list[Step] = []
    with suppress(*_READ_ERRORS):
        async with aclosing(turn):
            async for step in turn:
                steps.append(step)
        if _commits_in_background(reader) and _first_answer(steps, reader) is None:
            # The checkpoint that ended the run may have overtaken the reader's own commit.
            steps += await _steps_committed_before(client, reader)
    return _first_answer(steps, reader)


def _commits_in_background(reader: AgentCommit) -> bool:
    """Return whether a reader is from LangGraph, whose commits may be out of order."""
    resume = reader.steps[-1].resume
    return resume is not None and bool(resume.checkpoint_id)


async def _steps_committed_before(client: Client, reader: AgentCommit) -> list[Step]:
    """Return the steps of the last few commits up to a reader's."""
    client = client.with_options(namespace=reader.namespace)
    stream = client.replay(
        reader.agent_id, None, reader.commit_ts, last=_FOLLOWING_COMMITS_PER_PAGE, preview_bytes=0
    )
    return await _steps_of_events(client, reader.agent_id, [event async for event in each(stream)])


def _first_answer(steps: Sequence[Step], reader: AgentCommit) -> Message | None:
    steps = [step for step in steps if not step.path]  # A subgraph answers only its caller.
    if _commits_in_background(reader):
        steps = [step for step in in_start_order(steps, {}) if not _ended_before(step, reader)]
    answers = answers_in(steps)
    return answers[0].message if answers else None


def _ended_before(step: Step, reader: AgentCommit) -> bool:
    """Return whether a step had ended when a reader's began."""
    started_at = reader.steps[0].started_at
    if started_at is None or any(step.id == own.id for own in reader.steps):
        return False
    ended_at = step.ended_at or step.started_at
    return ended_at is None or ended_at < started_at


def _turns_can_overlap(reader: AgentCommit) -> bool:
    """Return whether steps of other turns can follow a reader's, and a run id tells them apart."""
    step = reader.steps[-1]
    if not step.run_id:
        return False
    for decoder in installed():
        if decoder.turns_overlap and decoder.owns(reader.agent_id, step.id):
            return True
    return False


async def _rest_of_turn(client: Client, reader: AgentCommit) -> AsyncGenerator[Step, None]:
    """Yield a reader's steps and those that follow, until the next turn starts."""
    async with aclosing(_steps_from(client, reader)) as steps:
        async for step in steps:
            if starts_turn(step) and _is_after(step, reader):
                return
            yield step


async def _rest_of_overlapping_turn(
    client: Client, reader: AgentCommit
) -> AsyncGenerator[Step, None]:
    """Yield the steps of a reader's turn, where those of other turns are stored in between.

    The rule: the steps of the reader's run belong to the turn. So do those of another run that
    appears while the turn is unanswered, because an approval or a retry continues a turn under a
    new run id. But a run is not such a continuation if it has a question of its own, or if a later
    question was asked before it appeared.

    For example, run A asks for a refund, reads a memory and waits for approval. Run B has no
    question, and answers "Refunded". B's steps belong to A's turn. Had the user asked something
    else before B appeared, they would not.
    """
    own_runs = {reader.steps[-1].run_id}
    other_runs: set[str] = set()
    is_answered = False
    has_later_question = False
    async with aclosing(_steps_from(client, reader)) as steps:
        async for step in steps:
            is_new_run = step.run_id not in own_runs and step.run_id not in other_runs
            if has_question(step) and _is_after(step, reader):
                if is_answered or step.run_id in own_runs:
                    return
                has_later_question = True
            elif is_new_run and not is_answered and not has_later_question:
                if await _run_has_question(client, reader, step.run_id):
                    other_runs.add(step.run_id)
                else:
                    own_runs.add(step.run_id)

            if step.run_id not in own_runs:
                continue
            yield step
            if step.messages:
                is_answered = _is_final_answer(step.messages[-1])
                if is_answered and has_later_question:
                    return


def _is_final_answer(message: Message) -> bool:
    """Return whether a message is the assistant's text, without a tool call to wait for."""
    return message.role == "assistant" and bool(message.text) and not message.tool_calls


async def _run_has_question(client: Client, reader: AgentCommit, run_id: str) -> bool:
    """Return whether a run in the reader's conversation began with a question, before the read."""
    if not run_id:
        return False
    client = client.with_options(namespace=reader.namespace)
    first_commit = client.replay(
        reader.agent_id, None, reader.commit_ts, run_id=run_id, limit=1, preview_bytes=0
    )
    events = [event async for event in each(first_commit)]
    steps = await _steps_of_events(client, reader.agent_id, events)
    return any(has_question(step) for step in steps)


def _is_after(step: Step, reader: AgentCommit) -> bool:
    """Return whether a step, which was committed with or after a reader's, also ran after it.

    LangGraph may commit a run's input after the steps that follow it, so compare start times.
    """
    reader_started_at = reader.steps[-1].started_at
    if step.started_at and reader_started_at and step.started_at < reader_started_at:
        return False
    return all(step.id != own.id for own in reader.steps)


async def _steps_from(client: Client, reader: AgentCommit) -> AsyncGenerator[Step, None]:
    """Yield a reader's steps, then the later steps of its graph and of the graphs that called it.

    It stops at a commit that removes the reader's step, because no later answer is based on that.
    """
    for step in reader.steps:
        yield step
    client = client.with_options(namespace=reader.namespace)
    reader_step = reader.steps[-1]
    async with aclosing(_pages_after(client, reader)) as pages:
        async for page in pages:
            events = []
            is_removed = False
            for event in page:
                is_removed = _deletes(event, reader_step.id)
                if is_removed:
                    break
                events.append(event)
            for step in await _steps_of_events(client, reader.agent_id, events):
                if _is_or_encloses(step.path, reader_step.path):
                    yield step
            if is_removed:
                return


def _is_or_encloses(outer_path: str, path: str) -> bool:
    """Return whether a graph is another or one of its callers, as `a:1` is for `a:1|b:2`."""
    return outer_path in ("", path) or path.startswith(f"{outer_path}|")


def _deletes(event: ReplayEvent, key: str) -> bool:
    return any(operation.deleted and operation.key == key for operation in event.operations)


async def _pages_after(
    client: Client, commit: AgentCommit
) -> AsyncGenerator[list[ReplayEvent], None]:
    """Yield the later events of a commit's agent, but not those of one that reused its name."""
    # In a session, a step's id is its key, such as `items/000007`. Replay only such keys: retention
    # trims a session's attributes but not its items, so their replay stays complete.
    prefix = ""
    step_id = commit.steps[-1].id
    if step_id in commit.keys and "/" in step_id:
        prefix = step_id.partition("/")[0] + "/"

    start = commit.commit_ts
    end = None
    for _ in range(_FOLLOWING_COMMITS_MAX // _FOLLOWING_COMMITS_PER_PAGE):
        # Each request begins with an event that we already have, to show that nothing is missing.
        stream = client.replay(
            commit.agent_id,
            start,
            end,
            prefix=prefix,
            limit=_FOLLOWING_COMMITS_PER_PAGE + 1,
            preview_bytes=0,
        )
        events = [event async for event in each(stream)]
        if events and events[0].commit_ts != start:
            # These belong to a later agent of the same name. A replay shows the agent that has
            # the name at its end, so end it earlier.
            end = events[0].commit_ts - 1
            continue
        new_events = events[1:]
        yield new_events
        if len(new_events) < _FOLLOWING_COMMITS_PER_PAGE:
            return
        start = new_events[-1].commit_ts
