"""Trims what nothing needs, in bounded steps: log entries say when, so all nodes trim alike.

A step looks at the next events in commit order, and after the last one begins anew. Where an event
stays, versions of it that nobody needs lose their values. An event of which no version is needed
goes with all its rows; a stretch of such events is folded into one row.

Readers must never take a trimmed version for one that was never there. So of versions that follow
one another, the record of the first one stays, without its value, and stands for all of them.

A step reads what is stored; erasing.py says why that is enough.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from msgspec import structs

from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.apply.retention import watermarks
from statehouse_server.core.apply.retention.policy import Needs
from statehouse_server.core.apply.retention.watermarks import (
    CompactedRange,
    LastTrimmed,
    Sweep,
    TrimWatermark,
)
from statehouse_server.core.codec import GENESIS, HASH_BYTES
from statehouse_server.core.keys import (
    PLACE_BYTES,
    Table,
    agent_key,
    namespace_key,
    number_of,
    record_key,
    record_place,
    run_key,
    terminated,
    u64,
)
from statehouse_server.core.model import Kind

if TYPE_CHECKING:
    from collections.abc import Mapping

    from statehouse_server.core.apply.commits import Commits
    from statehouse_server.core.apply.retention.policy import Replaced
    from statehouse_server.core.model import EventBody, EventOperationRow
    from statehouse_server.core.system_records import Rule
    from statehouse_server.core.view import StoredRows

_TOMBSTONE: Final = Kind.TOMBSTONE.value


@dataclass(slots=True)
class Trimmed:
    """What was trimmed, and what only marks have saved."""

    versions: int = 0
    events: int = 0
    size_bytes: int = 0
    """Of rows, before they are compressed."""
    pinned: int = 0
    """Versions that a label or a fork needs."""
    unread: int = 0
    """Events that a cursor still has to read."""


class Trimming:
    """One step, on what is stored."""

    def __init__(
        self,
        rows: StoredRows,
        commits: Commits,
        now_us: int,
        horizon: tuple[int, bool],
        sweep: Sweep,
        rules: Mapping[str, list[Rule]] | None = None,
    ) -> None:
        """horizon: of receipts, as `Sessions` tells it. rules: as for `Needs`."""
        self.puts: dict[tuple[Table, bytes], bytes] = {}
        self.deletes: dict[tuple[Table, bytes], None] = {}
        self.sweep = sweep
        self.through = 0
        """The last event that this step has trimmed."""
        self.trimmed = Trimmed()
        self._rows = rows
        self._commits = commits
        self._now_us = now_us
        self._horizon_us, self._must_wait = horizon
        self._needs = Needs(rows, commits, now_us, rules)
        self._fold: CompactedRange | None = None
        """The events before the next one, if they are folded."""
        self._hash = GENESIS
        """Of the event before the next one."""
        self._reaches: dict[bytes, TrimWatermark] = {}
        self._last: dict[bytes, LastTrimmed] = {}
        """The last version of each key that this step has trimmed."""

    def run(self) -> None:
        """Looks at the next events; `puts`, `deletes` and `sweep` have the result."""
        left = limits.TRIMMED_OPERATIONS_MAX
        self._take_up()
        while left > 0:
            found = self._rows.first(Table.EVENTS, u64(self.sweep.through + 1))
            commit_ts = 0 if found is None else number_of(found[0])
            if found is None or commit_ts >= self._commits.commit_ts:
                self._end()
                break
            if watermarks.is_compacted_range(found[1]):
                self._join(watermarks.decode_compacted_range(*found))
                left -= 1
            else:
                event = codec.decode_event(found[1])
                if event.committed_at_us >= self._horizon_us:
                    if not self._must_wait:
                        self._end()
                    break
                self._look_at(event, found[1][:HASH_BYTES])
                left -= len(event.operations) or 1
        self._write_fold()
        self.trimmed.pinned = self._needs.pinned
        for key, last in self._last.items():
            self.puts[Table.TRIMMED, key] = watermarks.encode_last(last)
        for scope, reach in self._reaches.items():
            self.puts[Table.TRIMMED, scope] = watermarks.encode_watermark(reach)
        self.deletes |= dict.fromkeys(self._commits.pins.stale)
        removed = len(self.deletes) + len(self.puts)
        self.sweep = structs.replace(self.sweep, removed=self.sweep.removed + removed)
        for row in self.puts:
            self.deletes.pop(row, None)

    def _take_up(self) -> None:
        """Goes on where the step before has ended."""
        place = u64(self.sweep.through)
        row = self._rows.get(Table.EVENTS, place) if self.sweep.through else None
        if row is None:
            self.sweep = structs.replace(self.sweep, through=0, kept=0)
            return
        self._hash = row[:HASH_BYTES]
        if watermarks.is_compacted_range(row):
            self._fold = watermarks.decode_compacted_range(place, row)

    def _end(self) -> None:
        """Ends this search; the next step begins a new one."""
        through = self.sweep.through
        self.sweep = structs.replace(
            self.sweep, through=0, ended_through=through, ended_at_us=self._now_us
        )

    # -- One event

    def _look_at(self, event: EventBody, its_hash: bytes) -> None:
        commit_ts = event.commit_ts
        ends = [self._needs.end_of(row, commit_ts) for row in event.operations]
        kept = self.sweep.kept
        if any(ends) and any(self._needs.is_unread(row, commit_ts) for row in event.operations):
            self.trimmed.unread += 1
            ends = [None]
        # Some events say only that a key was there already.
        skipped = [action.skipped for action in event.actions if action.skipped]
        at_us, is_skip_needed = event.committed_at_us, self._needs.is_skip_needed
        is_needed = any(is_skip_needed(row, at_us) for row in skipped) if not ends else None in ends
        # The first one says when history began.
        if is_needed or commit_ts == 1:
            self._write_fold()
            for row, end in zip(event.operations, ends, strict=False):
                if end is not None:
                    self._cut(row, commit_ts, end)
            kept += 1
        else:
            for row, end in zip(event.operations, ends, strict=True):
                if end is not None:
                    self._remove(row, commit_ts, end)
            self._extend(watermarks.EVERYTHING, commit_ts, 0)
            self._remove_event(event, skipped)
            self.trimmed.events += 1
            self._join(
                CompactedRange(its_hash, commit_ts, commit_ts, event.committed_at_us, self._hash)
            )
        self._hash = its_hash
        self.sweep = structs.replace(self.sweep, through=commit_ts, kept=kept)

    def _remove_event(self, event: EventBody, skipped: list[EventOperationRow]) -> None:
        """Removes the rows that lead to an event."""
        place, run_id = u64(event.commit_ts), event.metadata.run_id
        self.deletes |= {(Table.CAUSES, u64(one) + place): None for one in event.metadata.caused_by}
        for row in event.operations:
            agent = agent_key(row.namespace, row.agent_id)
            self.deletes[Table.AGENT_EVENTS, agent + place] = None
        for row in (*event.operations, *skipped):
            if run_id:
                self.deletes[Table.RUNS, run_key(row.namespace, run_id) + place] = None

    def _join(self, fold: CompactedRange) -> None:
        """Adds folded events to those before them."""
        self.deletes[Table.EVENTS, u64(fold.last)] = None
        before = self._fold
        if before is not None:
            # The last moment of a fold stays, so that times inside lead to its end.
            moment = u64(before.committed_at_us)
            is_last = self._rows.get(Table.TIMES, moment) == u64(before.last)
            if is_last and before.committed_at_us < fold.committed_at_us:
                self.deletes[Table.TIMES, moment] = None
            self.deletes[Table.EVENTS, u64(before.last)] = None
            fold = fold._replace(first=before.first, previous_hash=before.previous_hash)
        self._fold, self._hash = fold, fold.hash
        self.sweep = structs.replace(self.sweep, through=fold.last)

    def _write_fold(self) -> None:
        if self._fold is not None:
            self.puts[Table.EVENTS, u64(self._fold.last)] = watermarks.encode_compacted_range(
                self._fold
            )
            self._fold = None

    # -- One version

    def _cut(self, row: EventOperationRow, commit_ts: int, end: Replaced) -> None:
        """Removes the value of a version whose event stays."""
        if row.kind == _TOMBSTONE or system_records.is_system_record(row.agent_id, row.key):
            return
        agent = agent_key(row.namespace, row.agent_id)
        key = agent + terminated(row.key)
        place = record_key(key, commit_ts, row.version)
        record = self._rows.get(Table.RECORDS, place)
        if record is None or watermarks.is_trimmed(record) or codec.is_erased(record):
            return
        self.puts[Table.RECORDS, place] = watermarks.trimmed_record(record, with_digest=True)
        self.trimmed.size_bytes += len(record)
        self._note(row, agent, key, commit_ts, end)

    def _remove(self, row: EventOperationRow, commit_ts: int, end: Replaced) -> None:
        """Removes a version together with its event."""
        agent = agent_key(row.namespace, row.agent_id)
        key = agent + terminated(row.key)
        place = record_key(key, commit_ts, row.version)
        record = self._rows.get(Table.RECORDS, place) or b"\x00"
        self.trimmed.size_bytes += len(record) + len(place)
        if self._is_covered(agent, key, commit_ts, row.version):
            self.deletes[Table.RECORDS, place] = None
        else:
            self.puts[Table.RECORDS, place] = watermarks.trimmed_record(record, with_digest=False)
        self._note(row, agent, key, commit_ts, end)

    def _note(
        self, row: EventOperationRow, agent: bytes, key: bytes, commit_ts: int, end: Replaced
    ) -> None:
        self._last[key] = LastTrimmed(row.version, commit_ts)
        self.trimmed.versions += 1
        if end.is_bare:
            self.deletes[Table.RECORDS, end.by] = None
        for scope in (agent, namespace_key(row.namespace), watermarks.EVERYTHING):
            self._extend(scope, commit_ts, end.commit_ts)

    def _extend(self, scope: bytes, commit_ts: int, state: int) -> None:
        """Notes that an event misses something, and before which commit the state does."""
        self.through = commit_ts
        reach = self._reaches.get(scope) or watermarks.watermark_of(self._rows, scope)
        self._reaches[scope] = TrimWatermark(max(reach.events, commit_ts), max(reach.state, state))

    def _is_covered(self, agent: bytes, key: bytes, commit_ts: int, version: int) -> bool:
        """Whether the version before this one is trimmed, and of the same life of the agent."""
        before, before_ts = self._last.get(key) or watermarks.last_trimmed(self._rows, key)
        if before != version - 1:
            # The database walks over deleted rows to find it, so this must be rare.
            start = record_key(key, commit_ts, version) + b"\x00"
            older = self._rows.first(Table.RECORDS, start)
            if (
                older is None
                or older[0][:-PLACE_BYTES] != key
                or not watermarks.is_trimmed(older[1])
            ):
                return False
            before_ts, _ = record_place(older[0])
        if not self._commits.removals:
            return True
        removed = self._rows.last(Table.LIVES, agent + u64(commit_ts))
        if removed is None or not removed[0].startswith(agent):
            return True
        return number_of(removed[0]) < before_ts
