"""The immutable values in log entries and stored rows: commands, results and events.

codec.py encodes them for storage, rpc/wire for the network.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from msgspec import Struct
from statehouse._shared.replicated.notes import ErasableAgents


class Kind(IntEnum):
    """The type of a record. The numbers are stored: never change one."""

    TOMBSTONE = 0
    JSON = 1
    BYTES = 2
    LARGE = 3
    """The record holds the manifest of a value that is stored in parts; see large_values.py."""


class Expectation(IntEnum):
    """The type of a precondition. The numbers are stored: never change one."""

    VERSION = 0
    """The key's version is `number`; 0 means it was never written."""
    ABSENT = 1
    """The key holds no value: never written, or deleted."""
    UNCHANGED_SINCE = 2
    """No commit after commit_ts `number` touched the key."""
    HELD = 3
    """The key is a lease, and the lease acquired at commit_ts `number` is still held."""


class Action(IntEnum):
    """What an operation does with its value. The numbers are stored: never change one."""

    WRITE = 0
    """Sets the key to the value, or deletes it if there is no value."""
    APPEND = 1
    """`key` is a prefix; the commit completes it, so that appended keys sort in commit order."""
    ADD = 2
    """Increments the key by the value, an integer."""
    CREATE = 3
    """Sets the key unless it already has a value."""
    RENEW = 4
    """Renews a lease; the value is the commit_ts that acquired it. Creates no event."""
    EXPIRE = 5
    """The key's TTL expired. Occurs only in events."""
    ATTACH = 6
    """Replaces the attachment, and keeps the expiry time. The value must equal the current one."""
    TOUCH = 7
    """Restarts the TTL of the key's value. Has no value, and creates no event."""
    UPDATE_ATTRIBUTES = 12
    """Applies the value, an `AttributesUpdate`, to the agent's attributes."""


class Operation(Struct, frozen=True, array_like=True, gc=False):
    """One write or delete (kind TOMBSTONE, empty value) of one key."""

    namespace: str
    agent_id: str
    key: str
    kind: int
    value: bytes
    action: int = 0
    ttl_us: int = 0
    """Time from the commit until the value expires; 0 for never."""
    attachment: bytes = b""
    """Opaque bytes that are stored, hashed and erased with the value."""


class Precondition(Struct, frozen=True, array_like=True, gc=False):
    """A condition on one key, checked when the transaction is applied."""

    namespace: str
    agent_id: str
    key: str
    expectation: int
    number: int


class KeyRange(Struct, frozen=True, array_like=True, gc=False):
    """A key range that a transaction read; a later write into it is a conflict.

    It covers the keys with `prefix` between `after` and `last`, in the order of the read.
    """

    namespace: str
    agent_id: str
    prefix: str
    after: str
    """Exclusive; empty for the start of the range."""
    last: str
    """Inclusive; empty for the end of the range."""
    reverse: bool
    """Whether the range was read in descending order."""
    commit_ts: int
    """The commit_ts at which it was read."""


class Observation(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A version that influenced a transaction. It is recorded, but never checked."""

    namespace: str
    agent_id: str
    key: str
    version: int
    read_at: int
    """A commit_ts at which it was the key's latest version."""
    rank: int = 0
    """Its position in the results of a search, from 1. 0 if no search returned it."""


class Link(Struct, frozen=True, array_like=True, gc=False):
    """Records every commit, earlier or later, that writes under a key prefix as a cause."""

    namespace: str
    agent_id: str
    prefix: str


class Provenance(Struct, frozen=True, array_like=True, gc=False):
    """The inputs of a transaction that are not preconditions.

    See docs/design/history.md#observations-and-links.
    """

    observations: tuple[Observation, ...] = ()
    links: tuple[Link, ...] = ()


class Metadata(Struct, frozen=True, array_like=True, gc=False):
    """Who made a commit, why, and its causes; `extra` is sorted by name."""

    actor: str = ""
    reason: str = ""
    run_id: str = ""
    tool_call_id: str = ""
    caused_by: tuple[int, ...] = ()
    extra: tuple[tuple[str, str], ...] = ()


class ErasedMetadata(Metadata, frozen=True):
    """What is left of a commit's metadata after the erasure of its note. It is never stored."""


class Transaction(Struct, frozen=True, array_like=True, gc=False):
    """A client's transaction. Retries of one op id have the same canonical bytes."""

    client_id: bytes
    """16 bytes."""
    sequence: int
    """Starts at 1. Together with client_id it forms the op id, the idempotency key."""
    txn_id: str
    operations: tuple[Operation, ...]
    preconditions: tuple[Precondition, ...] = ()
    metadata: Metadata = Metadata()
    ranges: tuple[KeyRange, ...] = ()


class Expiration(Struct, frozen=True, array_like=True, gc=False):
    """A value or lease that the leader considers expired."""

    key: bytes
    """As in `Table.LATEST`."""
    number: int
    """For a value, its expiry time in microseconds; for a lease, its last renewal's log index."""


class IdempotencyKey(Struct, frozen=True, array_like=True, gc=False):
    """A key with which the submission's user commits at most once; see apply/idempotency.py."""

    digest: bytes
    is_limited: bool = False
    """Whether the user's number of keys is limited."""


class UploadValue(Struct, frozen=True, array_like=True, gc=False):
    """A large value that is about to be uploaded."""

    key: bytes
    """As in `Table.LATEST`."""
    manifest: bytes


class BeginUpload(Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Opens an upload. Its id is the `key` of the command's only result, in hexadecimal."""

    values: tuple[UploadValue, ...]


class UploadPart(Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Adds a part to an upload; `value` and `part` are indexes."""

    upload_id: bytes
    value: int
    part: int
    data: bytes


class CloseUpload(Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Discards an upload."""

    upload_id: bytes
    if_idle: bool = False


UploadCommand = BeginUpload | UploadPart | CloseUpload


class Submission(Struct, frozen=True, array_like=True, gc=False):
    """One attempt to commit a transaction; only these fields may differ between retries."""

    born_at: int
    """A commit_ts that the cluster had reached when the client started."""
    acknowledged_through: int
    """The client will never retry sequences up to this one."""
    transaction: bytes
    """Canonical bytes of a `Transaction`."""
    user: str = ""
    """The authenticated user; empty without authentication."""
    expirations: tuple[Expiration, ...] = ()
    """Set instead of `transaction`, and only by the leader."""
    trims: bool = False
    """Set instead of `transaction` if the log entry trims history."""
    read_at: int = 0
    """The earliest commit_ts at which a version in a precondition was read; 0 if unknown."""
    provenance: Provenance | None = None
    """The leader filters it by the user's permissions."""
    idempotency_key: IdempotencyKey | None = None
    upload: UploadCommand | bytes | None = None
    """The id of the upload with the transaction's large values, or a command instead of one."""
    erasable: ErasableAgents = None
    """For an erasure: what its user may erase. The leader decides, so that all members agree."""


class Ancestor(Struct, frozen=True, array_like=True, gc=False):
    """An earlier cluster that made some of the commits of this history."""

    cluster_id: str
    epoch: int
    commit_ts: int
    """The last of those commits."""


class Origin(Struct, frozen=True, array_like=True, gc=False):
    """The cluster from which this history was restored or recovered."""

    epoch: int = 0
    """The first component of fencing tokens; each restore or recovery increases it."""
    cluster_id: str = ""
    """The previous cluster."""
    commit_ts: int = 0
    """The last commit inherited from it."""
    ancestors: tuple[Ancestor, ...] = ()
    """The clusters that made the inherited commits, the oldest first."""


class OperationResult(Struct, frozen=True, array_like=True, gc=False):
    """The result of an append, an increment, or a create skipped because its key exists."""

    index: int
    """The operation's index in the transaction."""
    key: str = ""
    """The key that was appended."""
    number: int | None = None
    """The value after an increment."""
    skipped: bool = False
    """The key had a value, so nothing was created."""


class Committed(Struct, frozen=True, array_like=True, gc=False):
    """The result of a committed transaction; a retry gets the same one."""

    commit_ts: int
    committed_at_us: int
    versions: tuple[int, ...]
    """One per operation, in order; the existing version for a skipped create."""
    results: tuple[OperationResult, ...] = ()
    """Only for operations that return more than a version."""
    is_duplicate: bool = False
    """Nothing was written: this is the result of the commit that used the idempotency key."""


class Conflict(Struct, frozen=True, array_like=True, gc=False):
    """A precondition that did not hold, and the actual state of its key."""

    precondition: Precondition
    actual_version: int
    """0 if the key was never written."""
    actual_commit_ts: int
    actual_exists: bool
    holds: str = ""
    """For NOT_A_NUMBER: the type of the key's value."""


class Rejected(Struct, frozen=True, array_like=True, gc=False):
    """The result of a transaction that wrote nothing; `reason` is a `core.errors.Reason`."""

    reason: int
    message: str
    conflicts: tuple[Conflict, ...] = ()
    earliest: int = 0
    """As in `core.errors.RequestError`."""


CommitResult = Committed | Rejected


class Record(Struct, frozen=True, gc=False):
    """One version of a key; a tombstone has kind TOMBSTONE and no value."""

    key: str
    kind: int
    value: bytes
    version: int
    commit_ts: int
    committed_at_us: int
    erased: bool = False
    """There was a value, and it was erased."""
    trimmed: bool = False
    """This version was trimmed, as were all versions up to the next one in the history."""


class EventOperation(Struct, frozen=True, gc=False):
    """One operation of an event, with its version and value."""

    namespace: str
    agent_id: str
    key: str
    version: int
    kind: int
    value: bytes


def operation_with_value(row: EventOperationRow, value: bytes) -> EventOperation:
    """Adds the value to an operation; empty if the reader did not ask for it."""
    return EventOperation(row.namespace, row.agent_id, row.key, row.version, row.kind, value)


class EventOperationRow(Struct, frozen=True, array_like=True, gc=False):
    """An operation as stored in an event; the value is in the record of this version."""

    namespace: str
    agent_id: str
    key: str
    version: int
    kind: int
    digest: bytes
    """SHA-256 of the record's content; see `codec.record_content`."""


class ActionRow(Struct, frozen=True, array_like=True, gc=False):
    """What an operation requested, if it was not a plain write or delete."""

    index: int
    """The operation's index in the transaction."""
    action: int
    ttl_us: int = 0
    digest: bytes = b""
    """For an increment or attribute update: SHA-256 of the new value's salt + the request."""
    skipped: EventOperationRow | None = None
    """For a skipped create: the existing version. Such an operation has no row of its own."""


class EventBody(Struct, frozen=True, array_like=True, gc=False):
    """The part of an event that its hash covers, besides the previous hash.

    Add new fields at the end, and never change the nested structs.
    """

    commit_ts: int
    committed_at_us: int
    txn_id: str
    client_id: bytes
    sequence: int
    metadata: Metadata
    preconditions: tuple[Precondition, ...]
    operations: tuple[EventOperationRow, ...]
    level: int = 1
    """The feature level at which it was committed."""
    user: str = ""
    ranges: tuple[KeyRange, ...] = ()
    actions: tuple[ActionRow, ...] = ()
    provenance: Provenance | None = None
    """Like the later fields, omitted from the encoding if it and all of those are unset."""
    note_digest: bytes = b""
    """SHA-256 of the row of its note, if that is stored apart from `metadata`; see notes.py."""
    erasable: ErasableAgents = None
    """For an erasure: as in its `Submission`."""


class ReadRow(Struct, frozen=True, gc=False):
    """A key that a transaction read, and the commit that wrote that version."""

    namespace: str
    agent_id: str
    key: str
    version: int
    """0 if the key did not exist."""
    commit_ts: int
    """0 if the key did not exist."""
    observed: bool = False
    rank: int = 0
    read_at: int = 0
    """A commit_ts at which the key had this version."""


class Context(Struct, frozen=True, gc=False):
    """Optional details of an event, computed on request."""

    reads: Sequence[ReadRow] = ()
    """The keys that the transaction read."""
    ranges: Sequence[KeyRange] = ()
    """The key ranges that it read."""
    before: Sequence[Record | None] = ()
    """The previous record for each operation in scope; None if absent or a system record."""
    unreadable_count: int | None = None
    """The writes, reads and ranges that were hidden from the reader, if they were counted."""


class ErasureProof(Struct, frozen=True, gc=False):
    """The inputs of the hash of an erasure's event."""

    previous_hash: bytes
    body: bytes
    record: bytes
    """The value of its system record."""
    salt: bytes


class NoteProof(Struct, frozen=True, gc=False):
    """The salt of a note, or the erasure that removed it. A note that a fork masks has neither."""

    salt: bytes = b""
    erasure: ErasureProof | None = None


class Event(Struct, frozen=True, gc=False):
    """One committed transaction, or the part of it in the reader's scope.

    A replay creates one per event, so the properties read the body instead of copying it.
    """

    body: EventBody
    rows: Sequence[EventOperationRow]
    """The operations of the body that are in scope."""
    values: Sequence[bytes]
    """The value of each of these operations; empty if the reader did not ask for values."""
    hash: bytes
    """SHA-256 of the previous event's hash and the SHA-256 of this event's canonical bytes."""
    metadata: Metadata
    """That of the body, together with its note."""
    previous_hash: bytes = b""
    """Like `canonical`, set only if the reader asked for proofs."""
    canonical: bytes = b""
    """The event's canonical bytes, which contain the digest of every operation's value."""
    salts: Sequence[bytes] = ()
    """The salt of each of `values`."""
    context: Context | None = None
    trimmed_from: int = 0
    """If not 0, this is a placeholder for the trimmed events from that commit_ts on."""
    trimmed_before: tuple[int, bytes] = (0, b"")
    """In proofs, if the preceding events were trimmed: their first commit_ts and previous hash."""
    erases_through: int = 0
    """For an ancestor's erasure in a fork's events: the last commit_ts inherited from it."""
    note_proof: NoteProof | None = None
    omitted_count: int = 0
    """The operations in scope that follow `rows`, if the reader asked for only the first."""

    @property
    def commit_ts(self) -> int:
        return self.body.commit_ts

    @property
    def committed_at_us(self) -> int:
        return self.body.committed_at_us

    @property
    def txn_id(self) -> str:
        return self.body.txn_id

    @property
    def actions(self) -> list[ActionRow | None]:
        """The action of each operation in scope; None for a plain write or delete."""
        skipped = {action.index for action in self.body.actions if action.skipped}
        by_index = {action.index: action for action in self.body.actions}
        count = len(self.body.operations) + len(skipped)
        indexes = [index for index in range(count) if index not in skipped]
        # Rows are compared by identity: those in scope are a subset of the body's.
        actions = {
            id(row): by_index.get(index)
            for row, index in zip(self.body.operations, indexes, strict=True)
        }
        return [actions[id(row)] for row in self.rows]

    @property
    def operations(self) -> tuple[EventOperation, ...]:
        """The operations in scope, each with its value."""
        return tuple(map(operation_with_value, self.rows, self.values))
