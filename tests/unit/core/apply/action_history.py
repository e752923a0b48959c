"""Applies commands to the state machine, for tests of actions and attachments."""

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    Writer,
    entry_body,
)


class History:
    """A store with one client."""

    def __init__(self):
        self.store, self.writer = MemoryStore(), Writer()

    def commit(self, *operations, **options):
        return self.store.apply(entry_body(self.writer.submit(*operations, **options)))[0][0]

    def value(self, key, agent="a"):
        record = self.store.view().get("default", agent, key)
        return None if record is None or not record.kind else record.value

    def list_keys(self, prefix=""):
        return list(self.store.view().keys("default", "a", prefix))
