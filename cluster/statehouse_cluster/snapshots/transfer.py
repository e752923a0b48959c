"""Decides which snapshot is made, offered, fetched and kept on one node.

The logic knows no thread, socket or clock of its own, so the simulation runs it as it is:

    SnapshotTransfer   this file: called by Raft and once a round, on the raft thread
    Checkpoint         checkpoint.py: a leader's copy of the state as one stream of bytes
    Download           download.py: bytes in, files and the next request out
    Connections        what moves the bytes: connections.py with sockets and threads in a node,
                       events over virtual time in a simulation

A leader offers a snapshot with each heartbeat to a follower whose entries are cut. The follower
fetches it over a connection of its own; after a break the next offer makes it go on where it was.
One that cannot store the snapshot says why, is left alone for a while and pins nothing meanwhile.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from statehouse_cluster.interfaces import Offer
from statehouse_cluster.network.wire import WireError, frame
from statehouse_cluster.snapshots.checkpoint import Checkpoint
from statehouse_cluster.snapshots.download import Download
from statehouse_cluster.snapshots.messages import decode_request, encode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path
    from random import Random
    from typing import Final

    from statehouse_cluster.disk.files import Files
    from statehouse_cluster.interfaces import Position, StateMachine
    from statehouse_cluster.network.tls import Stream


IDLE_S: Final = 60.0
"""A snapshot that no follower used for this long is removed, on either side."""

RETRY_S: Final = 1.0
"""Between two connections for one snapshot, and between two tries to make one."""

PROBLEM_S: Final = 30.0
"""How long a follower is offered no snapshot after it could not store one."""

FAILURES_MAX: Final = 3
"""After this many failed reads in a row a checkpoint is made anew."""

_MIB: Final = 1024 * 1024
_NEVER: Final = float("-inf")


class Fetched(NamedTuple):
    """A verified, synced snapshot, ready to install."""

    directory: Path
    position: Position


class Progress(NamedTuple):
    """The phase is "preparing" while the leader makes a snapshot for a follower that waits."""

    phase: str
    sent_bytes: int
    total_bytes: int


class Connections(Protocol):
    """Moves bytes and runs jobs outside the raft thread; no method blocks or raises."""

    def fetch(
        self, leader: str, download: Download, ended: Callable[[Exception | None], None]
    ) -> None:
        """Serves `download` with one connection to the leader, as its class describes.

        Calls `ended` once, last, with what ended the connection early.
        """

    def serve(self, connection: Stream, respond: Callable[[bytes], Iterator[bytes]]) -> None:
        """Reads one frame from a follower and sends it all that `respond` makes of its payload."""

    def run(self, job: Callable[[], None]) -> None:
        """Runs a job that may take long, such as removing gigabytes."""


@dataclass
class _Follower:
    """What a leader knows of a follower that needs, or needed, a snapshot."""

    offered_at: float = _NEVER
    used_at: float = _NEVER
    """When it last needed a snapshot that it may be able to store."""
    sent_bytes: int = 0
    problem: str = ""
    problem_at: float = _NEVER


@dataclass
class _Incoming:
    leader: str
    download: Download
    offered_at: float = _NEVER
    retry_at: float = _NEVER
    is_connected: bool = False
    is_over: bool = False
    """The leader knows that it cannot be stored: the next offer begins anew."""
    last_line: str = ""


class SnapshotTransfer:
    """The snapshots of one node: at most one that it serves and one that it fetches.

    outgoing, incoming: existing directories; what an earlier run left there is removed.
    clock: seconds, monotonic. report: gets lines for the log, on any thread. reserve_bytes: what no
    snapshot may take of this node's disk.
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
        self._make_at = _NEVER
        self._problem = ""
        """Why this node can offer no snapshot."""
        self._incoming: _Incoming | None = None
        self._superseded: Path | None = None
        """A partial download. The next one removes it, but only if its leader responds."""
        self._download_count = 0
        self._taken: _Incoming | None = None
        self._left: dict[Path, float] = {}
        """What the disk failed to remove, and when to try again."""
        for directory in (outgoing, incoming):
            for name in files.list_directory(directory):
                files.remove_tree(directory / name)

    # -- What Raft asks, on a leader

    def offer_for(self, name: str, least: int) -> Offer | None:
        """The snapshot for a follower whose entries are cut; None while there is none for it.

        One older than `least` is of no use any more: the log no longer goes on from it.
        """
        now = self._clock()
        follower = self._followers.setdefault(name, _Follower())
        follower.offered_at = now
        if now < follower.problem_at + PROBLEM_S or not self._has_room():
            return None
        follower.used_at = now
        if self._checkpoint is not None and self._checkpoint.offer.position.index < least:
            self._drop_checkpoint()
        if self._checkpoint is None and now >= self._make_at and self._machine.prepare_checkpoint():
            self._make_checkpoint()
        if self._checkpoint is None:
            return None
        self._checkpoint.furthest.setdefault(name, (0, now))
        return self._checkpoint.offer

    def forget(self, name: str) -> None:
        """Gives a node that is added another chance, whatever problem it had."""
        self._followers.pop(name, None)

    def drop_older(self, index: int) -> None:
        """Removes the snapshot that this node serves if it was made before entry `index`."""
        if self._checkpoint is not None and self._checkpoint.offer.position.index < index:
            self._drop_checkpoint()

    def receivers_since(self, since: float) -> list[str]:
        """The followers that were first offered the snapshot, or got further in it, since then."""
        furthest = {} if self._checkpoint is None else self._checkpoint.furthest.copy()
        return [name for name, (_, reached_at) in furthest.items() if reached_at > since]

    def pinned_index(self) -> int | None:
        """The log above this index is needed by whoever takes the snapshot in use."""
        if self._checkpoint is None or not self._is_in_use():
            return None
        return self._checkpoint.offer.position.index

    def pinned_bytes(self) -> int:
        """The size of the snapshot in use; 0 without one."""
        if self._checkpoint is None or not self._is_in_use():
            return 0
        return self._checkpoint.total_bytes

    # -- What Raft asks, on a follower

    def offered(self, leader: str, offer: Offer) -> None:
        """Fetches what is offered, or goes on after a break."""
        now = self._clock()
        incoming = self._incoming
        if incoming is not None and (incoming.leader, incoming.download.offer) != (leader, offer):
            if incoming.is_connected or incoming.download.is_complete:
                # The snapshot of an earlier leader is as good, and may be here soon.
                incoming.offered_at = now
                return
            incoming = None
        if incoming is not None and incoming.is_over and now >= incoming.retry_at:
            incoming = None
        if incoming is None:
            if self._incoming is not None and self._incoming.download.received_bytes:
                self._superseded = self._incoming.download.directory
            self._download_count += 1
            directory = self._incoming_root / str(self._download_count)
            download = Download(self._files, directory, offer, self._reserve_bytes)
            incoming = self._incoming = _Incoming(leader, download)
            self._report(f"fetching snapshot {offer.snapshot_id} from {leader}")
        incoming.offered_at = now
        is_waiting = not (
            incoming.is_connected or incoming.is_over or incoming.download.is_complete
        )
        if is_waiting and now >= incoming.retry_at:
            incoming.is_connected = True
            self._connections.fetch(leader, incoming.download, partial(self._ended, incoming))

    def take_fetched(self) -> Fetched | None:
        """A snapshot to install now, once; what is left of it at the next `tick` is removed."""
        incoming = self._incoming
        if incoming is None or incoming.is_connected or not incoming.download.is_complete:
            return None
        self._incoming = None
        self._taken = incoming
        return Fetched(incoming.download.directory, incoming.download.offer.position)

    def refuse(self, why: str) -> None:
        """The snapshot taken last cannot be installed: the next offer has the leader hear why."""
        incoming, self._taken = self._taken, None
        if incoming is not None:
            incoming.download.give_up(f"it cannot be installed: {why}")
            self._report(f"snapshot {incoming.download.offer.snapshot_id}: {why}")
            incoming.retry_at = _NEVER
            self._incoming = incoming

    # -- Once a round, and at the end

    def tick(self) -> None:
        """Removes what nobody needs any more."""
        now = self._clock()
        if self._taken is not None:
            self._remove(self._taken.download.directory)
            self._taken = None
        for directory, again_at in list(self._left.items()):
            if now >= again_at:
                del self._left[directory]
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
        if self._superseded is not None:
            self._remove(self._superseded)
            self._superseded = None

    def close(self) -> None:
        """Has a fetch end soon."""
        if self._incoming is not None:
            self._incoming.download.cancel()

    # -- What people ask

    def progress(self, name: str) -> Progress:
        """How far a follower is that needs a snapshot."""
        follower, checkpoint = self._followers.get(name), self._checkpoint
        if follower is None:
            return Progress("snapshot", 0, 0)
        if checkpoint is None:
            is_waiting = self._clock() <= follower.offered_at + RETRY_S
            return Progress("preparing" if is_waiting else "snapshot", 0, 0)
        return Progress("snapshot", follower.sent_bytes, checkpoint.total_bytes)

    def problem(self, name: str) -> str:
        """Why a follower cannot take the snapshot that it needs; "" if nothing is known."""
        follower = self._followers.get(name)
        return "" if follower is None else follower.problem or self._problem

    # -- Serving and fetching, on any thread

    def serve(self, connection: Stream, name: str, snapshot_id: str) -> None:
        """Takes over a connection that a follower opened for this snapshot."""
        self._connections.serve(connection, partial(self.respond, name, snapshot_id))

    def respond(self, name: str, snapshot_id: str, payload: bytes) -> Iterator[bytes]:
        """What to send to a follower that requests this snapshot; to be sent piece by piece.

        WireError if it was not offered this snapshot or says what no follower says; OSError if the
        checkpoint cannot be read.
        """
        request = decode_request(payload)
        follower, checkpoint = self._followers.get(name), self._checkpoint
        if follower is None or checkpoint is None or checkpoint.offer.snapshot_id != snapshot_id:
            raise WireError(f"{name} requests snapshot {snapshot_id}, which it is not offered")
        if request.problem:
            follower.problem, follower.problem_at = request.problem, self._clock()
            follower.used_at = _NEVER
            self._report(f"{name} cannot take snapshot {snapshot_id}: {request.problem}")
            return
        yield encode(checkpoint.manifest)
        sent_bytes = request.offset_bytes
        try:
            for data in checkpoint.read(sent_bytes):
                yield frame(data)
                sent_bytes += len(data)
                follower.sent_bytes, follower.used_at = sent_bytes, self._clock()
                checkpoint.failure_count = 0
                # A download that restarts again and again makes no progress.
                if sent_bytes > checkpoint.furthest.get(name, (0, _NEVER))[0]:
                    checkpoint.furthest[name] = sent_bytes, self._clock()
        except OSError:
            checkpoint.failure_count += 1
            raise
        follower.problem = ""

    def _ended(self, incoming: _Incoming, error: Exception | None) -> None:
        """A connection is over; the next offer opens another one if something is missing."""
        download = incoming.download
        incoming.is_over = download.is_reported and error is None
        is_news = bool(download.problem) and not download.is_reported
        incoming.retry_at = self._clock() + (0 if is_news else RETRY_S)
        why = download.problem or error
        line = f"snapshot {download.offer.snapshot_id} from {incoming.leader}: {why}"
        if why and line != incoming.last_line:
            incoming.last_line = line
            self._report(line)
        incoming.is_connected = False

    # -- Checkpoints

    def _has_room(self) -> bool:
        """Whether the disk can keep a checkpoint: its files stay when the database drops them."""
        free_bytes = self._files.free_bytes(self._outgoing_root)
        if free_bytes >= self._reserve_bytes:
            self._problem = ""
            return True
        free_mib = free_bytes // _MIB
        self._problem = f"the leader has {free_mib} MiB of disk left, too little to make a copy"
        self._drop_checkpoint()
        return False

    def _is_in_use(self) -> bool:
        now = self._clock()
        return any(now <= follower.used_at + IDLE_S for follower in self._followers.values())

    def _is_unreadable(self) -> bool:
        return self._checkpoint is not None and self._checkpoint.failure_count >= FAILURES_MAX

    def _make_checkpoint(self) -> None:
        position = self._machine.position()
        number = self._randomness.getrandbits(32)
        offer = Offer(f"{position.index}-{position.term}-{number:08x}", position)
        directory = self._outgoing_root / offer.snapshot_id
        self._machine.checkpoint(directory)
        try:
            self._checkpoint = Checkpoint(self._files, directory, offer)
        except OSError as error:
            self._report(
                f"snapshot {offer.snapshot_id} cannot be read: {error}; making another one"
            )
            self._make_at = self._clock() + RETRY_S
            self._remove(directory)

    def _drop_checkpoint(self) -> None:
        checkpoint, self._checkpoint = self._checkpoint, None
        if checkpoint is not None:
            self._remove(checkpoint.directory)

    def _remove(self, directory: Path) -> None:
        def work() -> None:
            try:
                self._files.remove_tree(directory)
            except OSError:
                self._left[directory] = self._clock() + RETRY_S
                raise

        self._connections.run(work)
