"""Verifies the tables that index events: by agent, run, cause, fork, removal, erasure and time.

No hash covers their rows, and reads believe them: a commit that is missing from its agent's index
is missing from `replay`. But each row follows from one event. So the rows that the events call for
and the rows that are stored are compared by order-independent sums, like the records in
verification.py. If the sums differ, lookups decide, because retention may have removed an event
between the starts of two scans.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.retention.watermarks import (
    compacted_range_at,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.codec import Head
from statehouse_server.core.erasures import DONE, decode_job, done_key
from statehouse_server.core.keys import (
    Table,
    agent_key,
    names,
    namespace_of,
    number_of,
    record_key,
    run_key,
    terminated,
    u64,
)
from statehouse_server.core.model import EventBody, EventOperationRow, Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.event_values import key_of_record
from statehouse_server.storage.integrity.key_index_check import LOOKUP_ROWS
from statehouse_server.storage.integrity.stored_head import is_past_head
from statehouse_server.storage.integrity.time_index_check import TimeIndexCheck
from statehouse_server.storage.integrity.verified_agents import Fault
from statehouse_server.storage.table_rows import Row, Rows, YieldPoint, started

# Enum member lookups are slow, and every event needs these.
_AGENT_EVENTS, _RUNS, _CAUSES = Table.AGENT_EVENTS, Table.RUNS, Table.CAUSES
_INDEXES: Final = {
    _AGENT_EVENTS: "the index of each agent's commits",
    _RUNS: "the index of runs",
    _CAUSES: "the index of causes",
    Table.FORKS: "the index of forks",
    Table.GENERATIONS: "the index of removals",
    Table.ERASURES: "the index of erasures",
}
"""The key of each of their rows ends with the commit_ts of its event."""

_FORK_KEY: Final = terminated(system_records.FORK)

_Entry = tuple[Table, bytes, bytes]
"""A row of an index. The value is empty unless it follows from the event."""


class EventIndexCheck:
    """One check of the indexes, while commits after the view's `head` continue.

    Create it just before the scan of the events, pass each of those to `add`, and then run
    `faults`.
    """

    def __init__(self, rows: Rows, head: Head) -> None:
        self._rows = rows
        self._last = head.commit_ts
        self._times = TimeIndexCheck(rows, head)
        # An iterator sees the rows as of its start, so later trimming leaves the sums equal.
        self._scans = {table: started(rows.batches(table, b"", b"")) for table in _INDEXES}
        self._secrets = {table: os.urandom(16) for table in _INDEXES}
        self._difference = 0
        self._due = YieldPoint().due

    def add(self, event: EventBody) -> None:
        """Notes the rows that the next event calls for."""
        self._times.add(event.commit_ts, event.committed_at_us)
        for table, key, value in self._entries_of(event):
            self._difference += hash(self._secrets[table] + key + value)

    def faults(self) -> Iterator[Fault | Pause]:
        """Yields what is wrong, and None periodically."""
        yield from self._times.faults()
        agents = _AgentRowCheck(self._rows, self._last)
        agent_fault = None
        for table, scan in self._scans.items():
            for batch in scan:
                if fault := self._subtract(table, batch):
                    yield fault
                if table is _AGENT_EVENTS:
                    agent_fault = agent_fault or agents.add(batch)
                if self._due(rows=len(batch)):
                    yield None
        if self._difference:
            yield from self._missing_rows()
            yield from self._extra_rows()
        # This comes last, because a missing or extra row would also disturb the numbers.
        if fault := agent_fault or agents.finish():
            yield fault

    def _entries_of(self, event: EventBody) -> set[_Entry]:
        commit_ts, metadata = u64(event.commit_ts), event.metadata
        entries = set()
        for operation in event.operations:
            agent = agent_key(operation.namespace, operation.agent_id)
            entries.add((_AGENT_EVENTS, agent + commit_ts, b""))
            if operation.key in system_records.NEVER_TRIMMED:
                entries.update(self._entries_of_system_record(operation, event.commit_ts))
        if metadata.run_id:
            rows = event.operations
            if event.actions:
                rows += tuple(action.skipped for action in event.actions if action.skipped)
            for row in rows:
                entries.add((_RUNS, run_key(row.namespace, metadata.run_id) + commit_ts, b""))
        for cause in metadata.caused_by:
            entries.add((_CAUSES, u64(cause) + commit_ts, b""))
        return entries

    def _entries_of_system_record(
        self, operation: EventOperationRow, commit_ts: int
    ) -> Iterator[_Entry]:
        agent = agent_key(operation.namespace, operation.agent_id)
        if operation.key == system_records.REMOVED:
            yield Table.GENERATIONS, agent + u64(commit_ts), b""
        elif operation.key == system_records.ERASED:
            yield Table.ERASURES, done_key(commit_ts), agent
        # The check of the records reports a fork's record that is missing or malformed.
        elif record := self._rows.get(Table.RECORDS, key_of_record(operation, commit_ts)):
            with suppress(ValueError):
                fork = system_records.fork_of(codec.record_value(record))
                parent = agent_key(operation.namespace, fork.parent_id)
                yield Table.FORKS, parent + u64(commit_ts), operation.agent_id.encode()

    def _subtract(self, table: Table, batch: list[Row]) -> Fault | None:
        """Takes the rows of commits up to the view's last out of the sum."""
        secret, last = self._secrets[table], u64(self._last)
        for key, value in _derived_parts(table, batch):
            if key[-8:] <= last:
                self._difference -= hash(secret + key + value)
            elif is_past_head(self._rows, number_of(key), self._last):
                return Fault(self._last, f"{_INDEXES[table]} lists a commit that was never made")
        return None

    # -- The slow path, by lookups

    def _missing_rows(self) -> Iterator[Fault | Pause]:
        for key, row in self._rows.forward(Table.EVENTS, u64(1), b""):
            commit_ts = number_of(key)
            if commit_ts > self._last:
                return
            if not is_compacted_range(row):
                for entry in self._entries_of(codec.decode_event(row)):
                    # In this order, because trimming removes an event together with its rows.
                    if not self._is_stored(entry) and not compacted_range_at(self._rows, commit_ts):
                        yield Fault(commit_ts, f"it is missing from {_INDEXES[entry[0]]}")
            if self._due(len(row), rows=LOOKUP_ROWS):
                yield None

    def _extra_rows(self) -> Iterator[Fault | Pause]:
        for table, index in _INDEXES.items():
            for row in self._rows.forward(table, b"", b""):
                entry = _entry_of(table, *row)
                commit_ts = number_of(entry[1])
                is_in_view = commit_ts <= self._last
                if is_in_view and not self._is_called_for(entry) and self._is_stored(entry):
                    yield Fault(commit_ts or self._last, f"{index} has a row that no commit made")
                if self._due(rows=LOOKUP_ROWS):
                    yield None

    def _is_called_for(self, entry: _Entry) -> bool:
        event = self._rows.get(Table.EVENTS, entry[1][-8:])
        if event is None or is_compacted_range(event):
            return False
        return entry in self._entries_of(codec.decode_event(event))

    def _is_stored(self, entry: _Entry) -> bool:
        table, key, value = entry
        # An erasure's row moves when it finishes, so its earlier place is read first.
        for row_key in (value, key) if table is Table.ERASURES else (key,):
            row = self._rows.get(table, row_key)
            if row is not None and _entry_of(table, row_key, row) == entry:
                return True
        return False


def _derived_parts(table: Table, batch: list[Row]) -> list[Row]:
    """Returns the part of each stored row that follows from its event."""
    if table in (_AGENT_EVENTS, Table.GENERATIONS):
        # `_AgentRowCheck` and generation_check.py check the values.
        return [(key, b"") for key, _ in batch]
    if table is Table.ERASURES:
        return [_as_finished(*row) for row in batch]
    return batch


def _as_finished(key: bytes, value: bytes) -> Row:
    """Returns the row that an erasure has once it is finished."""
    return (key, value) if key.startswith(DONE) else (done_key(decode_job(value).commit_ts), key)


def _entry_of(table: Table, key: bytes, value: bytes) -> _Entry:
    return table, *_derived_parts(table, [(key, value)])[0]


class _AgentRowCheck:
    """Follows the scan of `AGENT_EVENTS`, and checks what is derived from an agent's commits.

    These are their numbers, the agent's own row in `LATEST`, and the row of its namespace.
    """

    def __init__(self, rows: Rows, last: int) -> None:
        self._rows = rows
        self._last = last
        # Of the previous row.
        self._agent = b""
        self._key = b""
        self._number = 0

    def add(self, batch: list[Row]) -> Fault | None:
        for key, value in batch:
            if key[:-8] != self._agent and (fault := self.finish() or self._begin(key)):
                return fault
            number = int.from_bytes(value, "big")
            if number != self._number + 1 and not self._may_skip_to(number, number_of(key)):
                return self._fault(number_of(key), "has a wrong number for this commit")
            self._key, self._number = key, number
        return None

    def _begin(self, key: bytes) -> Fault | None:
        self._agent, self._key, self._number = key[:-8], b"", 0
        first_write = self._rows.get(Table.NAMESPACES, namespace_of(key))
        if first_write is None or number_of(first_write) > number_of(key):
            return self._fault(number_of(key), "is in a namespace that is not listed")
        return None

    def _may_skip_to(self, number: int, commit_ts: int) -> bool:
        """Trimmed commits leave a gap, and a fork continues with the numbers of its parent."""
        if number <= self._number:
            return False
        if watermark_of(self._rows, self._agent).events > number_of(self._key):
            return True
        fork = record_key(self._agent + _FORK_KEY, commit_ts)
        record = self._rows.first(Table.RECORDS, fork)
        return record is not None and record[0][:-8] == fork[:-8]

    def finish(self) -> Fault | None:
        """Checks the row that names the current agent's last commit."""
        # The first attempt may have read a commit that was replaced and trimmed just then.
        if not self._agent or self._has_last_commit() or self._has_last_commit():
            return None
        return self._fault(number_of(self._key), "does not have its last commit indexed")

    def _has_last_commit(self) -> bool:
        row = self._rows.get(Table.LATEST, self._agent)
        if row is None:
            return False
        number, commit_ts, kind, _ = codec.decode_latest(row)
        return (
            kind == Kind.TOMBSTONE
            and commit_ts >= number_of(self._key)
            and self._rows.get(_AGENT_EVENTS, self._agent + u64(commit_ts)) == u64(number)
        )

    def _fault(self, commit_ts: int, problem: str) -> Fault:
        return Fault(min(commit_ts, self._last), f"agent {names(self._agent)[-1]!r} {problem}")
