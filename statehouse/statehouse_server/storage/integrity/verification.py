"""Checks a node's record: events against the chain, values against their events.

Events have the version, time, kind and hash of everything they wrote. First all records are
compared with all events at once: both are read in their own order, and two sums must be equal, so
nothing is looked up. So are the lists by which reads find keys. Only if the sums differ is each
event compared with its own records, to find the first fault. A fault is a result; only an
unreadable database is an error.
"""

from __future__ import annotations

import os
from itertools import chain, islice
from typing import TYPE_CHECKING

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    compacted_range_at,
    decode_compacted_range,
    is_bare,
    is_compacted_range,
    is_trimmed,
    watermark_of,
)
from statehouse_server.core.codec import GENESIS, HASH_BYTES, CodecError, event_hash
from statehouse_server.core.keys import PLACE_BYTES, Table, record_key, record_place, u64
from statehouse_server.core.query_results import VerifyRow
from statehouse_server.storage.event_values import key_of_record
from statehouse_server.storage.integrity.listing import Listing
from statehouse_server.storage.integrity.rules import Rules
from statehouse_server.storage.mvcc.erasures import Erasures
from statehouse_server.storage.table_rows import MissingRowError, YieldPoint

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from statehouse_server.core.model import EventBody, EventOperationRow
    from statehouse_server.storage.event_values import Match
    from statehouse_server.storage.events import Events
    from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
    from statehouse_server.storage.table_rows import Row, Rows

_PROGRESS_YIELDS = 16
"""It reports progress once in this many pauses."""

_HEADER = codec.RECORD_HEADER_BYTES


class _Disagrees(Exception):
    """A fault, in words."""


_FOUND = (_Disagrees, MissingRowError, CodecError)

_Levels = list[tuple[bytes, int, int]]
"""Prefixes of records, each with the commit_ts after which they count, and the last that does."""


class Verification:
    """One check and its progress."""

    def __init__(self, events: Events, rows: Rows) -> None:
        self._events = events
        self._rows = rows
        self._erasures = Erasures(rows)
        self._rules = Rules(rows)
        self._yield_point = YieldPoint()
        self._yields = 0
        self._begin()

    def _begin(self) -> None:
        self._count = self._through = self._folded = 0
        self._hash = GENESIS
        self.fault: tuple[int, str] | None = None
        """The commit_ts where a walk over events ended early, and why; reported last."""

    def everything(self, after: int, last: int, head: bytes) -> Iterator[VerifyRow | None]:
        """Checks all events after `after`, whose hash is trusted, up to `last`.

        head: the hash that the last event must have.
        """

        def walk() -> Iterator[Match]:
            return self._chain(after, last, head)

        if after:
            # For few events of a long history, a walk over all records is too much.
            return self._one_by_one(walk())
        return self._together(walk, [(b"", 0, last)])

    def agent(
        self, lineage: Lineage, names: tuple[str, str], last: int, head: bytes
    ) -> Iterator[VerifyRow | None]:
        """Checks the events of an agent up to `last`, and their values.

        names: its namespace and its own. head: the hash of the last event.
        """

        levels = lineage.last_levels(*names, last)

        def walk() -> Iterator[Match]:
            return self.events_of_agent(names[0], levels, 0, last, head)

        # Versions leave no gap, unless an earlier life of the agent had some, or they were trimmed.
        # So an event that is not listed among the agent's is missed, too.
        stretches = [(level.agent, level.since, level.through) for level in levels]
        dense = set() if lineage.trims else {level.agent for level in levels}
        dense -= {level.agent for level in levels if level.since}
        return self._together(walk, stretches, dense)

    # -- Events against the chain

    def _chain(self, after: int, last: int, head: bytes) -> Iterator[Match]:
        """Yields all events until one does not follow the one before."""
        expected = after
        try:
            fold = compacted_range_at(self._rows, after) if after else None
            if fold is not None:
                after = expected = fold.last
            chain_hash = self._hash = self._events.hash_at(after)
            self._through = after
            for key, row in self._rows.forward(Table.EVENTS, u64(after + 1), b""):
                if expected == last:
                    break
                expected += 1
                if is_compacted_range(row):
                    fold = decode_compacted_range(key, row)
                    if (fold.first, fold.previous_hash) != (expected, chain_hash):
                        raise _Disagrees(f"folded events do not follow commit_ts {expected - 1}")
                    if not self._rules.is_any:
                        raise _Disagrees("events are missing, and no rule ever said so")
                    self._folded += fold.last + 1 - fold.first
                    expected, chain_hash = fold.last, fold.hash
                    continue
                if key != u64(expected):
                    raise _Disagrees(f"the event of commit_ts {expected} is not there")
                body = _body(row, expected, chain_hash)
                chain_hash = row[:HASH_BYTES]
                yield row, body, body.operations
            if expected != last:
                expected += 1
                raise _Disagrees(f"the chain ends before commit_ts {last}")
            if chain_hash != head:
                raise _Disagrees("the last event is not the one that the head of the chain names")
        except _FOUND as fault:
            self.fault = expected, str(fault)

    def events_of_agent(
        self, namespace: str, levels: list[LineageSegment], after: int, last: int, head: bytes
    ) -> Iterator[Match]:
        """Yields an agent's events until one does not fit between those beside it: see `fault`."""
        scope = self._events.scope(namespace, levels, "")
        at = before = 0
        for commit_ts in chain(self._events.of_agent(levels, after + 1, last), [0]):
            try:
                if before and commit_ts != before + 1:
                    at = min(before + 1, last)
                    self._check_next(before, last, head)
                if not commit_ts:
                    return
                at = before = commit_ts
                previous = self._events.hash_at(commit_ts - 1)
                row = self._events.row(commit_ts)
                body = _body(row, commit_ts, previous)
            except _FOUND as fault:
                if self._trims and compacted_range_at(self._rows, commit_ts) is not None:
                    continue
                self.fault = at, str(fault)
                return
            yield row, body, scope.operations(body)

    def _check_next(self, commit_ts: int, last: int, head: bytes) -> None:
        """Checks that an event is the one on which the next was built."""
        if self._trims and compacted_range_at(self._rows, commit_ts) is not None:
            return
        chain_hash = self._events.hash_at(commit_ts)
        if commit_ts == last:
            if chain_hash != head:
                raise _Disagrees("the last event is not the one that the head of the chain names")
            return
        fold = compacted_range_at(self._rows, commit_ts + 1)
        if fold is None:
            _body(self._events.row(commit_ts + 1), commit_ts + 1, chain_hash)
        elif fold.previous_hash != chain_hash:
            raise _Disagrees(f"folded events do not follow commit_ts {commit_ts}")

    # -- Records against events: all together

    def _together(
        self,
        walk: Callable[[], Iterator[Match]],
        levels: _Levels,
        dense: Collection[bytes] = (),
    ) -> Iterator[VerifyRow | None]:
        # Sums do not depend on order. The parts have 64 bits and are keyed with a secret (Python's
        # hash of bytes is SipHash), so different records have equal sums once in 2**64 cases.
        # Clarke et al., Incremental Multiset Hash Functions, 2003.
        secret = os.urandom(16)
        expected = actual = count = 0
        due = self._yield_point.due
        # Each walk sees what was there when it began. So both begin now: what is trimmed while the
        # first one lasts would make the sums differ.
        records = self._listed_records(levels, dense)
        records = chain(list(islice(records, 1)), records)
        for row, body, operations in walk():
            commit_ts, time_us = body.commit_ts, body.committed_at_us
            salted = body.level > 1
            for one in operations:
                header = codec.encode_record_header(one.kind, time_us, salted=salted)
                expected += hash(secret + key_of_record(one, commit_ts) + header + one.digest)
            count += 1
            if due(len(row)):
                self._confirm(row, commit_ts, count)
                yield self._progress()
        if count:
            self._confirm(row, commit_ts, count)
        if self.fault is None:
            unlisted: tuple[int, str] | None = None
            for key, row, listing in records:
                if unlisted is None and (fault := listing.fault(key, row)):
                    unlisted = record_place(key)[0], fault
                if is_bare(row) and self._is_folded(key):
                    actual += not self._rules.may_trim(key)
                    continue
                kind = row[0]
                if not kind or codec.is_erased(row):
                    accounted = self._erasures.account_for(key, row)
                    if not kind and accounted:
                        continue
                    # An erased value that nobody erased makes the sums differ.
                    actual += bool(kind) and not accounted
                elif is_trimmed(row):
                    actual += not self._rules.may_trim(key)
                actual += hash(secret + key + codec.record_summary(row))
                if due(len(row)):
                    yield self._progress()
            if expected == actual:
                yield self._row(*(unlisted or (0, "")), True)
                return
        self._begin()
        yield from self._one_by_one(walk(), levels)

    def _listed_records(
        self, levels: _Levels, dense: Collection[bytes]
    ) -> Iterator[tuple[bytes, bytes, Listing]]:
        for level in levels:
            prefix, _, last = level
            listing = Listing(self._rows, prefix, last, is_dense=prefix in dense)
            for key, row in self._records([level]):
                yield key, row, listing

    def _records(self, levels: _Levels) -> Iterator[Row]:
        for prefix, since, last in levels:
            # Later commits sort first.
            first, end = record_key(b"", last), record_key(b"", since)
            for key, row in self._rows.forward(Table.RECORDS, prefix, prefix):
                if first <= key[-PLACE_BYTES:] < end:
                    yield key, row

    # -- Records against events: one by one

    def _one_by_one(
        self, walk: Iterator[Match], levels: _Levels | None = None
    ) -> Iterator[VerifyRow | None]:
        """levels: where to look for records without an event, too."""
        for row, body, operations in walk:
            size_bytes = len(row)
            try:
                for one in operations:
                    size_bytes += self._check_record(one, body)
            except _FOUND as fault:
                yield self._row(body.commit_ts, str(fault))
                return
            self._confirm(row, body.commit_ts, self._count + 1)
            if self._yield_point.due(size_bytes):
                yield self._progress()
        if self.fault is None and levels:
            yield from self._find_stray(levels)
        if self.fault is None:
            yield self._row(finished=True)
        else:
            yield self._row(*self.fault)

    def _check_record(self, operation: EventOperationRow, body: EventBody) -> int:
        """Compares a record with its event; returns its size."""
        key = key_of_record(operation, body.commit_ts)
        row = self._rows.get(Table.RECORDS, key)
        version = f"version {operation.version} of key {operation.key!r}"
        if (row is None or is_bare(row)) and self._is_folded(key):
            return 0  # Since this walk began.
        if row is None:
            raise _Disagrees(f"{version} is not in the database")
        salted = body.level > 1
        header = codec.encode_record_header(operation.kind, body.committed_at_us, salted=salted)
        facts = codec.record_summary(row)
        if facts[:_HEADER] != header:
            raise _Disagrees(f"{version} is of another kind or time")
        if facts[_HEADER:] != operation.digest:
            raise _Disagrees(f"the value of {version} has another hash")
        if is_trimmed(row) and not self._rules.may_trim(key):
            raise _Disagrees(f"{version} is trimmed, and no rule ever said so")
        if codec.is_erased(row) and not self._erasures.account_for(key, row):
            raise _Disagrees(f"the value of {version} is erased, and no erasure names it")
        return len(row)

    def _find_stray(self, levels: _Levels) -> Iterator[VerifyRow | None]:
        """Finds the first record without an event."""
        found: tuple[int, int] | None = None
        for key, row in self._records(levels):
            commit_ts, version = record_place(key)
            if (
                (found is None or commit_ts < found[0])
                and not self._has_event(key, commit_ts)
                and not (self._is_folded(key) and self._rules.may_trim(key))
                and not self._erasures.account_for(key, row)
            ):
                found = commit_ts, version
            if self._yield_point.due(len(row)):
                yield self._progress()
        if found is None:
            if not self._trims:
                self.fault = self._through, "records and events do not add up; check again"
            # Else some were trimmed between the two walks.
        else:
            commit_ts, version = found
            self.fault = commit_ts, f"there is a version {version} without an event"

    @property
    def _trims(self) -> bool:
        """Whether any history was trimmed by now."""
        return watermark_of(self._rows, EVERYTHING).events > 0

    def _is_folded(self, key: bytes) -> bool:
        """Whether the event of a record was trimmed."""
        return self._trims and compacted_range_at(self._rows, record_place(key)[0]) is not None

    def _has_event(self, key: bytes, commit_ts: int) -> bool:
        try:
            body = codec.decode_event(self._events.row(commit_ts))
        except _FOUND:
            # That event cannot be read, so nothing vouches for the record.
            return False
        return any(key_of_record(one, commit_ts) == key for one in body.operations)

    # -- Progress

    def _confirm(self, row: bytes, commit_ts: int, count: int) -> None:
        """Notes that the first `count` events, up to this one, passed."""
        self._count = count
        self._through, self._hash = commit_ts, row[:HASH_BYTES]

    def _progress(self) -> VerifyRow | None:
        self._yields += 1
        return None if self._yields % _PROGRESS_YIELDS else self._row()

    def _row(self, bad_commit_ts: int = 0, fault: str = "", finished: bool = False) -> VerifyRow:
        return VerifyRow(
            self._count,
            self._through,
            self._hash,
            bad_commit_ts,
            fault,
            finished or bool(fault),
            self._folded,
        )


def _body(row: bytes, commit_ts: int, previous: bytes) -> EventBody:
    """Decodes an event and checks that it follows the previous one."""
    if event_hash(previous, row[HASH_BYTES:]) != row[:HASH_BYTES]:
        raise _Disagrees(f"the event of commit_ts {commit_ts} has another hash")
    body = codec.decode_event(row)
    if body.commit_ts != commit_ts:
        raise _Disagrees(f"the event of commit_ts {commit_ts} says it is {body.commit_ts}")
    return body
