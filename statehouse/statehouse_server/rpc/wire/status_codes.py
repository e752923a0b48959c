"""Converts failures to gRPC codes and error details, and back."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import assert_never

import grpc
from statehouse_proto.v2 import common_pb2

from statehouse_server.core.errors import Denied, LeaderHint, LimitExceeded, Reason, RequestError
from statehouse_server.core.model import Conflict, Expectation, Precondition
from statehouse_server.rpc.wire import system_records

DETAILS_KEY = "statehouse-error-bin"

# gRPC clients may drop a call whose headers exceed 8 KiB. Header encoding can triple the text, and
# adds a third to the details. Conflicts beyond the limit are omitted, except the first.
_DETAILS_BYTES_MAX = 3584
_TEXT_BYTES_MAX = 512
_RETRY_AFTER_MS_MAX = 2**32 - 1

_Code = grpc.StatusCode

CODES: Mapping[Reason, grpc.StatusCode] = {
    Reason.INVALID_ARGUMENT: _Code.INVALID_ARGUMENT,
    Reason.TOO_LARGE: _Code.INVALID_ARGUMENT,
    Reason.NOT_LEADER: _Code.FAILED_PRECONDITION,
    Reason.NO_LEADER: _Code.UNAVAILABLE,
    Reason.CONFLICT: _Code.ABORTED,
    Reason.OP_ID_REUSED: _Code.INVALID_ARGUMENT,
    Reason.OP_ID_EXPIRED: _Code.FAILED_PRECONDITION,
    Reason.OUTCOME_UNKNOWN: _Code.UNAVAILABLE,
    Reason.OVERLOADED: _Code.RESOURCE_EXHAUSTED,
    Reason.FUTURE_POINT: _Code.OUT_OF_RANGE,
    Reason.STORAGE_FULL: _Code.RESOURCE_EXHAUSTED,
    Reason.SHUTTING_DOWN: _Code.UNAVAILABLE,
    Reason.REMOVED: _Code.FAILED_PRECONDITION,
    Reason.MEMBERSHIP_BUSY: _Code.FAILED_PRECONDITION,
    Reason.MEMBERSHIP_REJECTED: _Code.FAILED_PRECONDITION,
    Reason.TRANSACTION_NOT_FOUND: _Code.NOT_FOUND,
    Reason.TRANSACTION_EXPIRED: _Code.DEADLINE_EXCEEDED,
    Reason.TRANSACTION_FINISHED: _Code.FAILED_PRECONDITION,
    Reason.DEADLINE_EXCEEDED: _Code.DEADLINE_EXCEEDED,
    Reason.INTERNAL: _Code.INTERNAL,
    Reason.NOT_READY: _Code.UNAVAILABLE,
    Reason.LABEL_NOT_FOUND: _Code.NOT_FOUND,
    Reason.AGENT_NOT_FOUND: _Code.NOT_FOUND,
    Reason.AGENT_EXISTS: _Code.ALREADY_EXISTS,
    Reason.BEFORE_BEGINNING: _Code.OUT_OF_RANGE,
    Reason.NOT_A_NUMBER: _Code.FAILED_PRECONDITION,
    Reason.LEASE_HELD: _Code.ALREADY_EXISTS,
    Reason.LEASE_LOST: _Code.FAILED_PRECONDITION,
    Reason.STALE_OWNER: _Code.FAILED_PRECONDITION,
    Reason.UPGRADE_NEEDED: _Code.FAILED_PRECONDITION,
    Reason.TRIMMED: _Code.OUT_OF_RANGE,
    Reason.UNVERIFIABLE: _Code.FAILED_PRECONDITION,
    Reason.REWRITTEN: _Code.DATA_LOSS,
    Reason.NOT_AUTHENTICATED: _Code.UNAUTHENTICATED,
    Reason.NOT_PERMITTED: _Code.PERMISSION_DENIED,
    Reason.IDEMPOTENCY_KEY_REUSED: _Code.FAILED_PRECONDITION,
    Reason.ALREADY_COMMITTED: _Code.ALREADY_EXISTS,
    Reason.UPLOAD_CLOSED: _Code.NOT_FOUND,
}
"""Each reason's gRPC code; never UNKNOWN."""


def text_of(failure: RequestError) -> str:
    """The message, truncated to fit into a header."""
    # A quoted name may contain a lone surrogate, which cannot be encoded.
    text = failure.message.encode("utf-8", "replace")
    if len(text) > _TEXT_BYTES_MAX:
        text = text[: _TEXT_BYTES_MAX - 3] + b"..."
    return text.decode("utf-8", "ignore")


def details_of(failure: RequestError) -> bytes:
    """Serialized statehouse.v2.ErrorDetails, the value of `DETAILS_KEY`."""
    return details_message(failure).SerializeToString()


def details_message(failure: RequestError) -> common_pb2.ErrorDetails:
    """The details that accompany the gRPC code."""
    details = common_pb2.ErrorDetails(
        message=text_of(failure),
        earliest=failure.earliest,
        retry_after_ms=min(failure.retry_after_ms, _RETRY_AFTER_MS_MAX),
        is_op_id_unused=failure.is_op_id_unused,
    )
    details.reason = common_pb2.Reason.ValueType(failure.reason)
    if failure.leader is not None:
        details.leader.CopyFrom(common_pb2.LeaderHint(**asdict(failure.leader)))
    if failure.limit is not None:
        details.limit.CopyFrom(common_pb2.LimitExceeded(**asdict(failure.limit)))
    if failure.denied is not None:
        details.denied.CopyFrom(common_pb2.Denied(**asdict(failure.denied)))
    _add_conflicts(details, failure.conflicts)
    return details


def _add_conflicts(details: common_pb2.ErrorDetails, conflicts: Iterable[object]) -> None:
    size = details.ByteSize()
    for conflict in conflicts:
        if not isinstance(conflict, Conflict):
            continue
        message = _conflict_to_wire(conflict)
        size += message.ByteSize() + 4
        if size > _DETAILS_BYTES_MAX and details.conflicts:
            break
        details.conflicts.append(message)


def _conflict_to_wire(conflict: Conflict) -> common_pb2.Conflict:
    precondition = conflict.precondition
    agent_id, key = system_records.names_to_wire(precondition.agent_id, precondition.key)
    message = common_pb2.Conflict(
        namespace=precondition.namespace,
        agent_id=agent_id,
        key=key,
        actual_version=conflict.actual_version,
        actual_commit_ts=conflict.actual_commit_ts,
        actual_exists=conflict.actual_exists,
        holds=conflict.holds,
    )
    expectation = Expectation(precondition.expectation)
    match expectation:
        case Expectation.VERSION:
            message.version = precondition.number
        case Expectation.ABSENT:
            message.absent = True
        case Expectation.UNCHANGED_SINCE | Expectation.HELD:
            # Both name a commit. A lost lease has an error of its own, so it needs no field here.
            message.unchanged_since = precondition.number
        case _:
            assert_never(expectation)
    return message


def failure_from_wire(
    code: grpc.StatusCode, text: str, details: bytes | None
) -> RequestError | None:
    """The failure another node sent; None if the details are missing or malformed."""
    if details is None:
        return None
    try:
        message = common_pb2.ErrorDetails.FromString(details)
        reason = Reason(message.reason)
    except Exception:  # protobuf raises several types for invalid bytes
        return None
    leader = message.leader if message.HasField("leader") else None
    limit = message.limit if message.HasField("limit") else None
    denied = message.denied if message.HasField("denied") else None
    return RequestError(
        reason,
        message.message or text or code.name,
        leader=None if leader is None else LeaderHint(leader.name, leader.address, leader.term),
        limit=None if limit is None else LimitExceeded(limit.name, limit.maximum, limit.actual),
        conflicts=tuple(_conflict_from_wire(conflict) for conflict in message.conflicts),
        earliest=message.earliest,
        denied=None if denied is None else Denied(denied.user, denied.verb, denied.scope),
        retry_after_ms=message.retry_after_ms,
        is_op_id_unused=message.is_op_id_unused,
    )


def _conflict_from_wire(message: common_pb2.Conflict) -> Conflict:
    expected = message.WhichOneof("expected")
    match expected:
        case "version":
            expectation, expected_value = Expectation.VERSION, message.version
        case "unchanged_since":
            expectation, expected_value = Expectation.UNCHANGED_SINCE, message.unchanged_since
        case "absent" | None:
            expectation, expected_value = Expectation.ABSENT, 0
        case _:
            assert_never(expected)
    return Conflict(
        Precondition(message.namespace, message.agent_id, message.key, expectation, expected_value),
        message.actual_version,
        message.actual_commit_ts,
        message.actual_exists,
        message.holds,
    )
