"""A minimal state machine for scripted scenarios: the list of applied commands."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from statehouse_cluster.interfaces import Entry, Position, entry_digest

from tests.simulation.checker import Checker

Snapshot = tuple[Position, int, bytes, tuple[bytes, ...]]


def commands_of(payload: bytes) -> list[bytes]:
    """Decode the result of `ListMachine.build_payload`."""
    return msgspec.msgpack.decode(payload, type=list[bytes])


class ListMachine:
    """Implements `StateMachine`. `checkpoints` is shared by all nodes."""

    def __init__(self, name: str, checker: Checker, checkpoints: dict[Path, Snapshot]) -> None:
        self.name = name
        self.commands: list[bytes] = []
        self._checker = checker
        self._checkpoints = checkpoints
        self._position = Position(0, 0)
        self._digest = 0
        self._configuration = b""

    def position(self) -> Position:
        return self._position

    def digest(self) -> int:
        return self._digest

    def configuration(self) -> bytes:
        return self._configuration

    def now_us(self) -> int:
        return 0

    def build_payload(self, commands: Sequence[bytes], level: int) -> bytes:
        return msgspec.msgpack.encode(list(commands))

    def apply(
        self, entries: Sequence[Entry], position: Position, configuration: bytes | None
    ) -> list[Sequence[object]]:
        results: list[Sequence[object]] = []
        for entry in entries:
            self._checker.applied(self.name, entry)
            commands = commands_of(entry.payload)
            self._digest = entry_digest(entry.payload)
            start = len(self.commands)
            self.commands.extend(commands)
            results.append(range(start, start + len(commands)))
        self._position = position
        if configuration is not None:
            self._configuration = configuration
        self._checker.reached(self.name, position, tuple(self.commands))
        return results

    def sync(self) -> None:
        """Do nothing: scenarios kill processes, but never cut the power."""

    def check_file(self, path: Path) -> None:
        """These files have no checksums."""

    def checkpoint(self, directory: Path) -> None:
        self._checkpoints[directory] = (
            self._position,
            self._digest,
            self._configuration,
            tuple(self.commands),
        )

    def install(self, directory: Path) -> None:
        self._position, self._digest, self._configuration, commands = self._checkpoints[directory]
        self.commands = list(commands)
        self._checker.reached(self.name, self._position, commands)
