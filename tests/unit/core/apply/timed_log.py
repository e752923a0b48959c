"""A store with a leader whose clock the test sets."""

from itertools import takewhile

from msgspec import structs
from statehouse_server.core import codec
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.model import Submission
from statehouse_server.core.system_records import Fork
from statehouse_server.node.expiry import FutureTimers

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, Writer, entry_body, system_operation

SECOND_US = 1_000_000
HOUR_US = 3600 * SECOND_US
DAY_US = 24 * HOUR_US


class TimedLog:
    def __init__(self, level=FEATURE_LEVEL):
        self.store, self.writer = MemoryStore(), Writer()
        self.level, self.clock_us = level, START_US
        self.entries = []
        self._future_timers = FutureTimers()

    def apply(self, *submissions, **options):
        body = entry_body(*submissions, at_us=self.clock_us, **options)
        self.entries.append(structs.replace(body, level=self.level))
        return self.store.apply(self.entries[-1])[0]

    def commit(self, *operations):
        # A new client each time, because a session ends after an hour.
        writer = Writer(client=2 + len(self.entries))
        return self.apply(writer.submit(*operations, born_at=self.store.head.commit_ts))[0]

    def fork(self, parent, name, at=None):
        point = at or self.store.head.commit_ts
        return self.commit(system_operation(Fork(parent, point), agent=name)).commit_ts

    def due(self):
        expiries = self.store.view().timers.expiries()
        return list(takewhile(lambda expiry: expiry.number <= self.clock_us, expiries))

    def report(self, expirations):
        self.apply(codec.encode_submission(Submission(0, 0, b"", expirations=tuple(expirations))))

    def advance(self, by_us=0):
        """Moves the clock in one step, and does all that a leader then would."""
        self.clock_us += by_us
        view = self.store.view
        while (found := self._future_timers.next_batch(view(), self.clock_us, 2)) is not None:
            if found:
                self.report(found)
        while due := self.due():
            self.report(due)

    def keys(self, agent="a"):
        return list(self.store.view().keys("default", agent))

    def check_one_batch_gives_the_same_rows(self):
        batched = MemoryStore()
        batched.apply(*self.entries)
        assert batched.rows.tables == self.store.rows.tables
