"""Two test stores with the same interface: one in memory, one on RocksDB."""

from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import codec
from statehouse_server.core.keys import Table
from statehouse_server.storage.state_store import StateStore

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, entry_body


class InMemory:
    def __init__(self, _path):
        self.store = MemoryStore()
        self.rows = self.store.rows
        self.apply, self.view = self.store.apply, self.store.view

    def commit(self, *submissions, at_us=START_US):
        """Applies one log entry."""
        return self.apply(entry_body(*submissions, at_us=at_us))[0]

    def tables(self):
        return self.rows.tables

    def close(self):
        pass


class OnRocksDB:
    def __init__(self, path):
        self.store = StateStore(path / "state", now_us=lambda: START_US)
        self.rows = self.store._database
        self.index = 0
        self.view, self.close = self.store.view, self.store.close

    def apply(self, *bodies):
        """Applies log entries as one batch; returns the results of each."""
        entries = []
        for body in bodies:
            self.index += 1
            payload = codec.encode_entry_body(body)
            entries.append(Entry(self.index, 1, payload))
        return self.store.apply(entries, Position(self.index, 1), None)

    def commit(self, *submissions, at_us=START_US):
        """Applies one log entry."""
        return self.apply(entry_body(*submissions, at_us=at_us))[0]

    def tables(self):
        """The rows of all tables except `META`, which the in-memory store does not have."""
        return {table: dict(self.rows.forward(table, b"", b"")) if table else {} for table in Table}
