"""Checks generic operations against the keys that integrations have declared as their own.

See docs/design/integrations.md#owned-keys.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from statehouse_proto.v2 import history_pb2 as wire
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import reads
from statehouse._client.session.session import Session
from statehouse._client.wire import decode, requests
from statehouse.errors import ManagedKeyError, PermissionDeniedError, TrimmedError
from statehouse.models.events import ErasureChange
from statehouse.models.history import Lineage
from statehouse.models.ownership import GenericOperation, Ownership
from statehouse.models.state import StateResult


async def declared(session: Session, request: wire.ListOwnershipsRequest) -> list[Ownership]:
    """Return an agent's declarations, in order of their names."""
    responses = await session.collect(request)
    messages = [message for response in responses for message in response.ownerships]
    return [decode.to_model(Ownership, message) for message in messages]


async def declared_at(
    session: Session, namespace: str, agent_id: str, at: int | None = None
) -> list[Ownership]:
    """Return an agent's declarations now, or at a commit_ts."""
    request = requests.build(
        wire.ListOwnershipsRequest, namespace=namespace, agent_id=agent_id, at=at
    )
    return await declared(session, request)


def check(
    ownerships: Iterable[Ownership],
    operation: GenericOperation,
    agent_id: str,
    keys: Iterable[str],
) -> None:
    """Raise ManagedKeyError unless an operation may write or delete these keys of an agent."""
    keys = list(keys)
    for ownership in ownerships:
        ownership.check(operation, agent_id, keys)


async def check_copy(
    session: Session,
    operation: GenericOperation,
    target: tuple[str, str],
    source: tuple[str, int],
    keys: Collection[str],
) -> list[Ownership]:
    """Check a copy of keys, and return the declarations that must be copied with them.

    `target` is a namespace and an agent, `source` an agent of that namespace and a commit_ts.
    """
    if not keys:
        return []
    namespace, agent_id = target
    ours = await declared_at(session, namespace, agent_id)
    theirs = await declared_at(session, namespace, *source)
    check(ours + theirs, operation, agent_id, keys)
    names = {ownership.name for ownership in ours}
    return [item for item in theirs if item.name not in names and any(map(item.covers, keys))]


async def check_erasure(
    session: Session, namespace: str, agent_id: str, erasure: ErasureChange
) -> None:
    """Raise ManagedKeyError if an erasure would take child keys and leave their parents."""
    if not (erasure.key or erasure.prefix or erasure.before):
        return
    ownerships = await declared_at(session, namespace, agent_id)
    # A caller may have the permission to erase without the permission to read.
    with suppress(PermissionDeniedError, TrimmedError):
        # The erasure also covers what the forks of a removed agent have inherited from it.
        request = requests.build(
            wire.LineageRequest, namespace=namespace, agent_id=agent_id, without_forks=True
        )
        if removed_at := (await reads.model(session, request, Lineage)).removed_at:
            ownerships += await declared_at(session, namespace, agent_id, removed_at - 1)
    for ownership in ownerships:
        if not _selects_any(erasure, ownership.child_prefix):
            continue
        if erasure.key or not ownership.parent_prefix.startswith(erasure.prefix):
            raise ManagedKeyError(
                f"{erasure.key or erasure.prefix!r} of agent {agent_id!r} is part of its"
                f" {ownership.name}, which would read a different state without it; nothing was"
                " erased. Instead: erase the whole agent, or delete through the integration with"
                " erase_on_delete=True"
            )
        if erasure.before:
            with suppress(PermissionDeniedError):
                children = await _names(session, namespace, agent_id, ownership.child_prefix)
                parents = await _names(session, namespace, agent_id, ownership.parent_prefix)
                _check_point(ownership, agent_id, erasure.before, children, parents)


def _selects_any(erasure: ErasureChange, prefix: str) -> bool:
    """Return whether an erasure may select a key with this prefix, unless that is empty."""
    if erasure.key:
        return bool(prefix) and erasure.key.startswith(prefix)
    return bool(prefix) and (prefix.startswith(erasure.prefix) or erasure.prefix.startswith(prefix))


async def _names(session: Session, namespace: str, agent_id: str, prefix: str) -> list[StateResult]:
    request = requests.build(
        state.ScanRequest, namespace=namespace, agent_id=agent_id, prefix=prefix, preview_bytes=0
    )
    return (await reads.scan(session, request))[0]


def _check_point(
    ownership: Ownership,
    agent_id: str,
    before: int,
    children: Sequence[StateResult],
    parents: Sequence[StateResult],
) -> None:
    """Reject a point between a child and its parent, which may have been committed later."""
    retained = {row.key for row in parents if row.commit_ts >= before}
    for child in children:
        parent = ownership.parent_prefix + child.key.removeprefix(ownership.child_prefix)
        while child.commit_ts < before and (parent := parent.rpartition("/")[0]):
            if parent in retained:
                raise ManagedKeyError(
                    f"before={before} is inside a run of the {ownership.name} {agent_id!r}:"
                    f" {parent!r} would lose what commit {child.commit_ts} wrote for it; nothing"
                    " was erased. Instead: choose a point between two runs, or delete through the"
                    " integration with erase_on_delete=True"
                )
