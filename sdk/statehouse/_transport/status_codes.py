"""Maps a node's reasons and gRPC's codes to errors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import grpc
from google.protobuf.message import DecodeError
from statehouse_proto.v2 import common_pb2 as common

from statehouse import errors
from statehouse._transport.failure import Certainty, FailedAttempt

if TYPE_CHECKING:
    from statehouse_proto.v2.cluster_pb2 import StatusResponse

DETAILS_KEY: Final = "statehouse-error-bin"
"""Name of the trailing metadata that carries a serialized ErrorDetails."""


@dataclass(frozen=True, slots=True)
class Meaning:
    """What one reason or code means to the caller."""

    error: type[errors.StatehouseError]
    retry: bool
    certainty: Certainty


_NO = Certainty.NONE
_ATTEMPT = Certainty.ATTEMPT
_OPERATION = Certainty.OPERATION

REASONS: Final[dict[int, Meaning]] = {
    common.REASON_INVALID_ARGUMENT: Meaning(errors.InvalidRequestError, False, _ATTEMPT),
    common.REASON_TOO_LARGE: Meaning(errors.TooLargeError, False, _ATTEMPT),
    common.REASON_NOT_LEADER: Meaning(errors.NoLeaderError, True, _ATTEMPT),
    common.REASON_NO_LEADER: Meaning(errors.NoLeaderError, True, _ATTEMPT),
    # A conflict leaves a receipt, so that no late duplicate of the op id can commit after it.
    common.REASON_CONFLICT: Meaning(errors.ConflictError, False, _OPERATION),
    common.REASON_OP_ID_REUSED: Meaning(errors.ProtocolError, False, _ATTEMPT),
    common.REASON_OP_ID_EXPIRED: Meaning(errors.OutcomeUnknownError, False, _ATTEMPT),
    common.REASON_OUTCOME_UNKNOWN: Meaning(errors.OutcomeUnknownError, True, _NO),
    common.REASON_OVERLOADED: Meaning(errors.OverloadedError, True, _ATTEMPT),
    common.REASON_STORAGE_FULL: Meaning(errors.StorageFullError, False, _ATTEMPT),
    common.REASON_SHUTTING_DOWN: Meaning(errors.UnavailableError, True, _ATTEMPT),
    common.REASON_REMOVED: Meaning(errors.UnavailableError, True, _ATTEMPT),
    common.REASON_MEMBERSHIP_BUSY: Meaning(errors.MembershipError, False, _ATTEMPT),
    common.REASON_MEMBERSHIP_REFUSED: Meaning(errors.MembershipError, False, _ATTEMPT),
    common.REASON_TRANSACTION_NOT_FOUND: Meaning(errors.NotFoundError, False, _ATTEMPT),
    common.REASON_TRANSACTION_EXPIRED: Meaning(errors.TransactionExpiredError, False, _ATTEMPT),
    common.REASON_TRANSACTION_FINISHED: Meaning(errors.TransactionFinishedError, False, _ATTEMPT),
    common.REASON_DEADLINE_EXCEEDED: Meaning(errors.DeadlineExceededError, True, _NO),
    common.REASON_INTERNAL: Meaning(errors.ServerError, False, _NO),
    common.REASON_NOT_READY: Meaning(errors.UnavailableError, True, _ATTEMPT),
    # Of a commit, these leave a receipt as a conflict does; of a read, nothing is in doubt.
    common.REASON_FUTURE_POINT: Meaning(errors.PointOutOfRangeError, False, _OPERATION),
    common.REASON_LABEL_NOT_FOUND: Meaning(errors.LabelNotFoundError, False, _OPERATION),
    common.REASON_AGENT_NOT_FOUND: Meaning(errors.AgentNotFoundError, False, _OPERATION),
    common.REASON_AGENT_EXISTS: Meaning(errors.AgentExistsError, False, _OPERATION),
    common.REASON_LEASE_HELD: Meaning(errors.LeaseHeldError, False, _OPERATION),
    common.REASON_LEASE_LOST: Meaning(errors.LeaseLostError, False, _OPERATION),
    common.REASON_STALE_OWNER: Meaning(errors.StaleOwnerError, False, _OPERATION),
    common.REASON_NOT_A_NUMBER: Meaning(errors.NotAnIntegerError, False, _OPERATION),
    common.REASON_BEFORE_BEGINNING: Meaning(errors.PointOutOfRangeError, False, _ATTEMPT),
    common.REASON_UPGRADE_NEEDED: Meaning(errors.UpgradeNeededError, False, _ATTEMPT),
    common.REASON_TRIMMED: Meaning(errors.TrimmedError, False, _OPERATION),
    common.REASON_REWRITTEN: Meaning(errors.HistoryRewrittenError, False, _ATTEMPT),
    common.REASON_NOT_AUTHENTICATED: Meaning(errors.NotAuthenticatedError, False, _ATTEMPT),
    common.REASON_NOT_PERMITTED: Meaning(errors.PermissionDeniedError, False, _ATTEMPT),
}

_OP_ID_USELESS: Final = (common.REASON_OP_ID_EXPIRED, common.REASON_OP_ID_REUSED)

CODES: Final[dict[grpc.StatusCode, Meaning]] = {
    grpc.StatusCode.OK: Meaning(errors.ProtocolError, False, _NO),
    grpc.StatusCode.CANCELLED: Meaning(errors.UnavailableError, True, _NO),
    grpc.StatusCode.UNKNOWN: Meaning(errors.ServerError, False, _NO),
    grpc.StatusCode.INVALID_ARGUMENT: Meaning(errors.InvalidRequestError, False, _ATTEMPT),
    grpc.StatusCode.DEADLINE_EXCEEDED: Meaning(errors.DeadlineExceededError, True, _NO),
    grpc.StatusCode.NOT_FOUND: Meaning(errors.NotFoundError, False, _ATTEMPT),
    grpc.StatusCode.ALREADY_EXISTS: Meaning(errors.ProtocolError, False, _NO),
    grpc.StatusCode.PERMISSION_DENIED: Meaning(errors.PermissionDeniedError, False, _ATTEMPT),
    grpc.StatusCode.UNAUTHENTICATED: Meaning(errors.NotAuthenticatedError, False, _ATTEMPT),
    grpc.StatusCode.RESOURCE_EXHAUSTED: Meaning(errors.OverloadedError, True, _NO),
    grpc.StatusCode.FAILED_PRECONDITION: Meaning(errors.ProtocolError, False, _NO),
    grpc.StatusCode.ABORTED: Meaning(errors.UnavailableError, True, _NO),
    grpc.StatusCode.OUT_OF_RANGE: Meaning(errors.InvalidRequestError, False, _ATTEMPT),
    grpc.StatusCode.UNIMPLEMENTED: Meaning(errors.ProtocolError, False, _ATTEMPT),
    # gRPC itself says INTERNAL when a connection breaks in the middle of an answer.
    grpc.StatusCode.INTERNAL: Meaning(errors.ServerError, True, _NO),
    grpc.StatusCode.UNAVAILABLE: Meaning(errors.UnavailableError, True, _NO),
    grpc.StatusCode.DATA_LOSS: Meaning(errors.ServerError, False, _NO),
}

_CODES_BY_NUMBER: Final = {code.value[0]: code for code in CODES}

_STATUS_ERRORS = grpc.Call | grpc.aio.AioRpcError
"""The errors of gRPC that carry a status."""

_BROKEN = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}


_SILENT: Final = "before receiving SETTINGS frame"
"""gRPC's text for a node that takes connections, but is suspended or too busy to greet."""

_ADVICE: Final = {
    _SILENT: "it accepts connections but does not respond: is the node suspended, "
    "or its machine overloaded?",
    "WRONG_VERSION_NUMBER": "it does not use TLS: omit the credentials, or start it with "
    "--certs-dir",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by the CA in the credentials, or "
    "is expired or not yet valid by this machine's clock",
    "Hostname Verification": "its certificate is not valid for this host: use a name or address "
    "that was passed to `statehousectl cert`",
    "Socket closed": "it closed the connection: is this its client port, not its peer port? "
    "Are the credentials missing, wrong or expired? Their file shows the expiry date",
}
"""What helps, by a part of gRPC's text."""


def not_connected(address: str, details: str = "", *, timed_out: bool = False) -> FailedAttempt:
    """No connection could be made in time, so nothing was sent; `details` is gRPC's reason."""
    unknown = "is statehoused running there, and is STATEHOUSE_URL correct?"
    advice = next((advice for part, advice in _ADVICE.items() if part in details), unknown)
    error = errors.ConnectionError(f"no connection to {address}; {advice}")
    return FailedAttempt(
        error,
        True,
        Certainty.ATTEMPT,
        reached=_SILENT in details,
        timed_out=timed_out,
        broken=True,
    )


def other_cluster(
    address: str, status: StatusResponse, first_address: str, expected: str
) -> FailedAttempt:
    """The node belongs to another cluster than the one this client began with."""
    origin = status.restored_from, status.restored_at
    known = "their common history is unknown"
    if status.restored_from == expected:
        known = f"it has the commits up to {status.restored_at}, and reuses later commit numbers"
    error = errors.HistoryReplacedError(
        f"{address} belongs to cluster {status.cluster_id} now, but this client first connected"
        f" to {expected} at {first_address}: {known}; to use the new cluster, create a new client"
        f" and reread the state you depend on; otherwise remove {address} from STATEHOUSE_URL",
        *origin,
    )
    return FailedAttempt(error, True, Certainty.ATTEMPT)


def timed_out(address: str) -> FailedAttempt:
    """The node did not respond in time."""
    error = errors.DeadlineExceededError(f"{address} did not respond in time")
    return FailedAttempt(error, True, Certainty.NONE, timed_out=True)


def stream_ended(address: str) -> FailedAttempt:
    """The node closed a stream, as it does when it stops; a call that it carried may be done."""
    error = errors.UnavailableError(f"{address} ended the stream")
    return FailedAttempt(error, True, Certainty.NONE, broken=True)


def not_leader(address: str, status: StatusResponse) -> FailedAttempt:
    """A status came from a follower, and only the leader's will do."""
    error = errors.UnavailableError(f"{address} is not the leader")
    return FailedAttempt(
        error,
        True,
        Certainty.ATTEMPT,
        leader_address=status.leader_address,
        leader_term=status.term,
    )


def credentials_changed() -> FailedAttempt:
    """This client closed the connection, for its credentials have changed twice meanwhile."""
    error = errors.UnavailableError("the connection was replaced to use new credentials")
    return FailedAttempt(error, True, Certainty.NONE)


def exchange_failure(details: common.ErrorDetails, code_number: int, address: str) -> FailedAttempt:
    """A node refused one call of an exchange."""
    if details.reason in REASONS:
        return refusal_from_details(details, address)
    code = _CODES_BY_NUMBER.get(code_number, grpc.StatusCode.UNKNOWN)
    return _failure_from_code(code, details.message, address)


def rpc_failure(error: grpc.RpcError, address: str) -> FailedAttempt:
    """gRPC reports that a call to this address failed."""
    code = error.code() if isinstance(error, _STATUS_ERRORS) else grpc.StatusCode.UNKNOWN
    details = _details_from(error)
    if details is not None and details.reason in REASONS:
        return refusal_from_details(details, address)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return timed_out(address)
    return _failure_from_code(code, details_of(error), address)


def details_of(error: grpc.RpcError) -> str:
    """gRPC's own text."""
    return str(error.details() if isinstance(error, _STATUS_ERRORS) else error)


def _failure_from_code(code: grpc.StatusCode, details: str, address: str) -> FailedAttempt:
    meaning = CODES[code]
    # gRPC's own text helps only those who debug gRPC: one line of it is enough.
    text = " ".join(details.split())
    cause = meaning.error(f"{address} answered {code.name}: {text:.200}")
    return FailedAttempt(cause, meaning.retry, meaning.certainty, broken=code in _BROKEN)


def refusal_from_details(details: common.ErrorDetails, address: str) -> FailedAttempt:
    """A node refused the call for one of REASONS."""
    meaning = REASONS[details.reason]
    return FailedAttempt(
        error=_error_from_details(meaning.error, details, address),
        retry=meaning.retry,
        certainty=meaning.certainty,
        leader_address=details.leader.address,
        leader_term=details.leader.term,
        needs_new_op_id=details.reason in _OP_ID_USELESS,
    )


def _error_from_details(
    kind: type[errors.StatehouseError], details: common.ErrorDetails, address: str
) -> errors.StatehouseError:
    name = common.Reason.Name(details.reason).removeprefix("REASON_").lower().replace("_", " ")
    message = details.message or name
    if kind is errors.ConflictError:
        conflicts = tuple(_conflict(conflict) for conflict in details.conflicts)
        listed = "; ".join(str(conflict) for conflict in conflicts[:8])
        more = f"; and {len(conflicts) - 8} more" if len(conflicts) > 8 else ""
        return errors.ConflictError(
            f"nothing was committed, read again and retry: {listed or message}{more}", conflicts
        )
    if kind is errors.TooLargeError:
        limit = details.limit
        return errors.TooLargeError(message, limit.name, limit.maximum, limit.actual)
    if kind is errors.PermissionDeniedError:
        denied = details.denied
        return errors.PermissionDeniedError(message, denied.user, denied.verb, denied.scope)
    if kind is errors.TrimmedError:
        return errors.TrimmedError(message, details.earliest)
    if kind is errors.HistoryRewrittenError:
        return errors.HistoryRewrittenError(f"{address}: {message}", details.earliest)
    if kind is errors.NotAnIntegerError and details.conflicts:
        there = details.conflicts[0]
        return errors.NotAnIntegerError(message, there.agent_id, there.key, there.holds)
    if kind is errors.OverloadedError:
        quota = details.limit
        wait_s = details.retry_after_ms / 1000
        return errors.OverloadedError(f"{address}: {message}", quota.name, quota.maximum, wait_s)
    if issubclass(kind, errors.UnavailableError | errors.ServerError):
        return kind(f"{address}: {message}")
    return kind(message)


def _conflict(conflict: common.Conflict) -> errors.Conflict:
    expected = conflict.WhichOneof("expected")
    return errors.Conflict(
        namespace=conflict.namespace,
        agent_id=conflict.agent_id,
        key=conflict.key,
        expected_version=conflict.version if expected == "version" else None,
        expected_absent=expected == "absent",
        unchanged_since=conflict.unchanged_since if expected == "unchanged_since" else None,
        actual_version=conflict.actual_version,
        actual_commit_ts=conflict.actual_commit_ts,
        actual_exists=conflict.actual_exists,
    )


def _details_from(error: Any) -> common.ErrorDetails | None:
    trailing: Any = error.trailing_metadata() if isinstance(error, _STATUS_ERRORS) else None
    for key, value in trailing or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            try:
                return common.ErrorDetails.FromString(value)
            except DecodeError:
                return None
    return None
