"""Remembers the cursors because of which retention has kept history beyond a rule's age.

Only a pass can tell, because a cursor that stands still may have nothing to read. Every node sees
what a pass finds, so a new leader knows it too. It is kept in a file, because the next pass may
not run until a day after a restart.
"""

import contextlib
from typing import Final

from statehouse_cluster.disk.identity import DataDirectory

from statehouse_server.core.apply.retention.trimming import TrimStep
from statehouse_server.core.query_results import CursorRow
from statehouse_server.logs import Log
from statehouse_server.node.async_bridge import call_in_thread
from statehouse_server.node.local_record import LocalRecord
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError
from statehouse_server.ticks import next_tick

_log = Log("retention")

FILE_NAME: Final = "blocking-cursors.json"
_POLL_S: Final = 2.0


class BlockingCursors:
    """Cursors are identified by their namespace and name. Other threads replace its collections."""

    def __init__(self, directory: DataDirectory, store: StateStore) -> None:
        self._store = store
        path = directory.state / FILE_NAME
        self._file = LocalRecord(directory.files, path, list[tuple[str, str, int]])
        self._found = {
            (namespace, name): commit_ts for namespace, name, commit_ts in self._file.content or ()
        }
        """The latest commit that each cursor has held back, in the last pass or the current one."""
        self._found_in_pass = self._found
        self._blocking: set[tuple[str, str]] = set()
        self._released: set[tuple[str, str]] = set()
        """Those that were deleted since, or have read that commit."""

    def note_step(self, step: TrimStep) -> None:
        """Take note of a step of retention that was applied."""
        earlier = {} if step.begins_pass else self._found_in_pass
        self._found_in_pass = earlier | step.held_back
        has_pass_ended = not step.sweep.through
        self._found = self._found_in_pass if has_pass_ended else self._found | step.held_back

    def is_blocking(self, namespace: str, cursor: CursorRow) -> bool:
        """Whether a cursor, as it is now, keeps history beyond a rule's age."""
        held_ts = self._found.get((namespace, cursor.name), 0)
        return cursor.exists and cursor.position < held_ts and self._store.head.rules > 0

    def count(self) -> int:
        """Return how many cursors kept history beyond a rule's age, at most a few seconds ago."""
        return len(self._blocking)

    def has_released_history(self) -> bool:
        """Whether a new pass could trim what a cursor kept from the last one."""
        return bool(self._released & self._found.keys())

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            if self._found or self._blocking or self._file.content:
                await call_in_thread(self._refresh, "cursors")
            await next_tick(_POLL_S)

    def _refresh(self) -> None:
        found, blocking = self._found, set()
        # A damaged node keeps serving what it can.
        with contextlib.suppress(CorruptBlockError), self._store.view() as view:
            for namespace, name in found:
                cursor = view.cursor(namespace, name)
                if cursor is not None and self.is_blocking(namespace, cursor):
                    blocking.add((namespace, name))
            for namespace, name in sorted(blocking - self._blocking):
                _log.warning("A cursor blocks retention", namespace=namespace, cursor=name)
            self._blocking, self._released = blocking, found.keys() - blocking
        self.save()

    def save(self) -> None:
        """Update the file. Blocks."""
        if self._found or self._file.content:
            self._file.store([(*cursor, commit_ts) for cursor, commit_ts in self._found.items()])
