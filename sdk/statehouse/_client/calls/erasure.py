"""Erases values, and finds the copies that an erasure leaves."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from statehouse_proto.v2 import history_pb2 as wire

from statehouse import errors
from statehouse._client.calls import cluster, partial_names
from statehouse._client.calls.erasure_progress import wait_until_cleared
from statehouse._client.calls.transactions.idempotency import StepKey, check_unused, step_key
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.retry import TRANSACT_ATTEMPTS, ConflictRetry
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.replicated.name_boundary import may_cut
from statehouse.models.events import ErasureChange, RemovalChange
from statehouse.models.leases import HeldLease
from statehouse.models.retention import ErasureStatus, RemainingCopy

_REMAINING_COPIES_MAX: Final = 100
_ADVICE_BY_RELATION: Final = {
    "ancestor": "the erased agent inherited these values; erase them in this agent, too",
    "fork": "this fork wrote values of its own; erase them there, or use the `forks` option",
    "merge": "a merge may have copied the values to or from this agent; erase them there",
    "newer": "these versions are too new for the `before` option, and may be restored or reverted "
    "copies; erase without it",
}
_WRITTEN_AGAIN_ADVICE: Final = (
    "this fork was erased, and then written again; stop its writer, and repeat the erasure"
)
_REUSED_NAME_ADVICE: Final = (
    "this fork wrote values of its own, and its name was also used by an unrelated agent; an "
    "erasure covers both, so check its history before you erase it"
)


class ErasureRequest(NamedTuple):
    """The arguments of an erasure."""

    namespace: str
    agent_id: str
    change: ErasureChange
    reason: str
    metadata: bytes | None
    forks: bool
    remove: bool
    claims: tuple[HeldLease, ...] = ()
    unchanged_since: int | None = None
    examined_at: int | None = None
    """Like `unchanged_since`, but about what the erasure covers. See `_require_examined`."""
    dependent_forks: tuple[str, ...] = ()
    """The forks that stay, and would lose what they have inherited."""
    partial_names: bool = False

    @property
    def checks_names(self) -> bool:
        """Whether keys in which the prefix ends within a name must stop the erasure."""
        return may_cut(self.change.prefix) and not self.partial_names


class _Preview(NamedTuple):
    """What an erasure would cover in the agent itself, and the copies in related agents."""

    own: wire.ErasureReach
    related: Sequence[wire.ErasureReach]
    served_at: int = 0


async def dry_run(session: Session, request: ErasureRequest) -> ErasureStatus:
    """Return what `erase` would do now, without writing anything."""
    preview = await _preview_existing(session, request)
    await _check_all_names(session, request, preview)
    forks = []
    remaining = []
    for fork in _forks_to_erase(request, preview):
        fork_preview = await _preview(session, request._replace(agent_id=fork.agent_id))
        forks.append(replace(_result(request, fork_preview.own, 0), dry_run=True))
        remaining += [_as_fork(copy) for copy in fork_preview.related if copy.relation == "newer"]
    erased_forks = {fork.agent for fork in forks}
    remaining += [copy for copy in preview.related if copy.agent_id not in erased_forks]
    result = replace(_result(request, preview.own, 0), dry_run=True, forks=tuple(forks))
    return _with_remaining(result, _Preview(preview.own, remaining))


class Examination(NamedTuple):
    """A dry run, the commit that it was read at, and whether its agent was removed by then."""

    status: ErasureStatus
    served_at: int
    is_removed: bool


async def examine(session: Session, request: ErasureRequest) -> Examination:
    """Like `dry_run` for one key or a whole agent, without its forks."""
    preview = await _preview_existing(session, request)
    status = _with_remaining(replace(_result(request, preview.own, 0), dry_run=True), preview)
    return Examination(status, preview.served_at, preview.own.removed)


async def live_forks(session: Session, request: ErasureRequest) -> tuple[list[str], bool]:
    """Return the descendants that are not removed, and whether the list may be incomplete."""
    preview = await _preview(session, request)
    forks = [copy for copy in preview.related if copy.relation == "fork"]
    return [fork.agent_id for fork in forks if not fork.removed], not preview.own.live_forks_listed


async def erase(
    session: Session,
    request: ErasureRequest,
    wait_s: float,
    on_progress: Callable[[ErasureStatus], None] | None,
) -> ErasureStatus:
    """Erase values, and wait until all members have cleared their disks."""
    key = _key(request)  # Taken first, so that it is used up even if the agent does not exist.
    try:
        preview = await _preview_existing(session, request)
    except errors.PermissionDeniedError:
        if request.change.key or request.change.prefix:
            raise
        # Erasing everything needs no permission to read.
        preview = _Preview(wire.ErasureReach(agent_id=request.agent_id, incomplete=True), ())
    if request.examined_at is not None and request.remove:
        request = request._replace(dependent_forks=_dependent_forks(preview))
    members = (await cluster.status(session, None)).members
    forks: list[ErasureStatus] = []
    try:
        await check_unused(session, key)
        await _check_all_names(session, request, preview)
        # Forks first: after a crash the agent is still there, and the call can be repeated.
        for fork in _forks_to_erase(request, preview):
            forks += await _erase_fork(session, request, fork)
        result = await _erase_agent(session, request, preview)
    except errors.AlreadyCommittedError as repeat:
        result = _result(request, wire.ErasureReach(agent_id=request.agent_id), repeat.commit_ts)
    except errors.StatehouseError as error:
        if forks:
            names = ", ".join(repr(fork.agent) for fork in forks[:5])
            error.args = (f"{error}; {len(forks)} of its forks were erased before that: {names}",)
        raise
    finally:
        # Any cached index may hold erased text through a fork, and may never be refreshed.
        session.search_cache.clear()
    result = replace(result, forks=tuple(forks))
    try:
        # Copies may have been made since the first preview.
        result = _with_remaining(result, await _preview(session, request))
    except errors.StatehouseError:
        result = replace(_with_remaining(result, preview), incomplete=True)

    def with_progress(progress: ErasureStatus) -> ErasureStatus:
        return replace(result, cleared=progress.cleared, waiting=progress.waiting)

    report = None if on_progress is None else lambda progress: on_progress(with_progress(progress))
    progress = await wait_until_cleared(session, result.commit_ts, members, wait_s, report)
    return with_progress(progress)


async def _preview(session: Session, request: ErasureRequest) -> _Preview:
    message = requests.build(
        wire.PreviewErasureRequest,
        namespace=request.namespace,
        agent_id=request.agent_id,
        erasure=request.change.to_dict(),
    )
    responses = await session.collect(message)
    agents = [agent for response in responses for agent in response.agents]
    if not agents:
        raise errors.AgentNotFoundError(
            f"namespace {request.namespace!r} never had an agent {request.agent_id!r}, so nothing "
            "was erased; check the names"
        )
    return _Preview(agents[-1], agents[:-1], responses[0].served_at)


async def _preview_existing(session: Session, request: ErasureRequest) -> _Preview:
    """Reject a key or prefix that never existed, so that a typo is not reported as erased."""
    key, prefix = request.change.key, request.change.prefix
    preview = await _preview(session, request)
    if (key or prefix) and not preview.own.found:
        selection = f"a key {key!r}" if key else f"a key with prefix {prefix!r}"
        raise errors.NotFoundError(
            f"agent {request.agent_id!r} of namespace {request.namespace!r} never had"
            f" {selection}, so "
            "nothing was erased; check the names"
        )
    return preview


async def _check_all_names(session: Session, request: ErasureRequest, preview: _Preview) -> None:
    """Refuse a prefix that ends within a name in the agent or a fork, before any is erased."""
    if not request.checks_names:
        return
    _check_names(request, preview.own)
    for fork in _forks_to_erase(request, preview):
        if fork.partial_name:  # Only the fork's own preview respects `before`.
            fork_preview = await _preview(session, request._replace(agent_id=fork.agent_id))
            _check_names(request, fork_preview.own)


def _check_names(request: ErasureRequest, reach: wire.ErasureReach) -> None:
    partial_names.check(reach.agent_id, request.change.prefix, [reach.partial_name])


def _forks_to_erase(request: ErasureRequest, preview: _Preview) -> list[wire.ErasureReach]:
    """Return the forks that need their own commit, each before its parent."""
    if not request.forks or preview.own.denied:
        return []  # A call that is going to be denied must not erase anything first.
    return [
        fork
        for fork in reversed(preview.related)
        if fork.relation == "fork"
        and not (fork.reused or fork.denied)
        and (
            fork.key_count or fork.note_count or fork.found or (request.remove and not fork.removed)
        )
    ]


def _dependent_forks(preview: _Preview) -> tuple[str, ...]:
    """Return the forks, except those that are removed and have no values."""
    forks = [copy for copy in preview.related if copy.relation == "fork"]
    return tuple(fork.agent_id for fork in forks if fork.key_count or not fork.removed)


async def _erase_fork(
    session: Session, request: ErasureRequest, fork: wire.ErasureReach
) -> list[ErasureStatus]:
    """Erase one fork. If it is denied or a repeat, return nothing: its values are copies."""
    request = request._replace(agent_id=fork.agent_id)
    preview = await _preview(session, request)
    try:
        return [await _erase_agent(session, request, preview)]
    except (errors.PermissionDeniedError, errors.AlreadyCommittedError):
        return []


async def _erase_agent(
    session: Session, request: ErasureRequest, preview: _Preview
) -> ErasureStatus:
    if request.checks_names:
        return await _erase_whole_names(session, request, preview)
    removes = request.remove and not preview.own.removed
    return _result(request, preview.own, await _commit(session, request, removes))


async def _erase_whole_names(
    session: Session, request: ErasureRequest, preview: _Preview
) -> ErasureStatus:
    """Erase a prefix, unless a longer name has appeared since the preview. Then look again."""
    has_callers_condition = request.unchanged_since is not None or request.examined_at is not None
    attempts = 1 if has_callers_condition else TRANSACT_ATTEMPTS
    retry = ConflictRetry(attempts, session.deadline_s())
    while True:
        _check_names(request, preview.own)
        try:
            commit_ts = await _commit(session, request, False, names_checked_at=preview.served_at)
            return _result(request, preview.own, commit_ts)
        except errors.ConflictError:
            pause_s = retry.pause_s(time.monotonic(), session.jitter())
            if pause_s is None:
                raise
        await session.sleep(pause_s)
        preview = await _preview(session, request)


def _key(request: ErasureRequest) -> StepKey | None:
    change = request.change
    selection = change.key, change.prefix, change.before, request.forks, request.remove
    return step_key(request.namespace, "erase", request.agent_id, *selection)


async def _commit(
    session: Session, request: ErasureRequest, removes: bool, names_checked_at: int = 0
) -> int:
    agent_id = request.agent_id
    tx = BaseTransaction(request.namespace, None, request.metadata, request.claims)
    tx._idempotency_key = _key(request)
    if request.unchanged_since is not None:
        tx.require(agent_id, unchanged_since=request.unchanged_since)
    if request.examined_at is not None:
        _require_examined(tx, request, request.examined_at)
    if names_checked_at:
        partial_names.require_none_written(tx, agent_id, request.change.prefix, names_checked_at)
    tx._buffer_system_change(agent_id, request.change)
    if removes:
        tx._buffer_system_change(agent_id, RemovalChange())
    advice = "repeat the erasure, which is idempotent"
    try:
        return await committed(session, tx, f"the erasure in agent {agent_id!r}", advice)
    except errors.AgentNotFoundError:
        if not removes:
            raise
    # Another client has already removed the agent.
    return await _commit(session, request, removes=False)


def _require_examined(tx: BaseTransaction, request: ErasureRequest, examined_at: int) -> None:
    """Fail the commit if what the erasure covers has changed. Other keys of the agent may."""
    if request.change.prefix:
        tx._require_unwritten(request.agent_id, request.change.prefix, examined_at)
    else:
        # Without a key, this is about the whole agent, and also notices a new fork.
        tx.require(request.agent_id, request.change.key, unchanged_since=examined_at)
    for fork in request.dependent_forks:
        tx.require(fork, unchanged_since=examined_at)


def _result(
    request: ErasureRequest, agent_preview: wire.ErasureReach, commit_ts: int
) -> ErasureStatus:
    return ErasureStatus(
        commit_ts,
        cleared=(),
        waiting=(),
        namespace=request.namespace,
        agent=agent_preview.agent_id,
        key=request.change.key,
        prefix=request.change.prefix,
        before=request.change.before,
        reason=request.reason,
        removed=request.remove,
        key_count=agent_preview.key_count,
        version_count=agent_preview.version_count,
        keys=tuple(agent_preview.keys),
        note_count=agent_preview.note_count,
        shared_note_count=agent_preview.shared_note_count,
        denied_note_count=agent_preview.denied_note_count,
        old_note_count=agent_preview.old_note_count,
    )


def _as_fork(copy: wire.ErasureReach) -> wire.ErasureReach:
    copy.relation = "fork"
    return copy


def _advice(result: ErasureStatus, copy: wire.ErasureReach) -> str:
    if copy.reused:
        return _REUSED_NAME_ADVICE
    if any(fork.agent == copy.agent_id for fork in result.forks):
        return _ADVICE_BY_RELATION["newer"] if result.before else _WRITTEN_AGAIN_ADVICE
    return _ADVICE_BY_RELATION.get(copy.relation, "erase them there")


def _with_remaining(result: ErasureStatus, preview: _Preview) -> ErasureStatus:
    copies = [copy for copy in preview.related if copy.key_count]
    remaining = [
        RemainingCopy(
            copy.agent_id,
            copy.relation,
            copy.key_count,
            tuple(copy.keys),
            copy.removed,
            _advice(result, copy),
        )
        for copy in copies[:_REMAINING_COPIES_MAX]
    ]
    incomplete = preview.own.incomplete or len(copies) > _REMAINING_COPIES_MAX
    return replace(result, remaining=tuple(remaining), incomplete=incomplete)
