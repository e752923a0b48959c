"""Applies commands to the state machine, for tests of actions and attachments."""

from msgspec import structs
from statehouse_server.core.feature_levels import FEATURE_LEVEL

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    Writer,
    entry_body,
)


class History:
    """A store with one client."""

    def __init__(self, level=FEATURE_LEVEL):
        self.store, self.writer = MemoryStore(), Writer()
        self._level = level

    def commit(self, *operations, **options):
        body = entry_body(self.writer.submit(*operations, **options))
        return self.store.apply(structs.replace(body, level=self._level))[0][0]

    def value(self, key, agent="a"):
        record = self.store.view().get("default", agent, key)
        return None if record is None or not record.kind else record.value

    def list_keys(self, prefix=""):
        return list(self.store.view().keys("default", "a", prefix))
