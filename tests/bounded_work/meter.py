"""Counts the most work that a node does between two pauses.

Work is the number of rows read, plus one for every `BYTES_PER_ROW` bytes in them. Time slices are
zero, so every pause ends a callback of the event loop, and no count depends on the machine. The
fake consensus applies each log entry in such a callback too.
"""

import asyncio
import sys
import threading

from statehouse_server.core.apply.commits import Commits
from statehouse_server.node.pacing import BackgroundPace
from statehouse_server.storage.database import Database

BYTES_PER_ROW = 256


def set_constant(monkeypatch, name, value):
    """Change a constant in every module of the server that defines or imports it."""
    modules = [
        module
        for module_name, module in list(sys.modules.items())
        if module_name.startswith("statehouse_server.") and hasattr(module, name)
    ]
    assert modules, f"the server has no constant {name}"
    for module in modules:
        monkeypatch.setattr(module, name, value)


class Meter(threading.local):
    """Other threads have their own counts, which are ignored: they do not hold the event loop."""

    longest = 0
    _work = 0

    def install(self, monkeypatch):
        for name in ("get", "first", "last"):
            monkeypatch.setattr(Database, name, self._lookup(getattr(Database, name)))
        for name in ("forward", "backward", "batches", "get_many"):
            monkeypatch.setattr(Database, name, self._scan(getattr(Database, name)))
        snapshot = Database.snapshot
        monkeypatch.setattr(Database, "snapshot", lambda *args: self._lookup(snapshot(*args)))
        # A cached row is work too.
        monkeypatch.setattr(Commits, "latest_of", self._lookup(Commits.latest_of))
        monkeypatch.setattr(asyncio.Handle, "_run", self._callback(asyncio.Handle._run))
        set_constant(monkeypatch, "TURN_S", 0)
        monkeypatch.setattr(BackgroundPace, "due_pause_s", lambda _: 1)
        monkeypatch.setattr(BackgroundPace, "pause", lambda *_: asyncio.sleep(0))

    def _callback(self, run):
        def metered(handle):
            self._work = 0
            run(handle)
            self.longest = max(self.longest, self._work)

        return metered

    def _lookup(self, read):
        return lambda *args: self._count(read(*args))

    def _scan(self, read):
        return lambda *args, **options: map(self._count, read(*args, **options))

    def _count(self, result):
        for row in result if isinstance(result, list) else [result]:
            value = row[1] if isinstance(row, tuple) else row
            self._work += 1 + (len(value) // BYTES_PER_ROW if isinstance(value, bytes) else 0)
        return result
