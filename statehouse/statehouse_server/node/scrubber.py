"""Reads the database's files now and then, so that corruption is found while healthy copies exist.

A corrupt node keeps running. RocksDB checks every block that it reads, so it serves no wrong data,
and its vote and its intact files may still be needed. But it avoids leading: it cannot serve reads
of the corrupt block, and it cannot send a snapshot.

The store remembers corruption across restarts, whatever found it. A node that starts with such a
finding reports it at once, and checks that file before all others.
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
from statehouse_server.storage.corruption import ANY_FILE, DIVERGED, HISTORY, WHOLE_DATABASE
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
    """Checks a node's files, and reacts to corruption, also if something else found it.

    Args:
        step_down: Transfers leadership if this node leads and has peers; returns whether it tried.

    Attributes:
        corruption: What is wrong with the first corrupt file that the store still has, or "".
        failed_verification: What is wrong with the history, although its files are intact, or "".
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
        self.corruption = self.failed_verification = ""
        self._is_corrupt = asyncio.Event()
        store.on_corruption(self._on_corruption)
        self._publish()

    async def run(self) -> None:
        """Scrub until cancelled."""
        await self.check_known_files()
        await asyncio.sleep(_FIRST_PASS_S)
        while True:
            await self.scrub()
            await asyncio.sleep(_INTERVAL_S)

    async def check_known_files(self) -> None:
        """Check the files that were found to be corrupt before this start.

        One may be intact, for example if the volume was detached when it was read.
        """
        known = self._store.corruption
        for file in known:
            if file.name not in WHOLE_DATABASE:
                await self._scrub_file(file)
        if any(file.name == ANY_FILE for file in known):
            await self.scrub()

    async def scrub(self) -> None:
        """Check each file that exists now, at a limited rate."""
        unnamed_file = self._store.database_path / ANY_FILE
        files = list(await call_in_thread(self._store.data_files, "scrub"))
        # A node that restarts often would otherwise never reach the last ones.
        self._randomness.shuffle(files)
        were_checked = [await self._scrub_file(file) for file in files]
        if all(were_checked):
            # Each corrupt file has a finding of its own now.
            await self._forget(unnamed_file)

    async def _scrub_file(self, file: Path) -> bool:
        """Check one file, and update what is known about it. Return False if that failed."""
        try:
            is_intact, size_bytes = await call_in_thread(partial(self._check, file), "scrub")
        except FileNotFoundError:
            return True  # Replaced in the meantime, or recorded as missing.
        except OSError as error:
            _log.warning("A database file cannot be checked", file=str(file), error=error)
            return False
        if is_intact:
            await self._forget(file)
        self._counts.scrubbed_bytes += size_bytes
        await asyncio.sleep(size_bytes / _BYTES_PER_S)
        return True

    def _check(self, file: Path) -> tuple[bool, int]:
        """Return whether the file is intact, and its size. Raises OSError."""
        try:
            self._store.check_file(file)
        except SnapshotRejectedError:  # The store has recorded it.
            return False, file.stat().st_size
        return True, file.stat().st_size

    async def record_verification(self, bad_commit_ts: int) -> None:
        """Remember where a verification failed, or with 0 that the whole history has passed."""
        if bad_commit_ts:
            record = partial(self._store.record_failed_verification, bad_commit_ts)
            await call_in_thread(record, "scrub")
        else:
            await self._forget(self._store.database_path / HISTORY)

    async def record_divergence(self, commit_ts: int) -> None:
        """Remember where the history differs from the cluster's, or with 0 that a quorum has it."""
        if commit_ts:
            await call_in_thread(partial(self._store.record_divergence, commit_ts), "scrub")
        else:
            await self._forget(self._store.database_path / DIVERGED)

    async def _forget(self, path: Path) -> None:
        if problem := self._store.corruption.get(path):
            _log.warning("A new check has superseded a finding of corruption", finding=problem)
            await call_in_thread(partial(self._store.forget_corruption, path), "scrub")
            self._publish()

    def _on_corruption(self, file: Path, problem: str) -> None:
        _log.error(
            "A database file is corrupt", file=str(file), error=problem, advice=REPLACE_MEMBER
        )
        with suppress(RuntimeError):  # The loop has closed.
            self._loop.call_soon_threadsafe(self._publish)

    def _publish(self) -> None:
        findings = self._store.corruption
        self._counts.corrupt_files = len(findings)
        of_files: list[str] = []
        of_history: list[str] = []
        for path, problem in findings.items():
            is_about_history = path.name in (HISTORY, DIVERGED)
            (of_history if is_about_history else of_files).append(problem)
        self.corruption = of_files[0] if of_files else ""
        self.failed_verification = of_history[0] if of_history else ""
        if findings:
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
            await call_in_thread(self._store.forget_replaced_files, "scrub")
            self._publish()
