"""Finds events: all of them, or those of an agent, a run or a cause.

An event row holds no values; each value is in the record of its version. A fork's events are those
of its ancestors up to the fork points, followed by its own. These segments share no commit, so
this is commit order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, product

from msgspec import structs

from statehouse_server.core import codec, notes, system_records
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    compacted_range_at,
    decode_compacted_range,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.codec import GENESIS, HASH_BYTES, OMITTED, SALT_BYTES, TRIMMED_VALUE
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import (
    Table,
    agent_key,
    decode_record_suffix,
    escaped,
    namespace_key,
    number_of,
    run_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Event, EventBody, EventOperationRow, Metadata
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.event_values import Match, salt_of, value_of, with_values
from statehouse_server.storage.mvcc.lineage import Lineage, LineageSegment
from statehouse_server.storage.mvcc.trims import trimmed_event, trimmed_events
from statehouse_server.storage.notes import metadata_of, note_row, note_rows, proof_of
from statehouse_server.storage.table_rows import (
    YIELD_AFTER_BYTES,
    Row,
    Rows,
    YieldPoint,
    missing_event,
    rows_of,
)

_NO_GAP = (0, b"")
"""The `trimmed_before` of an event that does not follow trimmed events."""

_WINDOW_MAX = 256
"""How many of an agent's events to read before choosing again between lookups and a scan."""

_SHORT_RANGE_COMMITS = 256

_PREFIX_VERSIONS_MAX = 512
"""How many versions a replay with a prefix reads, without yielding, to find its events."""
_PREFIX_VERSIONS_PER_EVENT = 2
"""How many more it reads with each event, if those were not all."""

_SAMPLE = 16
"""How many of an agent's events are sampled to estimate their density."""
_DENSE_COMMITS = 20
"""If _SAMPLE events of an agent fall within this many commits, scan all events there."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The operations that a reader asked for."""

    namespace: str | None = None
    agents: dict[str, int] | None = None
    """The last commit_ts in scope for each agent; None for all agents."""
    prefix: str = ""
    other_generations: tuple[tuple[str, int, int], ...] = ()
    """Other agents that had the same name: name, start (exclusive) and end commit_ts."""
    later_erasures: Collection[int] = ()
    """The commits in which ancestors erased values after the fork point."""
    agent_prefix: str = ""
    """Without `agents`: only those with this prefix."""

    def watermark(self, rows: Rows) -> int:
        """Returns the last event in scope that was trimmed or lost a value."""
        if self.namespace is None:
            return watermark_of(rows, EVERYTHING).events
        if self.agents is None:
            return watermark_of(rows, namespace_key(self.namespace)).events
        watermarks = [
            min(watermark_of(rows, agent_key(self.namespace, agent_id)).events, through)
            for agent_id, through in self.agents.items()
        ]
        return max(watermarks, default=0)

    @property
    def is_unrestricted(self) -> bool:
        return self.namespace is None and not self.prefix

    def operations(self, body: EventBody) -> Sequence[EventOperationRow]:
        """The event's operations that are in scope."""
        rows: Sequence[EventOperationRow] = body.operations
        namespace, agents = self.namespace, self.agents
        if body.commit_ts in self.later_erasures:
            # A removal may follow the erasure, and does not affect forks.
            return rows[:1]
        if agents is not None:
            through = agents.get
            rows = [
                row
                for row in rows
                if through(row.agent_id, 0) >= body.commit_ts and row.namespace == namespace
            ]
            if self.other_generations:
                rows = [
                    row for row in rows if not self._is_of_other_generation(row, body.commit_ts)
                ]
        elif not self.is_unrestricted:
            rows = [
                row
                for row in rows
                if namespace in (None, row.namespace) and row.agent_id[:1] != system_records.PREFIX
            ]
            if self.agent_prefix:
                rows = [row for row in rows if row.agent_id.startswith(self.agent_prefix)]
        if self.prefix:
            # Forks, removals and erasures change keys that they do not name.
            rows = [
                row
                for row in rows
                if row.key.startswith(self.prefix) or row.key in system_records.NEVER_TRIMMED
            ]
        return rows

    def _is_of_other_generation(self, row: EventOperationRow, commit_ts: int) -> bool:
        return any(
            row.agent_id == agent_id and after < commit_ts <= through
            for agent_id, after, through in self.other_generations
        )

    def operation_filter(self) -> Callable[[EventBody], Sequence[EventOperationRow]]:
        """Returns a function like `operations` that is faster for events with a single write."""
        select_operations, namespace = self.operations, self.namespace
        if self.agents is None or self.prefix or self.other_generations:
            return select_operations
        through, later_erasures = self.agents.get, self.later_erasures

        def of_agents(body: EventBody) -> Sequence[EventOperationRow]:
            rows = body.operations
            if len(rows) != 1 or body.commit_ts in later_erasures:
                return select_operations(body)
            row = rows[0]
            in_scope = through(row.agent_id, 0) >= body.commit_ts and row.namespace == namespace
            return rows if in_scope else ()

        return of_agents


class _PrefixCommits:
    """Finds the commits from first to last that wrote keys with a prefix, from their versions."""

    def __init__(
        self, rows: Rows, segments: Sequence[LineageSegment], prefix: str, first: int, last: int
    ) -> None:
        self.commits: set[int] = set()
        # The generator must not refer to `self`. In a cycle, its iterator would keep the files of
        # erased values on the disk until the next full garbage collection.
        self._sizes = self._read_versions(rows, segments, prefix, first, last, self.commits)

    def advance(self, steps: Iterable[int]) -> bool:
        """Reads one more version per step, up to a megabyte. Returns whether all have been read."""
        size_bytes = 0
        for _ in steps:
            row_bytes = next(self._sizes, None)
            if row_bytes is None:
                return True
            size_bytes += row_bytes
            if size_bytes > YIELD_AFTER_BYTES:
                break
        return False

    @staticmethod
    def _read_versions(
        rows: Rows,
        segments: Sequence[LineageSegment],
        prefix: str,
        first: int,
        last: int,
        commits: set[int],
    ) -> Iterator[int]:
        """Adds to `commits`, and yields the size of each version that it has read."""
        prefixes = [escaped(prefix), *map(terminated, system_records.NEVER_TRIMMED)]
        for segment, name in product(segments, prefixes):
            start = segment.agent + name
            begin, end = max(first, segment.since + 1), min(last, segment.through)
            for key, row in rows.forward(Table.RECORDS, start, start):
                commit_ts = decode_record_suffix(key)[0]
                if begin <= commit_ts <= end:
                    commits.add(commit_ts)
                yield len(row)


class Events:
    """The events up to commit_ts `last`."""

    def __init__(self, rows: Rows, last: int, lineage: Lineage) -> None:
        self._rows = rows
        self._last = last
        self._lineage = lineage

    # -- One event

    def row(self, commit_ts: int) -> bytes:
        """Reads the row of an event, or of the compacted range that ends with it."""
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        if row is None:
            raise missing_event(commit_ts)
        return row

    def hash_at(self, commit_ts: int) -> bytes:
        """Reads the hash of an event; for commit_ts 0, the genesis hash."""
        return self.row(commit_ts)[:HASH_BYTES] if commit_ts else GENESIS

    def without_values(self, commit_ts: int) -> Event:
        """Reads an event with all its operations, but no values.

        A trimmed event has only `trimmed_from` and an approximate timestamp.
        """
        row = self._rows.get(Table.EVENTS, u64(commit_ts))
        if row is None or is_compacted_range(row):
            return trimmed_event(self._rows, commit_ts)
        body = codec.decode_event(row)
        values = (OMITTED,) * len(body.operations)
        return Event(body, body.operations, values, row[:HASH_BYTES], self.metadata(body))

    def metadata(self, body: EventBody) -> Metadata:
        """Reads the metadata of an event, with its note."""
        return metadata_of(self._rows, body)

    def value(self, operation: EventOperationRow, commit_ts: int) -> bytes:
        """Reads the value that an operation wrote."""
        return value_of(self._rows, operation, commit_ts)

    # -- Ranges of events

    def scope(
        self,
        namespace: str | None,
        segments: Sequence[LineageSegment],
        prefix: str,
        agent_prefix: str = "",
    ) -> Scope:
        """Returns the scope of an agent's segments; without any, of a namespace or everything."""
        if not segments:
            if self._lineage.erasures:
                raise RequestError(Reason.OVERLOADED, "values are being erased; try again shortly")
            return Scope(namespace, None, prefix, agent_prefix=agent_prefix)
        # An agent id has two segments if A was forked to B and removed, and B was forked to A.
        agents: dict[str, int] = {}
        since: dict[str, int] = {}
        other_generations = []
        for segment in segments:
            if segment.agent_id in agents:
                other_generations.append(
                    (segment.agent_id, segment.through, since[segment.agent_id])
                )
            agents.setdefault(segment.agent_id, segment.through)
            since[segment.agent_id] = segment.since
        other_generations += [
            (agent_id, 0, removed_at) for agent_id, removed_at in since.items() if removed_at
        ]
        return Scope(namespace, agents, prefix, tuple(other_generations))

    def select(
        self,
        event_rows: Iterable[bytes],
        scope: Scope,
        *,
        with_proof: bool,
        read_ahead: int,
        complete: tuple[int, int] | None = None,
        operations_max: int = 0,
    ) -> Iterator[Event | Pause]:
        """Yields the events in scope from a scan of event rows.

        Reads `read_ahead` events at a time, and yields None after each batch, when nothing is
        buffered. If `complete` is a commit_ts range, trimmed history in it raises RequestError;
        otherwise trimmed events are skipped. With `operations_max`, an event has only its first
        operations, and the values of the others are not read.
        """
        if complete:
            # Fail at once: a scan may pass many events before it has a batch.
            self._require_complete(scope, *complete, [])
        matches = self._matches(event_rows, scope)
        omitted_counts: dict[int, int] = {}
        if operations_max:
            matches = _abridged(matches, operations_max, omitted_counts)
        for batch in with_values(self._rows, matches, read_ahead):
            if batch is None:
                yield None
                continue
            batch_events = self._events(*batch, with_proof)
            if operations_max:
                batch_events = (
                    structs.replace(event, omitted_count=omitted_counts.pop(event.commit_ts))
                    for event in batch_events
                )
            if complete:
                batch_events = iter(events := list(batch_events))
                # Check after reading, because trimming runs concurrently.
                self._require_complete(scope, *complete, events)
            yield from batch_events
            if read_ahead > 1:
                yield None
        if complete:
            self._require_complete(scope, *complete, [])

    def _require_complete(
        self, scope: Scope, first: int, last: int, events: Sequence[Event]
    ) -> None:
        watermark = scope.watermark(self._rows)
        if watermark < first:
            return
        # A short range is cheap to check for trimmed events directly.
        is_short = last - first < _SHORT_RANGE_COMMITS
        if not is_short or any(is_compacted_range(row) for _, row in self.chain_rows(first, last)):
            raise trimmed_events(watermark + 1)
        if any(value is TRIMMED_VALUE for event in events for value in event.values):
            raise trimmed_events(watermark + 1)

    def _matches(self, event_rows: Iterable[bytes], scope: Scope) -> Iterator[Match | Pause]:
        yield_point = YieldPoint()
        decode, operations_of = codec.decode_event, scope.operation_filter()
        is_unrestricted = scope.is_unrestricted
        for row in event_rows:
            body = decode(row)
            operations = operations_of(body)
            if operations or is_unrestricted:
                yield_point.reset()
                yield row, body, operations
            elif yield_point.due(len(row)):
                yield None

    def scan_all(self, first: int, last: int, newest_first: bool = False) -> Iterator[bytes]:
        """Yields the event rows from first to last, inclusive, skipping trimmed events."""
        event_rows = self._backward(first, last) if newest_first else self.chain_rows(first, last)
        for _, row in event_rows:
            if not is_compacted_range(row):
                yield row

    def chain_rows(self, first: int, last: int) -> Iterator[Row]:
        """Yields the keys and rows from first to last, including compacted ranges."""
        expected = first
        if first > last:
            return
        for batch in self._rows.batches(Table.EVENTS, u64(first), b""):
            in_range = batch[: last + 1 - expected]
            # Keys ascend: if the last one is right, none before it is missing.
            if in_range[-1][0] == u64(expected + len(in_range) - 1):
                yield from in_range
                expected += len(in_range)
            else:
                for entry in in_range:
                    expected = _next_after(*entry, expected)
                    yield entry
                    if expected > last:
                        return
            if expected > last:
                return
            # Free them before reading the next batch: events may be large.
            del batch, in_range
        raise missing_event(expected)

    def _backward(self, first: int, last: int) -> Iterator[Row]:
        compacted = compacted_range_at(self._rows, last) if last else None
        expected = last if compacted is None else compacted.first - 1
        for key, row in self._rows.backward(Table.EVENTS, u64(expected), b""):
            if expected < first:
                return
            if key != u64(expected):
                raise missing_event(expected)
            yield key, row
            expected = (
                decode_compacted_range(key, row).first if is_compacted_range(row) else expected
            ) - 1
        if expected >= first:
            raise missing_event(expected)

    def walk_agent(
        self, segments: Sequence[LineageSegment], first: int, last: int, newest_first: bool = False
    ) -> Iterator[bytes]:
        """Yields the rows of the events that write to an agent or its ancestors.

        In ascending order, where nearly all events are the agent's, it also yields the few others
        between them: a scan is cheaper there than individual lookups.
        """
        commits = self.of_agent(segments, first, last, newest_first)
        if newest_first:
            yield from rows_of(self._rows, commits, newest_first=True)
            return
        window, scanned_through = _SAMPLE, 0
        while sample := list(islice(commits, _SAMPLE)):
            if len(sample) < _SAMPLE or sample[-1] - sample[0] >= _DENSE_COMMITS:
                sparse = chain(sample, islice(commits, _WINDOW_MAX - _SAMPLE))
                yield from rows_of(self._rows, sparse, newest_first=False)
                continue
            # The end of a dense run is unknown, so double the window while it continues.
            if sample[0] - scanned_through > _DENSE_COMMITS - _SAMPLE:
                window = _SAMPLE
            window = min(2 * window, _WINDOW_MAX)
            scanned_through = min(sample[0] + window - 1, last)
            yield from self.scan_all(sample[0], scanned_through)
            commits = self.of_agent(segments, scanned_through + 1, last)

    def walk_prefix(
        self,
        segments: Sequence[LineageSegment],
        prefix: str,
        first: int,
        last: int,
        newest_first: bool,
    ) -> Iterator[bytes]:
        """Like `walk_agent`, but may omit events that change no key with the prefix.

        The versions of such keys name their events too. They are read alongside the agent's events,
        and once all are known, the rest of the walk reads only those. So the cost is that of the
        shorter of the two, however much is written to other keys.
        """
        if last - first < _SHORT_RANGE_COMMITS:
            yield from self.walk_agent(segments, first, last, newest_first)
            return
        search = _PrefixCommits(self._rows, segments, prefix, first, last)
        if not search.advance(islice(self.of_agent(segments, first, last), _PREFIX_VERSIONS_MAX)):
            for row in self.walk_agent(segments, first, last, newest_first):
                yield row
                if search.advance(range(_PREFIX_VERSIONS_PER_EVENT)):
                    reached = codec.decode_event(row).commit_ts
                    first, last = (first, reached - 1) if newest_first else (reached + 1, last)
                    break
            else:
                return
        # Check after reading, because trimming runs concurrently.
        if self._has_trimmed(segments, first):
            yield from self.walk_agent(segments, first, last, newest_first)
            return
        in_range = sorted((n for n in search.commits if first <= n <= last), reverse=newest_first)
        yield from rows_of(self._rows, in_range, newest_first=newest_first)

    def _has_trimmed(self, segments: Sequence[LineageSegment], first: int) -> bool:
        """Whether an event from `first` on may have lost its versions."""
        return any(watermark_of(self._rows, segment.agent).events >= first for segment in segments)

    def walk_fork(
        self,
        segments: Sequence[LineageSegment],
        erasures: Collection[int],
        first: int,
        last: int,
        newest_first: bool,
    ) -> Iterator[bytes]:
        """Like `walk_agent`, interleaved with the rows of the ancestors' later `erasures`."""
        for commit_ts in sorted(erasures, reverse=newest_first):
            if newest_first:
                yield from self.walk_agent(segments, commit_ts + 1, last, newest_first)
                last = commit_ts - 1
            else:
                yield from self.walk_agent(segments, first, commit_ts - 1)
                first = commit_ts + 1
            yield self.row(commit_ts)
        yield from self.walk_agent(segments, first, last, newest_first)

    def of_agent(
        self, segments: Sequence[LineageSegment], first: int, last: int, newest_first: bool = False
    ) -> Iterator[int]:
        """Yields the commit_ts of each event that writes to these segments."""
        for segment in segments if newest_first else reversed(segments):
            begin, end = max(first, segment.since + 1), min(last, segment.through)
            yield from self._indexed(Table.AGENT_EVENTS, segment.agent, begin, end, newest_first)

    def walk_run(
        self, namespace: str, run_id: str, first: int, last: int, newest_first: bool = False
    ) -> Iterator[bytes]:
        """Yields the rows of a run's events that write to the namespace."""
        run = run_key(namespace, run_id)
        commits = self._indexed(Table.RUNS, run, first, last, newest_first)
        return rows_of(self._rows, commits, newest_first=newest_first)

    def walk_caused(
        self, cause: int, first: int, last: int, newest_first: bool = False
    ) -> Iterator[bytes]:
        """Yields the rows of the events that name the cause."""
        commits = self._indexed(Table.CAUSES, u64(cause), first, last, newest_first)
        return rows_of(self._rows, commits, newest_first=newest_first)

    def _indexed(
        self, table: Table, prefix: bytes, first: int, last: int, newest_first: bool
    ) -> Iterator[int]:
        if first > last:
            return
        if newest_first:
            entries = self._rows.backward(table, prefix + u64(last), prefix)
        else:
            entries = chain.from_iterable(self._rows.batches(table, prefix + u64(first), prefix))
        for key, _ in entries:
            commit_ts = number_of(key)
            if not first <= commit_ts <= last:
                return
            yield commit_ts

    def _events(
        self, matches: Sequence[Match], prefetched: Sequence[bytes | None], with_proof: bool
    ) -> Iterator[Event]:
        end, previous_ts, previous_hash = 0, 0, GENESIS
        read_all = None not in prefetched
        stored_notes = iter(note_rows(self._rows, matches))
        last_stored: tuple[bytes, Metadata] | None = None
        for row, body, operations in matches:
            begin, end = end, end + len(operations)
            values: Sequence[bytes] = prefetched[begin:end]  # type: ignore[assignment]  # see below
            commit_ts, chain_hash = body.commit_ts, row[:HASH_BYTES]
            if not read_all:
                values = [
                    self.value(operation, commit_ts) if value is None else value
                    for operation, value in zip(operations, values, strict=True)
                ]
            metadata, note = body.metadata, None
            if body.note_digest:
                note = next(stored_notes) or note_row(self._rows, commit_ts)
                if note is None:
                    continue  # The event was trimmed since it was read.
                # Consecutive events often have the same metadata. The row of an erased note is
                # shorter than a salt, so all of those compare as equal.
                if (stored := (note[SALT_BYTES:], metadata)) != last_stored:
                    last_stored, joined = stored, notes.joined(metadata, note)
                metadata = joined
            if not with_proof:
                yield Event(body, operations, values, chain_hash, metadata)
                continue
            gap = _NO_GAP
            if previous_ts != commit_ts - 1:
                compacted = compacted_range_at(self._rows, commit_ts)
                previous_hash = (
                    compacted.previous_hash if compacted else self.hash_at(commit_ts - 1)
                )
                compacted = compacted_range_at(self._rows, commit_ts - 1) if commit_ts > 1 else None
                gap = (compacted.first, compacted.previous_hash) if compacted else _NO_GAP
            salts = [salt_of(self._rows, operation, commit_ts) for operation in operations]
            proof = previous_hash, row[HASH_BYTES:], salts
            yield Event(
                body,
                operations,
                values,
                chain_hash,
                metadata,
                *proof,
                trimmed_before=gap,
                note_proof=None if note is None else proof_of(self._rows, note),
            )
            previous_ts, previous_hash = commit_ts, chain_hash


def _abridged(
    matches: Iterator[Match | Pause], operations_max: int, omitted_counts: dict[int, int]
) -> Iterator[Match | Pause]:
    """Yields each event with its first operations, and counts the others by commit_ts."""
    yield_point = YieldPoint()
    for match in matches:
        if match is None:
            yield None
            continue
        row, body, operations = match
        omitted_count = omitted_counts[body.commit_ts] = len(operations[operations_max:])
        yield row, body, operations[:operations_max]
        # The reader paces itself by the values, but the omitted operations were decoded too.
        if yield_point.due(rows=omitted_count):
            yield None


def _next_after(key: bytes, row: bytes, expected: int) -> int:
    """Returns the commit_ts that follows a row, which must be or cover the expected event."""
    if key != u64(expected):
        compacted = decode_compacted_range(key, row) if is_compacted_range(row) else None
        if compacted is None or compacted.first > expected:
            raise missing_event(expected)
        expected = compacted.last
    return expected + 1
