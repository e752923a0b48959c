"""Applies log entries to a state store."""

from statehouse_cluster.interfaces import Entry, Position

from tests.oracle.writing import Writer


class Log:
    """Writes entries to a store, as consensus does."""

    def __init__(self, store, writer=None):
        self.store = store
        self.writer = writer or Writer()

    def commit(self, *operations, **options):
        return self.entry([self.writer.submit(*operations, **options)])[0]

    def entry(self, commands, configuration=None):
        index = self.store.position().index + 1
        entry = Entry(index, 3, self.store.build_payload(commands))
        return self.store.apply([entry], Position(index, 3), configuration)[0]
