"""Invalid commit requests are rejected before they enter the log, naming the bad field."""

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits, validation
from statehouse_server.core.errors import LimitExceeded, Reason, RequestError
from statehouse_server.core.model import Committed, OperationResult
from statehouse_server.rpc.wire import commits
from statehouse_server.rpc.wire.commits import committed_to_wire, transaction_from_wire

APPEND, ADD, CREATE = state_pb2.ACTION_APPEND, state_pb2.ACTION_ADD, state_pb2.ACTION_CREATE
LABEL = state_pb2.SystemChange(label=state_pb2.LabelChange(name="l", commit_ts=1))


def error_from(*, json=None, raw=None, **fields):
    """The error for a transaction with a valid operation followed by this one."""
    operation = state_pb2.Operation(**{"namespace": "n", "agent_id": "a", "key": "k"} | fields)
    if json is not None:
        operation.value.json = json
    if raw is not None:
        operation.value.raw = raw
    valid_operation = state_pb2.Operation(namespace="n", agent_id="a", key="k")
    request = state_pb2.CommitRequest(operations=[valid_operation, operation])
    request.op_id.client_id, request.op_id.sequence = b"c" * 16, 1
    with pytest.raises(RequestError) as failure:
        validation.check_transaction(*transaction_from_wire(request))
    assert "operations[1]" in failure.value.message
    return failure.value


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"json": b"1", "action": 77}, "unknown action 77"),
        ({"json": b"1", "action": state_pb2.ACTION_EXPIRE}, "unknown action"),
        ({"json": b"1", "action": 4}, "not a valid lease renewal"),
        ({"json": b"1", "action": 4, "key": "\0lease\0l"}, "not a valid lease renewal"),
        ({"raw": b"1", "action": ADD}, "not a 64-bit integer"),
        ({"json": b"1.0", "action": ADD}, "not a 64-bit integer"),
        ({"json": b"9223372036854775808", "action": ADD}, "not a 64-bit integer"),
        ({"action": ADD}, "is a delete"),
        ({"action": APPEND}, "is a delete"),
        ({"action": CREATE}, "is a delete"),
        ({"ttl_us": 5_000_000}, "is a delete"),
        ({"json": b"1", "ttl_us": 2**63}, "ttl"),
        ({"json": b"1", "action": APPEND, "key": ""}, "empty"),
        ({"json": b"1", "action": APPEND, "key": "\0label\0l"}, "system record"),
        ({"json": b"1", "action": ADD, "agent_id": "\0cursors"}, "system record"),
        ({"json": b"{", "action": APPEND}, "not JSON"),
        ({"system_change": LABEL, "key": "", "action": APPEND}, "sets system_change"),
        ({"system_change": LABEL, "key": "", "ttl_us": 5_000_000}, "sets system_change"),
    ],
)
def test_invalid_operation_is_rejected(fields, message):
    failure = error_from(**fields)
    assert failure.reason == Reason.INVALID_ARGUMENT
    assert message in failure.message


@pytest.mark.parametrize("parts", ["operations", "preconditions", "ranges"])
def test_too_many_parts_are_counted_before_they_are_converted(parts, monkeypatch):
    monkeypatch.setattr(commits, f"_{parts.removesuffix('s')}", None)
    maximum = getattr(limits, f"TRANSACTION_{parts.upper()}_MAX")
    request = state_pb2.CommitRequest()
    for _ in range(maximum + 1):
        getattr(request, parts).add()
    with pytest.raises(RequestError) as failure:
        transaction_from_wire(request)
    assert failure.value.limit == LimitExceeded(f"transaction_{parts}_max", maximum, maximum + 1)


def test_prefix_leaves_space_for_the_rest_of_the_key():
    assert error_from(json=b"1", action=APPEND, key="x" * 1004).reason == Reason.TOO_LARGE


def test_response_includes_results_where_present():
    results = (
        OperationResult(0, key="log/1"),
        OperationResult(1, number=0),
        OperationResult(2, skipped=True),
        OperationResult(3),  # an increment whose result has since been erased
    )
    response = committed_to_wire(Committed(7, 1, (1, 1, 1, 1), results))
    kinds = [(action.operation, action.WhichOneof("result")) for action in response.results]
    assert kinds == [(0, "key"), (1, "sum"), (2, "skipped")]


def test_only_acquisitions_count_as_new_leases():
    acquisition = {"name": "l", "holder": "h", "ttl_us": 10**6}
    leases = [acquisition, acquisition | {"name": ""}, acquisition | {"renew": 7}, {"name": "l"}]
    operations = [{"system_change": {"lease": lease}} for lease in leases]
    request = state_pb2.CommitRequest(
        operations=[*operations, {"system_change": LABEL}, {"ttl_us": 10**6}]
    )
    assert commits.count_lease_acquisitions(request) == 2
