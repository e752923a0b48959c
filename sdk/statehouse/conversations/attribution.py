"""Attributes a version of a key to the step that wrote it and the steps that read it."""

from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

from statehouse_proto.v2 import history_pb2 as wire

from statehouse._calls import history
from statehouse._session.session import Session
from statehouse._wire import decode, requests
from statehouse.conversations.decoders import decode_commits, is_framework_key
from statehouse.conversations.model import DecodedCommit
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph.layout import BACKGROUND_TASKS
from statehouse.models.events import Metadata, ReplayEvent
from statehouse.models.explanation import ExplainedCommit
from statehouse.models.history import KeyVersion
from statehouse.models.impact import AgentCommit, Impact

Progress = Callable[[int, int], object]

_LINKED_COMMITS_MAX: Final = 64
"""The maximum number of linked commits to fetch. Each attempt of a step may make several."""


class Key(NamedTuple):
    """A fully qualified key."""

    namespace: str
    agent_id: str
    key: str


async def impact(
    session: Session,
    key: Key,
    version: int | None,
    after: int,
    limit: int | None,
    progress: Progress | None,
    stale: bool,
) -> Impact:
    """Return one page of the commits that read a version."""
    origin = await _origin(session, key, version, stale)
    if origin is None:
        subject = "was never written" if version is None else f"has no version {version}"
        raise NotFoundError(f"key {key.key!r} of agent {key.agent_id!r} {subject}")
    request = requests.build(wire.ImpactRequest, **key._asdict(), after=after, stale=stale)
    request.version = origin.first
    request.last_version = await _last_refresh(session, key, origin.requested, stale)
    start, trimmed, end = max(after, origin.commit_ts), origin.is_trimmed, 0
    readers: list[AgentCommit] = []
    while True:
        request.limit = 0 if limit is None else limit - len(readers)
        responses: list[wire.ImpactResponse] = await session.collect(request)
        readers += _readers(responses, key)
        last = responses[-1]
        # Stop at the first response's head, so that concurrent commits cannot prolong the scan.
        request.after, trimmed, end = last.through, trimmed or last.trimmed, end or last.served_at
        if progress is not None:
            progress(min(last.through, end) - start, end - start)
        if last.through >= end or len(readers) == limit:
            break
    return Impact(
        *key,
        version=origin.requested,
        commit_ts=origin.commit_ts,
        readers=tuple(await _with_steps(session, readers, stale)),
        next=last.through if last.through < end else None,
        trimmed=trimmed,
        served_at=last.served_at,
    )


async def written_by(
    session: Session, key: Key, version: int | None, stale: bool
) -> AgentCommit | None:
    """Return the commit of the step that wrote a version, or else the write itself."""
    origin = await _origin(session, key, version, stale)
    if origin is None:
        return None
    if origin.is_trimmed:
        raise TrimmedError(
            f"retention has removed the write of version {origin.requested} of key {key.key!r}",
            origin.commit_ts,
        )
    fields = {
        **key._asdict(),
        "version": origin.first,
        "limit": _LINKED_COMMITS_MAX,
        "stale": stale,
    }
    explanation = await history.explain(session, requests.build(wire.ExplainRequest, **fields))
    write = explanation.root
    if write is None:
        return None
    linked = [explanation.commits.get(ts) for ts in write.linked]
    commits = [write, *(commit for commit in linked if commit is not None and commit.txn_id)]
    own, *causes = await _with_steps(session, [_agent_commit(item, key) for item in commits], stale)
    return own if own.steps else _calling_step(own, causes) or own


def _calling_step(write: AgentCommit, causes: Sequence[AgentCommit]) -> AgentCommit | None:
    """Choose among the attempts of the task that made a write, and of the tasks that enclose it.

    An attempt commits after its writes, except for those of work that it left in the background.
    """
    extra = write.metadata.extra
    task_ids = extra.get(BACKGROUND_TASKS, "").split()
    candidates = []
    for commit in causes:
        # One commit can hold the results of several parallel tasks.
        if task_ids:
            steps = [step for step in commit.steps if step.id.partition("@")[0] in task_ids]
        else:
            named = [step for step in commit.steps if step.name == extra.get("node")]
            steps = named or list(commit.steps)
        candidates += [replace(commit, steps=tuple(steps))] if steps else []

    def rank(commit: AgentCommit) -> tuple[int, bool, int]:
        distance = commit.commit_ts - write.commit_ts
        return -len(commit.steps[0].path), distance < 0, abs(distance)

    return min(candidates, key=rank, default=None)


# -- Versions that share a value


class _Origin(NamedTuple):
    """The write that set the value of the requested version."""

    requested: int
    first: int
    """The version that wrote the value. Those after it, up to `requested`, only refresh its TTL."""
    commit_ts: int
    """The commit_ts of `first`; 0 if it was trimmed."""
    is_trimmed: bool
    """Whether retention removed the write. Then `first` may be its oldest remaining refresh."""


def _is_refresh(metadata: Metadata) -> bool:
    """Whether a commit only restarted the TTL of LangGraph store items, by rewriting them."""
    return (metadata.actor, metadata.reason) == ("langgraph", "read")


async def _origin(session: Session, key: Key, version: int | None, stale: bool) -> _Origin | None:
    after = 0 if version is None else version + 1
    rows = await _refreshes(session, key, after, newest_first=True, stale=stale)
    if not rows:
        return None
    requested = version or rows[0].version
    if rows[0].version != requested and not rows[0].trimmed:
        return None
    if rows[0].trimmed:
        return _Origin(requested, requested, 0, is_trimmed=True)
    first = rows[-2] if rows[-1].trimmed else rows[-1]
    return _Origin(requested, first.version, first.commit_ts, rows[-1].trimmed)


async def _last_refresh(session: Session, key: Key, version: int, stale: bool) -> int:
    rows = await _refreshes(session, key, version, newest_first=False, stale=stale)
    if rows and rows[0].version != version + 1:
        return version  # After a gap, refreshes may belong to a newer, trimmed write.
    return max([row.version for row in rows if _is_refresh(row.metadata)], default=version)


async def _refreshes(
    session: Session, key: Key, after: int, *, newest_first: bool, stale: bool
) -> list[KeyVersion]:
    """Return the versions after `after`, up to and including the first that is not a refresh.

    Only the first and the last of consecutive refreshes are kept.
    """
    fields: dict[str, Any] = {
        "after_version": after,
        "newest_first": newest_first,
        "preview_bytes": 0,
    }
    rows: list[KeyVersion] = []
    # Most keys are never refreshed, so read one version before streaming them all.
    for limit in (1, 0):
        request = requests.build(
            wire.VersionsRequest, **key._asdict(), **fields, limit=limit, stale=stale
        )
        async with aclosing(history.versions(session, request)) as batches:
            async for batch in batches:
                for row in batch:
                    rows[1:] = [*rows[1:][-1:], row]
                    if not _is_refresh(row.metadata):
                        return rows
        if not rows:
            break
        fields["after_version"] = rows[0].version
    return rows


# -- Commits as steps


def _readers(responses: Sequence[wire.ImpactResponse], key: Key) -> list[AgentCommit]:
    readers = []
    for response in responses:
        for message in response.events:
            event = decode.event_of(message, "", "")
            if not _is_refresh(event.metadata):
                read = decode.from_wire(message.reads[0])
                readers.append(replace(_agent_commit(event, key), read=read))
    return readers


def _agent_commit(commit: ReplayEvent | ExplainedCommit, key: Key) -> AgentCommit:
    """Attribute a commit to one agent. Prefer conversations, then agents other than the key's."""
    # Operations on agents that the caller may not read have no namespace.
    visible = [operation for operation in commit.operations if operation.namespace]
    main = max(
        visible,
        key=lambda row: (is_framework_key(row.agent_id, row.key), row.agent_id != key.agent_id),
        default=None,
    )
    agent = key[:2] if main is None else (main.namespace, main.agent_id)
    keys = tuple(row.key for row in visible if (row.namespace, row.agent_id) == agent and row.key)
    committed_at = cast("datetime", commit.committed_at)
    return AgentCommit(*agent, commit.commit_ts, committed_at, commit.metadata, keys)


async def _with_steps(
    session: Session, commits: Sequence[AgentCommit], stale: bool
) -> list[AgentCommit]:
    by_agent: dict[tuple[str, str], dict[int, Sequence[str]]] = {}
    for commit in commits:
        by_agent.setdefault((commit.namespace, commit.agent_id), {})[commit.commit_ts] = commit.keys
    decoded: dict[int, DecodedCommit] = {}
    for agent, keys in by_agent.items():
        # The commit is still listed if its steps can no longer be read.
        with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
            decoded |= await decode_commits(session, *agent, keys, stale=stale)
    return [
        replace(commit, steps=decoded[commit.commit_ts].steps)
        if commit.commit_ts in decoded
        else commit
        for commit in commits
    ]
