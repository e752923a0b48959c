"""Takes, renews and gives back leases, and waits for those of others."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._calls.transaction import BaseTransaction, committed
from statehouse._session.retry import ATTEMPT_TIMEOUT_S
from statehouse._transport.failure import FailedAttempt
from statehouse._wire import commits
from statehouse.models.events import LeaseChange

if TYPE_CHECKING:
    from statehouse._session.session import Session
    from statehouse.models.leases import HeldLease

WAIT_S_MAX: Final = 10.0
"""How long one call waits for the end of somebody else's lease."""

BRIEF_S: Final = 0.2
"""Renewals begin after this long: a lease that is given back sooner costs two commits only."""

_LATE_S: Final = 0.2
"""How late the answer to a wait may come."""

_LOST: Final = (errors.LeaseLostError, errors.StaleOwnerError)


async def take(session: Session, lease: HeldLease, wait_s: float) -> None:
    """Takes a lease; waits up to `wait_s` for its holder, then raises LeaseHeldError."""
    give_up_at_s = time.monotonic() + wait_s
    # Asked before the lease is taken, so that a failure leaves nothing held.
    lease.epoch = await session.epoch()
    while True:
        sent_s = time.monotonic()
        tx = BaseTransaction(lease.namespace, None, None)
        tx._mark(lease.agent_id, LeaseChange(lease.name, lease.holder, round(lease.ttl * 1e6)))
        try:
            advice = "wait until it expires"
            commit_ts = await committed(session, tx, f"taking {lease}", advice)
        except errors.LeaseHeldError:
            if time.monotonic() >= give_up_at_s:
                raise
            await _wait_for_end(session, lease, give_up_at_s)
        except BaseException:
            # The commit may still succeed, and then nobody would give the lease back.
            if tx._is_in_doubt():
                session.repeat(0.0, _give_back_unused, copy(lease), tx)
            raise
        else:
            lease._set_held(commit_ts, sent_s)
            # When the answer took longer than the ttl, the lease may be over already.
            if time.monotonic() < sent_s + lease.ttl or await renew(session, lease) is not None:
                return


async def _wait_for_end(session: Session, lease: HeldLease, until_s: float) -> None:
    """Returns when the lease, whoever holds it, may have ended, or when the time has come."""

    async def attempt(address: str, _: object, request: Any, timeout_s: float) -> Any:
        timeout_s = request.wait_ms / 1000 + ATTEMPT_TIMEOUT_S
        return await session.call("WaitForLease", request, address, timeout_s)

    while (left_s := until_s - time.monotonic()) > 0:
        # Half of the time is left to find the next leader.
        request = _wait_request(lease, min(left_s, session.timeout_s / 2))
        response = await session.unary("WaitForLease", request, attempt=attempt)
        if response.ended:
            return


def _wait_request(lease: HeldLease, left_s: float) -> state.WaitForLeaseRequest:
    return state.WaitForLeaseRequest(
        namespace=lease.namespace,
        agent_id=lease.agent_id,
        name=lease.name,
        wait_ms=math.ceil(1000 * min(left_s, WAIT_S_MAX)),
    )


async def renew(session: Session, lease: HeldLease) -> float | None:
    """Renews a lease when that is due, or at once if it seems to have ended.

    Returns the seconds until the next call, or None: it is lost.
    """
    token, due_s = lease.commit_ts, lease.renewed_s + lease.ttl / 3
    if not await _has_ended(session, lease, due_s) and (left_s := due_s - time.monotonic()) > 0:
        return left_s
    if not token or lease.commit_ts != token:
        return None  # given back meanwhile
    sent_s = time.monotonic()
    tx = BaseTransaction(lease.namespace, None, None)
    tx._operations.append(commits.renewal(lease, token))
    try:
        await committed(session, tx, f"renewing {lease}", "renew it again")
    except _LOST as error:
        if lease.commit_ts == token:
            lease._set_ended(error)
        return None
    except errors.StatehouseError:
        return min(lease.ttl / 10, 1.0)
    if lease.commit_ts == token:
        # The watchdog may have renewed it while this call waited for a blocked event loop.
        lease.renewed_s = max(lease.renewed_s, sent_s)
    return 0.0


async def _has_ended(session: Session, lease: HeldLease, until_s: float) -> bool:
    """Whether a node says so before a moment; no failure may hold up the renewal."""
    retry = session.retry_state("WaitForLease")
    while (left_s := until_s - time.monotonic()) > 0:
        address = await session.choose_node(retry, leader=True)
        request = _wait_request(lease, left_s)
        try:
            response = await session.call("WaitForLease", request, address, left_s + _LATE_S)
        except FailedAttempt as failure:
            # A late answer to a wait is no sign of a broken node.
            if not failure.timed_out:
                session.note_failure(address, failure)
            return False
        if response.ended:
            return True
    return False


async def give_back(session: Session, lease: HeldLease) -> None:
    """Ends a lease. One that cannot be given back now ends by itself."""
    if not lease.commit_ts:
        lease.check()
    tx = BaseTransaction(lease.namespace, None, None)
    try:
        tx._require(commits.expects_lease(lease))
        tx._mark(lease.agent_id, LeaseChange(lease.name, "", 0))
        await committed(session, tx, f"releasing {lease}", "wait until it expires")
    except _LOST as error:
        lease._set_ended(error)
        raise
    except (errors.UnavailableError, errors.OutcomeUnknownError):
        pass
    lease._set_ended()


async def _give_back_unused(session: Session, lease: HeldLease, tx: BaseTransaction) -> None:
    """Ends a lease whose holder left while it was taken; else it would last for its ttl."""
    with suppress(errors.StatehouseError):
        lease._set_held(await tx._commit(session), time.monotonic())
        await give_back(session, lease)


async def end(session: Session, tx: BaseTransaction, agent_id: str, name: str) -> int:
    """Ends a lease, whoever holds it; returns the commit_ts."""
    tx._mark(agent_id, LeaseChange(name, "", 0))
    what = f"revoking lease {name!r}" if name else f"revoking the claim on {agent_id!r}"
    return await committed(session, tx, what, "list the leases")
