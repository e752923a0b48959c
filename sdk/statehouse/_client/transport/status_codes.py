"""Maps the server's error reasons and gRPC status codes to SDK errors."""

import re
from dataclasses import dataclass
from typing import Any, Final, assert_never

import grpc
from google.protobuf.message import DecodeError
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2.cluster_pb2 import StatusResponse

from statehouse import errors
from statehouse._client.transport.failure import WRONG_URL_ADVICE, Certainty, FailedAttempt
from statehouse._shared.version import __version__

DETAILS_KEY: Final = "statehouse-error-bin"
"""Name of the trailing metadata that carries a serialized ErrorDetails."""


@dataclass(frozen=True, slots=True)
class ErrorMapping:
    """The error for a reason or status code, and whether the call can be retried."""

    error: type[errors.StatehouseError]
    retry: bool
    certainty: Certainty


_MAYBE_APPLIED = Certainty.MAYBE_APPLIED
_NOT_APPLIED = Certainty.NOT_APPLIED
_NEVER_APPLIED = Certainty.NEVER_APPLIED

REASONS: Final[dict[int, ErrorMapping]] = {
    common.REASON_INVALID_ARGUMENT: ErrorMapping(errors.InvalidRequestError, False, _NOT_APPLIED),
    common.REASON_TOO_LARGE: ErrorMapping(errors.TooLargeError, False, _NOT_APPLIED),
    common.REASON_NOT_LEADER: ErrorMapping(errors.NoLeaderError, True, _NOT_APPLIED),
    common.REASON_NO_LEADER: ErrorMapping(errors.NoLeaderError, True, _NOT_APPLIED),
    # A conflict leaves a stored result, so that no late duplicate of the op id can commit after it.
    common.REASON_CONFLICT: ErrorMapping(errors.ConflictError, False, _NEVER_APPLIED),
    common.REASON_OP_ID_REUSED: ErrorMapping(errors.ProtocolError, False, _NOT_APPLIED),
    common.REASON_OP_ID_EXPIRED: ErrorMapping(errors.OutcomeUnknownError, False, _NOT_APPLIED),
    common.REASON_OUTCOME_UNKNOWN: ErrorMapping(errors.OutcomeUnknownError, True, _MAYBE_APPLIED),
    common.REASON_OVERLOADED: ErrorMapping(errors.OverloadedError, True, _NOT_APPLIED),
    common.REASON_STORAGE_FULL: ErrorMapping(errors.StorageFullError, False, _NOT_APPLIED),
    common.REASON_SHUTTING_DOWN: ErrorMapping(errors.UnavailableError, True, _NOT_APPLIED),
    common.REASON_REMOVED: ErrorMapping(errors.UnavailableError, True, _NOT_APPLIED),
    common.REASON_MEMBERSHIP_BUSY: ErrorMapping(errors.MembershipError, False, _NOT_APPLIED),
    common.REASON_MEMBERSHIP_REJECTED: ErrorMapping(errors.MembershipError, False, _NOT_APPLIED),
    common.REASON_TRANSACTION_NOT_FOUND: ErrorMapping(errors.NotFoundError, False, _NOT_APPLIED),
    common.REASON_TRANSACTION_EXPIRED: ErrorMapping(
        errors.TransactionExpiredError, False, _NOT_APPLIED
    ),
    common.REASON_TRANSACTION_FINISHED: ErrorMapping(
        errors.TransactionFinishedError, False, _NOT_APPLIED
    ),
    common.REASON_DEADLINE_EXCEEDED: ErrorMapping(
        errors.DeadlineExceededError, True, _MAYBE_APPLIED
    ),
    common.REASON_INTERNAL: ErrorMapping(errors.ServerError, False, _MAYBE_APPLIED),
    common.REASON_NOT_READY: ErrorMapping(errors.UnavailableError, True, _NOT_APPLIED),
    # For a commit, these leave a stored result like a conflict. A read has no effect anyway.
    common.REASON_FUTURE_POINT: ErrorMapping(errors.PointOutOfRangeError, False, _NEVER_APPLIED),
    common.REASON_LABEL_NOT_FOUND: ErrorMapping(errors.LabelNotFoundError, False, _NEVER_APPLIED),
    common.REASON_AGENT_NOT_FOUND: ErrorMapping(errors.AgentNotFoundError, False, _NEVER_APPLIED),
    common.REASON_AGENT_EXISTS: ErrorMapping(errors.AgentExistsError, False, _NEVER_APPLIED),
    common.REASON_LEASE_HELD: ErrorMapping(errors.LeaseHeldError, False, _NEVER_APPLIED),
    common.REASON_LEASE_LOST: ErrorMapping(errors.LeaseLostError, False, _NEVER_APPLIED),
    common.REASON_STALE_OWNER: ErrorMapping(errors.StaleOwnerError, False, _NEVER_APPLIED),
    common.REASON_NOT_A_NUMBER: ErrorMapping(errors.NotAnIntegerError, False, _NEVER_APPLIED),
    common.REASON_BEFORE_BEGINNING: ErrorMapping(errors.PointOutOfRangeError, False, _NOT_APPLIED),
    common.REASON_UPGRADE_NEEDED: ErrorMapping(errors.UpgradeNeededError, False, _NOT_APPLIED),
    common.REASON_TRIMMED: ErrorMapping(errors.TrimmedError, False, _NEVER_APPLIED),
    common.REASON_UNVERIFIABLE: ErrorMapping(errors.UnverifiableError, False, _NOT_APPLIED),
    common.REASON_REWRITTEN: ErrorMapping(errors.HistoryRewrittenError, False, _NOT_APPLIED),
    common.REASON_NOT_AUTHENTICATED: ErrorMapping(
        errors.NotAuthenticatedError, False, _NOT_APPLIED
    ),
    common.REASON_NOT_PERMITTED: ErrorMapping(errors.PermissionDeniedError, False, _NOT_APPLIED),
    common.REASON_IDEMPOTENCY_KEY_REUSED: ErrorMapping(
        errors.IdempotencyKeyError, False, _NEVER_APPLIED
    ),
    common.REASON_ALREADY_COMMITTED: ErrorMapping(
        errors.AlreadyCommittedError, False, _NEVER_APPLIED
    ),
    common.REASON_UPLOAD_CLOSED: ErrorMapping(errors.NotFoundError, False, _NOT_APPLIED),
}

_NEEDS_NEW_OP_ID: Final = (common.REASON_OP_ID_EXPIRED, common.REASON_OP_ID_REUSED)

CODES: Final[dict[grpc.StatusCode, ErrorMapping]] = {
    grpc.StatusCode.OK: ErrorMapping(errors.ProtocolError, False, _MAYBE_APPLIED),
    grpc.StatusCode.CANCELLED: ErrorMapping(errors.UnavailableError, True, _MAYBE_APPLIED),
    grpc.StatusCode.UNKNOWN: ErrorMapping(errors.ServerError, False, _MAYBE_APPLIED),
    grpc.StatusCode.INVALID_ARGUMENT: ErrorMapping(errors.InvalidRequestError, False, _NOT_APPLIED),
    grpc.StatusCode.DEADLINE_EXCEEDED: ErrorMapping(
        errors.DeadlineExceededError, True, _MAYBE_APPLIED
    ),
    grpc.StatusCode.NOT_FOUND: ErrorMapping(errors.NotFoundError, False, _NOT_APPLIED),
    grpc.StatusCode.ALREADY_EXISTS: ErrorMapping(errors.ProtocolError, False, _MAYBE_APPLIED),
    grpc.StatusCode.PERMISSION_DENIED: ErrorMapping(
        errors.PermissionDeniedError, False, _NOT_APPLIED
    ),
    grpc.StatusCode.UNAUTHENTICATED: ErrorMapping(
        errors.NotAuthenticatedError, False, _NOT_APPLIED
    ),
    grpc.StatusCode.RESOURCE_EXHAUSTED: ErrorMapping(errors.OverloadedError, True, _MAYBE_APPLIED),
    grpc.StatusCode.FAILED_PRECONDITION: ErrorMapping(errors.ProtocolError, False, _MAYBE_APPLIED),
    grpc.StatusCode.ABORTED: ErrorMapping(errors.UnavailableError, True, _MAYBE_APPLIED),
    grpc.StatusCode.OUT_OF_RANGE: ErrorMapping(errors.InvalidRequestError, False, _NOT_APPLIED),
    grpc.StatusCode.UNIMPLEMENTED: ErrorMapping(errors.ProtocolError, False, _NOT_APPLIED),
    # gRPC itself reports INTERNAL when a connection breaks in the middle of a response.
    grpc.StatusCode.INTERNAL: ErrorMapping(errors.ServerError, True, _MAYBE_APPLIED),
    grpc.StatusCode.UNAVAILABLE: ErrorMapping(errors.UnavailableError, True, _MAYBE_APPLIED),
    grpc.StatusCode.DATA_LOSS: ErrorMapping(errors.ServerError, False, _MAYBE_APPLIED),
}

CODES_BY_NUMBER: Final = {code.value[0]: code for code in CODES}

_STATUS_ERRORS = grpc.Call | grpc.aio.AioRpcError
"""The errors of gRPC that carry a status."""

_CONNECTION_ERRORS = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}

_QUEUE_FULL_MESSAGE: Final = "CANCELLED"
"""gRPC's message when a node's queue of new calls, which all users share, is full."""

_HANDSHAKE_TIMEOUT_MESSAGES: Final = (
    "before receiving SETTINGS frame",
    "Handshake read failed (Endpoint closing)",
)
"""gRPC's messages when a node accepts a connection, but the HTTP/2 or TLS handshake times out."""

_ADVICE: Final = {
    "WRONG_VERSION_NUMBER": "it does not use TLS: omit the credentials, or start it with "
    "--certs-dir",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by the CA in the credentials, or "
    "is expired or not yet valid by this machine's clock",
    "Hostname Verification": "its certificate is not valid for this host: use a name or address "
    "that was passed to `statehousectl cert`",
    "Socket closed": "it closed the connection: is this its client port, not its peer port? "
    "Are the credentials missing or wrong? Does its log say that it is at its connection limit?",
}
"""Advice for the user, by a substring of gRPC's error message."""


def not_connected(
    address: str, details: str = "", *, timed_out: bool = False, certificate_problem: str = ""
) -> FailedAttempt:
    """Connecting failed, so nothing was sent.

    `details` is gRPC's message, and `certificate_problem` says why the client's cannot work.
    """
    default = WRONG_URL_ADVICE
    host = address.rpartition(":")[0]
    if host != "localhost" and re.fullmatch(r"[\w-]+", host):
        # `Statehouse("agent-data")` names a host, but may have been meant as a directory.
        default += f" To open a directory instead, write ./{host}"
    advice = certificate_problem or next(
        (advice for part, advice in _ADVICE.items() if part in details), ""
    )
    error = errors.ConnectionError(f"no connection to {address}; {advice or default}")
    return FailedAttempt(
        error,
        True,
        Certainty.NOT_APPLIED,
        address=address,
        reached=False,
        timed_out=timed_out,
        broken=True,
    )


def is_handshake_timeout(details: str) -> bool:
    """Return whether gRPC's message says that the node accepted the connection but was too slow."""
    return any(text in details for text in _HANDSHAKE_TIMEOUT_MESSAGES)


def handshake_timed_out(address: str) -> FailedAttempt:
    """The node accepted a connection but did not complete the handshake, so nothing was sent."""
    error = errors.DeadlineExceededError(
        f"{address} accepts connections but did not respond in time; is the node suspended, or a"
        " machine overloaded?"
    )
    return FailedAttempt(
        error, True, Certainty.NOT_APPLIED, address=address, timed_out=True, broken=True
    )


def other_cluster(
    address: str, status: StatusResponse, first_address: str, expected: str
) -> FailedAttempt:
    """The node does not belong to the cluster that this client first connected to."""
    origin = status.restored_from, status.restored_at
    history = "their common history is unknown"
    if status.restored_from == expected:
        history = f"it has the commits up to {status.restored_at}, and reuses later commit numbers"
    error = errors.HistoryReplacedError(
        f"{address} belongs to cluster {status.cluster_id} now, but this client first connected"
        f" to {expected} at {first_address}: {history}; to use the new cluster, create a new client"
        f" and reread the state you depend on; otherwise remove {address} from STATEHOUSE_URL",
        *origin,
    )
    return FailedAttempt(error, True, Certainty.NOT_APPLIED)


def timed_out(address: str, *, broken: bool = False) -> FailedAttempt:
    """The node did not respond in time. `broken` means that a working node would have."""
    error = errors.DeadlineExceededError(f"{address} did not respond in time")
    return FailedAttempt(
        error, True, Certainty.MAYBE_APPLIED, address=address, timed_out=True, broken=broken
    )


def stream_ended(address: str) -> FailedAttempt:
    """The node closed a stream, as it does at shutdown. Calls on it may have taken effect."""
    error = errors.UnavailableError(f"{address} ended the stream")
    return FailedAttempt(error, True, Certainty.MAYBE_APPLIED, broken=True)


def not_leader(address: str, status: StatusResponse) -> FailedAttempt:
    """A follower returned the status, but the leader's is required."""
    error = errors.UnavailableError(f"{address} is not the leader")
    if not status.leader_name:
        error = errors.NoLeaderError(f"{address} knows no leader: is a quorum of nodes running?")
    return FailedAttempt(
        error,
        True,
        Certainty.NOT_APPLIED,
        address=address,
        leader_address=status.leader_address,
        leader_term=status.term,
    )


def connection_replaced() -> FailedAttempt:
    """The client closed the connection during the call, after replacing it."""
    error = errors.UnavailableError("the connection was replaced during the call")
    return FailedAttempt(error, True, Certainty.MAYBE_APPLIED)


def exchange_failure(details: common.ErrorDetails, code_number: int, address: str) -> FailedAttempt:
    """Translate the error reply to one call on an `Exchange` stream."""
    if details.reason in REASONS:
        return rejection_from_details(details, address)
    code = CODES_BY_NUMBER.get(code_number, grpc.StatusCode.UNKNOWN)
    return _failure_from_code(code, details.message, address)


def rpc_failure(error: grpc.RpcError, address: str) -> FailedAttempt:
    """Translate a gRPC error from a call to this address."""
    code = error.code() if isinstance(error, _STATUS_ERRORS) else grpc.StatusCode.UNKNOWN
    details = _details_from(error)
    if details is not None and details.reason in REASONS:
        return rejection_from_details(details, address)
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return timed_out(address)
    return _failure_from_code(code, details_of(error), address)


def copy_of(error: grpc.RpcError) -> grpc.RpcError:
    """Return a stream's error as plain data. The original takes a lock in each of its methods."""
    if not isinstance(error, grpc.Call):
        return error
    trailing: Any = error.trailing_metadata()
    return grpc.aio.AioRpcError(error.code(), grpc.aio.Metadata(), trailing, error.details())


def details_of(error: grpc.RpcError) -> str:
    """Return gRPC's own error message."""
    return str(error.details() if isinstance(error, _STATUS_ERRORS) else error)


def _failure_from_code(code: grpc.StatusCode, details: str, address: str) -> FailedAttempt:
    if code is grpc.StatusCode.CANCELLED and details == _QUEUE_FULL_MESSAGE:
        error = errors.OverloadedError(
            f"{address} dropped the call: it has too many new calls waiting, or is stopping"
        )
        # The status does not prove that the call never started.
        return FailedAttempt(error, True, Certainty.MAYBE_APPLIED)
    mapping = CODES[code]
    # gRPC's message is mostly useful for debugging gRPC, so keep one line.
    text = " ".join(details.split())
    message = f"{address} answered {code.name}: {text:.200}"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        message = (
            f"{address} does not know this call, so nothing was done; the cluster is older than"
            f" this client ({__version__}) and needs upgrading ({code.name}: {text:.200})"
        )
    cause = mapping.error(message)
    return FailedAttempt(cause, mapping.retry, mapping.certainty, broken=code in _CONNECTION_ERRORS)


def rejection_from_details(details: common.ErrorDetails, address: str) -> FailedAttempt:
    """Translate a rejection with one of REASONS."""
    mapping = REASONS[details.reason]
    return FailedAttempt(
        error=_error_from_details(mapping.error, details, address),
        retry=mapping.retry,
        certainty=mapping.certainty,
        address=address,
        leader_address=details.leader.address,
        leader_term=details.leader.term,
        needs_new_op_id=details.reason in _NEEDS_NEW_OP_ID,
        first_outcome=_first_outcome(details),
    )


def _first_outcome(details: common.ErrorDetails) -> int | errors.ConflictError | None:
    if details.reason != common.REASON_OP_ID_REUSED:
        return None
    return _conflict_error(details) if details.conflicts else (details.earliest or None)


def _conflict_error(details: common.ErrorDetails) -> errors.ConflictError:
    conflicts = tuple(_conflict(conflict) for conflict in details.conflicts)
    summary = "; ".join(str(conflict) for conflict in conflicts[:8]) or details.message
    overflow_note = f"; and {len(conflicts) - 8} more" if len(conflicts) > 8 else ""
    rejection = errors.ConflictError(
        f"nothing was committed, read again and retry: {summary or 'conflict'}{overflow_note}",
        conflicts,
    )
    rejection._is_op_id_unused = details.is_op_id_unused  # only for retry keys
    return rejection


def _error_from_details(
    error_type: type[errors.StatehouseError], details: common.ErrorDetails, address: str
) -> errors.StatehouseError:
    name = common.Reason.Name(details.reason).removeprefix("REASON_").lower().replace("_", " ")
    message = details.message or name
    if error_type is errors.ConflictError:
        return _conflict_error(details)
    if error_type is errors.TooLargeError:
        limit = details.limit
        return errors.TooLargeError(message, limit.name, limit.maximum, limit.actual)
    if error_type is errors.PermissionDeniedError:
        denied = details.denied
        return errors.PermissionDeniedError(message, denied.user, denied.verb, denied.scope)
    if issubclass(
        error_type, errors.TrimmedError | errors.IdempotencyKeyError | errors.AlreadyCommittedError
    ):
        return error_type(message, details.earliest)
    if error_type is errors.HistoryRewrittenError:
        return errors.HistoryRewrittenError(f"{address}: {message}", details.earliest)
    if error_type is errors.NotAnIntegerError and details.conflicts:
        conflict = details.conflicts[0]
        return errors.NotAnIntegerError(message, conflict.agent_id, conflict.key, conflict.holds)
    if error_type is errors.OverloadedError:
        quota = details.limit
        wait_s = details.retry_after_ms / 1000
        return errors.OverloadedError(f"{address}: {message}", quota.name, quota.maximum, wait_s)
    if issubclass(error_type, errors.UnavailableError | errors.ServerError):
        return error_type(f"{address}: {message}")
    return error_type(message)


def _conflict(conflict: common.Conflict) -> errors.Conflict:
    expected = conflict.WhichOneof("expected")
    version = unchanged_since = None
    match expected:
        case "version":
            version = conflict.version
        case "unchanged_since":
            unchanged_since = conflict.unchanged_since
        case "absent" | None:
            pass
        case _:
            assert_never(expected)
    return errors.Conflict(
        namespace=conflict.namespace,
        agent_id=conflict.agent_id,
        key=conflict.key,
        expected_version=version,
        expected_absent=expected == "absent",
        unchanged_since=unchanged_since,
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
