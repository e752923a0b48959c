"""Identifies the records that erasures produced, and applies erasures to the events of a replay.

A fork's events include its ancestors', so values that the fork has erased must be hidden ("masked",
core/erasures.py) in them. A segment is the history that one ancestor contributes. A reader that
received a value must also receive its erasure, even if an ancestor committed that after the fork
point. Erasures that cannot affect the reader are omitted: they would disclose the names of keys
that it may not read.
"""

import heapq
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import chain, takewhile
from typing import Final

from msgspec import structs

from statehouse_server.core import codec, notes, system_records
from statehouse_server.core.erasures import DONE, StoredErasure, decode_job, done_key, erasures_of
from statehouse_server.core.generations import next_removal
from statehouse_server.core.keys import (
    SUFFIX_BYTES,
    Table,
    agent_of,
    decode_record_suffix,
    number_of,
    record_key,
    terminated,
)
from statehouse_server.core.model import Event, EventOperationRow, Kind, NoteProof, Record
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.mvcc.lineage import LineageSegment
from statehouse_server.storage.table_rows import MissingRowError, Rows, YieldPoint

_ERASURE_KEY = terminated(system_records.ERASED)
_SYSTEM_PREFIX = system_records.PREFIX.encode()

_TOMBSTONE: Final = Kind.TOMBSTONE.value
_CACHED_AGENTS_MAX: Final = 1024


class _AgentErasures:
    """The erasures of one agent, by prefix: an agent that customers share may have thousands."""

    def __init__(self, rows: Rows, agent: bytes) -> None:
        self._rows = rows
        self._agent = agent
        self._by_prefix: dict[bytes, list[StoredErasure]] = {}
        self._prefix_lengths: set[int] = set()
        self._loaded_through = 0
        self.load_later()

    def load_later(self) -> None:
        for erasure in erasures_of(self._rows, self._agent, self._loaded_through):
            self._by_prefix.setdefault(erasure.prefix, []).append(erasure)
            self._prefix_lengths.add(len(erasure.prefix))
            self._loaded_through = max(self._loaded_through, erasure.commit_ts)

    def covering(self, name: bytes) -> Iterator[StoredErasure]:
        """Yields the erasures whose prefix this encoded name has."""
        for length in self._prefix_lengths:
            yield from self._by_prefix.get(name[:length], ())


class Erasures:
    """The erasures of all agents, loaded lazily per agent."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._cache: dict[bytes, _AgentErasures] = {}

    def account_for(self, key: bytes, row: bytes) -> bool:
        """Whether an erasure accounts for this erased record or tombstone."""
        agent = agent_of(key)
        erasures = self._cache.get(agent)
        if erasures is None:
            if len(self._cache) == _CACHED_AGENTS_MAX:
                self._cache.clear()
            erasures = self._cache[agent] = _AgentErasures(self._rows, agent)
        name = key[len(agent) : -SUFFIX_BYTES]
        if name.startswith(_SYSTEM_PREFIX) and name != system_records.ATTRIBUTES_KEY:
            return False
        if self._any_accounts_for(erasures.covering(name), key, row):
            return True
        if not codec.is_erased(row):
            return False
        # The value may have been erased since the erasures were loaded.
        erasures.load_later()
        return self._any_accounts_for(erasures.covering(name), key, row)

    def _any_accounts_for(self, erasures: Iterable[StoredErasure], key: bytes, row: bytes) -> bool:
        commit_ts, version = decode_record_suffix(key)
        for erasure in erasures:
            if codec.is_erased(row) and commit_ts < erasure.before:
                return True
            if not row[0] and commit_ts == erasure.commit_ts:
                tombstone = codec.encode_record_header(_TOMBSTONE, erasure.committed_at_us)
                return row == tombstone and version > 1 and not self._excludes(key, erasure)
        return False

    def _excludes(self, key: bytes, erasure: StoredErasure) -> bool:
        """Whether the version before this delete is newer than the erasure's cutoff."""
        if erasure.before >= erasure.commit_ts:
            return False
        entry = self._rows.first(Table.RECORDS, key + b"\x00")
        if entry is None or entry[0][:-SUFFIX_BYTES] != key[:-SUFFIX_BYTES]:
            return False
        commit_ts, _ = decode_record_suffix(entry[0])
        removed_at = next_removal(self._rows, agent_of(key), commit_ts)
        return commit_ts >= erasure.before and not 0 < removed_at < erasure.commit_ts


def erased_prefixes(rows: Rows, after: int) -> set[bytes]:
    """Returns the record key prefixes that erasures after this commit_ts changed."""
    return {
        agent + erasure_at(rows, agent, number_of(key)).stored_prefix
        for key, agent in rows.forward(Table.ERASURES, done_key(after + 1), DONE)
    }


def erasure_at(rows: Rows, agent: bytes, commit_ts: int) -> system_records.Erasure:
    """Returns the erasure of an agent in this commit. Retention never trims it."""
    row_key = record_key(agent + _ERASURE_KEY, commit_ts)
    entry = rows.first(Table.RECORDS, row_key)
    if entry is None or entry[0][:-8] != row_key[:-8]:
        raise MissingRowError(f"the erasure of commit_ts {commit_ts} has no record")
    return system_records.decode_stored(system_records.erasure_of, codec.record_value(entry[1]))


def erasure_commits(rows: Rows, after: int, last: int) -> Iterator[tuple[int, bytes]]:
    """Yields the commit_ts and agent of each erasure with after < commit_ts <= last, in order."""
    # Unfinished ones are read first: one that finishes meanwhile is then seen twice, not missed.
    jobs = takewhile(lambda row: row[0] < DONE, rows.forward(Table.ERASURES, b"", b""))
    unfinished = sorted((decode_job(job).commit_ts, agent) for agent, job in jobs)
    done = rows.forward(Table.ERASURES, done_key(after + 1), DONE)
    finished = ((number_of(key), agent) for key, agent in done)
    for commit_ts, agent in heapq.merge(unfinished, finished):
        if commit_ts > last:
            return
        if commit_ts > after:
            after = commit_ts
            yield commit_ts, agent


def later_erasures(
    rows: Rows, segments: Sequence[LineageSegment], first: int, last: int
) -> dict[int, int]:
    """Finds the erasures from first to last that ancestors committed after the fork point.

    Returns the index of the ancestor's segment by the erasure's commit_ts.
    """
    indexes: dict[int, int] = {}
    # If an agent id was reused, it can have two segments. Erasures after the start of the newer
    # segment belong to that one, so the search in the older segment ends there.
    ends = {segment.agent: segment.since for segment in segments[:1]}
    for index, segment in enumerate(segments[1:], 1):
        # The fork point can precede the parent's creation; skip erasures from before that.
        after = max(first - 1, segment.through, segment.since)
        end = min(last, ends.get(segment.agent, last))
        ends[segment.agent] = segment.since
        for erasure in erasures_of(rows, segment.agent, after, end):
            indexes[erasure.commit_ts] = index
    return indexes


def with_erasures(
    rows: Rows,
    events: Iterable[Event | Pause],
    segments: Sequence[LineageSegment],
    later: dict[int, int],
    prefix: str,
) -> Iterator[Event | Pause]:
    """Masks inherited values, and omits the erasures that do not affect the reader.

    `later` is the result of `later_erasures`; `prefix` is the reader's key prefix.
    """
    has_masks = any(segment.mask for segment in segments)
    yield_point = YieldPoint()
    for event in events:
        if event is None or not event.rows or event.rows[0].key != system_records.ERASED:
            yield masked_event(event, segments) if event is not None and has_masks else event
            continue
        stored = system_records.decode_stored(system_records.erasure_of, event.values[0])
        erasure = _narrow_to_prefix(stored, prefix)
        index = later.get(event.commit_ts)
        ancestors = () if index is None else segments[index:]
        if erasure is not None and not ancestors:
            yield event
        elif erasure is not None and (
            yield from _covers_any(rows, erasure, ancestors, yield_point)
        ):
            yield structs.replace(event, erases_through=ancestors[0].through)
        elif yield_point.due():
            yield None


def masked_event(event: Event, segments: Sequence[LineageSegment]) -> Event:
    """Returns an event without the values that these segments mask, and without their note."""
    # The reader of a proof must also receive the erasure, which its prefix may exclude.
    written = event.rows if event.canonical else event.body.operations
    if event.body.note_digest and any(
        _is_masked(row, event.commit_ts, segments) for row in written
    ):
        event = _without_note(event)
    hidden = [_is_masked_write(row, event.commit_ts, segments) for row in event.rows]
    if any(hidden):
        values = zip(hidden, event.values, strict=True)
        salts = zip(hidden, event.salts, strict=False)
        event = structs.replace(
            event,
            values=[codec.ERASED if is_hidden else value for is_hidden, value in values],
            salts=[b"" if is_hidden else salt for is_hidden, salt in salts],
        )
    return event


def _without_note(event: Event) -> Event:
    proof = event.note_proof and NoteProof(erasure=event.note_proof.erasure)
    metadata = notes.without_note(event.body.metadata)
    return structs.replace(event, metadata=metadata, note_proof=proof)


def _segment_at(segments: Sequence[LineageSegment], commit_ts: int) -> LineageSegment:
    """Returns the segment that a commit belongs to, if it belongs to any."""
    return next(
        (segment for segment in reversed(segments) if commit_ts <= segment.through), segments[0]
    )


def _is_masked_write(
    row: EventOperationRow, commit_ts: int, segments: Sequence[LineageSegment]
) -> bool:
    return row.kind != _TOMBSTONE and _is_masked(row, commit_ts, segments)


def _is_masked(row: EventOperationRow, commit_ts: int, segments: Sequence[LineageSegment]) -> bool:
    segment = _segment_at(segments, commit_ts)
    return (
        bool(segment.mask)
        and segment.agent == terminated(row.namespace) + terminated(row.agent_id)
        and segment.mask.covers(terminated(row.key), commit_ts)
    )


def masked_record(record: Record, segments: Sequence[LineageSegment]) -> Record:
    """Returns a record as erased if these segments mask it, otherwise unchanged."""
    mask = _segment_at(segments, record.commit_ts).mask
    if record.kind == _TOMBSTONE or not mask.covers(terminated(record.key), record.commit_ts):
        return record
    position = record.version, record.commit_ts, record.committed_at_us
    return Record(record.key, _TOMBSTONE, b"", *position, erased=True)


def _narrow_to_prefix(
    erasure: system_records.Erasure, prefix: str
) -> system_records.Erasure | None:
    """Narrows an erasure to the keys with a prefix; None if it covers none of them."""
    if (erasure.key or erasure.prefix).startswith(prefix):
        return erasure
    if not erasure.key and prefix.startswith(erasure.prefix):
        return structs.replace(erasure, prefix=prefix)
    return None


def _covers_any(
    rows: Rows,
    erasure: system_records.Erasure,
    segments: Sequence[LineageSegment],
    yield_point: YieldPoint,
) -> Generator[Pause, None, bool]:
    """Returns whether an erasure covers a version in these segments; yields while scanning."""
    for segment in segments:
        last = min(segment.through, erasure.before - 1) if erasure.before else segment.through
        key_prefix = segment.agent + erasure.stored_prefix
        start = key_prefix if erasure.stored_prefix else key_prefix + b"\x01"
        keys = (key for key, _ in rows.forward(Table.LATEST, start, key_prefix))
        attributes = [] if erasure.stored_prefix else [key_prefix + system_records.ATTRIBUTES_KEY]
        for key in chain(attributes, keys):
            entry = rows.first(Table.RECORDS, record_key(key, last))
            if (
                entry
                and entry[0].startswith(key)
                and decode_record_suffix(entry[0])[0] > segment.since
            ):
                return True
            if yield_point.due():
                yield None
    return False
