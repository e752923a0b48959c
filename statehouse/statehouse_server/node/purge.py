"""Removes trimmed history from every file of this node before a deadline.

Trimming only writes deletes, and a quiet node may not replace its files for months. So when
purge_schedule.py says so, the node compacts its tables, and then drops its journal and its
snapshots as it does after an erasure. The purge has finished once the old files are gone. Until
then a restart repeats it.
"""

import shutil
import time
from typing import Final

from statehouse_cluster.settings import ClusterSettings

from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.node.checkpoint import list_checkpoints, remove_stalled_checkpoints
from statehouse_server.node.erasure import ErasureWorker, OldFiles
from statehouse_server.node.purge_schedule import PurgeSchedule
from statehouse_server.storage.compaction import CompactionError, NotEnoughSpaceError
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError
from statehouse_server.ticks import next_tick

_log = Log("retention")

_MIB: Final = 1024 * 1024
_POLL_S: Final = 1.0
_WARN_INTERVAL_S: Final = 600.0
"""Waiting for a backup or a long read is normal, so only a wait this long is a warning."""


class PurgeWorker:
    """Background worker that runs the purges that are due."""

    def __init__(
        self,
        settings: ClusterSettings,
        store: StateStore,
        schedule: PurgeSchedule,
        erasure: ErasureWorker,
    ) -> None:
        self._settings = settings
        self._store = store
        self._schedule = schedule
        self._erasure = erasure
        self._database = store.database_path
        """The database that the last purge has compacted."""
        self._old_files: OldFiles | None = None
        """What that purge has replaced, until it is deleted."""
        self._warn_at_s: float | None = None
        """None unless a purge is waiting."""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await next_tick(_POLL_S)
            if not self._schedule.is_saved():
                await call_in_thread(self._schedule.save, "purge")
            if self._old_files or self._schedule.is_due():
                try:
                    await call_in_thread(self._advance, "purge")
                except (CompactionError, CorruptBlockError, OSError) as error:
                    self._log_wait(error)

    def _advance(self) -> None:
        """Make as much progress as is possible now. Blocks."""
        if self._old_files is None:
            self._old_files = self._compact()
        if self._database != self._store.database_path:
            self._old_files = None  # A snapshot has replaced it, which needs a purge of its own.
        elif remaining_files := self._erasure.remaining_files(self._old_files):
            self._log_wait(f"these are still in use: {', '.join(remaining_files[:8])}")
        else:
            self._old_files = self._warn_at_s = None
            self._schedule.finish()
            self._schedule.save()
            _log.info("Trimmed history was purged from disk")

    def _compact(self) -> OldFiles:
        if self._store.has_corrupt_file:
            raise CompactionError("a database file is corrupt, so nothing is compacted")
        remove_stalled_checkpoints(self._settings, list_checkpoints(self._settings))
        if list_checkpoints(self._settings):
            # It pins the old files, so the disk would have to hold the database twice.
            raise CompactionError("a backup or a snapshot is being sent")
        self._require_space()
        _log.info("Purging trimmed history from disk", size_mib=self._store.size_bytes() // _MIB)
        self._database = self._store.database_path
        self._schedule.begin()
        # Trimmed values are in entries before the one that trimmed them. The last entry may
        # therefore stay, so that a follower need not wait for another one.
        log_index = self._store.position().index - 1
        files = self._store.compact_trimmed(after_piece=lambda _: self._require_space())
        return self._erasure.drop_log(log_index, files)

    def _require_space(self) -> None:
        """Raise unless the next piece leaves the reserve free, below which commits are rejected."""
        reserve_bytes = self._settings.bounds.disk_reserve_bytes
        # storage/options.py sizes the files so that a piece fits into the reserve.
        needed_bytes = reserve_bytes + min(reserve_bytes, self._store.size_bytes())
        if shutil.disk_usage(self._settings.directory.path).free < needed_bytes:
            raise NotEnoughSpaceError(f"it needs {needed_bytes // _MIB} MiB of free disk space")

    def _log_wait(self, reason: object) -> None:
        now_s = time.monotonic()
        if self._warn_at_s is None or now_s >= self._warn_at_s:
            log = _log.info if self._warn_at_s is None else _log.warning
            log("The purge of trimmed history is waiting", reason=reason)
            self._warn_at_s = now_s + _WARN_INTERVAL_S
