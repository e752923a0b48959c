"""In-memory snapshot transfers with a test-controlled clock, disks and connections."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from statehouse_cluster.interfaces import Position
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots.download import Download
from statehouse_cluster.snapshots.transfer import SnapshotTransfer

from tests.simulation.files import SimulatedFiles

ROOT = Path("/disk")
RESERVE_BYTES = 64 * 1024 * 1024


class Checkpoints:
    """A minimal state machine for creating snapshots; `files` is its state."""

    def __init__(self, disk: SimulatedFiles, files: dict[str, bytes]) -> None:
        self.disk = disk
        self.files = files
        self.index = 42
        self.is_prepared = True
        self.fails_after = 0
        """Which disk operation after the next checkpoint fails; 0 means none."""

    def position(self) -> Position:
        return Position(self.index, 3)

    def prepare_checkpoint(self) -> bool:
        return self.is_prepared

    def check_file(self, path: Path) -> None:
        """These files have no checksums."""

    def checkpoint(self, directory: Path) -> None:
        self.disk.make_directory(directory)
        for name, content in self.files.items():
            self.disk.write(self.disk.create(directory / name), 0, content)
        if self.fails_after:
            self.disk.fail_at(self.disk.operation_count + self.fails_after, errno.EMFILE)
            self.fails_after = 0


class Fetch(NamedTuple):
    """A connection that a follower has opened and that has not transferred anything yet."""

    leader: str
    download: Download
    on_done: Callable[[Exception | None], None]


class SnapshotNode:
    """One node's SnapshotTransfer. Implements `Connections` and runs jobs synchronously."""

    def __init__(self, name: str, files: dict[str, bytes] | None = None) -> None:
        self.name = name
        self.now = 1000.0
        self.log_lines: list[str] = []
        self.fetches: list[Fetch] = []
        self.sent_bytes = 0
        """Total over all followers and connections."""
        self.corrupt_at: int | None = None
        """Offset of the byte to corrupt in every second frame."""
        self.disk = SimulatedFiles(ROOT)
        for directory in ("outgoing", "incoming"):
            self.disk.make_directory(ROOT / directory)
        self.disk.sync_directory(ROOT)
        self.machine = Checkpoints(self.disk, files or {})
        self.snapshots = SnapshotTransfer(
            outgoing=ROOT / "outgoing",
            incoming=ROOT / "incoming",
            files=self.disk,
            machine=self.machine,
            connections=self,
            clock=lambda: self.now,
            randomness=Random(name),
            report=self.log_lines.append,
            reserve_bytes=RESERVE_BYTES,
        )

    # -- `Connections`

    def fetch(
        self, leader: str, download: Download, on_done: Callable[[Exception | None], None]
    ) -> None:
        self.fetches.append(Fetch(leader, download, on_done))

    def serve(self, connection: object, respond: Callable[[bytes], Iterator[bytes]]) -> None:
        raise NotImplementedError

    def run(self, job: Callable[[], None]) -> None:
        with contextlib.suppress(OSError):
            job()

    # -- Called by tests

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.snapshots.tick()

    def offer(self, follower: SnapshotNode, index_min: int = 0) -> bool:
        """Simulate one heartbeat; return whether a snapshot was offered."""
        offer = self.snapshots.offer_for(follower.name, index_min)
        if offer is not None:
            follower.snapshots.offered(self.name, offer)
        return offer is not None

    def transfer(self, follower: SnapshotNode, frames_max: int | None = None) -> None:
        """Run the follower's download to completion, or disconnect after `frames_max` frames."""
        _, download, on_done = follower.fetches.pop(0)
        error: Exception | None = None
        try:
            self._transfer(follower.name, download, frames_max)
        except (OSError, WireError) as raised:
            error = raised
        download.close()
        on_done(error)

    def _transfer(self, name: str, download: Download, frames_max: int | None) -> None:
        (request,) = FrameReader().feed(download.open())
        frames = self.snapshots.respond(name, download.offer.snapshot_id, request)
        for count, frame in enumerate(frames):
            if count == frames_max:
                raise ConnectionError("cut")
            self.sent_bytes += len(frame)
            if download.is_done:
                raise ConnectionError("the follower closed the connection")
            download.receive(self._corrupted(frame) if count % 2 else frame)
        if not download.is_done:
            raise ConnectionError("the leader closed the connection")

    def _corrupted(self, frame: bytes) -> bytes:
        if self.corrupt_at is None:
            return frame
        corrupted = bytearray(frame)
        corrupted[self.corrupt_at] ^= 1
        return bytes(corrupted)
