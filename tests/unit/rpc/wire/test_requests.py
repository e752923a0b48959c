"""Requests that would expand a hundredfold when decoded are rejected."""

import pytest
from statehouse_proto.services import HISTORY_SERVICE, STATE_SERVICE, methods
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.wire.requests import decoded

COMMIT = state_pb2.CommitRequest


def largest_transaction():
    """A transaction with the maximum number of parts, each with all its fields set."""
    names = {"namespace": "n", "agent_id": "a", "key": "k"}
    entry = {**names, "value": {"json": b"1" * 100}, "action": "ACTION_ADD", "ttl_us": 2**40}
    key_range = {"namespace": "n", "agent_id": "a", "prefix": "p", "after": "pa", "last": "pb"}
    return COMMIT(
        op_id={"client_id": b"c" * 16, "sequence": 1, "acknowledged_through": 1, "born_at": 1},
        operations=[entry] * limits.TRANSACTION_OPERATIONS_MAX,
        preconditions=[{**names, "version": 1}] * limits.TRANSACTION_PRECONDITIONS_MAX,
        ranges=[{**key_range, "commit_ts": 9}] * limits.TRANSACTION_RANGES_MAX,
        metadata={"extra": {f"{n:02x}": "" for n in range(limits.METADATA_BYTES_MAX // 2)}},
    )


def test_the_largest_transaction_is_decoded_whole():
    request = largest_transaction()
    assert decoded(COMMIT, request.SerializeToString()) == request


def nested(*tags):
    """Two megabytes of empty messages, nested under the given field numbers."""
    payload = bytes((tags[-1] << 3 | 2, 0)) * (1 << 20)
    for tag in reversed(tags[:-1]):
        size = len(payload)
        length = bytes(
            (size & 0x7F | 0x80, size >> 7 & 0x7F | 0x80, size >> 14 & 0x7F | 0x80, size >> 21)
        )
        payload = bytes((tag << 3 | 2,)) + length + payload
    return payload


@pytest.mark.parametrize(
    ("kind", "tags"),
    [
        (COMMIT, (2,)),
        (COMMIT, (2, 5, 10, 3)),  # the tokens of a user
        (state_pb2.EncodedExchangeRequest, (1,)),
        (methods(STATE_SERVICE)["GetMany"].request, (3,)),
        (methods(STATE_SERVICE)["ReadMany"].request, (1,)),
        (methods(HISTORY_SERVICE)["Blame"].request, (9,)),
    ],
)
def test_request_that_would_exhaust_memory_is_rejected(kind, tags):
    payload = nested(*tags)
    with pytest.raises(RequestError) as failure:
        decoded(kind, payload)
    assert failure.value.limit.name == "request_fields_max"


@pytest.mark.parametrize("end", [b"", b"\x12\xff\xff\xff\x7f", b"\xff" * 99, b"\x13", b"\x12\x01"])
def test_garbage_of_any_length_is_rejected(end):
    for prefix in (b"", b"\x2a\x80\x80\x10" + bytes(1 << 18)):  # a txn_id
        payload = prefix + end
        if end:
            with pytest.raises(RequestError) as failure:
                decoded(COMMIT, payload)
            assert failure.value.reason is Reason.INVALID_ARGUMENT
        else:
            assert len(decoded(COMMIT, payload).txn_id) == len(payload[4:])
