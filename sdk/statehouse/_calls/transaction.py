"""Buffers a transaction: its writes, what it has read, and its outcome."""

from __future__ import annotations

import os
import random
import time
import warnings
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Protocol

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors, limits, values
from statehouse._calls.commit import PendingCommit
from statehouse._session.session import Session
from statehouse._wire import commits, requests
from statehouse.models.events import (
    CursorChange,
    LabelChange,
    RemovalChange,
    ReplayEvent,
    SystemChange,
)
from statehouse.models.leases import HeldLease
from statehouse.models.state import StateResult
from statehouse.values import Encoded

Place = bytes
"""The three names of a key, encoded."""


_OWN_COMMIT = 2**64 - 1
"""The point of a label that names the commit of its own transaction."""

_OPEN, _COMMITTED, _ABORTED, _EXPIRED = "open", "committed", "aborted", "expired"


_random = random.Random()
"""Makes transaction ids. os.urandom would release the GIL, which delays a commit under threads."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_random.seed)


class Subscriber(Protocol):
    """What a transaction needs from a subscription to acknowledge its events."""

    namespace: str
    version: int

    def acknowledgement_of(self, event: ReplayEvent | int) -> int | None:
        """Return the cursor position that acknowledges the event, or None if it already is."""

    def mark_at(self, position: int) -> CursorChange:
        """Return the change that moves the cursor to this position."""

    def acknowledged(self, position: int, version: int) -> None:
        """Record that a commit moved the cursor."""


class BaseTransaction:
    """The part of a transaction that both clients share."""

    # Defaults are class attributes, to keep __init__ fast.
    # Any, so that programs need not check for None what they read after the commit.
    commit_ts: int | Any = None
    """The logical time of the commit; None until then."""
    committed_at_us: int | None = None
    """The wall clock of the commit, microseconds since 1970 UTC; None until then."""
    _state = _OPEN
    _was_tried = False
    """Whether somebody called commit()."""
    _expires_s: float | None = None
    _ranges: tuple[bytes, ...] = ()
    """The stretches of keys that lists have walked."""
    _pending: PendingCommit | None = None
    _acknowledged: tuple[tuple[int, Subscriber, CursorChange], ...] = ()

    def __init__(self, namespace: str, timeout_ms: int | None, metadata: bytes | None) -> None:
        # A copy of a running machine repeats the random numbers; the clock tells the two apart.
        self.txn_id = f"{_random.getrandbits(128) ^ time.monotonic_ns():032x}"
        """Shown in replays."""
        self.versions: list[int] = []
        """The version each operation made, in order; empty until the commit."""
        self.namespace = namespace
        self._operations: list[bytes] = []
        if timeout_ms is not None:
            timeout_s = requests.checked_number(timeout_ms, "timeout_ms") / 1000
            self._expires_s = time.monotonic() + timeout_s
        self._preconditions: list[bytes] = []
        self._metadata = metadata
        self._written: dict[Place, Encoded | None] = {}
        self._read: dict[Place, StateResult] = {}

    def write(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        if_version: int | None = None,
        if_absent: bool = False,
        if_unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Writes a value; it is encoded now, so changing the object later changes nothing.

        ttl: seconds after the commit until the value is deleted, by an event of its own; a later
        write without it keeps the key. The ``if_`` conditions are about the key before this
        transaction, as in `require`.
        Raises InvalidValueError, TooLargeError; the transaction stays usable.
        """
        self._check_usable()
        place = self._place(agent_id, key, namespace)
        self._buffer(place, values.encode(value), if_version, if_absent, if_unchanged_since, ttl)

    put = write

    def delete(
        self,
        agent_id: str,
        key: str,
        *,
        if_version: int | None = None,
        if_absent: bool = False,
        if_unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Deletes a key; leaves a tombstone with its own version, even if the key never existed."""
        self._check_usable()
        place = self._place(agent_id, key, namespace)
        self._buffer(place, None, if_version, if_absent, if_unchanged_since)

    def require(
        self,
        agent_id: str | HeldLease,
        key: str = "",
        *,
        version: int | None = None,
        absent: bool = False,
        unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Commits only if the key, before this transaction, meets the condition.

        version: it has this version (0: never written). absent: it holds no value. unchanged_since:
        no commit after this commit_ts touched it. Otherwise `commit` raises ConflictError.

        ``require(lease)`` commits only while this very lease lasts. Otherwise `commit` raises
        LeaseLostError, or StaleOwnerError for a claim.
        """
        self._check_usable()
        if isinstance(agent_id, HeldLease):
            agent_id.check()
            self._require(commits.expects_lease(agent_id))
            return
        place = self._place(agent_id, key, namespace)
        if not self._add_conditions(place, version, absent, unchanged_since):
            raise errors.InvalidRequestError("require() needs version, absent or unchanged_since")

    def label(
        self, agent_id: str, name: str, at: int | None = None, *, namespace: str | None = None
    ) -> None:
        """Sets a label of the agent to this very commit, or to a commit_ts reached before."""
        self._check_usable()
        at = _OWN_COMMIT if at is None else at
        if not isinstance(at, int) or isinstance(at, bool) or at < 1:
            raise errors.InvalidRequestError(
                f"at is {at!r:.60}; in a transaction a label is set to a commit_ts from 1: resolve"
                " other points first, as_of(...).commit_ts"
            )
        mark = LabelChange(requests.checked_own_label(name), requests.checked_number(at, "at"))
        self._mark(agent_id, mark, namespace=namespace)

    def remove_agent(self, agent_id: str) -> None:
        """Removes an agent, but only if this transaction's reads and conditions hold.

        It must be the transaction's only operation.

        Args:
            agent_id: The agent. If it does not exist, `commit` raises TransactionAbortedError,
                whose cause is an AgentNotFoundError.
        """
        self._check_usable()
        self._mark(agent_id, RemovalChange())

    def acknowledge(self, subscription: Subscriber, event: ReplayEvent | int) -> None:
        """Acknowledges everything up to an event of a subscription, with this commit.

        The writes and the acknowledgement happen together or not at all, so each event has its
        effect exactly once. `commit` raises CursorMovedError if another reader moved the cursor.
        """
        self._check_usable()
        position = subscription.acknowledgement_of(event)
        own = [mark.position for _, one, mark in self._acknowledged if one is subscription]
        if position is not None and position > max(own, default=-1):
            self._acknowledge(subscription, subscription.mark_at(position))

    def abort(self) -> None:
        """Discards the transaction; a second abort does nothing.

        Raises TransactionFinishedError after a commit, and OutcomeUnknownError if a commit was sent
        and its outcome is unknown.
        """
        if self._state == _COMMITTED:
            raise errors.TransactionFinishedError(
                f"transaction {self.txn_id} is committed and cannot be aborted"
            )
        if self._is_in_doubt():
            raise errors.OutcomeUnknownError(
                f"transaction {self.txn_id} was sent and may be committed; call commit() again to"
                " learn it"
            )
        if self._state == _OPEN:
            self._end(_ABORTED)

    def _is_unfinished(self) -> bool:
        """Whether it was neither committed nor aborted."""
        return self._state != _COMMITTED and self._state != _ABORTED

    # `warn` is bound here: a program's last transactions may outlive its modules.
    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:
        if self._state == _OPEN and self._operations and not self._was_tried:
            forgotten = f"{self!r} was never committed, so nothing was written"
            warn(f"{forgotten}: call commit(), or use `with`", RuntimeWarning, stacklevel=2)

    async def _commit(self, session: Session) -> int:
        self._was_tried = True
        if not self._is_in_doubt():
            self._check_usable()
        pending = self._pending
        if pending is None:
            pending = self._pending = PendingCommit(session, self._fields())
        try:
            response = await pending.send()
        except errors.TransactionError as error:
            if isinstance(error, errors.OutcomeUnknownError):
                error.transaction = self
            if not _may_be_sent_again(error):
                self._end(_ABORTED)
            elif not pending.uncertain:
                # More may be added before the next try, which then is another request.
                self._pending = None
            self._check_cursors(error)
            raise
        return self._record_commit(response)

    def _record_commit(self, response: state.CommitResponse) -> int:
        self.commit_ts = response.commit_ts
        self.committed_at_us = response.committed_at_us
        self.versions = response.versions[:]
        self._end(_COMMITTED)
        for index, subscription, mark in self._acknowledged:
            subscription.acknowledged(mark.position, self.versions[index])
        return response.commit_ts

    def _check_cursors(self, error: errors.TransactionError) -> None:
        """Raises CursorMovedError if the conflict is about the cursor of a subscription."""
        if not isinstance(error, errors.ConflictError):
            return
        moved = {conflict.key for conflict in error.conflicts if not conflict.agent_id}
        for _, _, mark in self._acknowledged:
            if f"cursor {mark.name}" in moved:
                raise errors.CursorMovedError(
                    f"nothing was committed: another reader has moved the cursor {mark.name!r};"
                    " subscribe anew to continue from it",
                    error.conflicts,
                ) from None

    def _abort_on_error(self) -> None:
        """Ends a block left by an exception; a commit already sent stays in doubt."""
        if self._is_unfinished() and not self._is_in_doubt():
            self._end(_ABORTED)

    def __repr__(self) -> str:
        count = len(self._operations)
        return f"<{type(self).__name__} {self.txn_id}: {self._state}, {count} operations>"

    def _place(self, agent_id: str, key: str, namespace: str | None) -> Place:
        return commits.place(self.namespace if namespace is None else namespace, agent_id, key)

    def _request(self, kind: type[Any], namespace: str | None, **fields: Any) -> Any:
        inside = self.namespace if namespace is None else namespace
        return requests.build(kind, namespace=inside, **fields)

    def _buffer(
        self,
        place: Place,
        value: Encoded | None,
        if_version: int | None,
        if_absent: bool,
        if_unchanged_since: int | None,
        ttl: float | timedelta | None = None,
    ) -> None:
        self._check_room()
        ttl_us = self._ttl_us(ttl)
        if if_version is not None or if_absent or if_unchanged_since is not None:
            self._add_conditions(place, if_version, if_absent, if_unchanged_since)
        self._operations.append(commits.operation(place, value, ttl_us))
        self._written[place] = value

    def _ttl_us(self, ttl: float | timedelta | None) -> int:
        if ttl is None:
            return 0
        return requests.checked_us(ttl, "ttl", limits.TTL_US_MIN, limits.TTL_US_MAX)

    def _mark(
        self,
        agent_id: str,
        mark: SystemChange,
        *,
        if_version: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Records a mark; cursors and rules have no agent, users and roles no namespace either."""
        self._check_room()
        fields: dict[str, Any] = {"agent_id": agent_id} if agent_id else {}
        made = requests.mark(mark, if_version)
        message = self._request(state.Operation, namespace, mark=made, **fields)
        if mark.kind in ("user", "role", "ban"):
            message.ClearField("namespace")
        self._operations.append(commits.field(commits.OPERATION, message.SerializeToString()))

    def _acknowledge(self, subscription: Subscriber, mark: CursorChange) -> None:
        self._mark("", mark, if_version=subscription.version, namespace=subscription.namespace)
        self._acknowledged += ((len(self._operations) - 1, subscription, mark),)

    def _check_room(self) -> None:
        if len(self._operations) >= limits.TRANSACTION_OPERATIONS_MAX:
            raise too_many("operations", limits.TRANSACTION_OPERATIONS_MAX)

    def _add_conditions(
        self, place: Place, version: int | None, absent: bool, unchanged_since: int | None
    ) -> bool:
        """Records the given conditions; False if there are none."""
        if version is not None:
            expected = requests.checked_number(version, "version")
            self._require(commits.expects_version(place, expected))
        if absent:
            self._require(commits.expects_absent(place))
        if unchanged_since is not None:
            since = requests.checked_number(unchanged_since, "unchanged_since")
            self._require(commits.expects_unchanged_since(place, since))
        return version is not None or absent or unchanged_since is not None

    def _require(self, precondition: bytes) -> None:
        if len(self._preconditions) >= limits.TRANSACTION_PRECONDITIONS_MAX:
            raise too_many("preconditions", limits.TRANSACTION_PRECONDITIONS_MAX)
        self._preconditions.append(precondition)

    def _fields(self) -> list[bytes]:
        """The request without its op id; raises TransactionAbortedError if it is too large."""
        txn_id = commits.TXN_ID + self.txn_id.encode()
        fields = [*self._operations, *self._preconditions, txn_id, *self._ranges]
        if self._read:
            fields.append(
                commits.earliest_read(min(read.served_at for read in self._read.values()))
            )
        if self._metadata is not None:
            fields.append(commits.field(commits.METADATA, self._metadata))
        size = sum(map(len, fields))
        if size > limits.TRANSACTION_BYTES_MAX:
            found, advice = f"the transaction takes {size} bytes", "commit it in parts"
            cause = errors.TooLargeError.over(
                "transaction_bytes_max", limits.TRANSACTION_BYTES_MAX, size, found, advice
            )
            raise errors.TransactionAbortedError(f"nothing was committed: {cause}", cause)
        return fields

    def _check_usable(self) -> None:
        if self._state == _OPEN and self._pending is None and self._expires_s is None:
            return
        if self._state in (_COMMITTED, _ABORTED):
            raise errors.TransactionFinishedError(
                f"transaction {self.txn_id} is already {self._state}; begin a new one"
            )
        if self._is_in_doubt():
            raise errors.OutcomeUnknownError(
                f"transaction {self.txn_id} was sent and may be committed; only commit() can follow"
            )
        expired = self._expires_s is not None and time.monotonic() >= self._expires_s
        if expired or self._state == _EXPIRED:
            self._end(_EXPIRED)
            raise errors.TransactionExpiredError(
                f"transaction {self.txn_id} expired before its commit; nothing was written, begin a"
                " new one"
            )

    def _is_in_doubt(self) -> bool:
        """Whether a commit was sent and its outcome is unknown."""
        if self._pending is None or self._state == _COMMITTED:
            return False
        return self._pending.uncertain

    def _end(self, state: str) -> None:
        self._state = state
        # Its op id is given up with it.
        self._pending = None


def _may_be_sent_again(error: errors.StatehouseError) -> bool:
    if isinstance(error, errors.TransactionAbortedError):
        return isinstance(error.cause, errors.UnavailableError)
    return isinstance(error, errors.OutcomeUnknownError)


def too_many(what: str, maximum: int) -> errors.TooLargeError:
    """The error for a transaction with more than `maximum` operations, preconditions or ranges."""
    return errors.TooLargeError(
        f"one transaction holds at most {maximum} {what} (transaction_{what}_max); commit it in"
        " parts",
        f"transaction_{what}_max",
        maximum,
        maximum + 1,
    )


async def committed(session: Session, tx: BaseTransaction, what: str, advice: str) -> int:
    """Commits; raises the cause itself in place of TransactionAbortedError.

    `what` and `advice` complete the text of an OutcomeUnknownError.
    """
    try:
        return await tx._commit(session)
    except errors.TransactionAbortedError as error:
        raise (error.cause or error) from None
    except errors.OutcomeUnknownError as error:
        text = f"{what} may or may not be done; {advice} ({error.cause})"
        raise errors.OutcomeUnknownError(text, error.cause, error.is_final) from None
