"""A member that turned hostile: its links say whatever a test wants, its disk is that of a node."""

from __future__ import annotations

import contextlib
import socket
from typing import TYPE_CHECKING

import msgspec
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.network.handshake import (
    Hello,
    HelloReply,
    decode_reply,
    encode_hello,
    refused,
)
from statehouse_cluster.network.wire import FrameReader, frame

from tests.helpers.peers import Peer, until

if TYPE_CHECKING:
    from pathlib import Path


class HostileMember(Peer):
    """Takes the place of a stopped node: the others recognise its disk at its address."""

    def __init__(self, folder: Path, name: str, address: str) -> None:
        directory = DataDirectory.open(folder / name)
        identity = directory.load()
        assert identity is not None
        boots = identity.boots.started("0" * 16, 2**62, 0)
        directory.store(msgspec.structs.replace(identity, boots=boots))
        directory.close()
        self.boots = boots
        self.own_address = address
        port = int(address.rpartition(":")[2])
        super().__init__(name, uuid=identity.uuid, cluster_id=identity.cluster_id, port=port)
        self.members = identity.bound_members

    def hello(self, **changes: object) -> Hello:
        fields = {"peer_address": self.own_address, "boots": self.boots}
        return super().hello(**(fields | changes))

    def admit(self, hello: Hello) -> HelloReply:
        reply = super().admit(hello)
        is_owner = hello.boot_asked == self.boots.current
        if hello.purpose == "probe":
            return msgspec.structs.replace(reply, owns_boot=is_owner)
        return refused(reply, "not-ready", "hostile nodes listen to nobody")

    def introduce(self, name: str, address: str) -> None:
        """Lets a node recognise this disk; from then on it takes every hello of this boot."""
        self.links.dial(name, address)
        until(lambda: name in self.links.connected, self, what=f"a link to {name}")
        self.links.drop(name)


def send_after_hello(address: str, hello: Hello, payload: bytes) -> HelloReply | None:
    """Says hello, then something else, and returns when the node has dealt with both.

    None if it closed the connection without a reply.
    """
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=10) as link:
        link.sendall(frame(encode_hello(hello)))
        reader, reply = FrameReader(), None
        with contextlib.suppress(ConnectionError):
            while data := link.recv(65536):
                for answer in reader.feed(data):
                    reply = decode_reply(answer)
                    link.sendall(frame(payload))
                    link.shutdown(socket.SHUT_WR)
        return reply
