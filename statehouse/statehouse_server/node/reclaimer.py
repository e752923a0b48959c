"""Returns the disk space of trimmed history to the file system, on every node.

Trimming only writes deletes. RocksDB drops the old rows when later writes trigger a compaction, but
a node that is low on space accepts no writes. The node therefore compacts explicitly: when a large
part of its database has been trimmed, and immediately when free space is below the reserve.
"""

import shutil
import time
from pathlib import Path
from typing import Final

from statehouse_cluster.settings import ClusterSettings

from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.node.checkpoint import list_checkpoints, remove_checkpoints_using_space
from statehouse_server.storage.compaction import CompactionError
from statehouse_server.storage.state_store import StateStore
from statehouse_server.ticks import next_tick

_log = Log("retention")

_MIB: Final = 1024 * 1024
_POLL_S: Final = 1.0
_WARN_INTERVAL_S: Final = 60.0
_TRIMMED_BYTES_MIN: Final = 16 * _MIB


def is_due(trimmed_bytes: int, database_bytes: int, *, is_low_on_space: bool) -> bool:
    """Whether enough was trimmed to justify a compaction, which may rewrite the whole database."""
    if is_low_on_space:
        return trimmed_bytes > min(_TRIMMED_BYTES_MIN, database_bytes // 100)
    return trimmed_bytes > max(_TRIMMED_BYTES_MIN, database_bytes // 4)


class SpaceReclaimer:
    """Background worker that compacts the database to free disk space."""

    def __init__(self, settings: ClusterSettings, store: StateStore) -> None:
        self._settings = settings
        self._store = store
        self._reclaimed_bytes = 0
        """The store's `trimmed_bytes` when the last successful compaction began."""
        self._compacted_database: Path | None = None
        """The last database compacted. `trimmed_bytes` is reset by a restart or a snapshot."""
        self._replaced_files: set[Path] | None = None
        """The files that the last compaction replaced, until they are deleted."""
        self._size_before_bytes = 0
        self._warn_at_s = 0.0

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await next_tick(_POLL_S)
            try:
                if self._has_work():
                    await call_in_thread(self._advance, "reclaim")
            except (CompactionError, OSError) as error:
                if time.monotonic() >= self._warn_at_s:
                    self._warn_at_s = time.monotonic() + _WARN_INTERVAL_S
                    _log.warning("Disk space cannot be reclaimed yet", reason=error)

    def is_pending(self) -> bool:
        """Whether a compaction is due or running, because much has been trimmed."""
        return self._is_due(is_low_on_space=False)

    def _has_work(self) -> bool:
        if self._replaced_files is not None or self._store.trimmed_bytes > self._reclaimed_bytes:
            return True
        return self._free_bytes() < self._settings.bounds.disk_reserve_bytes

    def _advance(self) -> None:
        """Make as much progress as is possible now. Blocks."""
        free_bytes, reserve_bytes = self._free_bytes(), self._settings.bounds.disk_reserve_bytes
        is_low_on_space = free_bytes < reserve_bytes
        if is_low_on_space:
            self._store.purge_obsolete_files()
        if free_bytes < reserve_bytes // 2:
            remove_checkpoints_using_space(self._settings)
        if self._is_due(is_low_on_space=is_low_on_space):
            self._compact()
        if self._replaced_files is not None and not self._store.still_on_disk(self._replaced_files):
            self._replaced_files = None
            _log.info(
                "The database was compacted",
                before_mib=self._size_before_bytes // _MIB,
                after_mib=self._store.size_bytes() // _MIB,
                free_mib=self._free_bytes() // _MIB,
            )

    def _is_due(self, *, is_low_on_space: bool) -> bool:
        store = self._store
        if store.has_corrupt_file or not (store.head.trimmed or store.trimmed_bytes):
            return False
        if is_low_on_space and self._compacted_database != store.database_path:
            return True
        trimmed_bytes = store.trimmed_bytes - self._reclaimed_bytes
        if not trimmed_bytes or not is_due(
            trimmed_bytes, store.size_bytes(), is_low_on_space=is_low_on_space
        ):
            return False
        with store.view() as view:
            is_trimming = bool(view.sweep.through)
        # A backup or snapshot pins the old files, so compacting now would use more space.
        return is_low_on_space or not (is_trimming or list_checkpoints(self._settings))

    def _compact(self) -> None:
        store = self._store
        database, trimmed_bytes = store.database_path, store.trimmed_bytes
        self._size_before_bytes = store.size_bytes()
        self._replaced_files = store.compact_trimmed()
        self._compacted_database, self._reclaimed_bytes = database, trimmed_bytes

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._settings.directory.path).free
