"""Encodes replayed events directly to bytes, without message objects.

Creating message objects took most of a replay's time. The bytes equal those of a message filled by
`wire/state.py`; a test compares the two. System records are rare, and use message objects.
"""

from collections.abc import Sequence
from functools import lru_cache

from statehouse_proto.v2 import state_pb2
from statehouse_proto.varints import varint

from statehouse_server.core import system_records
from statehouse_server.core.codec import ERASED, HASH_BYTES, TRIMMED_VALUE, AttachedValue
from statehouse_server.core.model import (
    ErasedMetadata,
    Event,
    EventOperationRow,
    Kind,
    Metadata,
    operation_with_value,
)
from statehouse_server.rpc.wire import state

_NO_METADATA = Metadata()
_TOMBSTONE, _LARGE = Kind.TOMBSTONE.value, Kind.LARGE.value
# A tag holds a field's number and type: 0 is a varint, 2 is length-delimited.
_HASH_TAGS = b"\x32" + varint(HASH_BYTES)
_VALUE_TAGS = {Kind.JSON.value: b"\x0a", Kind.BYTES.value: b"\x12"}


def replay_response(events: Sequence[bytes], served_at: int) -> bytes:
    """Encode a statehouse.v2.ReplayResponse from fields made by `event_field`."""
    return b"".join((*events, b"\x10", varint(served_at)))


def progress_response(served_at: int, members_checksum: int) -> bytes:
    """Encode the statehouse.v2.ReplayResponse of an idle watch."""
    return b"".join((b"\x10", varint(served_at), b"\x18", varint(members_checksum)))


def as_narrowed(response: bytes) -> bytes:
    """Set `is_narrowed` in an encoded statehouse.v2.ReplayResponse."""
    return response + b"\x50\x01"


def with_progress_interval(response: bytes, interval_s: float) -> bytes:
    """Add `progress_interval_ms` to an encoded statehouse.v2.ReplayResponse."""
    return b"".join((response, b"\x20", varint(round(interval_s * 1000))))


def event_field(event: Event) -> bytes:
    """Encode an event as a field of a ReplayResponse."""
    body, rows, values = event.body, event.rows, event.values
    needs_slow_path = event.salts or body.actions or event.trimmed_from or event.trimmed_before[0]
    if needs_slow_path or event.erases_through or event.omitted_count or event.context is not None:
        message = state_pb2.Event()
        state.fill_event(message, event)
        return _length_delimited(b"\x0a", message.SerializeToString())
    txn_id = body.txn_id.encode()
    # Most events have one operation: checking for it is cheaper than joining a list.
    is_single = len(rows) == 1
    middle_fields = (
        _operation(rows[0], values[0]) if is_single else b"".join(map(_operation, rows, values))
    )
    if event.metadata != _NO_METADATA:
        middle_fields = _metadata(event.metadata) + middle_fields
    if body.user:
        middle_fields += _length_delimited(b"\x4a", body.user.encode())
    encoded = b"\x08%b\x10%b\x1a%b%b%b%b%b" % (
        _cached_varint(body.commit_ts),
        _timestamp(body.committed_at_us),
        varint(len(txn_id)),
        txn_id,
        middle_fields,
        _HASH_TAGS,
        event.hash,
    )
    if event.canonical:
        encoded += _length_delimited(b"\x3a", event.previous_hash) + _length_delimited(
            b"\x42", event.canonical
        )
    return _length_delimited(b"\x0a", encoded)


def _length_delimited(tag: bytes, field: bytes) -> bytes:
    """Encode a length-delimited field."""
    return b"%b%b%b" % (tag, varint(len(field)), field)


def _cached_varint(number: int) -> bytes:
    """Encode as `varint`, faster for numbers that grow slowly from event to event."""
    if number < len(_LOW_BYTES):
        return varint(number)
    return _LOW_BYTES[number & 0x3FFF] + _high_bytes(number >> 14)


_LOW_BYTES = tuple([bytes((low & 0x7F | 0x80, low >> 7 | 0x80)) for low in range(1 << 14)])
_high_bytes = lru_cache(maxsize=256)(_cached_varint)
# All commits of one log entry have the same time.
_timestamp = lru_cache(maxsize=16)(varint)


def _operation(row: EventOperationRow, value: bytes) -> bytes:
    """Encode an operation as a field of an event."""
    names = _names(row.namespace, row.agent_id, row.key)
    is_plain = type(value) is not AttachedValue and row.kind != _LARGE
    if not (names and is_plain) or value is ERASED or value is TRIMMED_VALUE:
        message = state_pb2.EventOperation()
        state.fill_event_operation(message, operation_with_value(row, value))
        return _length_delimited(b"\x2a", message.SerializeToString())
    version = varint(row.version)
    tags = b"" if row.kind == _TOMBSTONE else _value_tags(row.kind, len(value))
    size = varint(len(names) + len(version) + len(tags) + len(value))
    return b"\x2a%b%b%b%b%b" % (size, names, version, tags, value)


# A replay repeats few names, and its values have similar sizes: both caches hit often.
@lru_cache(maxsize=1024)
def _names(namespace: str, agent_id: str, key: str) -> bytes:
    """Encode an operation up to its version. Empty for a system record."""
    if system_records.is_system_record(agent_id, key):
        return b""
    parts: list[bytes] = []
    for tag, name in ((b"\x0a", namespace), (b"\x12", agent_id), (b"\x1a", key)):
        encoded = name.encode()
        parts += (tag, varint(len(encoded)), encoded)
    return b"".join((*parts, b"\x20"))


@lru_cache(maxsize=1024)
def _value_tags(kind: int, size_bytes: int) -> bytes:
    """Encode the tags and lengths before a value of this size."""
    size = varint(size_bytes)
    value_size = varint(1 + len(size) + size_bytes)
    return b"".join((b"\x2a", value_size, _VALUE_TAGS[kind], size))


@lru_cache(maxsize=64)
def _metadata(metadata: Metadata) -> bytes:
    """Encode metadata as a field of an event; most transactions of an agent share theirs."""
    if metadata.caused_by or metadata.extra or type(metadata) is ErasedMetadata:
        message = state_pb2.Metadata()
        state.fill_metadata(message, metadata)
        return _length_delimited(b"\x22", message.SerializeToString())
    fields = b""
    if metadata.actor:
        fields = _length_delimited(b"\x0a", metadata.actor.encode())
    if metadata.reason:
        fields += _length_delimited(b"\x12", metadata.reason.encode())
    if metadata.run_id:
        fields += _length_delimited(b"\x1a", metadata.run_id.encode())
    if metadata.tool_call_id:
        fields += _length_delimited(b"\x22", metadata.tool_call_id.encode())
    return _length_delimited(b"\x22", fields)
