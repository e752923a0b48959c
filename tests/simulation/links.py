"""The peer connections of one simulated node: `network.links.PeerLinks` without sockets.

The production admission and handshake code decides who may connect. As in production, a peer's new
connection replaces its previous one.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from statehouse_cluster.membership.admission import Admission
from statehouse_cluster.network import handshake
from statehouse_cluster.network.handshake import Hello, HelloReply
from statehouse_cluster.network.wire import WireError, decode, encode

from tests.simulation.checker import Violation
from tests.simulation.interfaces import Node
from tests.simulation.network import Connection, Link, Network


class SimulatedLinks:
    """All links of one process."""

    def __init__(self, node: Node, network: Network, admission: Admission) -> None:
        self.node = node
        self.me: Hello = admission.me
        self.incoming: dict[str, Connection] = {}
        self._network = network
        self._admission = admission
        self._outgoing: dict[str, Link] = {}
        self._peek: Callable[[str, dict[str, Any]], None] | None = None
        self._held: list[tuple[Connection, bytes]] = []

    # -- Called by Raft

    def hold(self, peek: Callable[[str, dict[str, Any]], None]) -> None:
        self._peek = peek

    def release(self) -> None:
        held, self._held, self._peek = self._held, [], None
        for connection, payload in held:
            self.on_payload(connection, payload)

    @property
    def held_bytes(self) -> int:
        return sum(len(payload) for _, payload in self._held)

    def dial(self, name: str, *addresses: str, uuid: str = "") -> None:
        link = self._outgoing.get(name)
        if link is not None:
            if link.uuid == uuid and link.address in addresses:
                link.addresses = addresses
                return
            self._close(link)
        link = self._outgoing[name] = Link(self.node, self, name, addresses, uuid)
        self._network.dial_soon(link)

    def drop(self, name: str) -> None:
        link = self._outgoing.pop(name, None)
        if link is not None:
            self._close(link)
        self.disconnect(name)

    def reset(self, name: str, reason: str) -> None:
        link = self._outgoing.get(name)
        if link is not None and link.connection is not None and link.connection.is_accepted:
            self.node.cover("link reset by a former leader")
            self._network.close(link.connection, notify_sender=True, notify_receiver=True)

    def send(self, name: str, message: Mapping[str, object]) -> bool:
        payload = encode(message)
        link = self._outgoing.get(name)
        if link is None or link.route is None:
            return False
        self.node.monitor.sending(link, message)
        is_accepted = self._network.send(link, payload)
        has_real_queue = link.connection is not None and link.connection.pipe is not None
        if has_real_queue and message.get("entries") and not is_accepted:
            raise Violation(f"{self.node.label} read entries that its queue to {name} cannot take")
        return is_accepted

    def send_on_read_link(self, name: str, message: Mapping[str, object]) -> bool:
        """A read link is open whenever its Raft link is, if both releases have them."""
        link = self._outgoing.get(name)
        if not self.node.has_read_links or name not in self.incoming:
            return False
        if link is None or link.route is None:
            return False
        if not link.route.receiver.has_read_links:
            self.node.cover("read link missing at an older release")
            return False
        self._network.send_on_read_link(link.route, encode(message))
        return True

    def is_full(self, name: str) -> bool:
        link = self._outgoing.get(name)
        return link is not None and self._network.is_full(link)

    def send_probe(
        self, address: str, hello: Hello, done: Callable[[HelloReply | str], None]
    ) -> None:
        """Send a hello to an address, and pass the reply to `done`."""
        self._network.send_probe(self.node, address, hello, done)

    def close(self) -> None:
        """Stop redialing, because the process has stopped."""
        for link in self._outgoing.values():
            link.is_closed = True

    # -- Called by the network, during a poll

    def on_hello(self, connection: Connection, hello: Hello) -> None:
        if not connection.is_open:
            return
        reply = self._admission.admit(hello)
        if reply.ok:
            self.disconnect(hello.name)
            self.incoming[hello.name] = connection
        self._network.reply(connection, reply)

    def on_reply(self, connection: Connection, reply: HelloReply) -> None:
        link = connection.link
        if link.connection is not connection:
            return
        reply = handshake.verify(reply, link.name, link.uuid, self.me.cluster_id)
        if reply.ok:
            self.node.monitor.accepted_by(connection.receiver)
            connection.is_accepted = True
            link.route = connection
            self._admission.on_connected(link.name)
        else:
            link.route = None
            self._network.close(connection, notify_receiver=True)
            self._network.dial_later(link)
            self._admission.on_rejected(link.name, reply)

    def on_disconnected(self, link: Link) -> None:
        if not link.is_closed:
            self._admission.on_disconnected(link.name)

    def on_peer_closed(self, connection: Connection) -> None:
        name = connection.hello.name
        if self.incoming.get(name) is connection:
            del self.incoming[name]
            self._admission.on_peer_closed(name)

    def on_prefix(self, connection: Connection, prefix: bytes) -> None:
        if self._accepts(connection):
            self.node.cover("part of a message received")
            self._admission.on_partial_message(connection.hello.name, prefix)

    def on_payload(self, connection: Connection, payload: bytes) -> None:
        """Deliver a message. A late one is dropped unless its sender is still connected."""
        name = connection.hello.name
        if not self._accepts(connection):
            return
        if self._peek is not None:
            self._held.append((connection, payload))
            self._peek(name, decode(payload))
        else:
            try:
                self.node.monitor.deliver(name, decode(payload), self._admission.on_message)
            except WireError as error:
                # This node was downgraded just before the feature level was raised.
                if "feature level" not in str(error):
                    raise
                self._network.close(connection, notify_sender=True)

    # -- Called by the network, at any time

    def on_read_payload(self, connection: Connection, payload: bytes) -> None:
        if self._accepts(connection):
            self._admission.on_read_message(connection.hello, decode(payload))

    # -- Internals

    def _accepts(self, connection: Connection) -> bool:
        current = self.incoming.get(connection.hello.name)
        if current is None or current.hello.uuid != connection.hello.uuid:
            return False
        return current is connection or connection.may_be_late

    def hello_for(self, link: Link) -> Hello:
        return msgspec.structs.replace(self.me, purpose="raft", target_name=link.name)

    def _close(self, link: Link) -> None:
        link.is_closed = True
        if link.connection is not None:
            self._network.close(link.connection, notify_receiver=True)

    def disconnect(self, name: str) -> None:
        connection = self.incoming.pop(name, None)
        if connection is not None:
            self._network.close(connection, notify_sender=True)
