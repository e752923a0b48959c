"""Checks each second that a running node could start again, and saves it if its files are gone.

Writing and syncing a deleted file succeeds, so a node does not notice by itself that a job has
deleted `*.log`. From then on, what it has acknowledged exists only in this process. So it leaves
the cluster, writes all of that to new files, and exits. Saving has four steps:

1. If the journal is affected, the identity records that it is lost. What remains of a log may be a
   valid but shorter one, and a node that started with it would vote as if it had never
   acknowledged the rest.
2. The state machine saves the applied state.
3. The journal stores the vote and the entries after that state, which may be committed too.
4. The identity is stored without the record, so the node may start again as the same member.

Nothing is written into a directory that now belongs to another copy of the data.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from statehouse_cluster.disk.identity import DataDirectory, Identity
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import LOST_JOURNAL_ADVICE, FileLostError
from statehouse_cluster.interfaces import StateMachine

SEGMENT_CHECK_INTERVAL_S: Final = 0.02
"""Between the checks before the journal's writes. One before each would slow commits by 3 %."""

_INTERVAL_S: Final = 1.0
_SETTLE_S: Final = 0.3
"""Lets the other program finish: `rm -r` and `git checkout` also begin by deleting a few files."""


class FilesLostError(Exception):
    """The node has stopped because its files are gone. The message says what was saved."""

    def __init__(self, lost: Sequence[Path], outcome: str) -> None:
        others = f" and {len(lost) - 1} more of its files were" if len(lost) > 1 else " was"
        super().__init__(
            f"{lost[0]}{others} deleted or changed while the node was running. {outcome}"
        )


class RestartCheck:
    """Runs on the Raft thread, between ticks."""

    def __init__(self, directory: DataDirectory, journal: Journal, machine: StateMachine) -> None:
        self._directory = directory
        self._journal = journal
        self._machine = machine
        self._due_at = 0.0
        self.directory_fault = ""

    def run_if_due(self, now: float) -> None:
        """Update `directory_fault`. Raises FileLostError, after which the node must stop."""
        if now < self._due_at:
            return
        self._due_at = now + _INTERVAL_S
        self.directory_fault = self._directory.fault()
        if lost := self._lost_files():
            raise FileLostError(lost[0])

    def save_if_files_are_lost(self, identity: Identity) -> None:
        """Save the node and raise FilesLostError if files are gone. Call it after the last tick."""
        if not self._lost_files():
            return
        time.sleep(_SETTLE_S)
        if lost := self._lost_files():
            raise FilesLostError(lost, self._save(identity))

    def _lost_files(self) -> list[Path]:
        if self._directory.is_temporary:
            return []  # Stopping would lose the data that the open files still hold.
        return [
            *self._journal.lost_files(),
            *self._machine.lost_files(),
            *self._directory.lost_files(),
        ]

    def _save(self, identity: Identity) -> str:
        """Return the outcome and the remedy."""
        if self._directory.is_replaced(identity) or self._journal.has_foreign_files():
            return (
                "Its directory was moved, deleted or overwritten, so nothing was written there. "
                "Start the node only on a complete and current copy"
            )
        is_journal_lost = bool(self._journal.lost_files())
        if is_journal_lost:
            reason = (
                f"files of its journal were deleted: its journal is lost. {LOST_JOURNAL_ADVICE}"
            )
            with suppress(OSError):  # Saving the state matters more.
                self._directory.store(msgspec.structs.replace(identity, stale_reason=reason))
        try:
            self._machine.save()
        except Exception as error:
            return f"Its state could not be saved: {error}"
        try:
            if is_journal_lost:
                self._journal.rebuild(*self._machine.position(), self._machine.digest())
            self._directory.store(identity)
        except Exception as error:
            return f"Its state was saved, but its journal was not: {error}. {LOST_JOURNAL_ADVICE}"
        return (
            "It has saved all its data in new files, and nothing is lost. Keep cleanup jobs out "
            f"of {self._directory.path}, and start it again"
        )
