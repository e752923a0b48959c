"""Knows since when this node's files have held trimmed history, and when that must be purged.

The deadline counts from the oldest trim that no finished purge covers. The replicated state does
not say when that was, so each node keeps the time in a file. A crash may leave the file outdated,
and an earlier release ignores it. So it is believed to mean "nothing to purge" only while the
database is at the same step of retention. Every doubt makes a purge earlier, never later.
"""

import zlib
from threading import Lock
from typing import Final

import msgspec
from statehouse_cluster.disk.identity import DataDirectory

from statehouse_server.core.apply.retention.trimming import TrimStep
from statehouse_server.node.local_record import LocalRecord
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError

FILE_NAME: Final = "purge.json"
_DAY_US: Final = 86_400 * 1_000_000

# Fractions of the deadline. With a week, a purge is due after five to six days.
_DUE_MIN: Final = 5 / 7
_DUE_MAX: Final = 6 / 7
_PAUSE_MIN: Final = 1 / 14
"""The least time between two purges. To a clock that is days ahead, every trim looks overdue."""


def due_us(node_uuid: str, deadline_us: int) -> int:
    """Return how long after a trim a node purges. Members differ, so they rarely do it together."""
    offset = zlib.crc32(node_uuid.encode()) / 2**32
    return int(deadline_us * (_DUE_MIN + offset * (_DUE_MAX - _DUE_MIN)))


class _Record(msgspec.Struct, frozen=True):
    """The content of the file. The field names are stored on disk."""

    database: str
    since_us: int
    """No trim that still has to be purged is older."""
    purged_at_rows: int | None
    """The value of `Sweep.removed` at which there was nothing to purge; None if there was."""


class PurgeSchedule:
    """Thread-safe. Create it before the node applies log entries.

    Args:
        deadline_days: How long trimmed history may stay in the files. Must be positive.
    """

    def __init__(self, directory: DataDirectory, store: StateStore, deadline_days: int) -> None:
        self._store = store
        self._deadline_us = deadline_days * _DAY_US
        identity = directory.load()
        self._due_us = due_us(identity.uuid if identity else "", self._deadline_us)
        self._file = LocalRecord(directory.files, directory.state / FILE_NAME, _Record)
        self._lock = Lock()
        """The Raft thread and the event loop take it, so it is not held while the disk is used."""
        self._database = store.database_path.name
        self._rows = self._stored_rows()
        """The value of `Sweep.removed` after the last step."""
        self._waiting_us: int | None = None
        """The time of the oldest trim for which no purge has begun."""
        self._purging_us: int | None = None
        """The time of the oldest trim for which a purge has begun, but not finished."""
        self._earliest_us = 0
        """An older trim counts as if it had this time; see `_PAUSE_MIN`."""
        record = self._file.content
        if record is None or record.database != self._database:
            self._assume_due()
        elif record.purged_at_rows != self._rows:
            self._waiting_us = record.since_us

    def note_step(self, step: TrimStep) -> None:
        """Take note of a step of retention that was applied."""
        with self._lock:
            self._rows = step.sweep.removed
            if step.has_trimmed and self._waiting_us is None:
                # A node that catches up counts from when the others trimmed.
                self._waiting_us = min(max(step.time_us, self._earliest_us), self._store.now_us())

    def is_due(self) -> bool:
        """Whether a purge should begin, or has begun."""
        return self._age_us() >= self._due_us

    def overdue_s(self) -> float:
        """Return for how long trimmed history has been in the files beyond the deadline."""
        return max(0, self._age_us() - self._deadline_us) / 1e6

    def begin(self) -> None:
        """Note that a purge begins, which covers all trims so far."""
        with self._lock:
            self._purging_us, self._waiting_us = self._oldest_us(), None
            pause_us = int(self._deadline_us * _PAUSE_MIN)
            self._earliest_us = self._store.now_us() + pause_us - self._due_us

    def finish(self) -> None:
        """Note that no file has what was trimmed before the last `begin`."""
        with self._lock:
            self._purging_us = None

    def is_saved(self) -> bool:
        """Whether `save` has nothing to do."""
        record, saved = self._record(), self._file.content
        if saved is None:
            return not self._store.head.trimmed
        if record.purged_at_rows is not None:
            # The time of a record with nothing to purge is that of its writing.
            record = msgspec.structs.replace(record, since_us=saved.since_us)
        return record == saved

    def save(self) -> None:
        """Update the file. Blocks."""
        if not self.is_saved():
            self._file.store(self._record())

    def _record(self) -> _Record:
        with self._lock:
            oldest_us = self._oldest_us()
            if oldest_us is None:
                return _Record(self._database, self._store.now_us(), self._rows)
            return _Record(self._database, oldest_us, None)

    def _age_us(self) -> int:
        with self._lock:
            oldest_us = self._oldest_us()
            return 0 if oldest_us is None else self._store.now_us() - oldest_us

    def _oldest_us(self) -> int | None:
        """Return the time of the oldest trim that may be in the files. Needs the lock."""
        if self._database != self._store.database_path.name:
            # A snapshot has brought another node's files.
            self._database, self._rows = self._store.database_path.name, self._stored_rows()
            self._assume_due()
        times_us = [each for each in (self._waiting_us, self._purging_us) if each is not None]
        if times_us and max(times_us) > self._store.now_us():
            # The date was or is wrong. Waiting until it comes again could take years.
            self._assume_due()
            return self._waiting_us
        return min(times_us, default=None)

    def _stored_rows(self) -> int:
        try:
            with self._store.view() as view:
                return view.sweep.removed
        except CorruptBlockError:
            return -1  # A damaged node must still start. This matches no record of a sound one.

    def _assume_due(self) -> None:
        """Handle trimmed history of an unknown age."""
        self._purging_us = None
        self._waiting_us = self._store.now_us() - self._due_us if self._store.head.trimmed else None
