"""Attributes a version of a key to the step that wrote it and the steps that read it.

The node knows commits: which one wrote a version, and which ones read it. People ask about
conversations. This module translates, in three parts:

1. Versions. Replacing a key's attachment, such as a memory's vector, makes a new version with the
   same value. We call that an *attach*, and treat a write and the attaches after it as one value.
2. Commits. Each is assigned to one agent, and decoded into the steps of that agent's framework.
3. Answers. `turns.py` finds the turn of a step that read the value, and that turn's answers.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from statehouse._client.algorithms.search.text import text_of
from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._attribution.turns import (
    RecordedTurn,
    group_into_turns,
    is_from_langgraph,
    with_own_id,
)
from statehouse.conversations._decoding.decoders import Decoder, decoder_of
from statehouse.conversations._settings.answer_tools import read_answer_tools
from statehouse.conversations._threads.detection import framework_keys
from statehouse.conversations._threads.generations import commits_by_generation
from statehouse.conversations._threads.reading import check_positive, decode_keys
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

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

ScanProgress = Callable[[int, int], object]
"""Receives the number of commits that were scanned, and the total."""

CORRECTION: Final = "provenance.correction"
"""The name in `extra` with which a commit declares that it does not build on what it replaces."""

_LINKED_COMMITS_MAX: Final = 64
"""The maximum number of linked commits to fetch. Each attempt of a step may make several."""

_READ_ERRORS: Final = (NotFoundError, PermissionDeniedError, TrimmedError)
"""Raised for data that was deleted, that the caller may not read, or that retention removed."""


class Key(NamedTuple):
    """A fully qualified key."""

    namespace: str
    agent_id: str
    key: str


@for_both_clients
async def impact(
    client: AsyncStatehouse,
    agent_id: str,
    key: str,
    version: int | None = None,
    *,
    limit: int | None = None,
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
        version: Defaults to the latest. 0 finds those who read that the key had no value.
        limit: The page size. By default, it returns all readers.
        after: The `next` of the previous page.
        progress: Called during the scan with the number of commits scanned and the total.
        with_repeats: Whether to include the versions directly before and after it that wrote the
            same value again. A reader's `read.version` says which one it read.

    Returns:
        The readers, oldest first.

    Raises:
        InvalidRequestError: `limit` is 0.
        NotFoundError: The key has no such version.
        PointOutOfRangeError: `after` is after the latest commit.
    """
    check_positive(limit=limit)
    address = Key(client.namespace, agent_id, key)
    write = _NO_WRITE if version == 0 else await _find_write(client, address, version)
    if write is None:
        problem = "was never written" if version is None else f"has no version {version}"
        raise NotFoundError(f"key {key!r} of agent {agent_id!r} {problem}")
    versions = None
    if write is not _NO_WRITE:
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
            versions.first if versions else 0,
            last_version=versions.last if versions else None,
            limit=None if limit is None else limit - len(readers),
            after=after,
            progress=progress,
        )
        page = await request
        for event in page.readers:
            if _only_attaches(event, address):
                continue
            commit = await agent_commit(client, event, address)
            commit = replace(commit, read=_matching_read(event))
            if versions and await _is_correction(client, event, versions.written_at):
                corrections.append(commit)
            else:
                readers.append(commit)
        is_trimmed = is_trimmed or page.trimmed
        # Stop where the first page's scan would have, however many commits arrive meanwhile.
        scan_end = scan_end or page.served_at
        if page.next is None or page.next >= scan_end or len(readers) == limit:
            break
        after = page.next

    readers = _with_steps(readers, await _decode(client, readers))
    return Impact(
        namespace=address.namespace,
        agent_id=agent_id,
        key=key,
        version=write.requested_version,
        commit_ts=write.commit_ts,
        readers=tuple(await _with_answers(client, readers)),
        next=page.next,
        trimmed=is_trimmed,
        served_at=page.served_at,
        corrections=tuple(corrections),
    )


@for_both_clients
async def written_by(
    client: AsyncStatehouse,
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
    explanation = await client.explain(
        agent_id, key, version=write.version, limit=_LINKED_COMMITS_MAX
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


async def _step_that_lists(
    client: AsyncStatehouse, write: AgentCommit, key: Key
) -> AgentCommit | None:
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
        async with aclosing(events) as stream:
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


_NO_WRITE = _ValueWrite(requested_version=0, version=0, commit_ts=0, is_trimmed=False)
"""Stands for the absence of a key."""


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


async def _find_write(client: AsyncStatehouse, key: Key, version: int | None) -> _ValueWrite | None:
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
    client: AsyncStatehouse, key: Key, write: _ValueWrite, *, with_repeats: bool
) -> _VersionRange:
    """Return a write's version and its attaches, and optionally the writes that repeat it."""
    last_attach = await _last_attach(client, key, write.requested_version)
    if with_repeats and not write.is_trimmed:
        first = await _farthest_repeat(client, key, write.version, newest_first=True)
        last = await _farthest_repeat(client, key, last_attach, newest_first=False)
        if first and last:
            return _VersionRange(first=first.version, last=last.version, written_at=first.commit_ts)
    return _VersionRange(first=write.version, last=last_attach, written_at=write.commit_ts)


async def _last_attach(client: AsyncStatehouse, key: Key, version: int) -> int:
    """Return the last of the attaches that directly follow a version, or else the version."""
    attaches = await _read_attaches(client, key, version, newest_first=False)
    if attaches is None or attaches.farthest is None:
        return version
    if attaches.nearest.version != version + 1:
        # Retention left a gap, so the attaches may belong to a newer write that it removed.
        return version
    return attaches.farthest.version


async def _farthest_repeat(
    client: AsyncStatehouse, key: Key, version: int, *, newest_first: bool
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
    async with aclosing(rows) as stream:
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
    client: AsyncStatehouse, key: Key, start: int, *, newest_first: bool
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
        async with aclosing(rows) as stream:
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


async def _is_correction(client: AsyncStatehouse, event: ReplayEvent, written_at: int) -> bool:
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
    if read is None or not event.operations:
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
    client: AsyncStatehouse, event: ReplayEvent, key: Key, written_at: int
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


async def _has_same_value(client: AsyncStatehouse, key: Key, first_ts: int, second_ts: int) -> bool:
    """Return whether a key is known to have had the same value, or none, at two commits."""
    first = await client.get_state(key.agent_id, key.key, key.namespace, at=first_ts)
    second = await client.get_state(key.agent_id, key.key, key.namespace, at=second_ts)
    if first.erased or second.erased:
        return False
    return bool(first.exists == second.exists and first.value == second.value)


# -- Commits as steps


async def agent_commit(
    client: AsyncStatehouse, commit: ReplayEvent | ExplainedCommit, key: Key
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
            if await request:
                namespace, agent_id = operation.namespace, operation.agent_id
                break

    keys = []
    for operation in visible:
        if operation.namespace == namespace and operation.agent_id == agent_id and operation.key:
            keys.append(operation.key)
    written = {(operation.namespace, operation.agent_id) for operation in visible if operation.key}
    return AgentCommit(
        namespace=namespace,
        agent_id=agent_id,
        commit_ts=commit.commit_ts,
        committed_at=cast("datetime", commit.committed_at),
        metadata=commit.metadata,
        keys=tuple(keys),
        other_agents=tuple(sorted(written - {(namespace, agent_id)})),
        login=commit.login,
    )


async def _decode(
    client: AsyncStatehouse, commits: Sequence[AgentCommit]
) -> dict[int, DecodedCommit]:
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


# -- The answer that followed a read


async def _with_answers(
    client: AsyncStatehouse, readers: Sequence[AgentCommit]
) -> list[AgentCommit]:
    """Return the readers with the answers of their turns. Each thread is read once."""
    by_thread: dict[tuple[str, str], list[AgentCommit]] = {}
    for reader in readers:
        if reader.steps:
            by_thread.setdefault((reader.namespace, reader.agent_id), []).append(reader)

    answer_tools: dict[str, frozenset[str]] = {}
    answers: dict[int, Message | None] = {}
    for (namespace, agent_id), own_readers in by_thread.items():
        scoped = client.with_options(namespace=namespace)
        if namespace not in answer_tools:
            answer_tools[namespace] = frozenset()
            with suppress(PermissionDeniedError):
                answer_tools[namespace] = await read_answer_tools(scoped) or frozenset()
        with suppress(*_READ_ERRORS):
            for events in await commits_by_generation(scoped, agent_id):
                for reader, turn in await _turns_of(scoped, own_readers, events):
                    answers[reader.commit_ts] = _answer_after(reader, turn, answer_tools[namespace])
    return [replace(reader, answer=answers.get(reader.commit_ts)) for reader in readers]


async def _turns_of(
    client: AsyncStatehouse, readers: Sequence[AgentCommit], events: Sequence[ReplayEvent]
) -> list[tuple[AgentCommit, RecordedTurn]]:
    """Return each reader that is among the commits of a thread's generation, with its turn."""
    commit_times = {event.commit_ts: event.committed_at for event in events}
    readers = [reader for reader in readers if reader.commit_ts in commit_times]
    if not readers:
        return []
    agent_id = readers[0].agent_id
    keys = {event.commit_ts: [row.key for row in event.operations if row.key] for event in events}
    decoded = await decode_keys(client, agent_id, keys)
    steps = {at: list(map(with_own_id, commit.steps)) for at, commit in decoded.items()}

    @functools.cache
    def turns_before(end_ts: int) -> dict[tuple[str, str], RecordedTurn]:
        earlier = {at: steps[at] for at in steps if at < end_ts}
        turns = group_into_turns(agent_id, earlier, commit_times)
        return {(step.path, step.id): turn for turn in turns for step in turn.steps}

    found = []
    for reader in readers:
        step = reader.steps[-1]
        # Once the reader's step is removed, no later answer is based on it.
        end_ts = _removed_at(reader, events) or events[-1].commit_ts + 1
        if turn := turns_before(end_ts).get((step.path, step.id)):
            found.append((reader, turn))
    return found


def _removed_at(reader: AgentCommit, events: Sequence[ReplayEvent]) -> int | None:
    """Return the commit that removed a reader's step. In a session, a step's id is its key."""
    key = reader.steps[-1].id
    for event in events:
        is_later = event.commit_ts > reader.commit_ts
        if is_later and any(row.deleted and row.key == key for row in event.operations):
            return event.commit_ts
    return None


def _answer_after(
    reader: AgentCommit, turn: RecordedTurn, answer_tools: frozenset[str]
) -> Message | None:
    """Return what a turn sent with an answer tool after a read, or else what it returned."""
    for outcome in turn.calls:
        call, step = outcome.call, outcome.step
        if outcome.status == "ran" and call.name in answer_tools and _follows(step, reader):
            text = text_of(call.arguments)
            return Message(
                "assistant", text, name=call.name, commit_ts=step.commit_ts, step_id=step.id
            )
    for answer in turn.answers:
        if _follows(answer.writer, reader):
            return answer.message
    return None


def _follows(step: Step, reader: AgentCommit) -> bool:
    """Return whether a step is a reader's, or had not ended when that began."""
    if any(step.id == own.id for own in reader.steps):
        return True
    read_at = reader.steps[0].started_at
    ended_at = step.ended_at or step.started_at
    if is_from_langgraph(step) and read_at and ended_at:
        return ended_at >= read_at
    return step.commit_ts >= reader.commit_ts
