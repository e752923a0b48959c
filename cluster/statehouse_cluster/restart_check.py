"""Checks each second that a running node could start again."""

from typing import Final

from statehouse_cluster.disk.identity import DataDirectory

_INTERVAL_S: Final = 1.0


class RestartCheck:
    """Runs on the Raft thread, between ticks."""

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory
        self._due_at = 0.0
        self.directory_fault = ""

    def run_if_due(self, now: float) -> None:
        if now >= self._due_at:
            self._due_at = now + _INTERVAL_S
            self.directory_fault = self._directory.fault()
