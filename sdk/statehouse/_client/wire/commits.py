"""Encodes a CommitRequest incrementally, as operations are added to a transaction."""

from functools import lru_cache

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.varints import varint

from statehouse._client.wire.requests import checked_name
from statehouse._values.codec import Encoded
from statehouse.models.leases import HeldLease

_VARINT, _LENGTH_DELIMITED = 0, 2
_TYPES_WITH_LENGTH = (
    FieldDescriptor.TYPE_STRING,
    FieldDescriptor.TYPE_BYTES,
    FieldDescriptor.TYPE_MESSAGE,
)


def _tag(message: type[Message], name: str) -> bytes:
    """Return the tag that precedes a field on the wire: its number and its wire type."""
    declared = message.DESCRIPTOR.fields_by_name[name]
    wire_type = _LENGTH_DELIMITED if declared.type in _TYPES_WITH_LENGTH else _VARINT
    return varint(declared.number << 3 | wire_type)


OP_ID = _tag(state.CommitRequest, "op_id")
OPERATION = _tag(state.CommitRequest, "operations")
PRECONDITION = _tag(state.CommitRequest, "preconditions")
METADATA = _tag(state.CommitRequest, "metadata")
RANGE = _tag(state.CommitRequest, "ranges")
_READ_AT = _tag(state.CommitRequest, "read_at")
_OBSERVATION = _tag(state.CommitRequest, "observations")
_LINK = _tag(state.CommitRequest, "links")
TXN_ID = _tag(state.CommitRequest, "txn_id") + varint(32)
"""Includes the length, because every transaction id has 32 characters."""

# These three have the same numbers in every message that `key_address` begins.
_NAMESPACE = _tag(state.Operation, "namespace")
_AGENT_ID = _tag(state.Operation, "agent_id")
_KEY = _tag(state.Operation, "key")

_OPERATION_VALUE = _tag(state.Operation, "value")
_OPERATION_ACTION = _tag(state.Operation, "action")
_OPERATION_TTL_US = _tag(state.Operation, "ttl_us")

_VALUE_JSON = _tag(common.Value, "json")
_VALUE_RAW = _tag(common.Value, "raw")
_VALUE_ATTACHMENT = _tag(common.Value, "attachment")

_EXPECTS_VERSION = _tag(state.Precondition, "version")
_EXPECTS_ABSENT = _tag(state.Precondition, "absent")
_EXPECTS_UNCHANGED_SINCE = _tag(state.Precondition, "unchanged_since")

_OBSERVED_VERSION = _tag(state.Observation, "version")
_OBSERVED_READ_AT = _tag(state.Observation, "read_at")
_OBSERVED_RANK = _tag(state.Observation, "rank")

_GET_AT = _tag(state.GetRequest, "at")
_POINT_COMMIT_TS = _tag(common.Point, "commit_ts")


def key_address(namespace: str, agent_id: str, key: str) -> bytes:
    """Encode namespace, agent id and key: the first fields of operations, preconditions, gets."""
    try:
        return _key_address(namespace, agent_id, key)
    except TypeError:
        # An unhashable argument is not a string. Validation reports which one it is.
        for argument, name in {"namespace": namespace, "agent_id": agent_id, "key": key}.items():
            checked_name(name, argument)
        raise


# Applications reuse the same names, so validate and encode each only once.
@lru_cache(maxsize=2048)
def _key_address(namespace: str, agent_id: str, key: str) -> bytes:
    return _agent(namespace, agent_id) + field(_KEY, checked_name(key, "key").encode())


@lru_cache(maxsize=512)
def _agent(namespace: str, agent_id: str) -> bytes:
    namespace_field = field(_NAMESPACE, checked_name(namespace, "namespace").encode())
    return namespace_field + field(_AGENT_ID, checked_name(agent_id, "agent_id").encode())


def operation(address: bytes, value: Encoded | None, ttl_us: int = 0, action: int = 0) -> bytes:
    """Encode a write, or a delete if the value is None, as a field of the request."""
    if ttl_us:
        # Fields may come in any order.
        address += _OPERATION_TTL_US + varint(ttl_us)
    if action:
        address += _OPERATION_ACTION + varint(action)
    if value is None:
        return field(OPERATION, address)
    data, is_json, attachment = value
    if attachment:
        # The occurrences of a message field are merged.
        address += field(_OPERATION_VALUE, field(_VALUE_ATTACHMENT, attachment))
    size = varint(len(data))
    value_length = 1 + len(size) + len(data)
    value_size = varint(value_length)
    length = varint(len(address) + 1 + len(value_size) + value_length)
    kind = _VALUE_JSON if is_json else _VALUE_RAW
    return b"".join((OPERATION, length, address, _OPERATION_VALUE, value_size, kind, size, data))


def expects_version(address: bytes, version: int) -> bytes:
    """Encode the precondition that the key has this version."""
    return field(PRECONDITION, address + _EXPECTS_VERSION + varint(version))


def expects_absent(address: bytes) -> bytes:
    """Encode the precondition that the key has no value."""
    return field(PRECONDITION, address + _EXPECTS_ABSENT + varint(True))


def expects_unchanged_since(address: bytes, commit_ts: int) -> bytes:
    """Encode the precondition that no later commit wrote the key."""
    return field(PRECONDITION, address + _EXPECTS_UNCHANGED_SINCE + varint(commit_ts))


def expects_agent_unchanged_since(namespace: str, agent_id: str, commit_ts: int) -> bytes:
    """Encode the precondition that no later commit wrote to the agent, or forked it."""
    address = _agent(checked_name(namespace, "namespace"), checked_name(agent_id, "agent_id"))
    return expects_unchanged_since(address, commit_ts)


def expects_rules_unchanged_since(namespace: str, commit_ts: int) -> bytes:
    """Encode the precondition that no later commit changed a retention rule of the namespace."""
    message = state.Precondition(
        namespace=namespace, key=".statehouse/rules", unchanged_since=commit_ts
    )
    return field(PRECONDITION, message.SerializeToString())


def observation(address: bytes, version: int, read_at: int, rank: int) -> bytes:
    """Encode that the key had this version at commit_ts `read_at`."""
    fields = address + _OBSERVED_VERSION + varint(version)
    fields += _OBSERVED_READ_AT + varint(read_at)
    fields += _OBSERVED_RANK + varint(rank)
    return field(_OBSERVATION, fields)


def link(address: bytes) -> bytes:
    """Encode a `Link`, whose key prefix is the key in `address` (see `key_address`)."""
    return field(_LINK, address)


def earliest_read(commit_ts: int) -> bytes:
    """Encode the `read_at` field of the request."""
    return _READ_AT + varint(commit_ts)


def expects_lease(lease: HeldLease) -> bytes:
    """Encode the precondition that the lease is still held."""
    message = state.Precondition(
        namespace=lease.namespace,
        agent_id=lease.agent_id,
        key=lease.name,
        lease=lease.commit_ts,
    )
    return field(PRECONDITION, message.SerializeToString())


def renewal(lease: HeldLease, token: int) -> bytes:
    """Encode the renewal of the lease acquired at commit `token`. It must be the only operation."""
    renewal = state.SystemChange(lease=state.LeaseChange(name=lease.name, renew=token))
    message = state.Operation(
        namespace=lease.namespace, agent_id=lease.agent_id, system_change=renewal
    )
    return field(OPERATION, message.SerializeToString())


def read_at(commit_ts: int) -> bytes:
    """Encode the `at` field of a GetRequest, to be appended to the result of `key_address`."""
    return field(_GET_AT, _POINT_COMMIT_TS + varint(commit_ts))


def field(tag: bytes, data: bytes) -> bytes:
    """Encode a length-delimited field."""
    return b"".join((tag, varint(len(data)), data))
