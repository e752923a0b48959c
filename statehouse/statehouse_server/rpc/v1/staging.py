"""Keeps the open transactions of v1 clients, and the op ids (idempotency keys) of their commits.

The v1 protocol has no op ids, so the node acts as the client: it has an identity for each user
and numbers its commits. The cluster drops an identity after an hour without commits; the node then
creates a new one.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError, too_large
from statehouse_server.core.model import Operation
from statehouse_server.rpc.auth.authorization import UNRESTRICTED, Caller
from statehouse_server.rpc.auth.quotas import UserLimit


@dataclass(slots=True)
class Identity:
    """A client session's identity; `born_at` is a commit_ts from before its first op id."""

    client_id: bytes
    born_at: int
    _last: int = 0
    _open: set[int] = field(default_factory=set)

    def take(self) -> OpId:
        """Allocate the next op id. Release it once its outcome is no longer needed."""
        self._last += 1
        self._open.add(self._last)
        return OpId(self, self._last)

    def release(self, sequence: int) -> None:
        self._open.discard(sequence)

    def acknowledged_through(self) -> int:
        """The highest sequence up to which all are released."""
        return min(self._open) - 1 if self._open else self._last


@dataclass(frozen=True, slots=True)
class OpId:
    """One commit's op id."""

    identity: Identity
    sequence: int

    def release(self) -> None:
        self.identity.release(self.sequence)


_FINISHED_TRANSACTIONS_MAX = 4096
"""Finished transactions whose outcome is remembered; the oldest are dropped first."""

_OPERATION_OVERHEAD_BYTES = 64
_CALL_TIME_S_MAX = limits.CALL_TIME_MS_MAX / 1000


@dataclass(slots=True)
class _Usage:
    """What one client connection, or one user, has staged."""

    transactions: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class Staged:
    """One open transaction."""

    txn_id: str
    expires_at_s: float
    usage: _Usage
    user_usage: _Usage
    operations: list[Operation] = field(default_factory=list)
    bytes_staged: int = 0
    op_id: OpId | None = None
    """Set once its commit is sent: it then accepts no more operations and cannot expire."""
    outcome_unknown: bool = False
    """Whether an attempt to commit it ended without an outcome."""
    commit_lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Staging:
    """All v1 transactions of this node; for use on the event loop only."""

    def __init__(self, on_swept: Callable[[Staged], None]) -> None:
        self._on_swept = on_swept
        self._open: dict[str, Staged] = {}
        self._finished: OrderedDict[str, int | None] = OrderedDict()
        """The commit_ts of each; None if it expired."""
        self.bytes_staged = 0
        self._usage_by_connection: dict[str, _Usage] = {}
        self._usage_by_user: dict[str, _Usage] = {}

    def __len__(self) -> int:
        return len(self._open)

    def begin(
        self, timeout_ms: int, now_s: float, connection: str = "", caller: Caller = UNRESTRICTED
    ) -> str:
        """Start a transaction that expires after `timeout_ms`; returns its id."""
        if timeout_ms > limits.STAGED_TIME_MS_MAX:
            raise _too_large("staged_time_ms_max", timeout_ms)
        user_usage = self._usage_by_user.setdefault(caller.user, _Usage())
        caller.require_within(UserLimit.OPEN_TRANSACTIONS, user_usage.transactions + 1)
        usage = self._usage_by_connection.get(connection) or _Usage()
        if self._is_full(usage):
            self.sweep(now_s)
        if self._is_full(usage):
            raise RequestError(
                Reason.OVERLOADED,
                f"{len(self._open)} transactions are open on this node, {usage.transactions} of "
                "this connection; commit or abort some, or try again later",
            )
        txn_id = str(uuid.uuid4())
        self._open[txn_id] = Staged(txn_id, now_s + timeout_ms / 1000, usage, user_usage)
        user_usage.transactions += 1
        usage.transactions += 1
        self._usage_by_connection[connection] = usage
        return txn_id

    def _is_full(self, usage: _Usage) -> bool:
        return (
            len(self._open) >= limits.OPEN_TRANSACTIONS_MAX
            or usage.transactions >= limits.CONNECTION_TRANSACTIONS_MAX
        )

    def find(self, txn_id: str, now_s: float) -> Staged:
        """The open transaction with this id; fails if it has expired or ended."""
        staged = self._open.get(txn_id)
        if staged is None:
            raise self._not_open(txn_id)
        # A transaction whose commit was sent cannot expire: it waits for the outcome.
        if staged.op_id is None and now_s >= staged.expires_at_s:
            self._end(staged, None)
            raise self._not_open(txn_id)
        return staged

    def stage(
        self, txn_id: str, operation: Operation, now_s: float, caller: Caller = UNRESTRICTED
    ) -> None:
        """Add a validated operation."""
        staged = self.find(txn_id, now_s)
        if staged.op_id is not None:
            raise RequestError(
                Reason.TRANSACTION_FINISHED,
                f'Transaction "{txn_id}" is being committed and takes no more operations',
            )
        if len(staged.operations) >= limits.TRANSACTION_OPERATIONS_MAX:
            raise _too_large("transaction_operations_max", len(staged.operations) + 1)
        size = _bytes_of(operation)
        if staged.bytes_staged + size > limits.TRANSACTION_BYTES_MAX:
            raise _too_large("transaction_bytes_max", staged.bytes_staged + size)
        caller.require_within(UserLimit.STAGED_BYTES, staged.user_usage.size_bytes + size)
        if not self._has_capacity(staged.usage, size):
            self.sweep(now_s)
        if not self._has_capacity(staged.usage, size):
            raise RequestError(
                Reason.OVERLOADED,
                f"the open transactions of this node hold {self.bytes_staged} bytes, those of this "
                f"connection {staged.usage.size_bytes}; commit or abort some, or try again later",
            )
        staged.operations.append(operation)
        staged.bytes_staged += size
        staged.usage.size_bytes += size
        staged.user_usage.size_bytes += size
        self.bytes_staged += size

    def _has_capacity(self, usage: _Usage, size_bytes: int) -> bool:
        return (
            self.bytes_staged + size_bytes <= limits.STAGED_BYTES_MAX
            and usage.size_bytes + size_bytes <= limits.CONNECTION_STAGED_BYTES_MAX
        )

    def committed(self, staged: Staged, commit_ts: int) -> None:
        """End a transaction and remember its commit_ts for a while."""
        self._end(staged, commit_ts)

    def commit_ts_of(self, txn_id: str) -> int | None:
        """The commit_ts of a transaction that ended, while it is remembered."""
        return self._finished.get(txn_id)

    def abort(self, txn_id: str) -> None:
        """Drop an open transaction; ignores unknown and finished ones."""
        staged = self._open.get(txn_id)
        if staged is None:
            return
        if staged.op_id is not None:
            raise RequestError(
                Reason.TRANSACTION_FINISHED,
                f'Transaction "{txn_id}" is being committed and cannot be aborted; '
                "commit it again to learn its outcome",
            )
        self._remove(staged)

    def sweep(self, now_s: float) -> None:
        """Drop expired transactions; one that is being committed gets an extra minute."""
        expired = [staged for staged in self._open.values() if now_s >= _swept_at_s(staged)]
        for staged in expired:
            self._end(staged, None)
            self._on_swept(staged)
        self._usage_by_connection = {
            name: usage for name, usage in self._usage_by_connection.items() if usage.transactions
        }

    def _end(self, staged: Staged, commit_ts: int | None) -> None:
        self._remove(staged)
        self._finished[staged.txn_id] = commit_ts
        if len(self._finished) > _FINISHED_TRANSACTIONS_MAX:
            self._finished.popitem(last=False)

    def _remove(self, staged: Staged) -> None:
        if self._open.pop(staged.txn_id, None) is None:
            return
        self.bytes_staged -= staged.bytes_staged
        for usage in (staged.usage, staged.user_usage):
            usage.size_bytes -= staged.bytes_staged
            usage.transactions -= 1

    def _not_open(self, txn_id: str) -> RequestError:
        short_id = txn_id[:64]
        if txn_id not in self._finished:
            return RequestError(
                Reason.TRANSACTION_NOT_FOUND,
                f'Transaction not found: "{short_id}"; it ended, or was begun on another node: '
                "begin a new one",
            )
        commit_ts = self._finished[txn_id]
        if commit_ts is None:
            return RequestError(
                Reason.TRANSACTION_EXPIRED,
                f'Transaction expired: "{short_id}"; begin a new one, with a longer timeout_ms',
            )
        return RequestError(
            Reason.TRANSACTION_FINISHED,
            f'Transaction not found: "{short_id}" was committed at {commit_ts} and is no longer '
            "open; begin a new one",
        )


def _swept_at_s(staged: Staged) -> float:
    return staged.expires_at_s + (0 if staged.op_id is None else _CALL_TIME_S_MAX)


def _bytes_of(operation: Operation) -> int:
    names = len(operation.namespace) + len(operation.agent_id) + len(operation.key)
    return names + len(operation.value) + _OPERATION_OVERHEAD_BYTES


def _too_large(name: str, actual: int) -> RequestError:
    maximum = getattr(limits, name.upper())
    return too_large(name, actual, f"{name} is {maximum}, this transaction needs {actual}")
