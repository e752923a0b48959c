"""Stores a commit's note, its actor, reason and extra, apart from its event.

The event holds the digest of the note's row, which is a salt followed by the note. An erasure
replaces that row by its own commit_ts. So no hash changes, no guess can be confirmed, and a note
that is missing without such an erasure is a fault. See docs/design/data-lifecycle.md#notes.
"""

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import MsgspecError, msgpack, structs
from statehouse._shared.replicated import notes as rules
from statehouse._shared.replicated.notes import EMPTY, ErasableAgents, Fields

from statehouse_server.core import codec, system_records
from statehouse_server.core.codec import SALT_BYTES
from statehouse_server.core.feature_levels import NOTES_LEVEL
from statehouse_server.core.keys import Table, terminated, u64
from statehouse_server.core.model import (
    ActionRow,
    ErasedMetadata,
    EventBody,
    EventOperationRow,
    Metadata,
    Operation,
)

TABLE: Final = Table.PARTS
"""A table of its own would change the format of the database."""
PREFIX: Final = b"\xff"
"""The key prefix of notes, which the commit_ts follows. No key of a part starts with it."""
_ERASED_ROW_BYTES: Final = 8
UNDONE: Final = u64(0)
"""The row of an erased note after its erasure was rolled back, until a restore repeats that."""

Fate = Literal["erasable", "denied", "old", "permanent"]
"""Whether a user can erase a note, or why not; see `TextMatch.note` in state.proto."""

_decode = msgpack.Decoder(Fields).decode


def key_of(commit_ts: int) -> bytes:
    return PREFIX + u64(commit_ts)


def can_be_erased(operations: Sequence[Operation | EventOperationRow]) -> bool:
    """Whether an erasure can cover a commit. It spares erasures: they are the audit record."""
    for operation in operations:
        if operation.agent_id[:1] != system_records.PREFIX:
            return operation.key != system_records.ERASED
    return False


def is_dropped(
    level: int, operations: Sequence[Operation | EventOperationRow], actions: Sequence[ActionRow]
) -> bool:
    """Whether a commit stores no note, because all its operations were skipped creates.

    That note is about values that the commit did not write, so no erasure would ever reach it.
    """
    return level >= NOTES_LEVEL and bool(actions) and not operations


def split(metadata: Metadata) -> tuple[Metadata, bytes]:
    """Returns the metadata that stays in the event, and the encoded note; empty if it has none."""
    (actor, reason, extra), note = rules.split(metadata.actor, metadata.reason, metadata.extra)
    if note == EMPTY:
        return metadata, b""
    kept = Metadata(
        actor, reason, metadata.run_id, metadata.tool_call_id, metadata.caused_by, extra
    )
    return kept, rules.encode(note)


def joined(kept: Metadata, row: bytes) -> Metadata:
    """Returns the metadata of an event together with the note in this row. Raises CodecError."""
    # A replay does this for each event, so `is_erased` and `codec.decoded` are inlined.
    if len(row) == _ERASED_ROW_BYTES:
        return without_note(kept)
    try:
        actor, reason, extra = _decode(row[SALT_BYTES:])
    except (MsgspecError, ValueError) as error:
        raise codec.CodecError(f"malformed note: {error}") from None
    if kept.extra:
        actor, reason = actor or kept.actor, reason or kept.reason
        extra = tuple(sorted(extra + kept.extra))
    return Metadata(actor, reason, kept.run_id, kept.tool_call_id, kept.caused_by, extra)


def without_note(kept: Metadata) -> ErasedMetadata:
    """Returns the metadata of an event whose note was erased."""
    return ErasedMetadata(*structs.astuple(kept))


def is_erased(row: bytes) -> bool:
    """Whether the row of a note holds the commit_ts of an erasure instead."""
    return len(row) == _ERASED_ROW_BYTES


def is_same(body: EventBody, row: bytes, metadata: Metadata) -> bool:
    """Whether an event with this note's row has this metadata. An erased note matches any."""
    kept, note = split(metadata)
    return kept == body.metadata and bool(note) and (is_erased(row) or row[SALT_BYTES:] == note)


def fate_of(body: EventBody, namespace: str, erasable: ErasableAgents) -> Fate:
    """Returns what an erasure of one of a commit's writes in this namespace does to its note."""
    if not can_be_erased(body.operations):
        return "permanent"
    if body.level < NOTES_LEVEL:
        return "old"
    return "erasable" if rules.may_erase(namespace, erasable, body.operations) else "denied"


def is_covered(body: EventBody, erasure_event: EventBody, erasure: system_records.Erasure) -> bool:
    """Whether an erasure removes the note of a commit."""
    target, prefix = erasure_event.operations[0], erasure.stored_prefix
    if body.commit_ts >= (erasure.before or erasure_event.commit_ts):
        return False
    return fate_of(body, target.namespace, erasure_event.erasable) == "erasable" and any(
        row.agent_id == target.agent_id and terminated(row.key).startswith(prefix)
        for row in body.operations
    )
