"""The two stores that a simulated node can use: in-memory tables, or the real RocksDB.

Both run the production apply engine and views. A store outlives its node's process. After `kill` it
still has everything that was written. After `lose_power` it has everything that was synced, plus a
random prefix of the later writes.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Protocol

import msgspec
from statehouse_cluster.disk.files import read_file
from statehouse_cluster.interfaces import LEVEL_MIN, Entry, Position, StateMachine, entry_digest
from statehouse_server.core import codec, feature_levels
from statehouse_server.core.apply.engine import Engine, batches
from statehouse_server.core.apply.retention.watermarks import TRIM
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import META_STATE, Table
from statehouse_server.core.model import CommitResult
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.views import StateView

from tests.oracle.memory_store import EngineView
from tests.simulation.files import SimulatedFiles
from tests.simulation.rows import MemoryRows

_ROCKS_CHECKPOINT_BYTES = 200_000
"""About the size of a real checkpoint in a run, so that a download takes several chunks."""


class Store(StateMachine, Protocol):
    """A state machine with views, whose process can be killed."""

    @property
    def head(self) -> Head: ...

    def view(self) -> StateView: ...

    def start(self) -> None: ...

    def kill(self) -> None: ...

    def lose_power(self, random: Random) -> None: ...


_AppliedState = tuple[Position, Head, bytes, int]
"""Position, head, configuration and digest after one batch."""


class MemoryStore:
    """Like StateStore, but backed by dictionaries."""

    def __init__(self, files: SimulatedFiles, now_us: Callable[[], int]) -> None:
        self.rows = MemoryRows()
        self._files = files
        self._now_us = now_us
        self._states: list[_AppliedState] = [(Position(0, 0), Head(), b"", 0)]
        """The last durable state, followed by one for each later batch."""

    @property
    def head(self) -> Head:
        return self._states[-1][1]

    def view(self) -> StateView:
        return StateView(self.rows, self.head, lambda: None)

    def position(self) -> Position:
        return self._states[-1][0]

    def digest(self) -> int:
        return self._states[-1][3]

    def configuration(self) -> bytes:
        return self._states[-1][2]

    def now_us(self) -> int:
        return self._now_us()

    def build_payload(self, commands: Sequence[bytes], level: int = LEVEL_MIN) -> bytes:
        time_us = self._now_us()
        if level < feature_levels.TTL_CLOCK_LEVEL:
            time_us = max(time_us, self.head.committed_at_us)
        seed = time_us.to_bytes(codec.SEED_BYTES, "big")
        # The simulated feature level may be higher than any that the apply engine supports.
        level = min(level, feature_levels.FEATURE_LEVEL)
        erases, trims = self.head.erasures > 0, TRIM in commands
        body = codec.EntryBody(time_us, tuple(commands), level, seed, erases, trims)
        return codec.encode_entry_body(body)

    def apply(
        self, entries: Sequence[Entry], position: Position, configuration: bytes | None
    ) -> list[Sequence[CommitResult]]:
        *earlier, last = batches(
            (entry, codec.decode_entry_body(entry.payload)) for entry in entries
        )
        results = []
        for batch in earlier:
            last_entry = batch[-1][0]
            results += self._apply(batch, Position(last_entry.index, last_entry.term), None)
        return results + self._apply(last, position, configuration)

    def _apply(
        self,
        batch: list[tuple[Entry, codec.EntryBody]],
        position: Position,
        configuration: bytes | None,
    ) -> list[Sequence[CommitResult]]:
        engine = Engine(EngineView(self.rows, self.head))
        results = [engine.apply(body, entry.index) for entry, body in batch]
        puts, deletes, head, *_ = engine.effects()
        # Verification reads the head here. Without the position, the row is equal on all nodes.
        puts.append((Table.META, META_STATE, codec.encode_state(codec.State(0, 0, head))))
        self.rows.write(puts, deletes)
        if configuration is None:
            configuration = self.configuration()
        digest = entry_digest(batch[-1][0].payload) if batch else self.digest()
        self._states.append((position, head, configuration, digest))
        return results

    def sync(self) -> None:
        self.rows.sync()
        del self._states[:-1]

    def prepare_checkpoint(self) -> bool:
        return True

    def checkpoint(self, directory: Path) -> None:
        checkpoint = _Checkpoint(*self._states[-1], self.rows.copy())
        _pack(self._files, directory, msgspec.msgpack.encode(checkpoint))

    def install(self, directory: Path) -> None:
        checkpoint = msgspec.msgpack.decode(_unpack(self._files, directory), type=_Checkpoint)
        self.rows.replace(checkpoint.tables)
        self._states = [
            (checkpoint.position, checkpoint.head, checkpoint.configuration, checkpoint.digest)
        ]

    def take_over(self, other: MemoryStore) -> None:
        """Replace the state with a durable copy of another store's."""
        self.rows.replace(other.rows.copy())
        self._states = [other._states[-1]]

    def start(self) -> None:
        """Nothing to open."""

    def kill(self) -> None:
        """Nothing to close."""

    def lose_power(self, random: Random) -> None:
        self.rows.roll_back(random.randint(0, self.rows.unsynced))
        del self._states[self.rows.unsynced + 1 :]


class _Checkpoint(msgspec.Struct, array_like=True):
    """The content of a checkpoint."""

    position: Position
    head: Head
    configuration: bytes
    digest: int
    tables: list[dict[bytes, bytes]]


def _pack(files: SimulatedFiles, directory: Path, content: bytes) -> None:
    files.make_directory(directory)
    handle = files.create(directory / "state")
    files.write(handle, 0, content)
    files.close(handle)


def _unpack(files: SimulatedFiles, directory: Path) -> bytes:
    return read_file(files, directory / "state")


class RocksStore(StateStore):
    """The production store, opened and closed with its node's process.

    A power loss truncates the write-ahead log anywhere after the synced part, possibly in the
    middle of a record.
    """

    def __init__(self, directory: Path, files: SimulatedFiles, now_us: Callable[[], int]) -> None:
        self._files = files
        self._path = directory
        self._is_open = True
        self._wal_synced: tuple[Path | None, int] = (None, 0)
        super().__init__(directory, now_us=now_us, random_bytes=bytes)

    def build_payload(self, commands: Sequence[bytes], level: int = LEVEL_MIN) -> bytes:
        return super().build_payload(commands, min(level, feature_levels.FEATURE_LEVEL))

    def sync(self) -> None:
        super().sync()
        self._wal_synced = self._wal()

    def prepare_checkpoint(self) -> bool:
        # Do not wait for background flushes: their timing does not depend on the seed.
        return True

    def checkpoint(self, directory: Path) -> None:
        """Create a real checkpoint, and a simulated file of a fixed size that names it.

        RocksDB's background threads decide which files a checkpoint has. If those were sent, their
        size would change the number of chunks, and with it every later random choice of the run.
        """
        run_directory = self._path.parent
        name = f"checkpoint-{len(list(run_directory.glob('checkpoint-*')))}"
        super().checkpoint(run_directory / name)
        _pack(self._files, directory, name.encode().ljust(_ROCKS_CHECKPOINT_BYTES))

    def install(self, directory: Path) -> None:
        name = _unpack(self._files, directory).rstrip().decode()
        # Installing moves the directory, and other followers may get the same checkpoint.
        real_directory = self._path.with_suffix(".fetched")
        shutil.copytree(self._path.parent / name, real_directory)
        super().install(real_directory)

    def start(self) -> None:
        if not self._is_open:
            self.__init__(self._path, self._files, self._now_us)

    def kill(self) -> None:
        if self._is_open:
            self._is_open = False
            self._database.release()

    def lose_power(self, random: Random) -> None:
        self.kill()
        path, size_bytes = self._wal()
        if path is not None:
            synced_path, synced_bytes = self._wal_synced
            min_bytes = synced_bytes if path == synced_path else 0
            with path.open("r+b") as file:
                file.truncate(random.randint(min(min_bytes, size_bytes), size_bytes))

    def _wal(self) -> tuple[Path | None, int]:
        logs = sorted(self._directory.database.glob("*.log"))
        return (logs[-1], logs[-1].stat().st_size) if logs else (None, 0)
