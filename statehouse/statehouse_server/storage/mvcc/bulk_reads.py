"""Reads the records of many neighbouring keys.

Stepping an iterator takes less than half the time of a lookup, and leaves the row cache to others.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from statehouse_server.core import codec
from statehouse_server.core.keys import Table, record_key
from statehouse_server.core.model import Record
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.mvcc.records import Records, VersionRef
from statehouse_server.storage.table_rows import Rows

_KEYS_PER_BATCH: Final = 64
_KEYS_PER_PAUSE: Final = 16
_BYTES_PER_ITERATOR: Final = 128 * 1024
"""These are read without a pause, which must take no longer than scoring a batch of vectors."""


def read_in_bulk(
    rows: Rows,
    records: Records,
    entries: Iterable[tuple[str, VersionRef] | Pause],
    reverse: bool = False,
) -> Iterator[Record | Pause]:
    """Yields the record of each entry of `Records.live`."""
    batch: list[tuple[str, VersionRef]] = []
    for entry in entries:
        if entry is None:
            yield None
            continue
        batch.append(entry)
        # An entry of a past state may come with its row, which is too large to hold on to.
        has_row = entry[1][2] is not None
        if has_row or len(batch) == _KEYS_PER_BATCH:
            yield from _read(rows, records, batch, reverse)
            batch = []
        elif len(batch) % _KEYS_PER_PAUSE == 0:
            yield None
    yield from _read(rows, records, batch, reverse)


def _read(
    rows: Rows, records: Records, batch: list[tuple[str, VersionRef]], reverse: bool
) -> Iterator[Record]:
    """Holds no iterator while the caller waits: that would keep erased values, on disk too."""
    while batch:
        first_records = _read_first(rows, records, batch, reverse)
        batch = batch[len(first_records) :]
        yield from first_records


def _read_first(
    rows: Rows, records: Records, batch: list[tuple[str, VersionRef]], reverse: bool
) -> list[Record]:
    unread = (ref for _, ref in batch if ref[2] is None)
    row_keys = (record_key(prefix, latest[1], latest[0]) for prefix, latest, _ in unread)
    found = rows.get_many(Table.RECORDS, row_keys, reverse)
    first_records, size_bytes = [], 0
    for key, (prefix, latest, row) in batch:
        if row is None:
            row = next(found)
            # `record` reads a row that was erased or trimmed again, and knows what that means.
            if row is not None and codec.decode_record_header(row)[0] != latest[2]:
                row = None
        first_records.append(records.record(key, (prefix, latest, row)))
        size_bytes += len(row or b"")
        if size_bytes >= _BYTES_PER_ITERATOR:
            break
    return first_records
