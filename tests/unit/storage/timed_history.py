"""Builds a store's history under a clock that the test controls."""

from statehouse_server.core.apply.retention.watermarks import sweep_of
from statehouse_server.core.model import Committed

from tests.oracle.writing import (
    START_US,
    Writer,
    entry_body,
    write,
)

HOUR_US = 60 * 60 * 1_000_000


class History:
    """One commit per minute; the results that deduplicate retries expire an hour later."""

    def __init__(self, store):
        self.store = store
        self.writer = Writer()
        self.now_us = START_US

    def commit(self, *operations, **options):
        self.now_us += 60_000_000
        (result,) = self.store.commit(self.writer.submit(*operations, **options), at_us=self.now_us)
        assert isinstance(result, Committed), result
        return result.commit_ts

    def rejected(self, *operations):
        (result,) = self.store.commit(self.writer.submit(*operations), at_us=self.now_us)
        return result

    def trim(self, after_us=2 * HOUR_US):
        """Advances time, and trims until one sweep has completed."""
        self.now_us += after_us
        self.commit(write("now", agent="other"))
        for _ in range(2):
            self._finish_sweep()

    def _finish_sweep(self):
        for _ in range(500):
            self.store.apply(entry_body(at_us=self.now_us, trims=True))
            if not sweep_of(self.store.rows).through:
                return
        raise AssertionError("the sweep does not end")

    def rows(self, table):
        return len(self.store.tables()[table])

    def view(self):
        return self.store.view()
