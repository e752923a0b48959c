"""Tracks erasures, and decides which versions they cover.

An erasure destroys the versions that its agent stores. It cannot destroy those that a fork only
inherits, because the ancestor still needs them. They are masked instead: every read through that
fork treats them as erased. Masks are not stored; they follow from the erasure records of the forks
between the reader and the ancestor. See docs/design/data-lifecycle.md#the-scope-of-an-erasure.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec import Struct, msgpack

from statehouse_server.core import codec, system_records
from statehouse_server.core.codec import Latest
from statehouse_server.core.keys import (
    Table,
    decode_record_suffix,
    record_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind
from statehouse_server.core.view import StoredRows

LATEST_COMMIT_TS = 2**64 - 1
"""Later than any commit."""
_ERASURE_KEY = terminated(system_records.ERASED)
_SYSTEM_PREFIX = system_records.PREFIX.encode()
_TOMBSTONE = Kind.TOMBSTONE.value


class StoredErasure(NamedTuple):
    """A committed erasure."""

    commit_ts: int
    before: int
    """It covers the versions of earlier commits."""
    prefix: bytes
    """It covers the keys whose encoded names start with this."""
    committed_at_us: int = 0


def erasures_of(
    rows: StoredRows, agent: bytes, after: int = 0, last: int = LATEST_COMMIT_TS
) -> Iterator[StoredErasure]:
    """Yields an agent's erasures with after < commit_ts <= last, the newest first."""
    key = agent + _ERASURE_KEY
    start = record_key(key, last)
    while (row := rows.first(Table.RECORDS, start)) is not None and row[0].startswith(key):
        commit_ts, _ = decode_record_suffix(row[0])
        if commit_ts <= after:
            return
        erasure = codec.decoded(system_records.erasure_of, codec.record_value(row[1]), "erasure")
        _, time_us = codec.decode_record_header(row[1])
        yield StoredErasure(commit_ts, erasure.before or commit_ts, erasure.stored_prefix, time_us)
        start = row[0] + b"\x00"


class Mask:
    """The versions of an ancestor that a fork may no longer read."""

    def __init__(self, before: dict[bytes, int]) -> None:
        """`before` maps each encoded key prefix to the first commit_ts that is not masked."""
        self._before = before
        self._prefix_lengths = {len(prefix) for prefix in before}

    def __bool__(self) -> bool:
        return bool(self._before)

    def hides_same(self, other: Mask) -> bool:
        """Whether both masks come from erasures of the same keys and versions."""
        return self._before == other._before

    def extended(self, erasures: Iterable[StoredErasure]) -> Mask:
        """Returns a mask that also has these erasures."""
        before = dict(self._before)
        for erasure in erasures:
            before[erasure.prefix] = max(erasure.before, before.get(erasure.prefix, 0))
        return Mask(before)

    def covers(self, name: bytes, commit_ts: int) -> bool:
        """Whether the version at `commit_ts` of a key (encoded, without the agent) is masked."""
        if name.startswith(_SYSTEM_PREFIX):
            before = max(self._before.get(b"", 0), self._before.get(name, 0))
            return name == system_records.ATTRIBUTES_KEY and commit_ts < before
        return any(
            commit_ts < self._before.get(name[:length], 0) for length in self._prefix_lengths
        )

    def erased(self, name: bytes, latest: Latest) -> tuple[Latest, bytes] | None:
        """Returns the version and record row that replace a masked value; None if not masked."""
        version, commit_ts, kind, committed_at_us = latest
        if kind in (_TOMBSTONE, codec.TRIMMED) or not self.covers(name, commit_ts):
            return None
        header = codec.encode_record_header(kind, committed_at_us)
        return (version, commit_ts, _TOMBSTONE, committed_at_us), codec.erased_record(header)


NO_MASK = Mask({})


# -- Progress

DONE: Final = b"\xff"
"""The key prefix of the rows that record completed erasures. No agent key starts with it."""


class Job(Struct, frozen=True, array_like=True, gc=False):
    """An erasure in progress, stored under its agent's key."""

    commit_ts: int
    """The commit_ts of its event."""
    committed_at_us: int
    before: int
    """Only versions of earlier commits are erased."""
    prefix: bytes
    """The prefix of the keys to erase, encoded as in row keys."""
    depth: int = 0
    """0: the agent's records; n: the keys inherited from its nth ancestor; last: indexed forks."""
    start: bytes = b""
    """The row key at which to resume; empty for the first row at this depth."""

    @property
    def covers_attributes(self) -> bool:
        """Whether it erases the agent's attributes, which forks may inherit."""
        return self.prefix in (b"", system_records.ATTRIBUTES_KEY)

    def overlaps(self, prefix: bytes) -> bool:
        """Whether it may erase a key with this encoded prefix."""
        return prefix.startswith(self.prefix) or self.prefix.startswith(prefix)


encode_job = msgpack.Encoder().encode
_decode_job = msgpack.Decoder(Job).decode


def decode_job(row: bytes) -> Job:
    return codec.decoded(_decode_job, row, "erasure row")


def new_job(erasure: system_records.Erasure, commit_ts: int, committed_at_us: int) -> Job:
    """Returns the job that starts an erasure."""
    return Job(commit_ts, committed_at_us, erasure.before or commit_ts, erasure.stored_prefix)


def done_key(commit_ts: int) -> bytes:
    """Returns the key of the row that records a completed erasure; its value is the agent's key."""
    return DONE + u64(commit_ts)


def completed_erasures(rows: StoredRows, agent: bytes, after: int) -> Iterator[StoredErasure]:
    """Yields the completed erasures of an agent that were committed after `after`.

    An erasure in progress is excluded because it must still find the keys to delete. It completes
    in a batch of its own, so the result does not depend on how log entries are batched.
    """
    job = rows.get(Table.ERASURES, agent)
    last = LATEST_COMMIT_TS if job is None else decode_job(job).commit_ts - 1
    return erasures_of(rows, agent, after, last)
