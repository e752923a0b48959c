"""Defines the values that travel in the log and come from the store: commands, results, rows.

All are frozen. keys.py and engine.py store them, rpc/wire sends them.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from msgspec import Struct


class Kind(IntEnum):
    """The type of a record. The numbers are stored: never change one."""

    TOMBSTONE = 0
    JSON = 1
    BYTES = 2


class Expectation(IntEnum):
    """The type of a precondition. The numbers are stored: never change one."""

    VERSION = 0
    """The key's version is `number`; 0: it was never written."""
    ABSENT = 1
    """The key holds no value: never written, or deleted."""
    UNCHANGED_SINCE = 2
    """No commit after commit_ts `number` touched the key."""
    HELD = 3
    """The key is that of a lease, and the one that commit_ts `number` began still lasts."""


class Action(IntEnum):
    """What an operation does with its value. The numbers are stored: never change one."""

    WRITE = 0
    """The key gets the value; without one it is deleted."""
    APPEND = 1
    """`key` is a prefix; the commit completes it, so that appended keys sort in commit order."""
    ADD = 2
    """The value is a whole number to add to the key's."""
    CREATE = 3
    """The key gets the value unless it has one."""
    RENEW = 4
    """A lease goes on; the value is the commit_ts that began it. Makes no event."""
    EXPIRE = 5
    """The key's time was over. In events only."""


class Operation(Struct, frozen=True, array_like=True, gc=False):
    """One write (kind JSON or BYTES) or delete (kind TOMBSTONE, empty value) of one key."""

    namespace: str
    agent_id: str
    key: str
    kind: int
    value: bytes
    action: int = 0
    ttl_us: int = 0
    """How long after the commit the value expires; 0: never."""


class Precondition(Struct, frozen=True, array_like=True, gc=False):
    """A condition on one key, checked when the transaction is applied."""

    namespace: str
    agent_id: str
    key: str
    expectation: int
    number: int


class KeyRange(Struct, frozen=True, array_like=True, gc=False):
    """The keys that a transaction has listed: no later commit may have written any of them.

    They have the prefix, and lie between `after` and `last` in the order that was read.
    """

    namespace: str
    agent_id: str
    prefix: str
    after: str
    """Exclusive; empty: from the beginning."""
    last: str
    """Inclusive; empty: to the end."""
    reverse: bool
    """Whether the last key came first."""
    commit_ts: int
    """The point of the list."""


class Metadata(Struct, frozen=True, array_like=True, gc=False):
    """Who made a commit, why, and its causes; `extra` is sorted by name."""

    actor: str = ""
    reason: str = ""
    run_id: str = ""
    tool_call_id: str = ""
    caused_by: tuple[int, ...] = ()
    extra: tuple[tuple[str, str], ...] = ()


class Transaction(Struct, frozen=True, array_like=True, gc=False):
    """A client's transaction. Retries of one op id have the same canonical bytes."""

    client_id: bytes
    """16 bytes."""
    sequence: int
    """From 1; with client_id, the op id."""
    txn_id: str
    operations: tuple[Operation, ...]
    preconditions: tuple[Precondition, ...] = ()
    metadata: Metadata = Metadata()
    ranges: tuple[KeyRange, ...] = ()


class Expiration(Struct, frozen=True, array_like=True, gc=False):
    """A value or a lease whose time is over, as a leader sees it."""

    key: bytes
    """As in `Table.LATEST`."""
    number: int
    """When the value was due, in microseconds; the last renewal of the lease."""


class Submission(Struct, frozen=True, array_like=True, gc=False):
    """One attempt to commit a transaction; only these fields may differ between retries."""

    born_at: int
    """A commit_ts that the cluster had reached when the client started."""
    acknowledged_through: int
    """The client will never again ask about sequences up to this one."""
    transaction: bytes
    """Canonical bytes of a `Transaction`."""
    user: str = ""
    """Who the node knows the client to be; empty: it does not ask."""
    endings: tuple[Expiration, ...] = ()
    """Instead of a transaction; only a leader says so."""
    trims: bool = False
    """Instead of both: the log entry trims history."""
    read_at: int = 0
    """The earliest commit_ts at which the client read a version that it requires; 0: unknown."""


class Origin(Struct, frozen=True, array_like=True, gc=False):
    """Where a history comes from that another cluster began."""

    epoch: int = 0
    """The first number of fencing tokens; each restore or recovery raises it."""
    cluster_id: str = ""
    """The cluster before this one."""
    commit_ts: int = 0
    """The last commit that was taken over from it."""


class OperationResult(Struct, frozen=True, array_like=True, gc=False):
    """The result of an operation that has more than a new version."""

    place: int
    """The operation's index in the transaction."""
    key: str = ""
    """The key that was appended."""
    number: int | None = None
    """The sum."""
    skipped: bool = False
    """The key had a value, so nothing was created."""


class Committed(Struct, frozen=True, array_like=True, gc=False):
    """The answer to a committed transaction, also when a retry asks again."""

    commit_ts: int
    committed_at_us: int
    versions: tuple[int, ...]
    """One for each operation, in order; of a skipped one the version that was there."""
    results: tuple[OperationResult, ...] = ()
    """Of the operations that tell more than their version."""


class Conflict(Struct, frozen=True, array_like=True, gc=False):
    """A precondition that did not hold, and the actual state of its key."""

    precondition: Precondition
    actual_version: int
    """0: never written."""
    actual_commit_ts: int
    actual_exists: bool
    holds: str = ""
    """What the key holds instead of a number, where the reason is NOT_A_NUMBER."""


class Rejected(Struct, frozen=True, array_like=True, gc=False):
    """The answer when nothing was written; `reason` is a core.errors.Reason."""

    reason: int
    message: str
    conflicts: tuple[Conflict, ...] = ()
    earliest: int = 0
    """As in `core.errors.RequestError`."""


Answer = Committed | Rejected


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
    """This version is no longer kept, nor are those that follow without a gap in the history."""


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
    """One operation as events store it; the value is in the record of this version."""

    namespace: str
    agent_id: str
    key: str
    version: int
    kind: int
    digest: bytes
    """SHA-256 of the value, behind its salt from feature level 2 on."""


class ActionRow(Struct, frozen=True, array_like=True, gc=False):
    """What an operation asked for, where it was no plain write or delete."""

    place: int
    """The operation's index in the transaction."""
    action: int
    ttl_us: int = 0
    digest: bytes = b""
    """SHA-256 of what was to be added, behind the salt of the sum."""
    skipped: EventOperationRow | None = None
    """The version that was there, where nothing was created; such an operation has no row."""


class EventBody(Struct, frozen=True, array_like=True, gc=False):
    """The part of an event that its hash covers, besides the previous hash.

    Events of feature level 1 end with `operations`. New fields go to the end; the structs within
    never change.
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


class ReadRow(Struct, frozen=True, gc=False):
    """A key that a transaction had read, and the commit that had written it."""

    namespace: str
    agent_id: str
    key: str
    version: int
    """0: it was not there."""
    commit_ts: int
    """0: it was not there."""


class Context(Struct, frozen=True, gc=False):
    """What a reader of events may ask for besides."""

    reads: Sequence[ReadRow] = ()
    """What the transaction had read."""
    ranges: Sequence[KeyRange] = ()
    """The lists among that."""
    before: Sequence[Record | None] = ()
    """For each operation in scope what its key held before; None: nothing, or it is a mark."""


class Event(Struct, frozen=True, gc=False):
    """One committed transaction, or the part of it in the reader's scope.

    A replay makes one for each event, so the properties read the body instead of copying it.
    """

    body: EventBody
    rows: Sequence[EventOperationRow]
    """The operations of the body that are in scope."""
    values: Sequence[bytes]
    """The value of each of these operations; empty where the reader did not ask for it."""
    hash: bytes
    """SHA-256 of the previous event's hash and the SHA-256 of this event's canonical bytes."""
    previous_hash: bytes = b""
    """Only set for readers that want proofs, as `canonical`."""
    canonical: bytes = b""
    """The event's canonical bytes, with the SHA-256 of each value of all operations."""
    salts: Sequence[bytes] = ()
    """What stands before each of `values` where it is hashed."""
    context: Context | None = None
    trimmed_from: int = 0
    """This stands for all events from here on, which are no longer kept; 0: it is one itself."""
    trimmed_before: tuple[int, bytes] = (0, b"")
    """For readers that want proofs, if the events before it are no longer kept: the first of them,
    and the hash before that one."""
    erases_through: int = 0
    """Of an ancestor's erasure among a fork's events: the last commit_ts inherited from it."""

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
    def metadata(self) -> Metadata:
        return self.body.metadata

    @property
    def actions(self) -> list[ActionRow | None]:
        """What each operation in scope asked for; None: a plain write or delete."""
        skipped = {action.place for action in self.body.actions if action.skipped}
        by_place = {action.place: action for action in self.body.actions}
        count = len(self.body.operations) + len(skipped)
        places = [place for place in range(count) if place not in skipped]
        # Rows are compared by identity: those in scope are some of the body's.
        actions = {
            id(row): by_place.get(place)
            for row, place in zip(self.body.operations, places, strict=True)
        }
        return [actions[id(row)] for row in self.rows]

    @property
    def operations(self) -> tuple[EventOperation, ...]:
        """The operations in scope, each with its value."""
        return tuple(map(operation_with_value, self.rows, self.values))
