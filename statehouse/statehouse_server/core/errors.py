"""Request errors: one exception with a reason and details for the caller.

rpc/wire/status_codes.py maps each reason to a gRPC code.
"""

from dataclasses import dataclass
from enum import IntEnum

from statehouse_server.core import limits


class Reason(IntEnum):
    """Why a request failed; the numbers are those of statehouse.v2.Reason on the wire."""

    INVALID_ARGUMENT = 1
    TOO_LARGE = 2
    NOT_LEADER = 3
    NO_LEADER = 4
    CONFLICT = 5
    OP_ID_REUSED = 6
    OP_ID_EXPIRED = 7
    OUTCOME_UNKNOWN = 8
    OVERLOADED = 9
    FUTURE_POINT = 10
    STORAGE_FULL = 11
    SHUTTING_DOWN = 12
    REMOVED = 13
    MEMBERSHIP_BUSY = 14
    MEMBERSHIP_REJECTED = 15
    TRANSACTION_NOT_FOUND = 16
    TRANSACTION_EXPIRED = 17
    TRANSACTION_FINISHED = 18
    DEADLINE_EXCEEDED = 19
    INTERNAL = 20
    NOT_READY = 21
    LABEL_NOT_FOUND = 22
    AGENT_NOT_FOUND = 23
    AGENT_EXISTS = 24
    BEFORE_BEGINNING = 25
    NOT_A_NUMBER = 26
    LEASE_HELD = 27
    LEASE_LOST = 28
    STALE_OWNER = 29
    UPGRADE_NEEDED = 30
    TRIMMED = 31
    REWRITTEN = 32
    NOT_AUTHENTICATED = 33
    NOT_PERMITTED = 34
    IDEMPOTENCY_KEY_REUSED = 35
    ALREADY_COMMITTED = 36
    UPLOAD_CLOSED = 37
    UNVERIFIABLE = 38


@dataclass(frozen=True, slots=True)
class LeaderHint:
    """The leader known to this node; `address` is host:port for clients."""

    name: str
    address: str
    term: int


@dataclass(frozen=True, slots=True)
class LimitExceeded:
    """An exceeded limit or quota; a limit is named as in core/limits.py, in lower case."""

    name: str
    maximum: int
    actual: int


@dataclass(frozen=True, slots=True)
class Denied:
    """A denied permission, for example: ada, write, default/agent."""

    user: str
    verb: str
    scope: str


class RequestError(Exception):
    """A failed request; `message` says what happened and what to do next."""

    def __init__(
        self,
        reason: Reason,
        message: str,
        *,
        leader: LeaderHint | None = None,
        limit: LimitExceeded | None = None,
        conflicts: tuple[object, ...] = (),
        earliest: int = 0,
        denied: Denied | None = None,
        retry_after_ms: int = 0,
        is_op_id_unused: bool = False,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message
        self.leader = leader
        self.limit = limit
        self.conflicts = conflicts
        """For CONFLICT: the `core.model.Conflict`s. For OP_ID_REUSED: those of its first use."""
        self.earliest = earliest
        """For TRIMMED: where complete history starts. For REWRITTEN: the altered commit. For
        a used idempotency key or op id: its commit."""
        self.denied = denied
        self.retry_after_ms = retry_after_ms
        """For OVERLOADED: when to retry, if known."""
        self.is_op_id_unused = is_op_id_unused
        """For CONFLICT: whether it was found without the log, so that no result is stored."""


def invalid_argument(message: str) -> RequestError:
    """The error for a malformed request. `message` names the field and says how to fix it."""
    return RequestError(Reason.INVALID_ARGUMENT, message)


class InvariantViolation(Exception):
    """A broken invariant; the node must stop without serving another request."""


def too_large(limit: str, actual: int, message: str) -> RequestError:
    """The error for exceeding `limit`, which is a name of core/limits.py in lower case."""
    exceeded = LimitExceeded(limit, getattr(limits, limit.upper()), actual)
    return RequestError(Reason.TOO_LARGE, message, limit=exceeded)
