"""The recorded client operations and log events that the checkers work on.

A history is a list of operations in which each client's are in program order. Times come from
`now_ns`, a clock shared by all processes of a machine. Keys are flat names, such as "agent/key".
Values are text, so JSON values are recorded in serialized form to keep 1, 1.0 and true distinct. A
value of None means deleted or never written.
"""

import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal, Self

import msgspec
from msgspec import Struct

Outcome = Literal["ok", "failed", "unknown"]

OK: Outcome = "ok"
FAILED: Outcome = "failed"
UNKNOWN: Outcome = "unknown"

now_ns = time.monotonic_ns


class MalformedHistory(Exception):
    """The recording is invalid, so it says nothing about the system under test."""


class Write(Struct, frozen=True, array_like=True, gc=False):
    """One write of a commit; a value of None is a delete."""

    key: str
    value: str | None


class Precondition(Struct, frozen=True, array_like=True, gc=False):
    """A commit's condition on a key; `number` is a version or a commit_ts."""

    key: str
    expectation: Literal["version", "absent", "unchanged_since"]
    number: int = 0


class Row(Struct, frozen=True, array_like=True, gc=False):
    """A key as returned by a read. Version 0 means never written; commit_ts may be unknown."""

    key: str
    version: int
    value: str | None
    commit_ts: int | None = None


class Written(Struct, frozen=True, array_like=True, gc=False):
    """A write in the log, with the version it created."""

    key: str
    version: int
    value: str | None


class Event(Struct, frozen=True, array_like=True, gc=False):
    """A committed transaction in the log; `chain` is its hash in hex, if known."""

    commit_ts: int
    txn_id: str
    writes: tuple[Written, ...]
    committed_at_us: int = 0
    chain: str = ""


class _Operation(Struct, kw_only=True, tag_field="kind", gc=False):
    """The fields common to all operations.

    Clients are sequential. Outcomes "ok" and "failed" have a `returned_at_ns`, and "failed" means
    that the operation had no effect. An "unknown" operation may take effect at any time after its
    call, or never.
    """

    client: str
    called_at_ns: int
    returned_at_ns: int | None = None
    outcome: Outcome = UNKNOWN


class Commit(_Operation, tag="commit", gc=False):
    """A transaction. All attempts to commit it count as one operation."""

    txn_id: str
    """Unique within a history."""
    writes: tuple[Write, ...]
    preconditions: tuple[Precondition, ...] = ()
    conflict: bool = False
    """Failed because a precondition did not hold."""
    commit_ts: int = 0
    versions: tuple[int, ...] = ()
    """One per write, or empty if not recorded."""


class Get(_Operation, tag="get", gc=False):
    """A read of one or more keys at one commit_ts; `rows` are in the order of `keys`."""

    keys: tuple[str, ...]
    at: int | None = None
    """The requested commit_ts, or None for the latest."""
    stale: bool = False
    """A stale read is correct as of served_at, which may be in the past."""
    served_at: int = 0
    rows: tuple[Row, ...] = ()


class Scan(_Operation, tag="scan", gc=False):
    """A read of all live keys with a prefix, in bytewise order; otherwise like `Get`.

    A response without a served_at cannot be ordered and is not recorded.
    """

    prefix: str
    at: int | None = None
    stale: bool = False
    served_at: int = 0
    rows: tuple[Row, ...] = ()


class Replay(_Operation, tag="replay", gc=False):
    """A read of the log's events in the range (after, served_at].

    A bounded replay from the leader reports served_at like any other read. A watcher, or a reader
    that stopped early, records its last event's commit_ts as served_at and sets `stale`.
    """

    after: int
    """The exclusive start of the range."""
    prefix: str = ""
    """Restricts the replay to writes of keys with this prefix, and to events that have any."""
    stale: bool = False
    served_at: int = 0
    events: tuple[Event, ...] = ()


Read = Get | Scan | Replay
Operation = Commit | Read

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Operation).decode


class Recorder:
    """Appends operations to a JSON Lines file. Thread-safe.

    A process that may be killed records each commit twice: as unknown before sending it, and again
    with its outcome. The last line for a txn_id wins.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)
        self._lock = threading.Lock()

    def add(self, operation: Operation) -> None:
        """Write the line unbuffered, so that it survives a crash of this process."""
        line = _encode(operation) + b"\n"
        with self._lock:
            self._file.write(line)

    def close(self) -> None:
        self._file.close()


class Progress:
    """Incrementally counts the operations recorded in a directory."""

    def __init__(self, directory: Path) -> None:
        self.operations = 0
        self.successes = 0
        """Operations that succeeded."""
        self._directory = directory
        self._read_bytes: dict[Path, int] = {}

    def refresh(self) -> Self:
        for path in self._directory.glob("history-*.jsonl"):
            offset = self._read_bytes.get(path, 0)
            with path.open("rb") as file:
                file.seek(offset)
                unread = file.read()
            complete_lines = unread[: unread.rfind(b"\n") + 1]
            self._read_bytes[path] = offset + len(complete_lines)
            self.operations += complete_lines.count(b"\n")
            self.successes += complete_lines.count(b'"outcome":"ok"')
        return self


def write_history(path: Path, history: Iterable[Operation]) -> None:
    with path.open("wb") as file:
        file.writelines(_encode(operation) + b"\n" for operation in history)


def read_history(paths: Iterable[Path]) -> list[Operation]:
    """Read the operations of all files, ignoring a torn last line."""
    operations: list[Operation] = []
    for path in paths:
        lines = path.read_bytes().split(b"\n")
        for number, line in enumerate(lines[:-1], 1):
            try:
                operations.append(_decode(line))
            except msgspec.DecodeError as error:
                raise MalformedHistory(f"{path}:{number}: {error}") from error
    return _without_superseded_commits(operations)


def _without_superseded_commits(operations: list[Operation]) -> list[Operation]:
    last = {op.txn_id: op for op in operations if isinstance(op, Commit)}
    return [op for op in operations if not isinstance(op, Commit) or last[op.txn_id] is op]


def validate(history: Sequence[Operation]) -> None:
    """Raise MalformedHistory if sequential clients could not have produced the history."""
    txn_ids: set[str] = set()
    free_at_ns: dict[str, int] = {}
    for index, op in enumerate(history):
        if problem := _problem_with(op, free_at_ns.get(op.client)):
            raise MalformedHistory(f"operation {index}: {problem}: {op}")
        if isinstance(op, Commit):
            if op.txn_id in txn_ids:
                raise MalformedHistory(f"operation {index}: its txn_id was used before: {op}")
            txn_ids.add(op.txn_id)
        free_at_ns[op.client] = op.returned_at_ns or op.called_at_ns


def _problem_with(op: Operation, client_free_at_ns: int | None) -> str:
    if client_free_at_ns is not None and op.called_at_ns < client_free_at_ns:
        return "its client was still busy, or its lines are out of order"
    if op.returned_at_ns is None:
        return "" if op.outcome == UNKNOWN else "it has an outcome but no return time"
    if op.returned_at_ns < op.called_at_ns:
        return "it returned before it was called"
    if op.outcome != OK:
        return ""
    if isinstance(op, Commit):
        if op.commit_ts < 1:
            return "it was committed, but has no commit_ts"
        if op.versions and len(op.versions) != len(op.writes):
            return "it does not have one version for each write"
    elif isinstance(op, Get) and [row.key for row in op.rows] != list(op.keys):
        return "its rows do not match its keys"
    return ""
