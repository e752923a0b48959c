"""An in-memory store: the real engine and views on dictionaries instead of RocksDB."""

from bisect import bisect_left, bisect_right
from functools import cached_property
from itertools import islice, takewhile

from statehouse_server.core.apply.engine import Engine, batches
from statehouse_server.core.codec import Head, State, decode_latest, encode_state
from statehouse_server.core.keys import META_STATE, Table
from statehouse_server.storage.history_index import HistoryIndexes
from statehouse_server.storage.views import StateView


class MemoryRows:
    """Implements `table_rows.Rows` with one dictionary per table, sorted on demand."""

    def __init__(self):
        self.tables = {table: {} for table in Table}
        self.state_row = None
        """The only row of `META`. It is not in `tables`, which tests compare across log entries."""

    def write(self, puts, deletes):
        for table, key, value in puts:
            self.tables[table][key] = value
        for table, key in deletes:
            self.tables[table].pop(key, None)

    def get(self, table, key):
        if table is Table.META and key == META_STATE:
            return self.state_row
        return self.tables[table].get(key)

    def get_many(self, table, keys, backward=False):
        return map(self.tables[table].get, keys)

    def first(self, table, key):
        keys = sorted(self.tables[table])
        index = bisect_left(keys, key)
        return (keys[index], self.tables[table][keys[index]]) if index < len(keys) else None

    def last(self, table, key):
        keys = sorted(self.tables[table])
        index = bisect_right(keys, key)
        return (keys[index - 1], self.tables[table][keys[index - 1]]) if index else None

    def forward(self, table, start, prefix):
        keys = sorted(self.tables[table])
        return self._while_prefix(table, keys[bisect_left(keys, start) :], prefix)

    def batches(self, table, start, prefix):
        rows = self.forward(table, start, prefix)
        return iter(lambda: list(islice(rows, 3)), [])

    def backward(self, table, start, prefix):
        keys = sorted(self.tables[table])
        return self._while_prefix(table, reversed(keys[: bisect_right(keys, start)]), prefix)

    def snapshot(self, table):
        rows = sorted(self.tables[table].items())
        return lambda key: next(iter(rows[bisect_left(rows, (key,)) :]), None)

    def _while_prefix(self, table, keys, prefix):
        # Like a RocksDB iterator, a scan sees the rows as of its start.
        matching = takewhile(lambda key: key.startswith(prefix), keys)
        return iter([(key, self.tables[table][key]) for key in matching])


class MemoryStore:
    """Applies log entries and creates views like StateStore, without persistence."""

    def __init__(self):
        self.rows = MemoryRows()
        self.head = Head()
        self.index = 0

    def apply(self, *entries):
        """Applies log entries as one batch; returns the results of each."""
        results = []
        for batch in batches((None, body) for body in entries):
            engine = Engine(EngineView(self.rows, self.head))
            for _, body in batch:
                self.index += 1
                results.append(engine.apply(body, self.index))
            puts, deletes, self.head, *_ = engine.effects()
            assert not {put[:2] for put in puts} & set(deletes)
            self.rows.write(puts, deletes)
            self.rows.state_row = encode_state(State(self.index, 1, self.head))
        return results

    @cached_property
    def _indexes(self):
        return HistoryIndexes()

    def view(self):
        return StateView(self.rows, self.head, lambda: None, indexes=self._indexes)

    def count(self, table):
        return len(self.rows.tables[table])


class EngineView:
    """The store before an apply, as the engine reads it."""

    def __init__(self, rows, head):
        self.get, self.first, self.last = rows.get, rows.first, rows.last
        self._head = head

    def head(self):
        return self._head

    def latest(self, key):
        row = self.get(Table.LATEST, key)
        return None if row is None else decode_latest(row)
