"""Attributes a version of a key to the step that wrote it and the steps that read it."""

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import datetime
from itertools import takewhile
from typing import Any, Final, NamedTuple, cast

from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.decoders import Decoder, decoder_of, installed
from statehouse.conversations.detection import framework_keys
from statehouse.conversations.model import (
    INPUT,
    STORE_WRITES,
    AgentCommit,
    DecodedCommit,
    Message,
    Step,
)
from statehouse.conversations.reading import check_positive, decode_keys
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)
from statehouse.models.diff import same
from statehouse.models.events import ReplayEvent
from statehouse.models.explanation import ExplainedCommit
from statehouse.models.history import KeyVersion
from statehouse.models.impact import Impact

Progress = Callable[[int, int], object]

CORRECTION: Final = "provenance.correction"
"""The name in `extra` with which a commit declares that it does not build on what it replaces."""

_LINKED_COMMITS_MAX: Final = 64
"""The maximum number of linked commits to fetch. Each attempt of a step may make several."""

_FOLLOWING_COMMITS_PER_PAGE: Final = 16
_FOLLOWING_COMMITS_MAX: Final = 1024
"""How far to follow a run for its answer."""
_TURN_STARTS: Final = (INPUT, "fork")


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
    progress: Progress | None = None,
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
    origin = await _origin(client, address, version)
    if origin is None:
        subject = "was never written" if version is None else f"has no version {version}"
        raise NotFoundError(f"key {key!r} of agent {agent_id!r} {subject}")
    last_version = await _last_attach(client, address, origin.requested)
    first_version, written_at = origin.first, origin.commit_ts
    if with_repeats and not origin.is_trimmed:
        earliest = await _last_repeat(client, address, first_version, newest_first=True)
        latest = await _last_repeat(client, address, last_version, newest_first=False)
        if earliest and latest:
            first_version, written_at = earliest.version, earliest.commit_ts
            last_version = latest.version
    options: dict[str, Any] = {"last_version": last_version, "progress": progress}
    trimmed, end = origin.is_trimmed, 0
    readers: list[AgentCommit] = []
    corrections: list[AgentCommit] = []
    while True:
        remaining = limit and limit - len(readers)
        page = await resolved(
            client.impact(agent_id, key, first_version, limit=remaining, after=after, **options)
        )
        for event in page.readers:
            if not _only_attaches(event, address):
                commit = replace(
                    await agent_commit(client, event, address),
                    read=next(iter(event.reads or ()), None),
                )
                is_correction = await _is_correction(client, event, written_at)
                (corrections if is_correction else readers).append(commit)
        trimmed, end = trimmed or page.trimmed, end or page.served_at
        # Attaches and corrections are not readers, so a page of the client may not fill ours.
        if page.next is None or page.next >= end or len(readers) == limit:
            break
        after = page.next
    decoded = _with_steps(readers, await _decode(client, readers))
    return Impact(
        *address,
        version=origin.requested,
        commit_ts=origin.commit_ts,
        readers=tuple([replace(row, answer=await _answer(client, row)) for row in decoded]),
        next=page.next,
        trimmed=trimmed,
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
    origin = await _origin(client, address, version)
    if origin is None:
        return None
    if origin.is_trimmed:
        raise TrimmedError(
            f"retention has removed the write of version {origin.requested} of key {key!r}",
            origin.commit_ts,
        )
    explanation = await resolved(
        client.explain(agent_id, key, version=origin.first, limit=_LINKED_COMMITS_MAX)
    )
    write = explanation.root
    if write is None:
        return None
    linked = [explanation.commits.get(ts) for ts in write.linked]
    visible = [write, *(commit for commit in linked if commit is not None and commit.txn_id)]
    commits = [await agent_commit(client, commit, address) for commit in visible]
    decoded = await _decode(client, commits)
    own, *causes = _with_steps(commits, decoded)
    if own.steps:
        decoder = cast("Decoder", decoder_of(decoded[own.commit_ts].framework))
        is_author = decoder.owns(agent_id, key) or decoder.steps_wrote_other_keys(own.metadata)
        return own if is_author else replace(own, steps=())
    return _calling_step(own, causes, decoded) or await _listing_step(client, own, address) or own


def _calling_step(
    write: AgentCommit, causes: Sequence[AgentCommit], decoded: Mapping[int, DecodedCommit]
) -> AgentCommit | None:
    """Choose among the attempts of the task that made a write, and of the tasks that enclose it.

    An attempt commits after its writes, except for those of work that it left in the background.
    """
    decoders = {decoder.framework: decoder for decoder in installed()}
    candidates = []
    for commit in filter(lambda cause: cause.steps, causes):
        decoder = decoders[decoded[commit.commit_ts].framework]
        steps = decoder.calling_steps(write.metadata, commit.steps)
        candidates += [replace(commit, steps=tuple(steps))] if steps else []

    def rank(commit: AgentCommit) -> tuple[int, bool, int]:
        distance = commit.commit_ts - write.commit_ts
        return -len(commit.steps[0].path), distance < 0, abs(distance)

    return min(candidates, key=rank, default=None)


async def _listing_step(client: Client, write: AgentCommit, key: Key) -> AgentCommit | None:
    """Find the commit that lists a write, in the thread that the write names.

    With LangGraph's `durability="exit"`, a write cannot link to it: its key is not known yet.
    """
    thread = write.metadata.extra.get("thread_id")
    if not thread:
        return None
    with suppress(InvalidRequestError, NotFoundError, PermissionDeniedError, TrimmedError):
        events = client.replay(thread, write.commit_ts, limit=_LINKED_COMMITS_MAX, preview_bytes=0)
        async with aclosing(each(events)) as stream:
            async for event in stream:
                if str(write.commit_ts) in event.metadata.extra.get(STORE_WRITES, "").split():
                    commits = [await agent_commit(client, event, key)]
                    (commit,) = _with_steps(commits, await _decode(client, commits))
                    return commit if commit.steps else None
    return None


# -- Versions that share a value


class _Origin(NamedTuple):
    """The write that set the value of the requested version."""

    requested: int
    first: int
    """The version that wrote the value. Those after it, up to `requested`, are attaches."""
    commit_ts: int
    """The commit_ts of `first`; 0 if it was trimmed."""
    is_trimmed: bool
    """Whether retention removed the write. Then `first` may be its oldest remaining attach."""


async def _origin(client: Client, key: Key, version: int | None) -> _Origin | None:
    after = 0 if version is None else version + 1
    rows = await _attaches(client, key, after, newest_first=True)
    if not rows:
        return None
    requested = version or rows[0].version
    if rows[0].version != requested and not rows[0].trimmed:
        return None
    if rows[0].trimmed:
        return _Origin(requested, requested, 0, is_trimmed=True)
    first = rows[-2] if rows[-1].trimmed else rows[-1]
    return _Origin(requested, first.version, first.commit_ts, rows[-1].trimmed)


async def _last_attach(client: Client, key: Key, version: int) -> int:
    rows = await _attaches(client, key, version, newest_first=False)
    if rows and rows[0].version != version + 1:
        return version  # After a gap, attaches may belong to a newer, trimmed write.
    return max([row.version for row in rows if row.attached], default=version)


async def _last_repeat(
    client: Client, key: Key, version: int, *, newest_first: bool
) -> KeyVersion | None:
    """Return the farthest version in one direction up to which the value stays the same."""
    step, last = -1 if newest_first else 1, None
    versions = client.history(
        key.agent_id, key.key, after_version=version - step, reverse=newest_first
    )
    async with aclosing(each(versions)) as stream:
        async for row in stream:
            is_next = row.version == (last.version + step if last else version)
            is_known = row.exists and not (row.erased or row.trimmed)
            if not (is_next and is_known) or (last and not same(row.value, last.value)):
                break
            last = row
    return last


async def _attaches(
    client: Client, key: Key, after: int, *, newest_first: bool
) -> list[KeyVersion]:
    """Return the versions after `after`, up to and including the first that is not an attach.

    Only the first and the last of consecutive attaches are kept.
    """
    options: dict[str, Any] = {"reverse": newest_first, "preview_bytes": 0}
    rows: list[KeyVersion] = []
    # Most keys have no attaches, so read one version before streaming them all.
    for limit in (1, None):
        versions = client.history(
            key.agent_id, key.key, after_version=after, limit=limit, **options
        )
        async with aclosing(each(versions)) as stream:
            async for row in stream:
                rows[1:] = [*rows[1:][-1:], row]
                if not row.attached:
                    return rows
        if not rows:
            break
        after = rows[0].version
    return rows


# -- Commits as steps


async def _is_correction(client: Client, event: ReplayEvent, written_at: int) -> bool:
    """Whether a reader left nothing behind that can depend on the version of commit `written_at`.

    It changed only that key, as a deletion or a declared correction, or it put keys of that agent
    back to how they were before. Any other new value may have been computed from the version.
    """
    written = {Key(row.namespace, row.agent_id, row.key) for row in event.operations}
    for read in event.reads or ():
        key = Key(read.namespace, read.agent_id, read.key)
        is_deletion = all(row.deleted for row in event.operations)
        if written == {key} and (is_deletion or CORRECTION in event.metadata.extra):
            return True
        is_one_agent = all(other[:2] == key[:2] and other.key for other in written)
        if key not in written or not is_one_agent or written_at < 2:
            return False
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            for other in (key, *(written - {key})):
                if not await _is_same(client, other, written_at - 1, event.commit_ts):
                    return False
            # If the version repeated its predecessor, writing that value again undoes nothing.
            return len(written) > 1 or not await _is_same(client, key, written_at, event.commit_ts)
    return False


async def _is_same(client: Client, key: Key, *points: int) -> bool:
    first, second = [
        await resolved(client.get_state(key.agent_id, key.key, key.namespace, at=at))
        for at in points
    ]
    is_known = not (first.erased or second.erased)
    return is_known and (first.exists, first.value) == (second.exists, second.value)


def _only_attaches(event: ReplayEvent, key: Key) -> bool:
    """Whether a commit changed no value, and read the key to replace its attachment."""
    return all(row.action == "attach" for row in event.operations) and any(
        (row.namespace, row.agent_id, row.key) == key for row in event.operations
    )


async def agent_commit(
    client: Client, commit: ReplayEvent | ExplainedCommit, key: Key
) -> AgentCommit:
    """Attribute a commit to one agent. Prefer conversations, then agents other than the key's."""
    # Operations on agents that the caller may not read have no namespace.
    visible = [operation for operation in commit.operations if operation.namespace]
    rows = sorted(visible, key=lambda row: row.agent_id == key.agent_id)
    main = next(iter(rows), None)
    if len({(row.namespace, row.agent_id) for row in rows}) > 1:
        for row in rows:
            scoped = client.with_options(namespace=row.namespace)
            if await resolved(framework_keys(scoped, row.agent_id, [row.key], commit.commit_ts)):
                main = row
                break
    agent = key[:2] if main is None else (main.namespace, main.agent_id)
    keys = tuple(row.key for row in visible if (row.namespace, row.agent_id) == agent and row.key)
    committed_at = cast("datetime", commit.committed_at)
    return AgentCommit(*agent, commit.commit_ts, committed_at, commit.metadata, keys)


async def _decode(client: Client, commits: Sequence[AgentCommit]) -> dict[int, DecodedCommit]:
    by_agent: dict[tuple[str, str], dict[int, Sequence[str]]] = {}
    for commit in commits:
        by_agent.setdefault((commit.namespace, commit.agent_id), {})[commit.commit_ts] = commit.keys
    decoded: dict[int, DecodedCommit] = {}
    for (namespace, agent_id), keys in by_agent.items():
        # The commit is still listed if its steps can no longer be read.
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            decoded |= await decode_keys(client.with_options(namespace=namespace), agent_id, keys)
    return decoded


def _with_steps(
    commits: Sequence[AgentCommit], decoded: Mapping[int, DecodedCommit]
) -> tuple[AgentCommit, ...]:
    return tuple(
        replace(commit, steps=decoded[commit.commit_ts].steps)
        if commit.commit_ts in decoded
        else commit
        for commit in commits
    )


# -- The answer that followed a read


async def _answer(client: Client, reader: AgentCommit) -> Message | None:
    """Return the assistant's last text from a reader's step until the end of its turn."""
    if not reader.steps:
        return None
    can_overlap = reader.steps[-1].run_id and any(
        decoder.turns_overlap and decoder.owns(reader.agent_id, reader.steps[-1].id)
        for decoder in installed()
    )
    answer = None
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        turn = (_overlapping_turn if can_overlap else _turn)(client, reader)
        async with aclosing(turn) as steps:
            async for step in steps:
                texts = [item for item in step.messages if item.role == "assistant" and item.text]
                answer = texts[-1] if texts else answer
    return answer


async def _turn(client: Client, reader: AgentCommit) -> AsyncGenerator[Step, None]:
    """Yield the steps from a reader's until the next input."""
    async with aclosing(_steps_from(client, reader)) as steps:
        async for step in steps:
            if starts_turn(step) and _is_later(step, reader):
                return
            yield step


async def _overlapping_turn(client: Client, reader: AgentCommit) -> AsyncGenerator[Step, None]:
    """Yield the steps from a reader's that belong to its turn, among those of other turns.

    These are the steps of its run. Another run takes over an unanswered turn, as after an approval
    or a failure, unless that run has a question of its own or follows a later one.
    """
    runs, other_runs = {reader.steps[-1].run_id}, set[str]()
    is_answered = has_later_question = False
    async with aclosing(_steps_from(client, reader)) as steps:
        async for step in steps:
            if _has_question(step) and _is_later(step, reader):
                if is_answered or step.run_id in runs:
                    return
                has_later_question = True
            elif step.run_id not in runs | other_runs and not (is_answered or has_later_question):
                is_other = await _run_has_question(client, reader, step.run_id)
                (other_runs if is_other else runs).add(step.run_id)
            if step.run_id in runs and step.messages:
                yield step
                last = step.messages[-1]
                is_answered = last.role == "assistant" and bool(last.text) and not last.tool_calls
                if is_answered and has_later_question:
                    return


async def _run_has_question(client: Client, reader: AgentCommit, run_id: str) -> bool:
    """Whether a run of the reader's conversation began with a question, before the reader."""
    if not run_id:
        return False
    client = client.with_options(namespace=reader.namespace)
    options: dict[str, Any] = {"run_id": run_id, "limit": 1, "preview_bytes": 0}
    events = each(client.replay(reader.agent_id, None, reader.commit_ts, **options))
    keys = {event.commit_ts: [row.key for row in event.operations] async for event in events}
    commits = await decode_keys(client, reader.agent_id, keys)
    return any(_has_question(step) for commit in commits.values() for step in commit.steps)


def _has_question(step: Step) -> bool:
    return any(message.role == "user" for message in step.messages)


def starts_turn(step: Step) -> bool:
    """A run that only resumes, after an approval or a failure, still uses what was read before."""
    return step.starts_run and (_has_question(step) or step.name in _TURN_STARTS)


def _is_later(step: Step, reader: AgentCommit) -> bool:
    """LangGraph may commit a run's input after the steps that follow it."""
    started_at = reader.steps[-1].started_at
    if step.started_at and started_at and step.started_at < started_at:
        return False
    return all(step.id != own.id for own in reader.steps)


async def _steps_from(client: Client, reader: AgentCommit) -> AsyncGenerator[Step, None]:
    """Yield a reader's steps, then the later ones of its conversation and of those around it."""
    for step in reader.steps:
        yield step
    client, path = client.with_options(namespace=reader.namespace), reader.steps[-1].path
    async with aclosing(_pages_after(client, reader)) as pages:
        async for events in pages:
            kept = list(takewhile(lambda event: not _undoes(event, reader), events))
            keys = {event.commit_ts: [row.key for row in event.operations] for event in kept}
            for commit in (await decode_keys(client, reader.agent_id, keys)).values():
                for step in commit.steps:
                    if step.path in ("", path) or path.startswith(f"{step.path}|"):
                        yield step
            if len(kept) < len(events):
                return


def _undoes(event: ReplayEvent, reader: AgentCommit) -> bool:
    """Whether a commit removes a reader's message, so that no later answer is based on it."""
    return any(row.deleted and row.key == reader.steps[-1].id for row in event.operations)


async def _pages_after(
    client: Client, commit: AgentCommit
) -> AsyncGenerator[list[ReplayEvent], None]:
    """Yield the later events of a commit's agent, but not those of one that reused its name."""
    start, end, step_id = commit.commit_ts, None, commit.steps[-1].id
    # Retention trims a session's attributes but not its items, whose replay thus stays complete.
    prefix = step_id[: step_id.find("/") + 1] if step_id in commit.keys else ""
    options: dict[str, Any] = {"limit": _FOLLOWING_COMMITS_PER_PAGE + 1, "preview_bytes": 0}
    for _ in range(_FOLLOWING_COMMITS_MAX // _FOLLOWING_COMMITS_PER_PAGE):
        stream = client.replay(commit.agent_id, start, end, prefix=prefix, **options)
        events = [event async for event in each(stream)]
        if events and events[0].commit_ts != start:
            end = events[0].commit_ts - 1  # A replay shows the generation at its end.
            continue
        yield events[1:]
        if len(events) <= _FOLLOWING_COMMITS_PER_PAGE:
            return
        start = events[-1].commit_ts
