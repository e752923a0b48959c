"""Acquires, renews, releases and revokes leases."""

import math
import time
from collections.abc import Callable
from copy import copy
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls import cluster
from statehouse._client.calls.transactions import sending
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.retry import ATTEMPT_TIMEOUT_S
from statehouse._client.session.session import Session
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.wire import commits
from statehouse._shared.replicated.resume_lease import EXCLUDED_BY
from statehouse.models.events import LeaseChange
from statehouse.models.leases import HeldLease

WAIT_S_MAX: Final = 10.0
"""How long one call waits for another client's lease to end."""

RENEWAL_DELAY_S: Final = 0.2
"""Renewals start after this long, so a lease that is released sooner costs only two commits."""

_RESPONSE_GRACE_S: Final = 0.2
"""How late the response to a wait may arrive."""

_CLEANUP_POLL_S: Final = 0.01
"""How often a release looks at the clean-ups under its claim, which may run in any thread."""

_LEASE_LOST_ERRORS: Final = (errors.LeaseLostError, errors.StaleOwnerError)


def add_acquisition(tx: BaseTransaction, lease: HeldLease) -> None:
    """Make a transaction acquire a lease, or fail if that is held."""
    change = LeaseChange(lease.name, lease.holder, round(lease.ttl * 1e6))
    tx._buffer_system_change(lease.agent_id, change)


def add_renewal(tx: BaseTransaction, lease: HeldLease, token: int) -> None:
    """Make an empty transaction renew the lease that was acquired at the commit `token`."""
    tx._operations.append(commits.renewal(lease, token))


def add_release(tx: BaseTransaction, lease: HeldLease) -> None:
    """Make a transaction release a lease, or fail if that was lost."""
    tx._require(commits.expects_lease(lease))
    tx._buffer_system_change(lease.agent_id, LeaseChange(lease.name, "", 0))


async def acquire(
    session: Session,
    lease: HeldLease,
    wait_s: float,
    claims: tuple[HeldLease, ...] = (),
    together_with: BaseTransaction | None = None,
) -> None:
    """Acquire a lease, waiting up to `wait_s` for its holder before raising LeaseHeldError.

    The acquisition requires the claims. Renewals and the release require only the lease itself.

    The first try is made in the transaction `together_with`, which saves a commit. If that meets a
    holder or a conflict, it writes nothing, and the lease is acquired alone. If that try is left in
    doubt, the caller must learn its outcome and release the lease.
    """
    give_up_at_s = time.monotonic() + wait_s
    # Fetched first, so that a failure does not leave the lease held.
    lease.epoch = await cluster.epoch(session)
    while True:
        sent_s = time.monotonic()
        tx = together_with or _transaction(lease, claims)
        tx._begins_under = lease
        is_alone, together_with = together_with is None, None
        add_acquisition(tx, lease)
        try:
            advice = "wait until it expires"
            lease._set_held(await committed(session, tx, f"acquiring {lease}", advice), sent_s)
        except errors.ConflictError:
            if is_alone:
                raise
        except errors.LeaseHeldError:
            if time.monotonic() >= give_up_at_s:
                raise
            await _wait_for_end(session, lease, give_up_at_s)
            if lease.name in EXCLUDED_BY:
                rival = HeldLease(lease.namespace, lease.agent_id, EXCLUDED_BY[lease.name], "", 0)
                await _wait_for_end(session, rival, give_up_at_s)
        except BaseException:
            # The commit may still succeed, leaving a lease that is never released.
            if is_alone and (tx.commit_ts or tx._is_in_doubt()):
                session.clean_up(_release_abandoned, copy(lease), tx)
            raise
        else:
            # If the response took longer than the TTL, the lease may already have expired.
            if time.monotonic() < sent_s + lease.ttl or await renew(session, lease) is not None:
                return


async def _wait_for_end(session: Session, lease: HeldLease, until_s: float) -> None:
    """Wait until the lease may have ended, whichever client holds it, or until `until_s`."""

    async def attempt(
        address: str, _: object, request: Any, _timeout_s: float, deadline_s: float
    ) -> Any:
        time_left_s = max(deadline_s - time.monotonic(), 0.001)
        # Leave half of the time for finding a new leader.
        request.wait_ms = min(request.wait_ms, math.ceil(1000 * time_left_s / 2))
        timeout_s = min(request.wait_ms / 1000 + ATTEMPT_TIMEOUT_S, time_left_s)
        return await session.call("WaitForLease", request, address, timeout_s)

    while (remaining_s := until_s - time.monotonic()) > 0:
        request = _wait_request(lease, remaining_s)
        retry = session.retry_state("WaitForLease")
        # A long poll adds no load, and must not occupy a queue slot that other calls need.
        retry.skips_queue = True
        response = await session.unary("WaitForLease", request, retry=retry, attempt=attempt)
        if response.ended:
            return


def _wait_request(lease: HeldLease, remaining_s: float) -> state.WaitForLeaseRequest:
    return state.WaitForLeaseRequest(
        namespace=lease.namespace,
        agent_id=lease.agent_id,
        name=lease.name,
        wait_ms=math.ceil(1000 * min(remaining_s, WAIT_S_MAX)),
    )


async def renew(session: Session, lease: HeldLease) -> float | None:
    """Renew a lease when it is due, or immediately if it appears to have ended.

    Returns the seconds until the next call, or None if the lease is no longer held.
    """
    token, due_s = lease.commit_ts, lease.renewed_s + lease.ttl / 3
    has_ended = await _has_ended(session, lease, due_s)
    if not has_ended and (remaining_s := due_s - time.monotonic()) > 0:
        return remaining_s
    if not token or lease.commit_ts != token:
        return None  # Released in the meantime.
    retry_s = min(lease.ttl / 10, 1.0)
    if token == lease._releasing_ts or (has_ended and token == lease._ending_ts):
        return retry_s  # Our own commit is ending it, so a renewal would only be rejected.
    sent_s = time.monotonic()
    tx = _transaction(lease)
    tx._skips_queue = True
    add_renewal(tx, lease, token)
    try:
        await committed(session, tx, f"renewing {lease}", "renew it again")
    except _LEASE_LOST_ERRORS as error:
        if lease.commit_ts == token:
            lease._set_ended(error)
        return None
    except errors.StatehouseError:
        return retry_s
    if lease.commit_ts == token:
        # The watchdog may have renewed it while this call waited for a blocked event loop.
        lease.renewed_s = max(lease.renewed_s, sent_s)
    return 0.0


async def _has_ended(session: Session, lease: HeldLease, until_s: float) -> bool:
    """Return whether a node reports the lease's end before `until_s`.

    Failures return False immediately, so that they cannot delay the renewal.
    """
    retry = session.retry_state("WaitForLease")
    while (remaining_s := until_s - time.monotonic()) > 0:
        address = await session.nodes.choose(retry, leader=True)
        request = _wait_request(lease, remaining_s)
        try:
            response = await session.call(
                "WaitForLease", request, address, remaining_s + _RESPONSE_GRACE_S
            )
        except FailedAttempt as failure:
            # A late response to a long poll does not mean that the node has failed.
            if not failure.timed_out:
                session.nodes.note_failure(address, failure)
            return False
        if response.ended:
            return True
    return False


class Release:
    """The release of one acquisition of a lease.

    It can be run again after an interruption, even beside another run: all send the same commit,
    and none touches a later acquisition of the same lease object.
    """

    def __init__(self, lease: HeldLease, stop_renewing: Callable[[], object] | None = None) -> None:
        self._lease = lease
        self._token = lease.commit_ts
        self._stop_renewing = stop_renewing
        self._tx = _transaction(lease)
        self._tx._commit_attempted = True  # Nobody need be warned if it is dropped unsent.
        add_release(self._tx, lease)

    async def run(self, session: Session) -> None:
        """Release the lease. If the cluster is unavailable, the lease is left to expire."""
        lease, give_up_at_s = self._lease, session.deadline_s()
        while lease._cleanups and self._is_pending and time.monotonic() < give_up_at_s:
            await session.sleep(_CLEANUP_POLL_S)
        if self._stop_renewing is not None:
            self._stop_renewing()
        try:
            if self._is_pending and self._tx._is_unfinished():
                lease._releasing_ts = self._token
                await committed(session, self._tx, f"releasing {lease}", "wait until it expires")
            elif lease._lost is not None:
                lease.check()
        except (errors.UnavailableError, errors.OutcomeUnknownError):
            pass
        except errors.StatehouseError as error:
            self._end(error if isinstance(error, _LEASE_LOST_ERRORS) else None)
            raise
        self._end(None)

    @property
    def _is_pending(self) -> bool:
        return self._token != 0 and self._lease.commit_ts == self._token

    def _end(self, error: errors.StatehouseError | None) -> None:
        if self._is_pending:
            self._lease._set_ended(error)


async def _release_abandoned(session: Session, lease: HeldLease, tx: BaseTransaction) -> None:
    """Release a lease whose acquisition was interrupted, instead of waiting for its TTL."""
    if commit_ts := await sending.learn_outcome(session, tx):
        lease._set_held(commit_ts, time.monotonic())
        await Release(lease).run(session)


def _transaction(lease: HeldLease, claims: tuple[HeldLease, ...] = ()) -> BaseTransaction:
    tx = BaseTransaction(lease.namespace, None, None, claims)
    tx._is_coordination = True
    return tx


async def revoke(session: Session, tx: BaseTransaction, agent_id: str, name: str) -> int:
    """Revoke a lease regardless of its holder, and return the commit_ts."""
    tx._buffer_system_change(agent_id, LeaseChange(name, "", 0))
    description = f"revoking lease {name!r}" if name else f"revoking the claim on {agent_id!r}"
    return await committed(session, tx, description, "list the leases")
