"""Reads the database's files now and then, so that corruption is found while healthy copies exist.

A corrupt node keeps running. RocksDB checks every block that it reads, so it serves no wrong data,
and its vote and its intact files may still be needed. But it avoids leading: a read of the corrupt
block would stop it, and it cannot send a snapshot.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from statehouse_cluster.interfaces import SnapshotRejectedError

from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.node.monitoring.counters import Counts
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import REPLACE_MEMBER

_log = Log("storage")

_FIRST_PASS_S: Final = 60.0
_INTERVAL_S: Final = 6 * 3600.0
"""The pause between two passes."""
_BYTES_PER_S: Final = 4 * 1024 * 1024
_POLL_S: Final = 1.0
_TRANSFER_INTERVAL_S: Final = 60.0
"""Limits the elections if the other members are corrupt too."""


class Scrubber:
    """Checks a node's files, and reacts to corruption, also if a snapshot or a backup found it.

    Args:
        step_down: Transfers leadership if this node leads and has peers; returns whether it tried.

    Attributes:
        corruption: What is wrong with the first corrupt file that the store still has, or "".
    """

    def __init__(
        self,
        store: StateStore,
        counts: Counts,
        step_down: Callable[[], Awaitable[bool]],
        randomness: Random,
    ) -> None:
        self._store = store
        self._counts = counts
        self._step_down = step_down
        self._randomness = randomness
        self._loop = asyncio.get_running_loop()
        self._problems: dict[Path, str] = {}
        self.corruption = ""
        self._is_corrupt = asyncio.Event()
        store.on_corruption(self._on_corruption)

    async def run(self) -> None:
        """Scrub until cancelled."""
        await asyncio.sleep(_FIRST_PASS_S)
        while True:
            await self.scrub()
            await asyncio.sleep(_INTERVAL_S)

    async def scrub(self) -> None:
        """Check each file that exists now, at a limited rate."""
        files = list(await call_in_thread(self._store.data_files, "scrub"))
        # A node that restarts often would otherwise never reach the last ones.
        self._randomness.shuffle(files)
        for file in files:
            size_bytes = await call_in_thread(partial(self._check, file), "scrub")
            self._counts.scrubbed_bytes += size_bytes
            await asyncio.sleep(size_bytes / _BYTES_PER_S)

    def _check(self, file: Path) -> int:
        """Return the size of the file, or 0 if it could not be checked."""
        try:
            with suppress(SnapshotRejectedError):  # The store has called `_on_corruption`.
                self._store.check_file(file)
            return file.stat().st_size
        except FileNotFoundError:
            return 0  # Replaced in the meantime.
        except OSError as error:
            _log.warning("A database file cannot be checked", file=str(file), error=error)
            return 0

    def _on_corruption(self, file: Path, problem: str) -> None:
        _log.error(
            "A database file is corrupt", file=str(file), error=problem, advice=REPLACE_MEMBER
        )
        with suppress(RuntimeError):  # The loop has closed.
            self._loop.call_soon_threadsafe(self._record, file, problem)

    def _record(self, file: Path, problem: str) -> None:
        self._problems[file] = problem
        self._publish()

    def _publish(self) -> None:
        self._counts.corrupt_files = len(self._problems)
        self.corruption = next(iter(self._problems.values()), "")
        if self._problems:
            self._is_corrupt.set()
        else:
            self._is_corrupt.clear()

    async def avoid_leading(self) -> None:
        """Give up leadership while a file is corrupt. Runs until cancelled."""
        while await self._is_corrupt.wait():
            try:
                has_tried = await self._step_down()
            except Exception as error:  # No reason to stop a node that can still vote.
                _log.warning("The leadership transfer failed", error=error)
                has_tried = True
            await asyncio.sleep(_TRANSFER_INTERVAL_S if has_tried else _POLL_S)
            # A snapshot replaces every file, and a compaction a table whose filter is corrupt.
            known = set(self._problems)
            for replaced in known - await call_in_thread(self._store.data_files, "scrub"):
                del self._problems[replaced]
            self._publish()
