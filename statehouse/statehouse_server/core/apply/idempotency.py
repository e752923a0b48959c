"""Idempotency keys that applications choose: each user commits at most once per key.

A user's keys form a queue. One leaves it only when it is older than IDEMPOTENCY_WINDOW_US in commit
time and USER_IDEMPOTENCY_KEYS_MAX newer ones exist. No row depends on a value: a repeat is compared
with the records of the first commit, so an erasure leaves nothing here to test a guess against.

The rows of `Table.IDEMPOTENCY_KEYS`:

"k", user, key digest  the key's `Use`
"n", user, number      the key digest; numbers ascend in commit order
"u", user              the first number, and the one after the last
"""

from collections.abc import Sequence
from hashlib import sha256
from struct import Struct as Packed
from typing import Final, NamedTuple

from statehouse_server.core import codec, limits
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.apply.sessions import result_of_writes
from statehouse_server.core.errors import InvariantViolation, Reason
from statehouse_server.core.keys import Table, terminated, u64
from statehouse_server.core.model import (
    Action,
    CommitResult,
    Committed,
    Operation,
    OperationResult,
    Rejected,
    Transaction,
)
from statehouse_server.core.system_records import PREFIX
from statehouse_server.core.view import Delete, Put, StoredRows

USERS: Final = b"u"
"""The prefix of the rows that hold the bounds of each user's queue."""

_TABLE: Final = Table.IDEMPOTENCY_KEYS
_DIGEST_BYTES: Final = 16
_USE: Final = Packed(f">QQ{_DIGEST_BYTES}s")
_BOUNDS: Final = Packed(">QQ")
_WITH_RESULTS: Final = (Action.APPEND, Action.ADD, Action.CREATE)
_EVICTIONS_MAX: Final = 2
"""More than one for each new key, so that a queue above the limit shrinks."""


class Use(NamedTuple):
    """The commit that used a key."""

    commit_ts: int
    committed_at_us: int
    outline: bytes
    """A digest of the operations without their values."""


def key_digest(namespace: str, key: str) -> bytes:
    """Identifies a key among those of its user. The key itself is never stored."""
    return sha256(terminated(namespace) + key.encode()).digest()[:_DIGEST_BYTES]


class IdempotencyKeys:
    """The keys of all users as of the last applied transaction."""

    def __init__(self, rows: StoredRows) -> None:
        self._rows = rows
        self._changed: dict[bytes, bytes | None] = {}
        """The rows changed in this batch; None if deleted."""

    def find(self, user: str, digest: bytes) -> Use | None:
        """Returns the commit in which the user used this key, if any."""
        row = self._get(_use_key(user, digest))
        return None if row is None else Use(*_USE.unpack(row))

    def is_full(self, user: str, now_us: int) -> bool:
        """Whether another key would take the user above the limit."""
        first, end = self._bounds(user)
        is_at_limit = end - first >= limits.USER_IDEMPOTENCY_KEYS_MAX
        return is_at_limit and not self._is_evictable(user, first, end, now_us)

    def add(self, user: str, digest: bytes, transaction: Transaction, result: Committed) -> None:
        """Records the use of a key that `find` did not find."""
        first, end = self._bounds(user)
        for _ in range(_EVICTIONS_MAX):
            if self._is_evictable(user, first, end, result.committed_at_us):
                self._delete(user, first)
                first += 1
        use = Use(result.commit_ts, result.committed_at_us, _outline(transaction.operations))
        self._changed[_use_key(user, digest)] = _USE.pack(*use)
        self._changed[_number_key(user, end)] = digest
        self._set_bounds(user, first, end + 1)

    def roll_back(self, user: str, last: int) -> None:
        """Frees the keys that the user used after commit_ts `last`."""
        first, end = self._bounds(user)
        while first < end and self._entry(user, end - 1)[1].commit_ts > last:
            end -= 1
            self._delete(user, end)
        self._set_bounds(user, first, end)

    def add_rows(self, puts: list[Put], deletes: list[Delete]) -> None:
        """Adds the changed rows."""
        for key, row in self._changed.items():
            if row is None:
                deletes.append((_TABLE, key))
            else:
                puts.append((_TABLE, key, row))

    def _is_evictable(self, user: str, first: int, end: int, now_us: int) -> bool:
        if end - first < limits.USER_IDEMPOTENCY_KEYS_MAX:
            return False
        return self._entry(user, first)[1].committed_at_us < now_us - limits.IDEMPOTENCY_WINDOW_US

    def _entry(self, user: str, number: int) -> tuple[bytes, Use]:
        digest = self._get(_number_key(user, number)) or b""
        use = self.find(user, digest)
        if use is None:
            raise InvariantViolation(f"idempotency key {number} of {user!r} is not in the store")
        return digest, use

    def _delete(self, user: str, number: int) -> None:
        digest, _ = self._entry(user, number)
        self._changed[_use_key(user, digest)] = self._changed[_number_key(user, number)] = None

    def _bounds(self, user: str) -> tuple[int, int]:
        row = self._get(USERS + terminated(user))
        return (0, 0) if row is None else _BOUNDS.unpack(row)

    def _set_bounds(self, user: str, first: int, end: int) -> None:
        self._changed[USERS + terminated(user)] = _BOUNDS.pack(first, end) if first < end else None

    def _get(self, key: bytes) -> bytes | None:
        return self._changed[key] if key in self._changed else self._rows.get(_TABLE, key)


def repeat_result(use: Use, transaction: Transaction, commits: Commits) -> CommitResult:
    """Answers a transaction whose key was used. Values that no longer exist are not compared."""
    operations = transaction.operations
    if _outline(operations) != use.outline:
        return _reused(use)
    event_row = commits.stored_event_row(use.commit_ts)
    if event_row is None or is_compacted_range(event_row):
        if any(
            operation.action in _WITH_RESULTS and not operation.key.startswith(PREFIX)
            for operation in operations
        ):
            return _results_gone(use)
        return Committed(use.commit_ts, use.committed_at_us, (0,) * len(operations), (), True)
    first = result_of_writes(codec.decode_event(event_row), transaction, commits.records)
    if first is None:
        return _reused(use)
    if any(result == OperationResult(result.index) for result in first.results):
        return _results_gone(use)  # The sum of an increment was erased or trimmed.
    return Committed(first.commit_ts, first.committed_at_us, first.versions, first.results, True)


def too_many_keys(user: str) -> Rejected:
    """The rejection of a new key while `is_full`."""
    return Rejected(
        Reason.OVERLOADED.value,
        f"{user} exceeded user_idempotency_keys_max = {limits.USER_IDEMPOTENCY_KEYS_MAX} within "
        f"{limits.IDEMPOTENCY_WINDOW_US // 3_600_000_000} hours; nothing was written: wait until "
        "the oldest keys are older than that",
    )


def _reused(use: Use) -> Rejected:
    return Rejected(
        Reason.IDEMPOTENCY_KEY_REUSED.value,
        f"this idempotency key already committed at commit_ts {use.commit_ts}, with different "
        "writes; this call wrote nothing: read that commit, and if it was for the same request, "
        "treat the request as done",
        earliest=use.commit_ts,
    )


def _results_gone(use: Use) -> Rejected:
    return Rejected(
        Reason.ALREADY_COMMITTED.value,
        f"this idempotency key already committed at commit_ts {use.commit_ts}, but its results "
        "were erased or trimmed; this call wrote nothing: treat the request as done",
        earliest=use.commit_ts,
    )


def _outline(operations: Sequence[Operation]) -> bytes:
    digest = sha256()
    for operation in operations:
        for name in (operation.namespace, operation.agent_id, operation.key):
            digest.update(terminated(name))
        digest.update(bytes([operation.kind, operation.action]) + u64(operation.ttl_us))
    return digest.digest()[:_DIGEST_BYTES]


def _use_key(user: str, digest: bytes) -> bytes:
    return b"k" + terminated(user) + digest


def _number_key(user: str, number: int) -> bytes:
    return b"n" + terminated(user) + u64(number)
