"""Decides which versions an erasure covers.

An erasure destroys the versions that its agent stores. It cannot destroy those that a fork only
inherits, because the ancestor still needs them. They are masked instead: every read through that
fork treats them as erased. Masks are not stored; they follow from the erasure marks of the forks
between the reader and the ancestor. See docs/decisions/0035.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from statehouse_server.core import codec, system_records
from statehouse_server.core.keys import Table, record_key, record_place, terminated
from statehouse_server.core.model import Kind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from statehouse_server.core.codec import Latest
    from statehouse_server.core.view import StoredRows

LATEST_COMMIT_TS = 2**64 - 1
"""Later than any commit."""
_ERASURE = terminated(system_records.ERASED)
_MARK = system_records.PREFIX.encode()
_TOMBSTONE = Kind.TOMBSTONE.value


class StoredErasure(NamedTuple):
    """A committed erasure."""

    commit_ts: int
    before: int
    """It covers the versions of earlier commits."""
    prefix: bytes
    """It covers the keys whose encoded names start with this."""


def erasures_of(
    rows: StoredRows, agent: bytes, after: int = 0, last: int = LATEST_COMMIT_TS
) -> Iterator[StoredErasure]:
    """Yields an agent's erasures with after < commit_ts <= last, the newest first."""
    key = agent + _ERASURE
    start = record_key(key, last)
    while (found := rows.first(Table.RECORDS, start)) is not None and found[0].startswith(key):
        commit_ts, _ = record_place(found[0])
        if commit_ts <= after:
            return
        erasure = system_records.erasure_of(codec.record_value(found[1]))
        yield StoredErasure(commit_ts, erasure.before or commit_ts, erasure.stored_prefix)
        start = found[0] + b"\x00"


class Mask:
    """The versions of an ancestor that a fork may no longer read."""

    def __init__(self, before: dict[bytes, int]) -> None:
        """before: for each prefix of encoded names, the first commit_ts that is not masked."""
        self._before = before
        self._lengths = {len(prefix) for prefix in before}

    def __bool__(self) -> bool:
        return bool(self._before)

    def extended(self, erasures: Iterable[StoredErasure]) -> Mask:
        """Returns a mask that also has these erasures."""
        before = dict(self._before)
        for erasure in erasures:
            before[erasure.prefix] = max(erasure.before, before.get(erasure.prefix, 0))
        return Mask(before)

    def covers(self, name: bytes, commit_ts: int) -> bool:
        """Whether a version of `commit_ts` is masked. name: encoded, without the agent."""
        if name.startswith(_MARK):
            return False
        return any(commit_ts < self._before.get(name[:length], 0) for length in self._lengths)

    def erased(self, name: bytes, latest: Latest) -> tuple[Latest, bytes] | None:
        """Returns the version and record row that replace a masked value; None: it is not one."""
        version, commit_ts, kind, committed_at_us = latest
        if kind in (_TOMBSTONE, codec.TRIMMED) or not self.covers(name, commit_ts):
            return None
        header = codec.encode_record_header(kind, committed_at_us, salted=False)
        return (version, commit_ts, _TOMBSTONE, committed_at_us), codec.erased_record(header)


NO_MASK = Mask({})
