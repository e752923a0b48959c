"""Turns appends, sums and conditional writes into plain writes.

Their results depend on the state just before the commit, so they are decided here. An operation
sees what earlier ones of its transaction did.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from statehouse_server.core.codec import record_value, value_digest
from statehouse_server.core.errors import Reason
from statehouse_server.core.feature_levels import GENERATION_LEVEL
from statehouse_server.core.keys import agent_key, terminated
from statehouse_server.core.model import (
    Action,
    ActionRow,
    Conflict,
    EventOperationRow,
    Expectation,
    Kind,
    Operation,
    OperationResult,
    Precondition,
    Rejected,
)
from statehouse_server.core.validation import whole_number

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.model import Committed, Transaction


NUMBER_MAX = 2**63 - 1
_PLACES = 10_000
_TOMBSTONE, _JSON = Kind.TOMBSTONE.value, Kind.JSON.value
_KINDS = {'"': "string", "[": "array", "{": "object", "t": "boolean", "f": "boolean", "n": "null"}
"""What JSON text is, by its first character; else it is a number."""


class _Refusal(Exception):
    """The transaction cannot be committed."""

    def __init__(self, reason: Reason, message: str, *conflicts: Conflict) -> None:
        self.refused = Rejected(reason.value, f"{message}; nothing was written", conflicts)


class _State(NamedTuple):
    """What a key holds before an operation."""

    version: int
    """0: it was never written."""
    commit_ts: int
    kind: int
    """TOMBSTONE: nothing."""


class Writes:
    """The plain writes of a transaction, and what its event and its answer say of the others."""

    def __init__(self, transaction: Transaction, commits: Commits) -> None:
        """commits: the state before the transaction, which this does not change."""
        self.operations: list[Operation] = []
        self.salts: list[bytes] = []
        """One for each operation that is no delete."""
        self.actions: list[ActionRow] = []
        self.results: list[OperationResult] = []
        self.refused: Rejected | None = None
        self._skipped: dict[int, int] = {}
        """The versions that were there, by place."""
        self._commits = commits
        self._commit_ts = commits.commit_ts + 1
        self._written: dict[bytes, list[Operation]] = {}
        """The writes of each key so far."""
        try:
            for place, operation in enumerate(transaction.operations):
                self._add(place, operation)
        except _Refusal as refusal:
            self.refused = refusal.refused

    def answer(self, committed: Committed) -> Committed:
        """Returns the answer to the whole transaction from that to its writes."""
        written = iter(committed.versions)
        count = len(self.operations) + len(self._skipped)
        versions = [self._skipped.get(place) or next(written) for place in range(count)]
        return msgspec.structs.replace(
            committed, versions=tuple(versions), results=tuple(self.results)
        )

    def ttls(self) -> Iterator[tuple[bytes, int]]:
        """Yields the keys that hold a value with a ttl, as the last write to each says."""
        for key, writes in self._written.items():
            if writes[-1].ttl_us:
                yield key, writes[-1].ttl_us

    def _add(self, place: int, operation: Operation) -> None:
        action, ttl_us = operation.action, operation.ttl_us
        agent = agent_key(operation.namespace, operation.agent_id)
        if action == Action.APPEND:
            operation = self._appended(place, operation, agent)
        key = agent + terminated(operation.key)
        if action == Action.CREATE:
            old = self._state(agent, key)
            if old.kind != _TOMBSTONE:
                self._skip(place, operation, old)
                return
        digest = b""
        if operation.kind != _TOMBSTONE:
            salt = next(self._commits.salts)
            self.salts.append(salt)
            if action == Action.ADD:
                digest = value_digest(salt + operation.value)
                operation = self._sum(place, operation, agent, key)
        self._written.setdefault(key, []).append(operation)
        self.operations.append(operation)
        if action or ttl_us:
            self.actions.append(ActionRow(place, action, ttl_us, digest))

    def _state(self, agent: bytes, key: bytes) -> _State:
        version, commit_ts, kind, _ = self._commits.latest_of(agent, key) or (0, 0, _TOMBSTONE, 0)
        written = self._written.get(key)
        if written is None:
            return _State(version, commit_ts, kind)
        if self._commits.level >= GENERATION_LEVEL:
            version = max(version, self._commits.agents.version_floor(agent))
        return _State(version + len(written), self._commit_ts, written[-1].kind)

    def _value(self, agent: bytes, key: bytes) -> bytes:
        if key in self._written:
            return self._written[key][-1].value
        version = self._commits.version_of(agent, key)
        return b"" if version is None else record_value(version[1])

    def _skip(self, place: int, operation: Operation, old: _State) -> None:
        row = EventOperationRow(
            operation.namespace, operation.agent_id, operation.key, old.version, old.kind, b""
        )
        self.actions.append(ActionRow(place, Action.CREATE.value, operation.ttl_us, skipped=row))
        self.results.append(OperationResult(place, skipped=True))
        self._skipped[place] = old.version

    def _appended(self, place: int, operation: Operation, agent: bytes) -> Operation:
        """Completes the key: commit_ts and place, or the next place that nobody has taken."""
        for number in range(place, _PLACES):
            key = f"{operation.key}{self._commit_ts:016}-{number:04}"
            if self._state(agent, agent + terminated(key)).kind == _TOMBSTONE:
                self.results.append(OperationResult(place, key=key))
                return msgspec.structs.replace(operation, key=key)
        raise _Refusal(
            Reason.CONFLICT,
            f"all keys of agent {operation.agent_id!r} that begin with "
            f"{operation.key}{self._commit_ts:016} exist; append again",
        )

    def _sum(self, place: int, operation: Operation, agent: bytes, key: bytes) -> Operation:
        old, value = self._state(agent, key), self._value(agent, key)
        before = 0 if old.kind == _TOMBSTONE else whole_number(old.kind, value)
        number = (before or 0) + msgspec.json.decode(operation.value, type=int)
        if before is not None and -NUMBER_MAX - 1 <= number <= NUMBER_MAX:
            self.results.append(OperationResult(place, number=number))
            return msgspec.structs.replace(operation, kind=_JSON, value=str(number).encode())
        # Refusals are stored for retries, so they must not hold the value, which may be erased.
        holds = _kind_of(old.kind, value)
        what = f"key {operation.key!r} of agent {operation.agent_id!r}"
        fault = f"{what} holds a value of type {holds}, no whole number of 64 bits to add to"
        if before is not None:
            fault = f"the sum in {what} would leave the range of 64 bits"
        names = operation.namespace, operation.agent_id, operation.key
        asked = Precondition(*names, Expectation.VERSION.value, old.version)
        conflict = Conflict(asked, old.version, old.commit_ts, old.kind != _TOMBSTONE, holds)
        raise _Refusal(Reason.NOT_A_NUMBER, fault, conflict)


def _kind_of(kind: int, value: bytes) -> str:
    if kind == _TOMBSTONE:
        return ""
    if kind != _JSON:
        return "bytes"
    text = value.decode(errors="replace").lstrip()
    return _KINDS.get(text[:1]) or ("float" if set(text) & set(".eE") else "integer")
