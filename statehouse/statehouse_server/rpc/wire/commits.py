"""Converts commit requests to transactions, and their results to responses.

It checks shapes and counts only; `core/validation.py` checks sizes, names and numbers.
"""

from typing import assert_never

from statehouse_proto.v2 import state_pb2

from statehouse_server.core import limits
from statehouse_server.core import system_records as core_records
from statehouse_server.core.errors import RequestError, invalid_argument, too_large
from statehouse_server.core.model import (
    Committed,
    Expectation,
    KeyRange,
    Kind,
    Link,
    Metadata,
    Observation,
    Operation,
    Precondition,
    Provenance,
    Transaction,
)
from statehouse_server.rpc.wire import system_records

_RULES_KEY = ".statehouse/rules"
_NO_METADATA = Metadata()
_NO_INDEXES: frozenset[int] = frozenset()
_TOMBSTONE, _JSON, _BYTES = Kind.TOMBSTONE.value, Kind.JSON.value, Kind.BYTES.value
_VERSION, _ABSENT = Expectation.VERSION.value, Expectation.ABSENT.value
_UNCHANGED_SINCE = Expectation.UNCHANGED_SINCE.value


def transaction_from_wire(
    request: state_pb2.CommitRequest,
) -> tuple[Transaction, frozenset[int]]:
    """Return the transaction, and the indexes of its operations that are system records."""
    # Each field access costs 0.1 us per commit, so read each field once. Indexing a repeated
    # field is cheaper than iterating over it.
    op_id, ranges = request.op_id, request.ranges
    wire_operations, wire_conditions = request.operations, request.preconditions
    _check_counts(len(wire_operations), len(wire_conditions), len(ranges))
    client_id, sequence = op_id.client_id, op_id.sequence
    operations, system_indexes = [], []
    for index in range(len(wire_operations)):
        operation, is_system_record = _operation(index, wire_operations[index])
        operations.append(operation)
        if is_system_record:
            system_indexes.append(index)
    preconditions = []
    if wire_conditions:
        preconditions = [_precondition(*entry) for entry in enumerate(wire_conditions)]
    for index in system_indexes:
        precondition = _system_record_precondition(index, wire_operations[index], operations[index])
        if precondition is not None:
            preconditions.append(precondition)
    transaction = Transaction(
        client_id,
        sequence,
        request.txn_id or f"{client_id.hex()}-{sequence}",
        tuple(operations),
        tuple(preconditions),
        _metadata(request.metadata) if request.HasField("metadata") else _NO_METADATA,
        tuple([_range(key_range) for key_range in ranges]) if ranges else (),
    )
    return transaction, frozenset(system_indexes) if system_indexes else _NO_INDEXES


def conditions_from_wire(request: state_pb2.UploadPartRequest) -> list[Precondition]:
    _check_counts(0, len(request.conditions), 0)
    return [_precondition(*entry) for entry in enumerate(request.conditions)]


def count_lease_acquisitions(request: state_pb2.CommitRequest) -> int:
    """Count the operations that acquire a lease. The request need not be valid."""
    operations, count = request.operations, 0
    for index in range(min(len(operations), limits.TRANSACTION_OPERATIONS_MAX)):
        operation = operations[index]
        if operation.HasField("system_change"):
            lease = operation.system_change.lease
            count += lease.ttl_us != 0 and not lease.renew
    return count


def provenance_from_wire(request: state_pb2.CommitRequest) -> Provenance:
    count, maximum = len(request.observations) + len(request.links), limits.PROVENANCE_ENTRIES_MAX
    if count > maximum:
        raise too_large(
            "provenance_entries_max",
            count,
            f"the number of observations and links is {count}, above provenance_entries_max = "
            f"{maximum}; send fewer",
        )
    observations = [
        Observation(
            entry.namespace, entry.agent_id, entry.key, entry.version, entry.read_at, entry.rank
        )
        for entry in request.observations
    ]
    links = [Link(entry.namespace, entry.agent_id, entry.prefix) for entry in request.links]
    return Provenance(tuple(observations), tuple(links))


def _check_counts(operations: int, preconditions: int, ranges: int) -> None:
    """Check the counts before the parts are converted, which is slow."""
    if operations > limits.TRANSACTION_OPERATIONS_MAX:
        raise _too_many("operations", limits.TRANSACTION_OPERATIONS_MAX, operations)
    if preconditions > limits.TRANSACTION_PRECONDITIONS_MAX:
        raise _too_many("preconditions", limits.TRANSACTION_PRECONDITIONS_MAX, preconditions)
    if ranges > limits.TRANSACTION_RANGES_MAX:
        raise _too_many("ranges", limits.TRANSACTION_RANGES_MAX, ranges)


def _too_many(parts: str, maximum: int, count: int) -> RequestError:
    limit = f"transaction_{parts}_max"
    message = f"the number of {parts} is {count}, above {limit} = {maximum}; split the transaction"
    return too_large(limit, count, message)


def _operation(index: int, message: state_pb2.Operation) -> tuple[Operation, bool]:
    """Return the operation, and whether it is a system record."""
    value, is_system_record = message.value, message.HasField("system_change")
    namespace, agent_id, key = message.namespace, message.agent_id, message.key
    field_name, action, ttl_us = value.WhichOneof("kind"), message.action, message.ttl_us
    if field_name in ("json", "raw"):
        kind, content = (_JSON, value.json) if field_name == "json" else (_BYTES, value.raw)
        fields = kind, content, action, ttl_us, value.attachment
        return Operation(namespace, agent_id, key, *fields), is_system_record
    if field_name == "large":
        fields = Kind.LARGE.value, value.large.manifest, action, ttl_us, value.attachment
        return Operation(namespace, agent_id, key, *fields), is_system_record
    if is_system_record:
        if action or ttl_us:
            raise invalid_argument(
                f"operations[{index}] sets system_change, which has no action or ttl: omit them"
            )
        return system_records.operation_from_wire(f"operations[{index}]", message), True
    if not message.HasField("value"):
        return Operation(namespace, agent_id, key, _TOMBSTONE, b"", action, ttl_us), False
    raise invalid_argument(
        f"operations[{index}].value holds neither json nor raw; to delete, omit value"
    )


def _system_record_precondition(
    index: int, message: state_pb2.Operation, operation: Operation
) -> Precondition | None:
    """The expected version of the system record, if the request gives one."""
    if message.HasField("value"):
        raise invalid_argument(
            f"operations[{index}] has a value and a system change; they are two operations"
        )
    return system_records.precondition_from_wire(
        f"operations[{index}]", message.system_change, operation
    )


def _precondition(index: int, message: state_pb2.Precondition) -> Precondition:
    field_name = message.WhichOneof("expected")
    match field_name:
        case "version":
            expectation, number = _VERSION, message.version
        case "unchanged_since":
            expectation, number = _UNCHANGED_SINCE, message.unchanged_since
        case "absent" if message.absent:
            expectation, number = _ABSENT, 0
        case "lease":
            key = core_records.LEASE + message.key
            held = Expectation.HELD.value
            return Precondition(message.namespace, message.agent_id, key, held, message.lease)
        case "absent" | None:
            raise invalid_argument(
                f"preconditions[{index}] expects nothing; "
                "set version, absent (to true), unchanged_since or lease"
            )
        case _:
            assert_never(field_name)
    if message.key == _RULES_KEY and not message.agent_id:
        # The rules are the keys of one system agent, so this is a condition on that whole agent.
        return Precondition(message.namespace, core_records.RULES, "", expectation, number)
    if core_records.is_system_record(message.agent_id, message.key):
        # Only valid if the transaction writes that system record, and then it is redundant.
        raise invalid_argument(
            f"preconditions[{index}] names a key with a control character; remove it"
        )
    return Precondition(message.namespace, message.agent_id, message.key, expectation, number)


def _range(message: state_pb2.KeyRange) -> KeyRange:
    return KeyRange(
        message.namespace,
        message.agent_id,
        message.prefix,
        message.after,
        message.last,
        message.reverse,
        message.commit_ts,
    )


def _metadata(message: state_pb2.Metadata) -> Metadata:
    return Metadata(
        actor=message.actor,
        reason=message.reason,
        run_id=message.run_id,
        tool_call_id=message.tool_call_id,
        caused_by=tuple(message.caused_by),
        extra=tuple(sorted(message.extra.items())),
    )


def committed_to_wire(committed: Committed) -> state_pb2.CommitResponse:
    response = state_pb2.CommitResponse()
    fill_committed(response, committed)
    return response


def fill_committed(response: state_pb2.CommitResponse, committed: Committed) -> None:
    """Fill an empty response in place, which saves a copy."""
    response.commit_ts = committed.commit_ts
    response.committed_at_us = committed.committed_at_us
    response.versions.extend(committed.versions)
    if committed.is_duplicate:
        response.duplicate = True
    for result in committed.results:
        if result.key:
            response.results.add(operation=result.index, key=result.key)
        elif result.number is not None:
            response.results.add(operation=result.index, sum=result.number)
        elif result.skipped:
            response.results.add(operation=result.index, skipped=True)
