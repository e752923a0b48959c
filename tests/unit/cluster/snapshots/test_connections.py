"""Tests of snapshot transfer over real sockets and threads."""

import random
import socket
import time
from pathlib import Path

import pytest
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.interfaces import Position
from statehouse_cluster.snapshots import transfer
from statehouse_cluster.snapshots.connections import SERVED_MAX, SnapshotConnections
from statehouse_cluster.snapshots.transfer import SnapshotTransfer

from tests.helpers.waiting import eventually

CONTENT = random.Random(7).randbytes(3_000_000)


class Machine:
    def position(self) -> Position:
        return Position(42, 3)

    def prepare_checkpoint(self) -> bool:
        return True

    def check_file(self, path: Path) -> None:
        """These files have no checksums."""

    def checkpoint(self, directory: Path) -> None:
        directory.mkdir()
        (directory / "000001.sst").write_bytes(CONTENT)


class Pair:
    """A leader n1 and a follower n2, connected by socket pairs."""

    def __init__(self, directory: Path) -> None:
        self.log_lines: list[str] = []
        self.connections: list[socket.socket] = []
        self.leader = self._node(directory / "n1")
        self.follower = self._node(directory / "n2")

    def _node(self, directory: Path) -> SnapshotTransfer:
        for name in ("outgoing", "incoming"):
            (directory / name).mkdir(parents=True, exist_ok=True)
        return SnapshotTransfer(
            outgoing=directory / "outgoing",
            incoming=directory / "incoming",
            files=RealFiles(),
            machine=Machine(),
            connections=SnapshotConnections(self._connect, lambda: None, self.log_lines.append),
            clock=time.monotonic,
            randomness=random.Random(1),
            report=self.log_lines.append,
        )

    def _connect(self, leader: str, snapshot_id: str) -> socket.socket:
        assert leader == "n1"
        ours, theirs = socket.socketpair()
        self.connections.append(theirs)
        self.leader.serve(theirs, "n2", snapshot_id)
        return ours

    def fetched(self) -> bytes:
        """Repeat the offer, as heartbeats would, and return the downloaded content."""

        def poll() -> object:
            self.follower.offered("n1", self.leader.offer_for("n2", 0))
            return self.follower.take_fetched()

        directory, _ = eventually(poll, description="the snapshot")
        return (directory / "000001.sst").read_bytes()


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pair:
    monkeypatch.setattr(transfer, "RETRY_S", 0.01)
    return Pair(tmp_path)


def test_snapshot_is_downloaded(pair: Pair) -> None:
    assert pair.fetched() == CONTENT
    assert len(pair.connections) == 1


def test_a_restart_removes_the_snapshots_left_on_disk(pair: Pair, tmp_path: Path) -> None:
    pair.fetched()
    assert len(list(tmp_path.rglob("*.sst"))) == 2
    Pair(tmp_path)
    assert list(tmp_path.rglob("*.sst")) == []


def test_a_closed_connection_makes_room_for_another(pair: Pair) -> None:
    for _ in range(SERVED_MAX):
        pair._connect("n1", "42-3-00000001").close()
    assert pair.fetched() == CONTENT


def test_broken_connection_is_retried(pair: Pair) -> None:
    respond = pair.leader.respond

    def broken_once(name: str, snapshot_id: str, payload: bytes):
        for count, frame in enumerate(respond(name, snapshot_id, payload)):
            if count == 2 and len(pair.connections) == 1:
                raise ConnectionError("connection reset")
            yield frame

    pair.leader.respond = broken_once
    assert pair.fetched() == CONTENT
    assert len(pair.connections) == 2


def test_unexpected_error_is_logged_and_retried(pair: Pair) -> None:
    respond = pair.leader.respond

    def fail_once(name: str, snapshot_id: str, payload: bytes):
        if len(pair.connections) == 1:
            raise KeyError("a bug")
        return respond(name, snapshot_id, payload)

    pair.leader.respond = fail_once
    assert pair.fetched() == CONTENT
    assert any("a bug" in line for line in pair.log_lines)


def test_garbage_closes_connection_without_logging(pair: Pair) -> None:
    """Otherwise a client that repeatedly sends garbage could flood the log."""
    for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\0" * 5000, b""):
        ours, theirs = socket.socketpair()
        pair.leader.serve(theirs, "n2", "42-3-00000001")
        with ours:
            ours.sendall(garbage)
            ours.shutdown(socket.SHUT_WR)
            ours.settimeout(10)
            assert ours.recv(1) == b""
    assert pair.fetched() == CONTENT
    assert [line for line in pair.log_lines if "failed to send" in line] == []
