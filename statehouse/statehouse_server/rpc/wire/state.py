"""Converts between statehouse.v2 messages and the core's types. No I/O.

It checks shapes only; `core/validation.py` checks sizes, names and numbers.
"""

from msgspec import structs
from statehouse_proto.v2 import state_pb2

from statehouse_server.core import system_records
from statehouse_server.core.codec import (
    ERASED,
    OMITTED,
    TRIMMED_VALUE,
    AttachedValue,
    attachment_of,
)
from statehouse_server.core.model import (
    Context,
    ErasedMetadata,
    Event,
    EventOperation,
    KeyRange,
    Kind,
    Metadata,
    NoteProof,
    ReadRow,
    Record,
)
from statehouse_server.rpc.wire.previews import Preview, fill_large, fill_preview
from statehouse_server.rpc.wire.system_records import fill_system_change, names_to_wire

_NO_METADATA = Metadata()
_TOMBSTONE, _JSON, _BYTES = Kind.TOMBSTONE.value, Kind.JSON.value, Kind.BYTES.value
_LARGE = Kind.LARGE.value
_OPERATION_OVERHEAD_BYTES = 16


def record_to_wire(key: str, record: Record | None) -> state_pb2.Record:
    message = state_pb2.Record()
    fill_record(message, key, record)
    return message


def fill_record(message: state_pb2.Record, key: str, record: Record | None) -> None:
    """Fill an empty message in place, which saves a copy.

    A key that was never written (None) has version 0; a tombstone has a version and no value.
    """
    if record is None:
        message.key = key
        return
    message.key = record.key
    message.version = record.version
    message.commit_ts = record.commit_ts
    message.committed_at_us = record.committed_at_us
    kind = record.kind
    if kind == _TOMBSTONE:
        if record.erased:
            message.erased = True
        elif record.trimmed:
            message.trimmed = True
        return
    message.exists = True
    value = record.value
    if type(value) is Preview:
        fill_preview(message.value, kind, value)
    elif kind == _JSON:
        message.value.json = value
    elif kind == _BYTES:
        message.value.raw = value
    elif kind == _LARGE:
        fill_large(message.value, value)
    if type(value) is AttachedValue:
        message.value.attachment = value.attachment


def range_to_wire(key_range: KeyRange) -> state_pb2.KeyRange:
    """Convert a key range that a transaction read."""
    return state_pb2.KeyRange(**structs.asdict(key_range))


def fill_event(message: state_pb2.Event, event: Event) -> None:
    """Fill an empty message in place, at a third of the cost of creating and copying one."""
    message.commit_ts = event.commit_ts
    message.committed_at_us = event.committed_at_us
    message.txn_id = event.txn_id
    message.hash = event.hash
    message.user = event.body.user
    if event.omitted_count:
        message.omitted_count = event.omitted_count
    for operation in event.operations:
        fill_event_operation(message.operations.add(), operation)
    for operation_message, salt in zip(message.operations, event.salts, strict=False):
        operation_message.salt = salt
    if event.body.actions:
        for operation_message, action in zip(message.operations, event.actions, strict=True):
            if action is not None:
                operation_message.action = state_pb2.Action.ValueType(action.action)
                operation_message.ttl_us = action.ttl_us
    if event.erases_through:
        message.operations[0].system_change.erasure.through = event.erases_through
    if event.context is not None:
        _fill_context(message, event.context)
    if event.metadata != _NO_METADATA:
        fill_metadata(message.metadata, event.metadata)
    if event.canonical:
        message.previous_hash, message.body = event.previous_hash, event.canonical
        message.follows_trimmed_from, message.hash_before_trimmed = event.trimmed_before
        if event.note_proof is not None:
            _fill_note_proof(message, event.note_proof)
    elif event.trimmed_from:
        message.previous_hash, message.trimmed_from = event.previous_hash, event.trimmed_from


def _fill_note_proof(message: state_pb2.Event, proof: NoteProof) -> None:
    message.note_salt = proof.salt
    if proof.erasure is not None:
        message.note_erasure.CopyFrom(state_pb2.ErasureProof(**structs.asdict(proof.erasure)))


def _fill_context(message: state_pb2.Event, context: Context) -> None:
    message.reads.extend([read_to_wire(read) for read in context.reads])
    message.ranges.extend([range_to_wire(key_range) for key_range in context.ranges])
    if context.unreadable_count is not None:
        message.unreadable_count = context.unreadable_count
    for operation, before in zip(message.operations, context.before, strict=False):
        if not operation.HasField("system_change"):
            fill_record(operation.before, operation.key, before)


def read_to_wire(read: ReadRow) -> state_pb2.Read:
    """A key that a transaction had read."""
    return state_pb2.Read(**structs.asdict(read))


def fill_event_operation(message: state_pb2.EventOperation, operation: EventOperation) -> None:
    """Fill an empty message with an operation or a system record."""
    message.namespace = operation.namespace
    message.version = operation.version
    is_gone = operation.value is ERASED or operation.value is TRIMMED_VALUE
    if is_gone and operation.key == system_records.ATTRIBUTES:
        message.agent_id = operation.agent_id
        message.system_change.attributes.SetInParent()
        message.erased, message.trimmed = operation.value is ERASED, operation.value is not ERASED
        return
    if operation.value is TRIMMED_VALUE:
        message.trimmed = True
        message.agent_id, message.key = names_to_wire(operation.agent_id, operation.key)
        return
    if system_records.is_system_record(operation.agent_id, operation.key):
        fill_system_change(message, operation)
        return
    message.agent_id = operation.agent_id
    message.key = operation.key
    if operation.value is ERASED:
        message.erased = True
    elif isinstance(operation.value, Preview):
        fill_preview(message.value, operation.kind, operation.value)
    elif operation.kind == _LARGE and operation.value:
        fill_large(message.value, operation.value)
    elif operation.kind in (_JSON, _LARGE) or (
        operation.kind == _BYTES and operation.value is OMITTED
    ):
        # Empty JSON is invalid, so clients read it as omitted. Empty bytes would be a value.
        message.value.json = operation.value
    elif operation.kind == _BYTES:
        message.value.raw = operation.value
    if type(operation.value) is AttachedValue:
        message.value.attachment = operation.value.attachment


def value_bytes(value: bytes) -> int:
    """The size of a value with its attachment."""
    return len(value) + len(attachment_of(value))


def record_bytes(record: Record) -> int:
    return len(record.key) + value_bytes(record.value)


def event_size_bytes(event: Event) -> int:
    """Approximate size of an event's message."""
    size_bytes = metadata_bytes(event.metadata) + len(event.txn_id) + len(event.canonical)
    for row, value in zip(event.rows, event.values, strict=True):
        size_bytes += value_bytes(value) + len(row.key) + _OPERATION_OVERHEAD_BYTES
        size_bytes += len(row.namespace) + len(row.agent_id)
    return size_bytes


def metadata_bytes(metadata: Metadata) -> int:
    """Approximate size of the metadata's message."""
    if metadata == _NO_METADATA:
        return 0
    texts = (metadata.actor, metadata.reason, metadata.run_id, metadata.tool_call_id)
    extra = sum([len(name) + len(text) for name, text in metadata.extra])
    return sum([len(text) for text in texts]) + extra + 8 * len(metadata.caused_by)


def fill_metadata(message: state_pb2.Metadata, metadata: Metadata) -> None:
    """Fill an empty message in place."""
    message.actor, message.reason = metadata.actor, metadata.reason
    message.run_id, message.tool_call_id = metadata.run_id, metadata.tool_call_id
    if metadata.caused_by:
        message.caused_by.extend(metadata.caused_by)
    if metadata.extra:
        message.extra.update(dict(metadata.extra))
    if type(metadata) is ErasedMetadata:
        message.erased = True


def metadata_to_wire(metadata: Metadata) -> state_pb2.Metadata | None:
    """None for empty metadata."""
    if metadata == _NO_METADATA:
        return None
    message = state_pb2.Metadata()
    fill_metadata(message, metadata)
    return message
