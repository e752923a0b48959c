"""The state machine of one simulated node: a store whose every step is checked."""

from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.codec import Head
from statehouse_server.core.model import CommitResult
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Checker
from tests.simulation.stores import Store


class SimulatedMachine:
    """Implements `statehouse_cluster.interfaces.StateMachine`."""

    def __init__(self, name: str, checker: Checker, store: Store) -> None:
        self.name = name
        self.store = store
        self._checker = checker
        self.after_install: Callable[[], None] = lambda: None
        """Called once a snapshot is installed and durable, before the log is reset."""
        self.position = store.position
        self.digest = store.digest
        self.configuration = store.configuration
        self.build_payload = store.build_payload
        self.now_us = store.now_us
        self.sync = store.sync
        self.prepare_checkpoint = store.prepare_checkpoint
        self.checkpoint = store.checkpoint
        self.check_file = lambda path: None  # A simulated checkpoint is not RocksDB's files.

    @property
    def head(self) -> Head:
        return self.store.head

    def view(self) -> StateView:
        return self.store.view()

    def apply(
        self, entries: Sequence[Entry], position: Position, configuration: bytes | None
    ) -> list[Sequence[CommitResult]]:
        for entry in entries:
            self._checker.applied(self.name, entry)
        if configuration is not None:
            self._checker.committed_configuration(configuration)
        results = self.store.apply(entries, position, configuration)
        self._checker.reached(self.name, position, self.store.head)
        return results

    def install(self, directory: Path) -> None:
        self.store.install(directory)
        self._checker.reached(self.name, self.store.position(), self.store.head)
        self.after_install()

    def start(self) -> None:
        self.store.start()

    def kill(self) -> None:
        self.store.kill()

    def lose_power(self, random: Random) -> None:
        self.store.lose_power(random)
