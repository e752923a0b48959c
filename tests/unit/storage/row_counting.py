"""Counts the rows that a view reads."""

from statehouse_server.core.keys import Table
from statehouse_server.storage.views import StateView


class CountedRows:
    """Rows that count their reads, by table."""

    def __init__(self, rows):
        self._rows = rows
        self.count = dict.fromkeys(Table, 0)
        for name in ("get", "first", "last"):
            setattr(self, name, self._count_lookup(getattr(rows, name)))
        self.forward, self.backward = (
            self._count_rows(rows.forward),
            self._count_rows(rows.backward),
        )
        self.get_many = self._count_rows(rows.get_many)
        self.batches = self._count_batches

    def _count_lookup(self, lookup):
        def counting(table, key):
            self.count[table] += 1
            return lookup(table, key)

        return counting

    def _count_rows(self, read_rows):
        def counting(table, *bounds):
            for row in read_rows(table, *bounds):
                self.count[table] += 1
                yield row

        return counting

    def _count_batches(self, table, *bounds):
        for batch in self._rows.batches(table, *bounds):
            self.count[table] += len(batch)
            yield batch

    def rows_read_by(self, query):
        """Returns the number of rows that a query reads."""
        before = sum(self.count.values())
        result = query()
        if hasattr(result, "__next__"):
            list(result)
        return sum(self.count.values()) - before


def counting_view(store):
    rows = CountedRows(store.rows)
    return rows, StateView(rows, store.head, lambda: None)
