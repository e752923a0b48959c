"""Input on a node's ports is never executed, and the node keeps serving.

Covers G10 of docs/guarantees.md.
"""

import os
import pickle
import random
import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from statehouse.testing import LocalCluster
from statehouse_cluster.network import handshake, wire
from statehouse_cluster.network.probe import probe
from statehouse_proto import frames
from statehouse_proto.v2 import state_pb2

from statehouse import Statehouse
from tests.conftest import StartCluster
from tests.fuzz.targets import seeds
from tests.helpers.seeds import seeds_of
from tests.helpers.waiting import TIMEOUT_S, eventually

SECONDS = int(os.environ.get("FUZZ_SECONDS", "3"))
RSS_MIB_MAX = 512
CONNECTIONS_MIN = 50
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class Canary:
    """Creates a directory when unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.mkdir, (str(self.path),)


@pytest.fixture
def node(fresh_cluster: StartCluster) -> LocalCluster:
    """A single-node cluster."""
    return fresh_cluster(nodes=1)


def resident_mib(cluster: LocalCluster) -> int:
    pid = cluster.node(1).pid()
    assert pid is not None, "the node has exited"
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") // (1024 * 1024)


def send(address: str, data: bytes) -> None:
    """Send bytes to a port and wait briefly for a reply."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host, int(port)), timeout=2) as connection:
            call = frames.encode(0, frames.CALL)
            if data.startswith(call):
                connection.sendall(call)
                data, received = data.removeprefix(call), b""
                while not received.endswith(frames.encode(0, frames.ACKNOWLEDGE)):
                    received += (part := connection.recv(4096))
                    assert part, "the node has rejected a valid call"
            connection.settimeout(0.02)
            connection.sendall(data)
            connection.recv(4096)
    except OSError:
        return


def mutated(rng: random.Random, data: bytes) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.randrange(1, 8)):
        position = rng.randrange(len(changed))
        changed[position] = rng.randrange(256)
    return bytes(changed[: rng.randrange(1, len(changed) + 1)])


def peer_inputs(rng: random.Random, canary: bytes) -> Iterator[bytes]:
    valid = list(seeds()["peer_frames"])
    hello = msgspec.structs.replace(
        handshake.Hello("probe", "x", "u", "", "127.0.0.1:1", "127.0.0.1:2"), purpose="probe"
    )
    valid.append(wire.frame(handshake.encode_hello(hello)))
    while True:
        yield canary
        yield wire.frame(canary)
        yield rng.randbytes(rng.randrange(1, 4096))
        yield mutated(rng, rng.choice(valid))
        yield rng.choice(valid) + mutated(rng, rng.choice(valid))
        yield (0xFFFFFFF0).to_bytes(4, "big") + rng.randbytes(64)


def client_inputs(rng: random.Random, canary: bytes) -> Iterator[bytes]:
    while True:
        yield canary
        yield rng.randbytes(rng.randrange(1, 4096))
        yield HTTP2_PREFACE + rng.randbytes(rng.randrange(1, 4096))
        # A SETTINGS frame, then frames of random type and length.
        yield HTTP2_PREFACE + bytes(3) + b"\x04" + bytes(5) + rng.randbytes(256)
        yield b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


def fast_path_inputs(rng: random.Random, canary: bytes) -> Iterator[bytes]:
    call = frames.encode(0, frames.CALL)
    get = {"id": 1, "get": {"namespace": "default", "agent_id": "agent", "key": "key"}}
    request = state_pb2.ExchangeRequest(calls=[get]).SerializeToString()
    while True:
        yield canary
        yield rng.randbytes(rng.randrange(1, 4096))
        yield mutated(rng, call)
        # `send` waits for the node to accept the call before it sends the rest.
        yield call + frames.encode(0, frames.MESSAGE, canary)
        yield call + frames.encode(0, frames.MESSAGE, mutated(rng, request))
        yield call + mutated(rng, frames.encode(0, frames.MESSAGE, request) * 3)
        yield call + frames.encode(0, rng.randrange(12), rng.randbytes(rng.randrange(64)))


@pytest.mark.slow
@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_node_survives_random_input_on_its_ports"))
def test_node_survives_random_input_on_its_ports(
    node: LocalCluster, tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    marker = tmp_path / "unpickled"
    canary = pickle.dumps(Canary(marker))
    with Statehouse(node.endpoints) as client:
        with client.begin_transaction() as tx:
            tx.write("agent", "key", {"before": True})
        fast_port = re.findall(r"Serving the fast path.*port=(\d+)", node.node(1).log.read_text())[
            -1
        ]
        for address, inputs in (
            (node.node(1).peer_address, peer_inputs(rng, canary)),
            (node.node(1).client_address, client_inputs(rng, canary)),
            (f"127.0.0.1:{fast_port}", fast_path_inputs(rng, canary)),
        ):
            deadline = time.monotonic() + SECONDS
            connections = 0
            while time.monotonic() < deadline or connections < CONNECTIONS_MIN:
                send(address, next(inputs))
                connections += 1
            print(f"{address}: {connections} connections")
        assert client.get_state("agent", "key").value == {"before": True}
        with client.begin_transaction() as tx:
            tx.write("agent", "key", {"after": True})
    assert "internal error" not in node.node(1).log.read_text()
    assert not marker.exists(), "a pickle from the network was executed"
    assert resident_mib(node) < RSS_MIB_MAX


@pytest.mark.slow
def test_idle_connections_use_little_memory_and_block_no_peer(node: LocalCluster) -> None:
    host, _, port = node.node(1).peer_address.rpartition(":")
    idle_connections = [
        socket.create_connection((host, int(port)), timeout=TIMEOUT_S) for _ in range(500)
    ]
    try:
        reply = eventually(
            lambda: _probe(node.node(1).peer_address), description="a reply to a probe"
        )
        assert reply.name == "n1"
        assert resident_mib(node) < RSS_MIB_MAX
    finally:
        for connection in idle_connections:
            connection.close()


def _probe(address: str) -> handshake.HelloReply:
    return probe(address, handshake.Hello("probe", "x", "u", "", "", ""), 30.0)
