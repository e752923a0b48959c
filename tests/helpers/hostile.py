"""A malicious member: it has a real node's identity and sends arbitrary messages."""

import contextlib
import socket
from pathlib import Path

import msgspec
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.interfaces import LEVEL_MIN
from statehouse_cluster.network.handshake import (
    Hello,
    HelloReply,
    decode_reply,
    encode_hello,
    rejected,
)
from statehouse_cluster.network.wire import FrameReader, frame

from tests.helpers.peers import Peer, until
from tests.helpers.waiting import TIMEOUT_S


class HostileMember(Peer):
    """Impersonates a stopped node, using its data directory and address."""

    def __init__(self, directory: Path, name: str, address: str) -> None:
        data_directory = DataDirectory.open(directory / name)
        identity = data_directory.load()
        assert identity is not None
        boots = identity.boots.started("0" * 16, 2**62, 0)
        data_directory.store(msgspec.structs.replace(identity, boots=boots))
        data_directory.close()
        self.boots = boots
        self.own_address = address
        port = int(address.rpartition(":")[2])
        super().__init__(name, uuid=identity.uuid, cluster_id=identity.cluster_id, port=port)
        self.members = identity.initial_members

    def hello(self, **changes: object) -> Hello:
        fields = {"peer_address": self.own_address, "boots": self.boots, "level": LEVEL_MIN}
        return super().hello(**(fields | changes))

    def admit(self, hello: Hello) -> HelloReply:
        reply = super().admit(hello)
        is_owner = hello.boot_to_verify == self.boots.current
        if hello.purpose == "probe":
            return msgspec.structs.replace(reply, owns_boot=is_owner)
        return rejected(reply, "not-ready", "a hostile node accepts no connections")

    def introduce(self, name: str, address: str) -> None:
        """Complete rollback detection with a node, so that it accepts this boot ID from now on."""
        self.links.dial(name, address)
        until(lambda: name in self.links.connected, self, description=f"a link to {name}")
        self.links.drop(name)


def send_after_hello(address: str, hello: Hello, payload: bytes) -> HelloReply | None:
    """Send a hello and then the payload, and wait until the node has processed both.

    Returns None if the node closed the connection without a reply.
    """
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_S) as link:
        link.sendall(frame(encode_hello(hello)))
        reader, reply = FrameReader(), None
        with contextlib.suppress(ConnectionError):
            while data := link.recv(65536):
                for message in reader.feed(data):
                    reply = decode_reply(message)
                    link.sendall(frame(payload))
                    link.shutdown(socket.SHUT_WR)
        return reply
