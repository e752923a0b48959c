"""Waits until every member has removed erased values from its disk, and reports the progress."""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from statehouse_proto.v2.cluster_pb2 import StatusRequest

from statehouse._client.calls import cluster, history
from statehouse._client.session.session import Session
from statehouse.errors import StatehouseError
from statehouse.models.cluster import Member
from statehouse.models.retention import ErasureStatus

_log = logging.getLogger("statehouse")

_POLL_S: Final = 0.25
_REQUEST_TIMEOUT_S: Final = 2.0
_WARN_AFTER_S: Final = 5.0
"""A longer wait is logged as a warning, which Python shows even if logging is not configured."""


async def wait_until_cleared(
    session: Session,
    commit_ts: int,
    members: Sequence[Member],
    wait_s: float,
    on_progress: Callable[[ErasureStatus], None] | None,
) -> ErasureStatus:
    """Poll the members until all have confirmed the erasure, or for `wait_s` seconds.

    The erasure has committed, so an unreachable cluster is not an error: its members stay pending.
    `members` is the list from before the commit. `on_progress` is called immediately, and whenever
    the pending members change.
    """
    started_s = time.monotonic()
    progress = ErasureStatus(commit_ts, (), tuple(member.name for member in members))
    last_reported = last_warned = None
    while True:
        if progress != last_reported:
            last_reported = progress
            _log.info("%s", _describe(progress))
            if on_progress is not None:
                on_progress(progress)
        with suppress(StatehouseError):
            members = (await cluster.status(session, None)).members or members
        progress = await _poll(session, commit_ts, members)
        waited_s = time.monotonic() - started_s
        if not progress.waiting or waited_s >= wait_s:
            return progress
        if on_progress is None and waited_s >= _WARN_AFTER_S and progress != last_warned:
            last_warned = last_reported = progress
            _log.warning("%s", _describe(progress))
        await session.sleep(_POLL_S)


async def wait_for_earlier_erasures(
    session: Session, namespace: str, wait_s: float, on_progress: Callable[[ErasureStatus], None]
) -> tuple[str, ...]:
    """Wait up to `wait_s` seconds until no member's disk has what anyone has erased so far.

    This starts the purges that the members have deferred. Returns those that have not confirmed.
    """
    give_up_at_s = time.monotonic() + wait_s
    through = head = (await history.now(session, namespace)).commit_ts
    while True:
        status = await cluster.status(session, None)
        if status.commit_ts >= head:
            # Later erasures do not count, or a steady stream of them would never let this end.
            through = min(through, status.last_erasure)
        if not through:
            return ()
        progress = await _poll(session, through, status.members)
        for member in status.members:
            if member.name in progress.waiting:
                await _start_purge(session, member, through)
        if not progress.waiting or time.monotonic() >= give_up_at_s:
            return progress.waiting
        on_progress(progress)
        await session.sleep(_POLL_S)


async def _start_purge(session: Session, member: Member, commit_ts: int) -> None:
    request = StatusRequest(purge_through=commit_ts)
    with suppress(StatehouseError):  # The next poll asks again, and a restart purges by itself.
        await session.call_node("Status", member.client_address, request, _REQUEST_TIMEOUT_S)


def _describe(progress: ErasureStatus) -> str:
    return (
        f"the erasure committed at commit {progress.commit_ts}; "
        f"waiting for the disks of {', '.join(progress.waiting)}"
    )


async def _poll(session: Session, commit_ts: int, members: Sequence[Member]) -> ErasureStatus:
    cleared = [member.name for member in members if await _is_clear(session, member, commit_ts)]
    waiting = [member.name for member in members if member.name not in cleared]
    return ErasureStatus(commit_ts, tuple(cleared), tuple(waiting))


async def _is_clear(session: Session, member: Member, commit_ts: int) -> bool:
    with suppress(StatehouseError):
        status = await cluster.status(session, member.client_address)
        return status.node_uuid == member.node_uuid and status.erased_through >= commit_ts
    return False
