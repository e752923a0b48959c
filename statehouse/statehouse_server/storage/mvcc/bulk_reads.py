"""Reads and verifies the records of many neighbouring keys, a list at a time.

It only accepts a record that is the newest of its key, agrees with its index row, and was written
by an event. For any other, `Records.record` decides what it means.

Stepping an iterator takes less than half the time of a lookup, and leaves the row cache to others.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from statehouse_server.core import codec
from statehouse_server.core.codec import encode_record_header, record_parts
from statehouse_server.core.keys import Table, agent_of, record_key, record_suffix, terminated
from statehouse_server.core.model import Kind
from statehouse_server.core.pages import PageRow
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.mvcc.records import Records, Verifier, VersionRef
from statehouse_server.storage.table_rows import Row, Rows

_KEYS_PER_BATCH: Final = 64
_BYTES_PER_ITERATOR: Final = 128 * 1024
"""These are read without a pause, which must take no longer than scoring a batch of vectors."""
_TOMBSTONE: Final = Kind.TOMBSTONE.value
_NO_ROW: Final = b"", b""

KeyEntry = tuple[str, VersionRef]
"""As `Records.live` yields them."""


class BulkReader:
    """Turns keys into rows, in a view whose last commit is `last`."""

    def __init__(self, rows: Rows, records: Records, verifier: Verifier, last: int) -> None:
        self._rows = rows
        self._records = records
        self._verifier = verifier
        self._newest = record_key(b"", last)

    def read(
        self, entries: Iterable[KeyEntry | Pause], heir: bytes = b""
    ) -> Iterator[PageRow | Pause]:
        """`heir` is the key of the fork whose rows they are, if they may be inherited."""
        batch: list[KeyEntry] = []
        for entry in entries:
            if entry is None:
                yield None
            elif entry[1][2] is not None:
                # An entry of a past state comes with its row, which is too large to hold on to.
                yield from self._drain(batch, heir)
                yield self._read_one(*entry, heir)
                yield None
            else:
                batch.append(entry)
                if len(batch) == _KEYS_PER_BATCH:
                    yield from self._drain(batch, heir)
        yield from self._drain(batch, heir)

    def _drain(self, batch: list[KeyEntry], heir: bytes) -> Iterator[PageRow | Pause]:
        """Holds no iterator while the caller waits: that would keep erased values, on disk too."""
        while batch:
            rows, records = self._read_first(batch, heir)
            commits = [row.commit_ts for row in rows]
            start = 0
            for index in (yield from self._verifier.unconfirmed(commits, records)):
                yield from rows[start:index]
                key, ref = batch[index]
                if self._verifier.checks_index_rows:
                    self._verifier.check_index_row(ref[0], codec.encode_latest(*ref[1]))
                yield self._read_one(key, ref, heir)
                yield None
                start = index + 1
            yield from rows[start:]
            del batch[: len(rows)]
            yield None

    def _read_first(
        self, batch: list[KeyEntry], heir: bytes
    ) -> tuple[list[PageRow], list[Row | None]]:
        """Returns unverified rows, and the record of each if it agrees with the index."""
        first, newest = self._rows.snapshot(Table.RECORDS), self._newest
        rows, records, size_bytes = [], list[Row | None](), 0
        for key, (prefix, (version, commit_ts, kind, time_us), _) in batch:
            record, row = found = first(prefix + newest) or _NO_ROW
            is_indexed = (
                record == prefix + record_suffix(commit_ts, version)
                and row.startswith(encode_record_header(kind, time_us))
                and codec.has_value(row)
            )
            records.append(found if is_indexed else None)
            row_key = heir + terminated(key) if heir else prefix
            value, attachment = record_parts(row)
            rows.append(PageRow(row_key, key, kind, value, attachment, version, commit_ts, time_us))
            if (size_bytes := size_bytes + len(row)) >= _BYTES_PER_ITERATOR:
                break
        return rows, records

    def _read_one(self, key: str, ref: VersionRef, heir: bytes) -> PageRow | None:
        record = self._records.record(key, ref)
        return None if record.kind == _TOMBSTONE else PageRow.of(heir or agent_of(ref[0]), record)
