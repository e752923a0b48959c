"""Decides which snapshots a node creates, offers, downloads and keeps.

Threads, sockets and the clock are injected, so the simulation runs this code unchanged:

    SnapshotTransfer   this file: called by Raft and on every loop iteration, on the Raft thread
    Checkpoint         this file: the leader's copy of the state, as a byte stream
    Download           download.py: turns received bytes into files and the next request
    Connections        moves the bytes: sockets and threads in connections.py, or events in virtual
                       time in the simulation

With each heartbeat, the leader offers a snapshot to any follower whose next entries were compacted.
The follower downloads it over a separate connection; if that breaks, the next offer resumes the
download. A follower that cannot store the snapshot reports why. It then gets no offers for a while,
and does not prevent log compaction during that time.
"""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, Protocol

from statehouse_cluster.disk.files import Files
from statehouse_cluster.interfaces import Offer, Position, SnapshotRejectedError, StateMachine
from statehouse_cluster.network.tls import Stream
from statehouse_cluster.network.wire import WireError, frame
from statehouse_cluster.snapshots.download import Download
from statehouse_cluster.snapshots.messages import (
    CHUNK_BYTES,
    Manifest,
    SnapshotFile,
    decode_request,
    encode,
)

_log = logging.getLogger("statehouse.cluster.snapshots")

IDLE_S: Final = 60.0
"""A snapshot that has been unused for this long is removed, on the leader and on the follower."""

RETRY_S: Final = 1.0
"""Delay before reconnecting for a snapshot, and before retrying to create one."""

FAILURE_BACKOFF_S: Final = 30.0
"""How long a follower gets no offers after it has failed to store a snapshot."""

FAILURES_MAX: Final = 3
"""A checkpoint is recreated after this many consecutive failed reads."""

_MIB: Final = 1024 * 1024
_NEVER: Final = float("-inf")


class Checkpoint:
    """An immutable copy of the state in its own directory.

    The constructor reads the size of every file and may raise OSError. `read` is thread-safe.
    """

    def __init__(self, files: Files, directory: Path, offer: Offer) -> None:
        self._files = files
        self.directory = directory
        self.offer = offer
        self.manifest = Manifest(
            offer.snapshot_id,
            tuple(
                SnapshotFile(name, self._size(directory / name))
                for name in files.list_directory(directory)
            ),
        )
        self.total_bytes = self.manifest.total_bytes
        self.failure_count = 0
        """The number of consecutive failed reads. Maintained by `SnapshotTransfer`."""
        self.max_offsets: dict[str, tuple[int, float]] = {}
        """The highest offset sent to each follower, and when. Maintained by `SnapshotTransfer`."""

    def read(self, offset_bytes: int) -> Iterator[bytes]:
        """Yield the stream from an offset on, in chunks that never span files. Raises OSError."""
        for file in self.manifest.files:
            if offset_bytes >= file.size_bytes:
                offset_bytes -= file.size_bytes
                continue
            handle = self._files.open(self.directory / file.name)
            try:
                while offset_bytes < file.size_bytes:
                    size_bytes = min(CHUNK_BYTES, file.size_bytes - offset_bytes)
                    data = self._files.read(handle, offset_bytes, size_bytes)
                    if len(data) < size_bytes:
                        raise OSError(f"{file.name} ends before byte {file.size_bytes}")
                    yield data
                    offset_bytes += size_bytes
            finally:
                self._files.close(handle)
            offset_bytes = 0

    def _size(self, path: Path) -> int:
        handle = self._files.open(path)
        try:
            return self._files.size(handle)
        finally:
            self._files.close(handle)


class DownloadedSnapshot(NamedTuple):
    """A verified, synced snapshot, ready to install."""

    directory: Path
    position: Position


class Progress(NamedTuple):
    """A follower's progress. The phase is "preparing" while it waits for a checkpoint."""

    phase: str
    sent_bytes: int
    total_bytes: int


class Connections(Protocol):
    """Moves bytes and runs jobs off the Raft thread. No method blocks or raises."""

    def fetch(
        self, leader: str, download: Download, on_end: Callable[[Exception | None], None]
    ) -> None:
        """Drive `download` over one connection to the leader; see `Download`.

        Finally calls `on_end` once, with the exception that broke the connection or None.
        """

    def serve(self, connection: Stream, respond: Callable[[bytes], Iterator[bytes]]) -> None:
        """Read one frame from a follower, pass it to `respond`, and send all that it yields."""

    def run(self, job: Callable[[], None]) -> None:
        """Run a slow job, such as removing a large directory."""


@dataclass
class _Follower:
    """The leader's record of a follower that needs or recently needed a snapshot."""

    offered_at: float = _NEVER
    used_at: float = _NEVER
    """When it last needed or received the snapshot. Reset if it cannot store the snapshot."""
    sent_bytes: int = 0
    problem: str = ""
    problem_at: float = _NEVER


@dataclass
class _IncomingSnapshot:
    leader: str
    download: Download
    offered_at: float = _NEVER
    retry_at: float = _NEVER
    is_connected: bool = False
    is_failed: bool = False
    """The failure was reported to the leader, so the next offer starts a new download."""
    last_report: str = ""


class SnapshotTransfer:
    """A node's snapshots: at most one being served and one being downloaded.

    Args:
        outgoing: An existing directory for checkpoints. Leftovers in it are removed.
        incoming: An existing directory for downloads. Leftovers in it are removed.
        files: The file system.
        machine: The state machine, which creates checkpoints.
        connections: Moves the bytes.
        clock: Monotonic time in seconds.
        randomness: The source of the snapshot IDs' random suffixes.
        report: Receives log lines, on any thread.
        reserve_bytes: Free disk space that snapshots must not use.
    """

    def __init__(
        self,
        *,
        outgoing: Path,
        incoming: Path,
        files: Files,
        machine: StateMachine,
        connections: Connections,
        clock: Callable[[], float],
        randomness: Random,
        report: Callable[[str], None],
        reserve_bytes: int = 0,
    ) -> None:
        self._outgoing_root = outgoing
        self._incoming_root = incoming
        self._files = files
        self._machine = machine
        self._connections = connections
        self._clock = clock
        self._randomness = randomness
        self._report = report
        self._reserve_bytes = reserve_bytes
        self._followers: dict[str, _Follower] = {}
        self._checkpoint: Checkpoint | None = None
        self._next_checkpoint_at = _NEVER
        self._problem = ""
        """Why this node cannot offer a snapshot."""
        self._incoming: _IncomingSnapshot | None = None
        self._superseded_directory: Path | None = None
        """A replaced partial download. The next download removes it once its leader responds."""
        self._download_count = 0
        self._installing: _IncomingSnapshot | None = None
        self._pending_removals: dict[Path, float] = {}
        """Directories whose removal failed, and when to retry."""
        for directory in (outgoing, incoming):
            for name in files.list_directory(directory):
                files.remove_tree(directory / name)

    # -- Called by Raft on the leader

    def offer_for(self, name: str, min_index: int) -> Offer | None:
        """Return the snapshot to offer to a follower, or None if none is available to it yet.

        A snapshot before `min_index` is replaced, because the log no longer continues from it.
        """
        now = self._clock()
        follower = self._followers.setdefault(name, _Follower())
        follower.offered_at = now
        if now < follower.problem_at + FAILURE_BACKOFF_S or not self._has_disk_space():
            return None
        follower.used_at = now
        if self._checkpoint is not None and self._checkpoint.offer.position.index < min_index:
            self._drop_checkpoint()
        if (
            self._checkpoint is None
            and now >= self._next_checkpoint_at
            and self._machine.prepare_checkpoint()
        ):
            self._make_checkpoint()
        if self._checkpoint is None:
            return None
        self._checkpoint.max_offsets.setdefault(name, (0, now))
        return self._checkpoint.offer

    def forget(self, name: str) -> None:
        """Clear a follower's state, including its last error, when it is being added again."""
        self._followers.pop(name, None)

    def drop_older(self, index: int) -> None:
        """Remove the snapshot being served if it was created before entry `index`."""
        if self._checkpoint is not None and self._checkpoint.offer.position.index < index:
            self._drop_checkpoint()

    def receivers_since(self, since: float) -> list[str]:
        """Return the followers that got their first offer or made progress after `since`."""
        max_offsets = {} if self._checkpoint is None else self._checkpoint.max_offsets.copy()
        return [name for name, (_, reached_at) in max_offsets.items() if reached_at > since]

    def pinned_index(self) -> int | None:
        """Return the index of the snapshot in use, if any. The log after it must be retained."""
        if self._checkpoint is None or not self._is_in_use():
            return None
        return self._checkpoint.offer.position.index

    def pinned_bytes(self) -> int:
        """Return the size of the snapshot in use, or 0."""
        if self._checkpoint is None or not self._is_in_use():
            return 0
        return self._checkpoint.total_bytes

    # -- Called by Raft on a follower

    def offered(self, leader: str, offer: Offer) -> None:
        """Start or resume downloading the offered snapshot."""
        now = self._clock()
        incoming = self._incoming
        if incoming is not None and (incoming.leader, incoming.download.offer) != (leader, offer):
            if incoming.is_connected or incoming.download.is_complete:
                # An earlier leader's snapshot is just as valid, and may be nearly complete.
                incoming.offered_at = now
                return
            incoming = None
        if incoming is not None and incoming.is_failed and now >= incoming.retry_at:
            incoming = None
        if incoming is None:
            if self._incoming is not None and self._incoming.download.received_bytes:
                self._superseded_directory = self._incoming.download.directory
            self._download_count += 1
            directory = self._incoming_root / str(self._download_count)
            download = Download(
                self._files, directory, offer, self._machine.check_file, self._reserve_bytes
            )
            incoming = self._incoming = _IncomingSnapshot(leader, download)
            self._report(f"fetching snapshot {offer.snapshot_id} from {leader}")
        incoming.offered_at = now
        is_waiting = not (
            incoming.is_connected or incoming.is_failed or incoming.download.is_complete
        )
        if is_waiting and now >= incoming.retry_at:
            _log.debug(
                "requesting snapshot %s from %s at byte %d",
                offer.snapshot_id,
                leader,
                incoming.download.received_bytes,
            )
            incoming.is_connected = True
            self._connections.fetch(
                leader, incoming.download, partial(self._on_download_ended, incoming)
            )

    def take_fetched(self) -> DownloadedSnapshot | None:
        """Return a completed download, once. The next `tick` removes it unless it is installed."""
        incoming = self._incoming
        if incoming is None or incoming.is_connected or not incoming.download.is_complete:
            return None
        self._incoming = None
        self._installing = incoming
        return DownloadedSnapshot(incoming.download.directory, incoming.download.offer.position)

    def reject(self, reason: str) -> None:
        """Discard the last taken snapshot as not installable. The next offer reports why."""
        incoming, self._installing = self._installing, None
        if incoming is not None:
            incoming.download.abort(f"it cannot be installed: {reason}")
            self._report(f"snapshot {incoming.download.offer.snapshot_id}: {reason}")
            incoming.retry_at = _NEVER
            self._incoming = incoming

    # -- Periodic cleanup and shutdown

    def tick(self) -> None:
        """Remove snapshots that are no longer needed."""
        now = self._clock()
        if self._installing is not None:
            self._remove(self._installing.download.directory)
            self._installing = None
        for directory, retry_at in list(self._pending_removals.items()):
            if now >= retry_at:
                del self._pending_removals[directory]
                self._remove(directory)
        if not self._is_in_use() or self._is_unreadable():
            self._drop_checkpoint()
        for name, follower in list(self._followers.items()):
            if now > max(follower.offered_at, follower.used_at) + IDLE_S:
                del self._followers[name]
        incoming = self._incoming
        if incoming is None or incoming.is_connected or now <= incoming.offered_at + IDLE_S:
            return
        self._incoming = None
        self._remove(incoming.download.directory)
        if self._superseded_directory is not None:
            self._remove(self._superseded_directory)
            self._superseded_directory = None

    def close(self) -> None:
        """Cancel the current download."""
        if self._incoming is not None:
            self._incoming.download.cancel()

    # -- Status

    def progress(self, name: str) -> Progress:
        """Return a follower's progress."""
        follower, checkpoint = self._followers.get(name), self._checkpoint
        if follower is None:
            return Progress("snapshot", 0, 0)
        if checkpoint is None:
            is_waiting = self._clock() <= follower.offered_at + RETRY_S
            return Progress("preparing" if is_waiting else "snapshot", 0, 0)
        return Progress("snapshot", follower.sent_bytes, checkpoint.total_bytes)

    def problem(self, name: str) -> str:
        """Return why a follower cannot receive the snapshot that it needs, or ""."""
        follower = self._followers.get(name)
        return "" if follower is None else follower.problem or self._problem

    # -- Serving and fetching, on any thread

    def serve(self, connection: Stream, name: str, snapshot_id: str) -> None:
        """Take ownership of a connection that a follower opened for this snapshot."""
        self._connections.serve(connection, partial(self.respond, name, snapshot_id))

    def respond(self, name: str, snapshot_id: str, payload: bytes) -> Iterator[bytes]:
        """Yield the response frames for a follower's request.

        Raises:
            WireError: The request is invalid, or the snapshot was not offered to this follower.
            OSError: The checkpoint cannot be read.
        """
        request = decode_request(payload)
        follower, checkpoint = self._followers.get(name), self._checkpoint
        if follower is None or checkpoint is None or checkpoint.offer.snapshot_id != snapshot_id:
            raise WireError(f"{name} requested snapshot {snapshot_id}, which was not offered to it")
        if request.problem:
            problem = self._own_corruption(checkpoint, request.problem) or request.problem
            follower.problem, follower.problem_at = problem, self._clock()
            follower.used_at = _NEVER
            self._report(f"{name} cannot store snapshot {snapshot_id}: {problem}")
            return
        _log.debug(
            "sending snapshot %s to %s from byte %d", snapshot_id, name, request.offset_bytes
        )
        yield encode(checkpoint.manifest)
        sent_bytes = request.offset_bytes
        try:
            for data in checkpoint.read(sent_bytes):
                yield frame(data)
                sent_bytes += len(data)
                follower.sent_bytes, follower.used_at = sent_bytes, self._clock()
                checkpoint.failure_count = 0
                # Resending earlier bytes after a restarted download does not count as progress.
                if sent_bytes > checkpoint.max_offsets.get(name, (0, _NEVER))[0]:
                    checkpoint.max_offsets[name] = sent_bytes, self._clock()
        except OSError:
            checkpoint.failure_count += 1
            raise
        follower.problem = ""
        _log.debug("sent snapshot %s to %s (%d bytes)", snapshot_id, name, sent_bytes)

    def _own_corruption(self, checkpoint: Checkpoint, problem: str) -> str:
        """Check our copy of the files that a follower has complained about; "" if they are intact.

        This is also how the state machine learns that it is corrupt.
        """
        for file in checkpoint.manifest.files:
            if file.name in problem:
                try:
                    self._machine.check_file(checkpoint.directory / file.name)
                except SnapshotRejectedError as error:
                    return f"the leader must be replaced, because its own {error}"
        return ""

    def _on_download_ended(self, incoming: _IncomingSnapshot, error: Exception | None) -> None:
        """Handle a closed download connection. If data is missing, the next offer reconnects."""
        download = incoming.download
        _log.debug(
            "download of snapshot %s from %s is %s at byte %d",
            download.offer.snapshot_id,
            incoming.leader,
            "complete" if download.is_complete else "interrupted",
            download.received_bytes,
        )
        incoming.is_failed = download.is_reported and error is None
        must_report = bool(download.problem) and not download.is_reported
        incoming.retry_at = self._clock() + (0 if must_report else RETRY_S)
        reason = download.problem or error
        line = f"snapshot {download.offer.snapshot_id} from {incoming.leader}: {reason}"
        if reason and line != incoming.last_report:
            incoming.last_report = line
            self._report(line)
        incoming.is_connected = False

    # -- Checkpoints

    def _has_disk_space(self) -> bool:
        """Check the disk reserve: a checkpoint keeps files alive that the database has deleted."""
        free_bytes = self._files.free_bytes(self._outgoing_root)
        if free_bytes >= self._reserve_bytes:
            self._problem = ""
            return True
        free_mib = free_bytes // _MIB
        self._problem = f"the leader has {free_mib} MiB of disk left, too little for a snapshot"
        self._drop_checkpoint()
        return False

    def _is_in_use(self) -> bool:
        now = self._clock()
        return any(now <= follower.used_at + IDLE_S for follower in self._followers.values())

    def _is_unreadable(self) -> bool:
        return self._checkpoint is not None and self._checkpoint.failure_count >= FAILURES_MAX

    def _make_checkpoint(self) -> None:
        position = self._machine.position()
        suffix = self._randomness.getrandbits(32)
        offer = Offer(f"{position.index}-{position.term}-{suffix:08x}", position)
        directory = self._outgoing_root / offer.snapshot_id
        _log.debug("creating snapshot %s", offer.snapshot_id)
        self._machine.checkpoint(directory)
        try:
            self._checkpoint = Checkpoint(self._files, directory, offer)
        except OSError as error:
            self._report(
                f"snapshot {offer.snapshot_id} cannot be read: {error}; creating another one"
            )
            self._next_checkpoint_at = self._clock() + RETRY_S
            self._remove(directory)

    def _drop_checkpoint(self) -> None:
        checkpoint, self._checkpoint = self._checkpoint, None
        if checkpoint is not None:
            self._remove(checkpoint.directory)

    def _remove(self, directory: Path) -> None:
        _log.debug("removing snapshot directory %s", directory)

        def work() -> None:
            try:
                self._files.remove_tree(directory)
            except OSError:
                self._pending_removals[directory] = self._clock() + RETRY_S
                raise

        self._connections.run(work)
