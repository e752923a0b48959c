"""The state of a transaction: buffered writes, the read set, and the outcome of the commit.

It performs no I/O: `reading.py` makes its reads, and `sending.py` commits it.

Commits use optimistic concurrency control (Kung and Robinson, 1981): every key and range that was
read is sent as a precondition, which the state machine validates when it applies the commit.
"""

import os
import random
import time
import warnings
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Protocol

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors, limits
from statehouse._client.calls.transactions import outside_reads, own_writes
from statehouse._client.calls.transactions.commit import PendingCommit
from statehouse._client.calls.transactions.idempotency import IdempotencyKey, step_key
from statehouse._client.calls.transactions.provenance import Provenance
from statehouse._client.wire import attributes as wire_attributes
from statehouse._client.wire import commits, requests
from statehouse._shared.replicated import markers
from statehouse._values import codec
from statehouse._values.codec import Encoded
from statehouse._values.retry_key import RetryKey
from statehouse.models.attributes import Attributes, SortKey
from statehouse.models.events import (
    CursorChange,
    ErasureChange,
    LabelChange,
    RemovalChange,
    ReplayEvent,
    SystemChange,
)
from statehouse.models.history import Head
from statehouse.models.leases import HeldLease
from statehouse.models.ownership import Ownership
from statehouse.models.search import SearchHit
from statehouse.models.state import StateResult

KeyAddress = bytes
"""The namespace, agent id and key, encoded as protobuf fields."""

Stored = tuple[state.Record, int]
"""An undecoded record, and the commit_ts at which it was read."""

OperationResult = str | int | bool | None

_APPEND_SUFFIX: Final = "0000000000000000-0000"
"""A placeholder, for length checks, of the suffix that the commit adds to an appended key."""

_OWN_COMMIT: Final = 2**64 - 1
"""A label target that stands for the commit that sets the label."""

OPEN, COMMITTED, ABORTED, EXPIRED = "open", "committed", "aborted", "expired"


_random = random.Random()
"""Generates transaction ids. os.urandom would release the GIL, which slows threaded callers."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_random.seed)


class Subscriber(Protocol):
    """What a transaction needs from a subscription to acknowledge its events."""

    namespace: str
    version: int

    def _position_for(self, event: ReplayEvent | int) -> int | None:
        """Return the cursor position that acknowledges the event, or None if it already is."""

    def _change_to(self, position: int) -> CursorChange:
        """Return the change that moves the cursor to this position."""

    def _set_position(self, position: int, version: int) -> None:
        """Record that a commit moved the cursor."""


class PastRun(Protocol):
    """What a transaction needs from the rerun that it belongs to."""

    def now(self) -> datetime:
        """Return the time that the original noted."""

    def check_observed(self, names: tuple[str, str, str], record: StateResult) -> None:
        """Fail the run if it would not have been given this record."""


class BaseTransaction(outside_reads.Block):
    """The part of a transaction that the blocking and the asyncio client share."""

    # Defaults are class attributes, to keep __init__ fast.
    # Any rather than None, so that callers need no None check after the commit.
    commit_ts: int | Any = None
    """The sequence number of the commit; None until it has committed."""
    committed_at_us: int | None = None
    """The time of the commit, in microseconds since the Unix epoch; None until then."""
    is_duplicate = False
    """Whether this repeated an earlier commit with its idempotency key, and so wrote nothing."""
    _idempotency_key: IdempotencyKey | None = None
    _retry_key: RetryKey | None = None
    _state = OPEN
    _commit_attempted = False
    _expires_s: float | None = None
    _verified: bool | Head = False
    _read_at: int | None = None
    """The commit_ts of the snapshot that all reads see. The first read sets it."""
    _ranges: tuple[bytes, ...] = ()
    """The key ranges that were read, encoded."""
    _provenance: Provenance | None = None
    _results: dict[int, OperationResult] | None = None
    """By operation index, for the operations that have a result."""
    _pending: PendingCommit | None = None
    _attribute_updates = 0
    _skips_queue = False
    """Whether the commit must not wait behind the client's other commits."""
    _is_coordination = False
    """Whether it belongs to a lease or an effect, which a `transact` function can safely repeat."""
    _begins_under: HeldLease | None = None
    """The lease that it acquires, or under which it begins an attempt of an effect."""
    _acknowledged: tuple[tuple[int, Subscriber, CursorChange], ...] = ()
    _is_applications = False
    """Whether the application's code runs in its block, and may read through the client."""
    _past: PastRun | None = None
    _now: datetime | None = None

    def __init__(
        self,
        namespace: str,
        timeout_ms: int | None,
        metadata: bytes | None,
        claims: tuple[HeldLease, ...] = (),
    ) -> None:
        # A cloned VM repeats the random numbers; mixing in the clock keeps the ids distinct.
        self.txn_id = f"{_random.getrandbits(128) ^ time.monotonic_ns():032x}"
        """Identifies the transaction in events."""
        self.versions: list[int] = []
        """The version that each operation created, in order; empty until the commit."""
        self.namespace = namespace
        self._operations: list[bytes] = []
        if timeout_ms is not None:
            timeout_s = requests.checked_number(timeout_ms, "timeout_ms") / 1000
            self._expires_s = time.monotonic() + timeout_s
        self._preconditions: list[bytes] = []
        self._metadata = metadata
        self._written: dict[KeyAddress, own_writes.OwnWrite] = {}
        self._read: dict[KeyAddress, Stored] = {}
        """Each read decodes its record anew, because the caller may change the value."""
        for claim in claims:
            self.require(claim)

    @property
    def results(self) -> list[Any]:
        """The result of each operation, in order; empty until the commit.

        That is the new key for `append`, the new value for `increment`, and whether it wrote for
        `create`. It is None for other operations, and for an increment whose key was erased before
        a retried commit could get the result.
        """
        results = self._results or {}
        return [results.get(index) for index in range(len(self.versions))]

    def put(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        if_version: int | None = None,
        if_absent: bool = False,
        if_unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a write.

        The value is encoded now, so mutating it later has no effect. The `if_` conditions refer to
        the key before this transaction; if one fails, `commit` raises a ConflictError. For
        compare-and-swap, pass the `version` and `served_at` of a read: a version alone can repeat
        if the agent is removed and its name reused for a fork. A write without `ttl` clears the
        key's TTL.

        Args:
            agent_id: The agent that owns the key. Its first write creates it.
            key: At most 1,024 bytes of UTF-8.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 64 MiB encoded.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            if_version: Commit only if the key has this version; 0 means never written.
            if_absent: Commit only if the key has no value.
            if_unchanged_since: Commit only if the key has not changed after this commit_ts.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.

        Example:
            ```python
            await client.put("scout", "goal", "shade")
            record = await client.get_state("scout", "goal")
            async with client.begin_transaction() as tx:
                tx.put(
                    "scout",
                    "goal",
                    "water",
                    if_version=record.version,
                    if_unchanged_since=record.served_at,
                )
            ```
        """
        self._check_usable()
        address = self._address(agent_id, key, namespace)
        self._buffer(address, codec.encode(value), if_version, if_absent, if_unchanged_since, ttl)

    write = put
    """The v1 client's name for `put`."""

    def _put_encoded(self, agent_id: str, key: str, value: Encoded) -> None:
        self._check_usable()
        self._buffer(self._address(agent_id, key, None), value, None, False, None, None)

    def delete(
        self,
        agent_id: str,
        key: str,
        *,
        if_version: int | None = None,
        if_absent: bool = False,
        if_unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a delete. It leaves a tombstone with its own version, even for a missing key.

        Args:
            agent_id: The agent.
            key: The key.
            if_version: Commit only if the key has this version; 0 means never written.
            if_absent: Commit only if the key has no value.
            if_unchanged_since: Commit only if the key has not changed after this commit_ts.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        address = self._address(agent_id, key, namespace)
        self._buffer(address, None, if_version, if_absent, if_unchanged_since)

    def append(
        self,
        agent_id: str,
        prefix: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a write to a new key that sorts after all earlier appends to the prefix.

        The commit generates the key, so concurrent appends do not conflict. Find it in `results`.

        Args:
            agent_id: The agent.
            prefix: The start of the new key; not empty.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 1 MiB encoded.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        requests.checked_name(f"{prefix}{_APPEND_SUFFIX}" if prefix else prefix, "prefix")
        address = self._address(agent_id, prefix, namespace)
        encoded = codec.encode(value)
        if (size := len(encoded.data)) > limits.PART_BYTES_MAX:
            problem, advice = f"the appended value is {size} bytes", "put it under a key instead"
            raise errors.TooLargeError.for_limit(
                "part_bytes_max", limits.PART_BYTES_MAX, size, problem, advice
            )
        self._buffer_action(address, encoded, ttl, state.ACTION_APPEND, None)

    def increment(
        self,
        agent_id: str,
        key: str,
        amount: int = 1,
        *,
        ttl: float | timedelta | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer an addition to a 64-bit counter. A missing key starts at 0.

        Concurrent increments do not conflict. Find the new value in `results`. `commit` raises a
        NotAnIntegerError if the current or the new value is not a signed 64-bit integer.

        Args:
            agent_id: The agent.
            key: The key.
            amount: A signed 64-bit integer.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta. Without it, the key keeps the expiry that it has.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        codec.check_amount(amount)
        address = self._address(agent_id, key, namespace)
        self._buffer_action(address, codec.encode(amount), ttl, state.ACTION_ADD, None)
        self._written[address] = own_writes.incremented(self._written, address, amount)

    def create(
        self,
        agent_id: str,
        key: str,
        value: Any,
        *,
        ttl: float | timedelta | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a write that is skipped if the key has a value.

        Unlike `put(if_absent=True)`, the rest of the transaction commits either way. `results`
        shows whether it wrote.

        Args:
            agent_id: The agent.
            key: The key.
            value: JSON data, a Pydantic model, a dataclass or bytes; at most 64 MiB encoded.
            ttl: Delete the value this long after the commit, in seconds (at least 1) or as a
                timedelta.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        address = self._address(agent_id, key, namespace)
        encoded = codec.encode(value)
        self._buffer_action(address, encoded, ttl, state.ACTION_CREATE, True)
        # After an own write, the outcome is known, and a search must not show the stored value.
        self._written[address] = self._written.get(address, codec.UNKNOWN) or encoded

    def require(
        self,
        agent_id: str | HeldLease,
        key: str = "",
        *,
        version: int | None = None,
        absent: bool = False,
        unchanged_since: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Add a precondition on a key, a whole agent, or a lease.

        If a condition on a key fails, `commit` raises a ConflictError. Conditions refer to the key
        before this transaction.

        `require(lease)` is the fencing check: the transaction commits only if that acquisition of
        the lease is still in force. Otherwise `commit` raises a LeaseLostError, or a
        StaleOwnerError for a claim. This method raises the same error if the loss is already known.

        Args:
            agent_id: The agent that owns the key, or a lease or claim.
            key: The key.
            version: The key must have this version; 0 means never written.
            absent: The key must have no value.
            unchanged_since: The key must not have changed after this commit_ts. Without a key, no
                later commit may have written to the agent, or forked it.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: A key has no condition, or there are more than 4,096 preconditions.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        if isinstance(agent_id, HeldLease):
            agent_id.check()
            self._require(commits.expects_lease(agent_id))
            return
        if key == "" and unchanged_since is not None and version is None and not absent:
            since = requests.checked_number(unchanged_since, "unchanged_since")
            namespace = self.namespace if namespace is None else self._named(namespace)
            self._require(commits.expects_agent_unchanged_since(namespace, agent_id, since))
            return
        address = self._address(agent_id, key, namespace)
        if not self._add_conditions(address, version, absent, unchanged_since):
            raise errors.InvalidRequestError("require() needs version, absent or unchanged_since")

    def require_not_erased(
        self, agent_id: str, *, since: int, namespace: str | None = None
    ) -> None:
        """Require that an agent was not removed after a commit, and nothing in it was erased.

        Use it when you write what you have read earlier, so that you cannot bring back what
        `forget` has erased meanwhile. Ordinary writes and deletions of keys do not conflict.

        If the condition fails, `commit` raises a ConflictError with a conflict whose `is_erasure`
        is true. Do not repeat that write: discard what you had read, and read again.

        Args:
            agent_id: The agent. It need not exist.
            since: The commit_ts at which you read it, such as the `served_at` of a result.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid, or there are more than 4,096 preconditions.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        since = requests.checked_number(since, "since")
        self.require(agent_id, errors._ERASURES_KEY, unchanged_since=since, namespace=namespace)

    def observe(
        self, agent_id: str, record: StateResult, *, namespace: str | None = None, rank: int = 0
    ) -> None:
        """Record a version that was read outside this transaction as one of its inputs.

        `explain` and `impact` follow it like a read, but it is not a precondition: the transaction
        commits even if the key has changed since. The commit omits such an input if the user may
        not read its agent. It keeps the first 1,024;
        if there were more, its metadata has `extra["provenance.truncated"]`.

        Args:
            agent_id: The agent that was read.
            record: The result of the read. It must come from the same cluster.
            namespace: The agent's namespace, if it is not the transaction's.
            rank: Its position in the results of a search, from 1. If a version is observed twice,
                the first call counts.

        Raises:
            InvalidRequestError: A name or the rank is invalid. The transaction stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.

        Example:
            ```python
            limit = await client.get_state("policy", "limit")
            async with client.begin_transaction() as tx:
                tx.observe("policy", limit)
                tx.put("clerk", "decision", "approved")
            ```
        """
        address = self._address(agent_id, record.key, namespace)
        if type(rank) is not int or not 0 <= rank < 2**32:
            raise errors.InvalidRequestError(f"rank must be from 0 to 2**32 - 1, got {rank!r}")
        if self._past is not None:
            self._past.check_observed((namespace or self.namespace, agent_id, record.key), record)
        self._inputs().observe(address, record.version, record.served_at, rank)

    def now(self) -> datetime:
        """Read the time. The commit records it, so `rerun` gives a decision the same time again.

        Returns:
            The time of this method's first call, by this machine's clock, in UTC.

        Raises:
            TransactionError: The transaction has ended, or its outcome is unknown.

        Example:
            ```python
            async with client.begin_transaction() as tx:
                tx.put("clerk", "decision", {"verdict": "approved", "at": tx.now()})
            ```
        """
        if self._now is not None:
            return self._now
        if self._past is not None:
            return self._note_time(self._past.now())
        return self._note_time(datetime.now(UTC))  # noqa: TID251  # only the application uses it

    def _note_time(self, now: datetime) -> datetime:
        self._inputs().entries[markers.NOW] = now.isoformat()
        self._now = now
        return now

    def link(self, agent_id: str, prefix: str, *, namespace: str | None = None) -> None:
        """Record every commit that writes under a key prefix, even a later one, as a cause.

        Use it instead of `caused_by` when a cause is committed concurrently. `explain` resolves
        the link when it is called. Links are limited and omitted as in `observe`.

        Args:
            agent_id: The agent that owns the keys.
            prefix: The start of the keys; not empty.
            namespace: The agent's namespace, if it is not the transaction's.

        Raises:
            InvalidRequestError: A name is invalid. The transaction stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._inputs().link(self._address(agent_id, prefix, namespace))

    def _observe_search(
        self, agent: outside_reads.Agent, hits: Sequence[SearchHit], read_at: int
    ) -> None:
        """Record the hits of a search. If that adds no input, record its point instead."""
        self._named(agent[0])
        inputs = self._inputs()
        count = len(inputs)
        for rank, hit in enumerate(hits, 1):
            if hit.record.version:  # Its own writes are no inputs.
                self.observe(agent[1], hit.record, namespace=agent[0], rank=rank)
        if len(inputs) == count:
            inputs.note_point(markers.SEARCHED_AT, read_at)

    def _inputs(self) -> Provenance:
        self._check_usable()
        if self._provenance is None:
            self._provenance = Provenance()
        return self._provenance

    def label(
        self, agent_id: str, name: str, at: int | None = None, *, namespace: str | None = None
    ) -> None:
        """Buffer the creation of a label, or the move of an existing one.

        Args:
            agent_id: The agent.
            name: The label; see `Labels.set`.
            at: The commit_ts to point to. Defaults to the commit of this transaction.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        at = _OWN_COMMIT if at is None else at
        if not isinstance(at, int) or isinstance(at, bool) or at < 1:
            raise errors.InvalidRequestError(
                f"at must be a commit_ts of at least 1 in a transaction, got {at!r:.60}; resolve"
                " a time or a label first with as_of(...).commit_ts"
            )
        change = LabelChange(requests.checked_own_label(name), requests.checked_number(at, "at"))
        self._buffer_system_change(agent_id, change, namespace=namespace)

    def set_attributes(
        self,
        agent_id: str,
        attributes: Attributes,
        *,
        sort_key: SortKey | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer the replacement of an agent's attributes, by which `find_agents` finds it.

        A thread keeps its framework, user and status, unless `attributes` has their names.
        `{"framework": []}` removes all its attributes.

        Args:
            agent_id: The agent. Its first write creates it.
            attributes: One value or several for each name, at most 32 in total. A name has at most
                128 bytes and a value 256. An empty mapping removes the attributes.
            sort_key: `find_agents` lists the highest first. Defaults to the time of the commit.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        update = state.AttributesUpdate(
            set=wire_attributes.pairs(attributes, "attributes"),
            remove=wire_attributes.names(wire_attributes.emptied(attributes)),
            sort_key=wire_attributes.sort_key(sort_key),
            replace=True,
        )
        self._buffer_attributes(agent_id, update, namespace)

    def update_attributes(
        self,
        agent_id: str,
        *,
        set: Attributes | None = None,
        add: Attributes | None = None,
        remove: str | Iterable[str] = (),
        sort_key: SortKey | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a change to some attributes of an agent. Concurrent updates do not conflict.

        If the agent would have more than 32 values, the commit is aborted with a `TooLargeError`
        as its cause. A thread instead keeps its framework, its users and whatever else fits, and
        gets `"overflow": "true"`.

        Args:
            agent_id: The agent. Its first write creates it.
            set: Attributes whose values replace the old ones.
            add: Attributes whose values are added to the old ones.
            remove: The names of the attributes to remove first.
            sort_key: As in `set_attributes`, but a higher old sort key stays.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid or exceeds the limits of `set_attributes`,
                or the transaction is full. It stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        update = state.AttributesUpdate(
            set=wire_attributes.pairs(set, "set"),
            add=wire_attributes.pairs(add, "add"),
            remove=wire_attributes.names(remove),
            sort_key=wire_attributes.sort_key(sort_key),
        )
        update.remove[:] = wire_attributes.names([*update.remove, *wire_attributes.emptied(set)])
        self._buffer_attributes(agent_id, update, namespace)

    def _buffer_attributes(
        self, agent_id: str, update: state.AttributesUpdate, namespace: str | None
    ) -> None:
        self._check_usable()
        self._check_operation_limit()
        if self._attribute_updates == limits.TRANSACTION_ATTRIBUTE_UPDATES_MAX:
            raise _too_many("attribute_updates", limits.TRANSACTION_ATTRIBUTE_UPDATES_MAX)
        change = state.SystemChange(update_attributes=update)
        message = self._request(state.Operation, namespace, agent_id=agent_id, system_change=change)
        self._operations.append(commits.field(commits.OPERATION, message.SerializeToString()))
        self._attribute_updates += 1

    def own(self, agent_id: str, ownership: Ownership, *, namespace: str | None = None) -> None:
        """Buffer the declaration that an integration owns some keys of an agent.

        Merges, rollbacks, reverts, loads and the editing commands then reject what would corrupt
        those keys, in any process. Forks inherit the declaration, and removing the agent ends it.
        It replaces one with the same name. If that is equal, no version is added, so an
        integration may declare its keys in every transaction.

        Args:
            agent_id: The agent.
            ownership: The keys, and the operations that they allow.
            namespace: Overrides the transaction's namespace.

        Raises:
            InvalidRequestError: An argument is invalid, or the transaction is full. It stays
                usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        if not isinstance(ownership, Ownership):
            raise errors.InvalidRequestError(f"ownership is {ownership!r:.60}; pass an Ownership")
        self._buffer_system_change(agent_id, ownership, namespace=namespace)

    def remove_agent(self, agent_id: str, *, erase: bool = False) -> None:
        """Buffer the removal of an agent, conditional on this transaction's reads.

        It must be the transaction's only operation.

        Args:
            agent_id: The agent. If it does not exist, `commit` raises a TransactionAbortedError
                whose cause is an AgentNotFoundError.
            erase: Also erase all its history, which its forks lose too. Unlike `client.erase`, this
                neither looks for copies nor waits until the members have cleared their disks.

        Raises:
            InvalidRequestError: An argument is invalid or too large, or the transaction is full. It
                stays usable.
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        self._check_no_idempotency_key("remove_agent")
        if erase:
            self._buffer_system_change(agent_id, ErasureChange())
        self._buffer_system_change(agent_id, RemovalChange())

    def acknowledge(self, subscription: Subscriber, event: ReplayEvent | int) -> None:
        """Acknowledge all events of a subscription up to one, atomically with this commit.

        This gives exactly-once processing for writes to the cluster. `commit` raises a
        CursorMovedError if another subscriber moved the cursor.

        Args:
            subscription: The subscription that delivered the event.
            event: The event, or its commit_ts.

        Raises:
            TransactionError: The transaction has ended, or its outcome is unknown.
        """
        self._check_usable()
        self._check_no_idempotency_key("acknowledge")
        position = subscription._position_for(event)
        moves = [move.position for _, other, move in self._acknowledged if other is subscription]
        if position is not None and position > max(moves, default=-1):
            self._acknowledge(subscription, subscription._change_to(position))

    def abort(self) -> None:
        """Discard the transaction. Calling this again has no effect.

        Raises:
            TransactionFinishedError: It has already committed.
            OutcomeUnknownError: A commit was sent, and its outcome is unknown.
        """
        if self._state == COMMITTED:
            raise errors.TransactionFinishedError(
                f"transaction {self.txn_id} is committed and cannot be aborted"
            )
        if self._is_in_doubt():
            raise errors.OutcomeUnknownError(
                f"transaction {self.txn_id} was sent and may be committed; call commit() again to"
                " find out"
            )
        if self._state == OPEN:
            self._end(ABORTED)

    # -- State -------------------------------------------------------------------------------------

    def _is_unfinished(self) -> bool:
        return self._state != COMMITTED and self._state != ABORTED

    # `warn` is bound here because modules may be gone at interpreter shutdown.
    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:
        # It has no operations if its scope rejected it before __init__ ran.
        if self._state == OPEN and vars(self).get("_operations") and not self._commit_attempted:
            message = f"{self!r} was never committed, so nothing was written"
            warn(f"{message}: call commit(), or use `with`", RuntimeWarning, stacklevel=2)

    def _set_idempotency_key(self, key: str) -> None:
        if isinstance(key, RetryKey):
            self._retry_key, self.txn_id = key, key.txn_id(self.namespace)
        else:
            self._idempotency_key = IdempotencyKey(self.namespace, key)

    def _mark_step(self, action: str, agent_id: str, *names: object) -> bool:
        """Make this a step of the current `keyed_request`. Return whether there is one."""
        self._idempotency_key = step_key(self.namespace, action, agent_id, *names)
        return self._idempotency_key is not None

    def _check_no_idempotency_key(self, method: str) -> None:
        if self._idempotency_key is not None and not self._idempotency_key.is_step:
            raise errors.InvalidRequestError(f"{method}() cannot be combined with idempotency_key")

    def _abort_on_error(self) -> None:
        """Abort, unless a commit was sent whose outcome is unknown."""
        if self._is_unfinished() and not self._is_in_doubt():
            self._end(ABORTED)

    def _check_usable(self) -> None:
        if self._state == OPEN and self._pending is None and self._expires_s is None:
            return
        if self._state in (COMMITTED, ABORTED):
            raise errors.TransactionFinishedError(
                f"transaction {self.txn_id} is already {self._state}; begin a new one"
            )
        if self._is_in_doubt():
            raise errors.OutcomeUnknownError(
                f"transaction {self.txn_id} was sent and may be committed; only commit() is allowed"
            )
        expired = self._expires_s is not None and time.monotonic() >= self._expires_s
        if expired or self._state == EXPIRED:
            self._end(EXPIRED)
            raise errors.TransactionExpiredError(
                f"transaction {self.txn_id} expired before its commit; nothing was written, begin a"
                " new one"
            )

    def _is_in_doubt(self) -> bool:
        """Whether a commit was sent and its outcome is unknown."""
        if self._pending is None or self._state == COMMITTED:
            return False
        return self._pending.may_have_committed

    def _end(self, state: str) -> None:
        self._state = state
        # This also releases its op id.
        self._pending = None

    def __repr__(self) -> str:
        count = len(self._operations)
        return f"<{type(self).__name__} {self.txn_id}: {self._state}, {count} operations>"

    # -- Buffering --------------------------------------------------------------------------------

    def _address(self, agent_id: str, key: str, namespace: str | None) -> KeyAddress:
        return commits.key_address(
            self.namespace if namespace is None else self._named(namespace), agent_id, key
        )

    def _named(self, namespace: str) -> str:
        """Return a namespace that a call names. If it is another, a rerun must be told its own."""
        if namespace != self.namespace and self._is_applications:
            self._inputs().names_another_namespace = True
        return namespace

    def _request(self, kind: type[Any], namespace: str | None, **fields: Any) -> Any:
        namespace = self.namespace if namespace is None else self._named(namespace)
        return requests.build(kind, namespace=namespace, **fields)

    def _buffer(
        self,
        address: KeyAddress,
        value: Encoded | None,
        if_version: int | None,
        if_absent: bool,
        if_unchanged_since: int | None,
        ttl: float | timedelta | None = None,
    ) -> None:
        self._check_operation_limit()
        ttl_us = self._ttl_us(ttl)
        if if_version is not None or if_absent or if_unchanged_since is not None:
            self._add_conditions(address, if_version, if_absent, if_unchanged_since)
        elif self._outside is not None:
            self._outside.note_overwrite(address)
        self._operations.append(commits.operation(address, value, ttl_us))
        self._written[address] = value

    def _buffer_action(
        self,
        address: bytes,
        value: Encoded,
        ttl: float | timedelta | None,
        action: int,
        result: OperationResult,
    ) -> None:
        self._check_operation_limit()
        ttl_us = self._ttl_us(ttl)
        self._results = self._results or {}
        self._results[len(self._operations)] = result
        self._operations.append(commits.operation(address, value, ttl_us, action))

    def _ttl_us(self, ttl: float | timedelta | None) -> int:
        if ttl is None:
            return 0
        return requests.checked_us(ttl, "ttl", limits.TTL_US_MIN, limits.TTL_US_MAX)

    def _buffer_system_change(
        self,
        agent_id: str,
        change: SystemChange,
        *,
        if_version: int | None = None,
        namespace: str | None = None,
    ) -> None:
        """Buffer a system record.

        Cursors and rules have no agent. Users, roles and revocations have no namespace.
        """
        self._check_operation_limit()
        fields: dict[str, Any] = {"agent_id": agent_id} if agent_id else {}
        encoded = requests.system_change(change, if_version)
        message = self._request(state.Operation, namespace, system_change=encoded, **fields)
        if change.kind in ("user", "role", "revocation"):
            message.ClearField("namespace")
        self._operations.append(commits.field(commits.OPERATION, message.SerializeToString()))

    def _acknowledge(self, subscription: Subscriber, change: CursorChange) -> None:
        self._buffer_system_change(
            "", change, if_version=subscription.version, namespace=subscription.namespace
        )
        self._acknowledged += ((len(self._operations) - 1, subscription, change),)

    def _check_operation_limit(self) -> None:
        if len(self._operations) >= limits.TRANSACTION_OPERATIONS_MAX:
            raise _too_many("operations", limits.TRANSACTION_OPERATIONS_MAX)

    def _add_conditions(
        self, address: KeyAddress, version: int | None, absent: bool, unchanged_since: int | None
    ) -> bool:
        """Add the given preconditions, and return whether there were any."""
        if version is not None:
            expected = requests.checked_number(version, "version")
            self._require(commits.expects_version(address, expected))
        if absent:
            self._require(commits.expects_absent(address))
        if unchanged_since is not None:
            since = requests.checked_number(unchanged_since, "unchanged_since")
            self._require(commits.expects_unchanged_since(address, since))
        return version is not None or absent or unchanged_since is not None

    def _require(self, precondition: bytes) -> None:
        if len(self._preconditions) >= limits.TRANSACTION_PRECONDITIONS_MAX:
            raise _too_many("preconditions", limits.TRANSACTION_PRECONDITIONS_MAX)
        self._preconditions.append(precondition)

    # -- The read set -----------------------------------------------------------------------------

    def _record_read(self, address: KeyAddress, stored: Stored) -> None:
        """Add a key to the read set. Its first read counts."""
        if address not in self._read:
            self._require(commits.expects_version(address, stored[0].version))
            self._read[address] = stored

    def _require_unwritten(self, agent_id: str, prefix: str, since: int) -> None:
        """Fail the commit if any key with the prefix was written after commit_ts `since`."""
        self._read_at = since
        self._require_range(self.namespace, agent_id, prefix, "", "", False, since)

    def _require_read(self, namespace: str, agent_id: str, record: StateResult) -> None:
        """Add a key that was read outside this transaction to its read set."""
        address = self._address(agent_id, record.key, namespace)
        self._record_read(address, (state.Record(version=record.version), record.served_at))
        if self._read[address][0].version != record.version:
            self._require(commits.expects_version(address, record.version))

    def _require_range(
        self,
        namespace: str,
        agent_id: str,
        prefix: str,
        after: str,
        last: str,
        reverse: bool,
        served_at: int,
    ) -> None:
        """Fail the commit if a key in a range was written after commit_ts `served_at`."""
        key_range = state.KeyRange(
            namespace=requests.checked_name(self._named(namespace), "namespace"),
            agent_id=requests.checked_name(agent_id, "agent_id"),
            prefix=requests.checked_name(prefix, "prefix", empty=True),
            after=after,
            last=last,
            reverse=reverse,
            commit_ts=served_at,
        )
        encoded = commits.field(commits.RANGE, key_range.SerializeToString())
        if encoded in self._ranges:
            return
        if len(self._ranges) == limits.TRANSACTION_RANGES_MAX:
            raise _too_many("ranges", limits.TRANSACTION_RANGES_MAX)
        self._ranges += (encoded,)


def _too_many(items: str, maximum: int) -> errors.TooLargeError:
    """Return the error for a transaction that exceeds a count limit."""
    return errors.TooLargeError(
        f"one transaction holds at most {maximum} {items} (transaction_{items}_max); split it",
        f"transaction_{items}_max",
        maximum,
        maximum + 1,
    )
