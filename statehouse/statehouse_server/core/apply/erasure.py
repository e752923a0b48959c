"""Erases values in bounded steps: the event comes first, then each log entry does a part.

Nobody reads or writes the agent meanwhile, so all see the values before the event, or none. A step
leaves of a record what its event says of it: kind, time and digest. Each key that held a value ends
with a delete that belongs to the event.

A step reads what is stored, and what it writes is read by nobody: the store writes all changes
before an entry with a step, and those of the entry before the next one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct, msgpack, structs

from statehouse_server.core import codec, feature_levels, limits
from statehouse_server.core.erasures import LATEST_COMMIT_TS, erasures_of
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    number_of,
    record_key,
    record_place,
    u64,
)
from statehouse_server.core.model import Kind

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.erasures import StoredErasure
    from statehouse_server.core.system_records import Erasure
    from statehouse_server.core.view import Delete, Put, StoredRows, View

_TOMBSTONE: Final = Kind.TOMBSTONE.value
_WITHOUT_VALUE: Final = (_TOMBSTONE, codec.TRIMMED)
_BEHIND_MARKS: Final = b"\x01"
_DONE: Final = b"\xff"
"""No agent's key begins with it."""


class Job(Struct, frozen=True, array_like=True, gc=False):
    """An erasure under way; stored under its agent."""

    commit_ts: int
    """Of its event."""
    committed_at_us: int
    before: int
    """Only versions of earlier commits are erased."""
    prefix: bytes
    """What the names of the keys begin with, as they are stored behind the agent."""
    level: int = 0
    """0: the agent's own records; then the keys that it inherits from each ancestor."""
    start: bytes = b""
    """The row to go on with; empty: the first of the level."""


_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Job).decode


def new_job(agent: bytes, erasure: Erasure, commit_ts: int, committed_at_us: int) -> Put:
    """Returns the row that lets an erasure begin."""
    before = erasure.before or commit_ts
    job = Job(commit_ts, committed_at_us, before, erasure.stored_prefix)
    return Table.ERASURES, agent, _encode(job)


def done_key(commit_ts: int) -> bytes:
    """The key of the row that stays of an erasure; it holds the agent's key."""
    return _DONE + u64(commit_ts)


def erased_between(rows: StoredRows, after: int, through: int) -> dict[bytes, int]:
    """Returns when agents, by their keys, were erased last: after < commit_ts <= through."""
    erased, start, end = {}, done_key(after + 1), done_key(through)
    while (found := rows.first(Table.ERASURES, start)) is not None and found[0] <= end:
        erased[found[1]] = number_of(found[0])
        start = found[0] + b"\x00"
    return erased


def completed_erasures(rows: StoredRows, agent: bytes, after: int) -> Iterator[StoredErasure]:
    """Yields the completed erasures of an agent that were committed after `after`.

    One that is under way must still find the keys that it is to delete. An erasure completes in
    an apply of its own, so the result does not depend on how log entries are batched.
    """
    job = rows.get(Table.ERASURES, agent)
    last = LATEST_COMMIT_TS if job is None else _decode(job).commit_ts - 1
    return erasures_of(rows, agent, after, last)


class Step:
    """One step of the first erasure in the order of agents."""

    def __init__(self, view: View, commits: Commits) -> None:
        self.puts: list[Put] = []
        self.deletes: list[Delete] = []
        self._view = view
        self._commits = commits
        self._rows_left = limits.ERASURE_ROWS_MAX

    def run(self) -> int:
        """Does the step; returns the commit_ts of the erasure if it is done, else 0."""
        row = self._view.first(Table.ERASURES, b"")
        if row is None or row[0].startswith(_DONE):
            return 0
        agent, job = row[0], _decode(row[1])
        ancestry = self._commits.agents.ancestry(agent)
        while self._rows_left:
            if job.level > len(ancestry):
                self.deletes.append((Table.ERASURES, agent))
                self.puts.append((Table.ERASURES, done_key(job.commit_ts), agent))
                return int(job.commit_ts)
            if job.level == 0:
                start = self._erase_records(agent, job)
            else:
                start = self._delete_inherited(agent, ancestry[job.level - 1].agent, job)
            level = job.level if start else job.level + 1
            job = structs.replace(job, level=level, start=start)
        self.puts.append((Table.ERASURES, agent, _encode(job)))
        return 0

    def _erase_records(self, agent: bytes, job: Job) -> bytes:
        """Erases records of the agent; returns where to go on, b"" at the end."""
        for key, row in self._rows(Table.RECORDS, agent, job):
            commit_ts, version = record_place(key)
            if commit_ts < job.before and codec.decode_record_header(row)[0] not in _WITHOUT_VALUE:
                self.puts.append((Table.RECORDS, key, codec.erased_record(row)))
                latest = self._commits.latest_of(agent, key[:-PLACE_BYTES])
                # An earlier generation's value that is inherited may already be masked.
                if latest and latest[:2] == (version, commit_ts) and latest[2] != _TOMBSTONE:
                    self._delete_key(key[:-PLACE_BYTES], version, job)
            if not self._rows_left:
                return key + b"\x00"
        return b""

    def _delete_inherited(self, agent: bytes, ancestor: bytes, job: Job) -> bytes:
        """Deletes keys that a fork inherits; their values stay in the ancestor, and are masked."""
        for key, _ in self._rows(Table.LATEST, ancestor, job):
            own = agent + key[len(ancestor) :]
            latest = self._commits.latest_of(agent, own)
            if latest is not None and latest[2] != _TOMBSTONE and latest[1] < job.before:
                self._delete_key(own, latest[0], job)
            if not self._rows_left:
                return key + b"\x00"
        return b""

    def _rows(self, table: Table, agent: bytes, job: Job) -> Iterator[tuple[bytes, bytes]]:
        inside = agent + job.prefix
        start = job.start or (inside if job.prefix else agent + _BEHIND_MARKS)
        while (found := self._view.first(table, start)) is not None:
            if not found[0].startswith(inside):
                return
            self._rows_left -= 1
            yield found
            start = found[0] + b"\x00"

    def _delete_key(self, key: bytes, version: int, job: Job) -> None:
        """Ends a key with a delete at the erasure's commit_ts."""
        header = codec.encode_record_header(_TOMBSTONE, job.committed_at_us, salted=False)
        latest = (version + 1, job.commit_ts, _TOMBSTONE, job.committed_at_us)
        if self._commits.level >= feature_levels.ERASED_VERSION_LEVEL:
            self._commits.version = max(self._commits.version, version + 1)
        self.puts.append((Table.RECORDS, record_key(key, job.commit_ts, version + 1), header))
        self._commits.written[key] = latest
        self.deletes.append((Table.LIVE, key))
