"""Snapshot connections between simulated nodes: `snapshots.transfer.Connections` in virtual time.

The production code decides which snapshots are created, offered, sent, stored and deleted. Here
each chunk takes time, and a connection or machine may fail between any two chunks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from functools import partial

import msgspec
from statehouse_cluster.network.handshake import Hello
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots.download import Download

from tests.simulation.interfaces import Environment, Node

_TIMEOUT_S = 10.0
"""A connection that is silent for this long times out."""
_POLL_S = 0.5
_HEALED_CHUNK_DELAY_S_MAX = 0.02


class SimulatedConnections:
    """The snapshot connections of one process."""

    def __init__(self, world: Environment, node: Node) -> None:
        self._world = world
        self._node = node
        self._incarnation = node.incarnation

    def fetch(
        self, leader: str, download: Download, on_done: Callable[[Exception | None], None]
    ) -> None:
        self._world.cover("snapshot connection opened")
        connection = SnapshotConnection(self._world, self._node, leader, download, on_done)
        connection.after(self._world.network.draw_delay_s(), connection.connect)

    def serve(
        self, connection: SnapshotConnection, respond: Callable[[bytes], Generator[bytes]]
    ) -> None:
        connection.accepted(respond)

    def run(self, job: Callable[[], None]) -> None:
        def work() -> None:
            # Production logs such errors. Leftover files are deleted at the next startup.
            with contextlib.suppress(OSError):
                job()

        at = self._world.now + self._world.random.uniform(0.0, 0.5)
        self._world.at(at, partial(self._node.run_in_background, self._incarnation, work))


class SnapshotConnection:
    """One connection, from a follower to the node that it considers the leader."""

    def __init__(
        self,
        world: Environment,
        follower: Node,
        leader: str,
        download: Download,
        on_done: Callable[[Exception | None], None],
    ) -> None:
        self._world = world
        self._follower = follower
        self._incarnation = follower.incarnation
        self._leader_name = leader
        self._download = download
        self._on_done = on_done
        self._leader: Node = follower
        self._leader_incarnation = 0
        self._frames: Generator[bytes] = (chunk for chunk in ())
        self._idle_s = 0.0
        self._is_hello_read = False

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Schedule an action on a background thread of the follower, unless it stops first."""
        run = partial(self._follower.run_in_background, self._incarnation, action)
        self._world.at(self._world.now + delay_s, run)

    def connect(self) -> None:
        """Connect to the leader, as startup.py does."""
        admission = self._follower.components.admission
        nodes = map(self._world.at_address, admission.addresses_of(self._leader_name))
        leader = next(filter(None, nodes), None)
        if leader is None or not leader.is_up or self._is_cut(leader):
            self._end(ConnectionError("no response"))
            return
        self._leader, self._leader_incarnation = leader, leader.incarnation
        hello = msgspec.structs.replace(
            admission.me,
            purpose="snapshot",
            target_name=self._leader_name,
            snapshot_id=self._download.offer.snapshot_id,
        )
        leader.enqueue(partial(self._on_hello, hello))
        self.after(_TIMEOUT_S, self._check_hello)

    def _check_hello(self) -> None:
        """Time out, as a socket does, if the leader stopped before it read the hello."""
        if self._is_hello_read:
            return
        if self._has_leader_stopped():
            self._end(TimeoutError("timed out"))
        else:
            self.after(_POLL_S, self._check_hello)

    def _on_hello(self, hello: Hello) -> None:
        """Handle the hello during a tick of the leader."""
        self._is_hello_read = True
        admission = self._leader.components.admission
        if admission.admit(hello).ok:
            admission.on_snapshot_request(self, hello)
        else:
            self.after(0.0, partial(self._end, ConnectionError("rejected")))

    def accepted(self, respond: Callable[[bytes], Generator[bytes]]) -> None:
        self.after(self._chunk_delay_s(), partial(self._request, respond))

    def _request(self, respond: Callable[[bytes], Generator[bytes]]) -> None:
        (payload,) = FrameReader().feed(self._download.open())
        self._frames = respond(payload)
        self._send_chunk()

    def _send_chunk(self) -> None:
        """Send the next chunk, unless the leader is down or unreachable."""
        if self._has_leader_stopped():
            self._end(ConnectionError("the leader has stopped"))
        elif self._is_cut(self._leader):
            self._wait()
        else:
            self._idle_s = 0.0
            try:
                frame = next(self._frames, b"")
            except (OSError, WireError) as error:
                self._end(ConnectionError(str(error)))
                return
            self.after(self._chunk_delay_s(), partial(self._arrive, frame))

    def _wait(self) -> None:
        self._idle_s += _POLL_S
        if self._idle_s > _TIMEOUT_S or self._world.random.random() < 0.2:
            self._world.cover("snapshot connection broken")
            self._end(TimeoutError("timed out"))
        else:
            self.after(_POLL_S, self._send_chunk)

    def _arrive(self, frame: bytes) -> None:
        download = self._download
        if not frame:
            error_if_incomplete = ConnectionError("the other side closed the connection")
            self._end(None if download.is_done else error_if_incomplete)
            return
        try:
            download.receive(frame)
        except WireError as error:
            self._end(error)
            return
        if download.is_done:
            self._end(None)
        else:
            self._send_chunk()

    def _end(self, error: Exception | None) -> None:
        self._frames.close()
        self._download.close()
        self._on_done(error)
        self._follower.wake(self._world.now)

    def _has_leader_stopped(self) -> bool:
        return not self._leader.is_up or self._leader.incarnation != self._leader_incarnation

    def _is_cut(self, leader: Node) -> bool:
        return self._world.network.is_cut(leader.host, self._follower.host)

    def _chunk_delay_s(self) -> float:
        """Return the time to read, send and write one chunk."""
        max_s = self._world.options.snapshot_chunk_s
        if self._world.is_healed:
            # If the download is too slow, writes exceed the log that the leader retains for the
            # follower, and it never catches up (seed 20178).
            max_s = min(max_s, _HEALED_CHUNK_DELAY_S_MAX)
        return self._world.random.uniform(0.0, max_s)
