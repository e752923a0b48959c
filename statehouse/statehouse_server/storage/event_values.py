"""Reads the values that events wrote, in batches.

A value is in the record of its version. In event order these records are scattered over the agent's
keys, and looking up each one would dominate a replay. In key order most are adjacent, so replays
read ahead the values of many events in key order.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from functools import lru_cache

from statehouse_server.core import codec, limits
from statehouse_server.core.apply.retention.watermarks import compacted_range_at, trimmed_record
from statehouse_server.core.keys import Table, latest_key, record_suffix
from statehouse_server.core.model import EventBody, EventOperationRow, Kind
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.table_rows import YIELD_AFTER_ROWS, MissingRowError, Rows

Match = tuple[bytes, "EventBody", "Sequence[EventOperationRow]"]
"""The row of an event in scope, its body, and its operations in scope."""

Batch = tuple["Sequence[Match]", "Sequence[bytes | None]"]
"""Events, and the values of their operations in order.

None marks a value that was not read ahead: it is missing, or the batch exceeded its byte limit.
"""

_BYTES_MAX = limits.READ_AHEAD_BYTES_MAX
_VALUES_MAX = limits.READ_AHEAD_EVENTS_MAX
"""Soft limit on the values in a batch: its last event may add thousands."""
# Enum member lookups are slow, and every operation needs this one.
_RECORDS = Table.RECORDS
_TOMBSTONE = Kind.TOMBSTONE.value
_TOMBSTONE_ROW = codec.encode_record_header(_TOMBSTONE, 0)
_TRIMMED_ROW = trimmed_record(_TOMBSTONE_ROW, with_digest=False)
# A replay usually touches the same few keys repeatedly.
_key_prefix = lru_cache(maxsize=4096)(latest_key)


def key_of_record(operation: EventOperationRow, commit_ts: int) -> bytes:
    """The key of the record that an operation of this commit made."""
    prefix = _key_prefix(operation.namespace, operation.agent_id, operation.key)
    return prefix + record_suffix(commit_ts, operation.version)


def value_of(rows: Rows, operation: EventOperationRow, commit_ts: int) -> bytes:
    """Reads the value that an operation of this commit wrote."""
    return codec.record_value(_record_row(rows, operation, commit_ts))


def salt_of(rows: Rows, operation: EventOperationRow, commit_ts: int) -> bytes:
    """Reads the salt of that value; empty if it has none."""
    return codec.record_salt(_record_row(rows, operation, commit_ts))


def _record_row(rows: Rows, operation: EventOperationRow, commit_ts: int) -> bytes:
    if operation.kind == _TOMBSTONE:
        return _TOMBSTONE_ROW
    row = rows.get(_RECORDS, key_of_record(operation, commit_ts))
    if row is None:
        if compacted_range_at(rows, commit_ts) is not None:
            return _TRIMMED_ROW
        raise MissingRowError(
            f"version {operation.version} of key {operation.key!r} is not in the database"
        )
    return row


def with_values(
    rows: Rows, scanned: Iterable[Match | Pause], read_ahead: int
) -> Iterator[Batch | Pause]:
    """Yields the events of a scan in batches of at most `read_ahead`, with their values.

    Yields None periodically, so that other calls can run.
    """
    reader = _ReadAhead(rows, read_ahead)
    matches: list[Match] = []
    size_bytes, values_count, yield_at = 0, 0, YIELD_AFTER_ROWS
    capacity, value_bytes = reader.capacity, reader.value_bytes
    for match in scanned:
        if match is not None:
            matches.append(match)
            count = len(match[2])
            values_count += count
            size_bytes += len(match[0]) + count * value_bytes
            if len(matches) < capacity and size_bytes < _BYTES_MAX and values_count < _VALUES_MAX:
                if values_count >= yield_at:
                    yield None
                    yield_at = values_count + YIELD_AFTER_ROWS
                continue
        if matches:
            values = yield from reader.values(matches, values_count)
            yield matches, values
            matches = []
            size_bytes, values_count, yield_at = 0, 0, YIELD_AFTER_ROWS
            capacity, value_bytes = reader.capacity, reader.value_bytes
        if match is None:
            yield None
    if matches:
        values = yield from reader.values(matches, values_count)
        yield matches, values


class _ReadAhead:
    """Reads values in batches that are bounded in events and bytes."""

    def __init__(self, rows: Rows, events: int) -> None:
        """`events` is the maximum number of events to read ahead."""
        self._rows = rows
        self._events = events
        self.capacity = events
        """How many more events fit into the batch."""
        # Unknown until the first value is read, so assume that it fills a batch.
        self.value_bytes = _BYTES_MAX
        """Average size of the most recently read values."""

    def values(
        self, matches: Sequence[Match], count: int
    ) -> Generator[Pause, None, list[bytes | None]]:
        """Returns the `count` values of these events' operations, in order; see `Batch`."""
        self.capacity = self.capacity - len(matches) or self._events
        # Inlined key_of_record: a replay does this for each operation.
        prefix, suffix = _key_prefix, record_suffix
        keys: list[bytes] = []
        chunk_size = max(1, YIELD_AFTER_ROWS * len(matches) // max(1, count))
        for start in range(0, len(matches), chunk_size):
            if start:
                yield
            keys += [
                prefix(row.namespace, row.agent_id, row.key) + suffix(body.commit_ts, row.version)
                for _, body, operations in matches[start : start + chunk_size]
                for row in operations
            ]
        sorted_keys = sorted(keys)
        values: dict[bytes, bytes] = {}
        size_bytes, value_of_row = 0, codec.record_value
        rows_left = YIELD_AFTER_ROWS
        for key, row in zip(sorted_keys, self._lookup(sorted_keys), strict=True):
            if row is not None:
                values[key] = value_of_row(row)
                size_bytes += len(row)
                if size_bytes >= _BYTES_MAX:
                    yield  # The first event may need yet another value.
                    break
            rows_left -= 1
            if not rows_left:
                yield
                rows_left = YIELD_AFTER_ROWS
        if values:
            self.value_bytes = size_bytes // len(values)
        return list(map(values.get, keys))

    def _lookup(self, keys: Sequence[bytes]) -> Iterable[bytes | None]:
        if len(keys) < 2:
            return [self._rows.get(_RECORDS, key) for key in keys]
        return self._rows.get_many(_RECORDS, keys)
