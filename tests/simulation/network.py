"""The network between simulated nodes, in one of two modes.

*TCP mode*: each node dials one connection to each peer and sends on it. Messages on a connection
arrive in order, unless it breaks. They may be slow, or held back for seconds in one direction
(clogged). There is no order across connections: messages on an abandoned connection may arrive long
after those on its successor.

*Adversarial mode*: once a peer has accepted a connection, messages to it may be lost, duplicated,
reordered or delayed for many seconds, even across restarts of either end. Real networks behave like
the first mode, but Raft must be safe in both.

In both modes, a receiver may see the first bytes of a message before the rest. In TCP mode, a link
may also have limited bandwidth. Its messages then wait in the production send queue (pipe.py).

Every message is encoded with wire.py. All randomness comes from one generator.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from statehouse_cluster.network.handshake import Hello, HelloReply
from statehouse_cluster.network.wire import FrameReader, frame

from tests.simulation.interfaces import Environment, Node
from tests.simulation.options import Options
from tests.simulation.pipe import Pipe

Pair = tuple[str, str]
"""The hosts of sender and receiver."""

_IN_FLIGHT_MAX = 3000
"""The most messages in flight in adversarial mode. Further ones are lost."""

_DEAD_PEER_TIMEOUT_S = 3.5
"""Peers notice a dead machine after at most this long."""

_HELLO_TIMEOUT_S = 2.0
"""How long a dialer waits for the reply to its hello."""

_PIECE_S = 0.02
"""A link with limited bandwidth delivers what it has carried at least this often."""


class Link:
    """An outgoing link, which redials its peer until it is dropped."""

    def __init__(
        self, node: Node, links: Any, name: str, addresses: tuple[str, ...], uuid: str
    ) -> None:
        self.node = node
        self.links = links
        """The `SimulatedLinks` of the process that dialed."""
        self.name = name
        self.addresses = addresses
        self.address = addresses[0]
        """The address of the latest attempt."""
        self.attempts = 0
        self.uuid = uuid
        """The expected UUID of the peer; not checked if empty."""
        self.is_closed = False
        self.dial_at: float | None = None
        self.connection: Connection | None = None
        self.route: Connection | None = None
        """The last connection that the peer accepted. Late messages use it even after it closes."""


@dataclass(eq=False)
class Connection:
    """One dialed connection; `waiting` are messages held back in it."""

    link: Link
    hello: Hello
    receiver: Node
    incarnation: int
    """The receiver's incarnation. A restarted process does not know this connection."""
    disk: str
    """The receiver's disk. Messages never reach a node with a different one."""
    is_open: bool = True
    is_accepted: bool = False
    """The receiver accepted the hello, and the sender accepted the reply."""
    may_be_late: bool = False
    """Messages in flight still arrive after the sender has abandoned the connection."""
    arrives_at: float = 0.0
    in_flight: int = 0
    waiting: list[bytes] = field(default_factory=list)
    pipe: Pipe | None = None
    """The send queue, while the bandwidth is limited."""

    @property
    def pair(self) -> Pair:
        return self.link.node.host, self.receiver.host


class Network:
    """All connections of all nodes."""

    def __init__(self, world: Environment, options: Options) -> None:
        self._world = world
        self._random = world.random
        self._options = options
        self.adversarial = options.adversarial
        self.delay_s = options.delay_s
        self.blocked: set[Pair] = set()
        """Partitioned pairs."""
        self.clogged: set[Pair] = set()
        """Pairs whose messages are held back, but not lost."""
        self.slow_s: dict[Pair, float] = {}
        """The maximum extra delay for each pair."""
        self.bytes_per_s: dict[Pair, float] = {}
        """The bandwidth of each pair that has a limit."""
        self.hidden: set[str] = set()
        """Hosts that users cannot reach."""
        self._connections: dict[Connection, None] = {}
        self._in_flight = 0

    def is_cut(self, a: str, b: str) -> bool:
        """Whether traffic between two hosts is blocked or clogged in either direction."""
        return not {(a, b), (b, a)}.isdisjoint(self.blocked | self.clogged)

    def has_connection(self, pairs: Iterable[Pair]) -> bool:
        """Whether any of the pairs has an established connection."""
        return not {c.pair for c in self._connections if c.is_accepted}.isdisjoint(pairs)

    # -- Called by links

    def dial_soon(self, link: Link) -> None:
        self._dial_after(link, 2 * self.draw_delay_s())

    def dial_later(self, link: Link) -> None:
        self._dial_after(link, self._random.uniform(0.05, 0.5))

    def send_probe(
        self,
        node: Node,
        address: str,
        hello: Hello,
        done: Callable[[HelloReply | str], None],
    ) -> None:
        """Send one hello on a separate connection, which ends with a reply or a timeout."""
        incarnation, pending_callbacks = node.incarnation, [done]

        def end(reply: HelloReply | str) -> None:
            if pending_callbacks and node.is_up and node.incarnation == incarnation:
                node.enqueue(partial(pending_callbacks.pop(), reply))

        def respond() -> None:
            reply = peer.components.admission.admit(hello)
            self._world.at(self._world.now + self.draw_delay_s(), partial(end, reply))

        peer = self._world.at_address(address)
        if peer is not None and not peer.paused and not self.is_cut(node.host, peer.host):
            self._world.at(
                self._world.now + 2 * self.draw_delay_s(), partial(peer.enqueue_if_up, respond)
            )
        self._world.at(self._world.now + _HELLO_TIMEOUT_S, partial(end, "no response"))

    def reply(self, connection: Connection, reply: HelloReply) -> None:
        """Send the reply to a hello."""
        link = connection.link

        def arrive() -> None:
            if connection.is_open and not link.is_closed and not self._is_unreachable(link):
                link.node.enqueue(partial(link.links.on_reply, connection, reply))

        self._world.at(self._world.now + self.draw_delay_s(), arrive)

    def close(
        self, connection: Connection, *, notify_sender: bool = False, notify_receiver: bool = False
    ) -> None:
        """Close a connection. A sender that is notified redials."""
        if not connection.is_open:
            return
        connection.is_open, connection.pipe = False, None
        self._connections.pop(connection, None)
        link, receiver = connection.link, connection.receiver
        if link.connection is connection:
            link.connection = None
        if notify_sender and not link.is_closed:
            if connection.is_accepted:
                link.node.enqueue(partial(link.links.on_disconnected, link))
            self._dial_after(link, self._random.uniform(0.01, 0.2))
        if notify_receiver and receiver.is_up and receiver.incarnation == connection.incarnation:
            receiver.enqueue(partial(receiver.links.on_peer_closed, connection))

    def send(self, link: Link, payload: bytes) -> bool:
        after_s = link.node.lag_s
        if self.adversarial:
            return self._send_adversarial(link.route, payload, after_s)
        connection = link.connection
        if connection is None or not connection.is_accepted:
            return False
        if connection.pipe is not None or connection.pair in self.bytes_per_s:
            return self._send_through_pipe(connection, payload, after_s)
        if self.is_full(link):
            self._world.cover("send window full")
            return False
        connection.in_flight += 1
        if connection.pair in self.clogged:
            connection.waiting.append(payload)
        else:
            self._transmit(connection, payload, after_s)
        return True

    def send_on_read_link(self, route: Connection, payload: bytes) -> None:
        """Send beside a connection, in any order, and without waiting for the sender's disk."""
        chance, options = self._random.random, self._options
        if self.adversarial and chance() < options.lost:
            return
        for _ in range(2 if self.adversarial and chance() < options.duplicated else 1):
            delay_s = self._adversarial_delay_s() if self.adversarial else self.draw_delay_s()
            delay_s += self._random.uniform(0.0, self.slow_s.get(route.pair, 0.0))
            self._arrive_on_read_link(route, payload, delay_s)

    def _arrive_on_read_link(self, route: Connection, payload: bytes, delay_s: float) -> None:
        def arrive() -> None:
            receiver = route.receiver
            if route.pair in self.blocked or route.pair in self.clogged or receiver.is_suspended:
                if self._random.random() < 0.8:
                    self._arrive_on_read_link(route, payload, self._random.uniform(0.01, 1.0))
            elif receiver.is_up and receiver.disk_id == route.disk:
                receiver.receive_on_read_link(route, payload)

        self._world.at(self._world.now + delay_s, arrive)

    def is_full(self, link: Link) -> bool:
        if self.adversarial:
            return self._random.random() < 0.02
        connection = link.connection
        if connection is None:
            return False
        if connection.pipe is not None:
            return connection.pipe.queue.is_full
        has_window = connection.pair not in self.bytes_per_s
        return has_window and connection.in_flight >= self._options.window

    # -- Faults

    def on_process_stopped(self, node: Node) -> None:
        """Close the sockets of a stopped process, as its kernel would. Peers notice at once."""
        for connection in self._connections_of(node):
            is_sender = connection.link.node is node
            self.close(connection, notify_sender=not is_sender, notify_receiver=is_sender)

    def machine_lost(self, node: Node) -> None:
        """Let each peer of a dead machine time out on its own."""
        for connection in self._connections_of(node):
            after_s = self._random.uniform(0.0, _DEAD_PEER_TIMEOUT_S)
            is_sender = connection.link.node is node
            close = partial(
                self.close, connection, notify_sender=not is_sender, notify_receiver=is_sender
            )
            self._world.at(self._world.now + after_s, close)

    def _connections_of(self, node: Node) -> list[Connection]:
        return [c for c in self._connections if node in (c.link.node, c.receiver)]

    def _connections_between(self, pair: Pair) -> list[Connection]:
        return [connection for connection in self._connections if connection.pair == pair]

    def break_connection(self, pair: Pair) -> None:
        """Reset the connection, losing the messages in flight."""
        for connection in self._connections_between(pair):
            notify_receiver = self._random.random() < 0.5
            self.close(connection, notify_sender=True, notify_receiver=notify_receiver)

    def orphan_connection(self, pair: Pair) -> None:
        """Make the sender redial, while the messages in flight arrive after newer ones."""
        if self.adversarial:
            return
        for connection in self._connections_between(pair):
            connection.may_be_late = True
            self.close(connection, notify_sender=True)
            late_s = self._random.uniform(0.1, _DEAD_PEER_TIMEOUT_S)
            for payload in connection.waiting:
                self._transmit(connection, payload, late_s)
            connection.waiting = []

    def block(self, pairs: Iterable[Pair]) -> None:
        """Start a partition. Some connections break at once, and others only stall."""
        self.blocked |= set(pairs)
        for pair in sorted(pairs):
            if self._random.random() < 0.5:
                self.break_connection(pair)

    def unblock(self, pairs: Iterable[Pair]) -> None:
        self.blocked -= set(pairs)
        for pair in sorted(pairs):
            if (
                any(c.waiting for c in self._connections_between(pair))
                and self._random.random() < 0.5
            ):
                # The connection timed out during the partition.
                self.break_connection(pair)
            self._release(pair)

    def clog(self, pairs: Iterable[Pair]) -> None:
        self.clogged |= set(pairs)

    def unclog(self, pairs: Iterable[Pair]) -> None:
        self.clogged -= set(pairs)
        for pair in sorted(pairs):
            self._release(pair)

    def heal(self) -> None:
        """End all network faults."""
        self.adversarial = False
        self.delay_s = (0.0005, 0.005)
        self.slow_s.clear()
        self.bytes_per_s.clear()
        self.hidden.clear()
        self.unblock(set(self.blocked))
        self.unclog(set(self.clogged))

    # -- Internals

    def draw_delay_s(self) -> float:
        return self._random.uniform(*self.delay_s)

    def _dial_after(self, link: Link, delay_s: float) -> None:
        due = link.dial_at = self._world.now + delay_s
        self._world.at(due, lambda: self._try_dial(link, due))

    def _try_dial(self, link: Link, due: float) -> None:
        if link.is_closed or link.dial_at != due:
            return
        link.dial_at = None
        link.address = link.addresses[link.attempts % len(link.addresses)]
        link.attempts += 1
        receiver = self._world.at_address(link.address)
        if receiver is None or not receiver.is_up or receiver.paused or self._is_unreachable(link):
            self.dial_later(link)
            return
        hello = link.links.hello_for(link)
        connection = Connection(link, hello, receiver, receiver.incarnation, receiver.disk_id)
        connection.may_be_late = self.adversarial
        link.connection = connection
        self._connections[connection] = None
        receiver.enqueue(partial(receiver.links.on_hello, connection, hello))
        self._world.at(self._world.now + _HELLO_TIMEOUT_S, lambda: self._time_out_hello(connection))

    def _is_unreachable(self, link: Link) -> bool:
        host = link.address.partition(":")[0]
        return not self.adversarial and self.is_cut(link.node.host, host)

    def _time_out_hello(self, connection: Connection) -> None:
        if not connection.is_accepted:
            self.close(connection, notify_sender=True, notify_receiver=True)

    def _send_through_pipe(self, connection: Connection, payload: bytes, after_s: float) -> bool:
        pipe = connection.pipe = connection.pipe or Pipe()
        if not pipe.queue.send(payload):
            return False
        if pipe.queue.is_full:
            self._world.cover("send queue full")
        if not pipe.is_draining:
            pipe.is_draining = True
            self._carry_later(connection, pipe, after_s)
        return True

    def _carry_later(self, connection: Connection, pipe: Pipe, after_s: float = 0.0) -> None:
        """Schedule the next piece, for when the link has had the time to carry it."""
        bytes_per_s = self.bytes_per_s.get(connection.pair, math.inf)
        size_bytes = math.ceil(min(pipe.queue.queued_bytes, bytes_per_s * _PIECE_S))
        due_at = self._world.now + after_s + size_bytes / bytes_per_s
        self._world.at(due_at, lambda: self._carry(connection, pipe, size_bytes))

    def _carry(self, connection: Connection, pipe: Pipe, size_bytes: int) -> None:
        if not connection.is_open or connection.link.is_closed:
            return
        if self._is_stalled(connection.pair) or connection.link.node.paused:
            self._carry_later(connection, pipe, _PIECE_S)
            return
        payloads, prefix = pipe.carry(size_bytes)
        for payload in payloads:
            connection.in_flight += 1
            self._transmit(connection, payload)
        if prefix:
            self._world.cover("message delayed by low bandwidth")
            self._transmit_prefix(connection, prefix)
        if pipe.queue.queued_bytes:
            self._carry_later(connection, pipe)
        elif connection.pair in self.bytes_per_s:
            pipe.is_draining = False
        else:
            connection.pipe = None

    def _is_stalled(self, pair: Pair) -> bool:
        return pair in self.blocked or pair in self.clogged

    def _draw_prefix(self, payload: bytes) -> bytes:
        """Return what a receiver sees of the payload if it arrives in pieces, or else nothing."""
        if not self._options.split or self._random.random() >= self._options.split:
            return b""
        reader, data = FrameReader(), frame(payload)
        reader.feed(data[: self._random.randrange(len(data))])
        return reader.prefix

    def _transmit_prefix(self, connection: Connection, prefix: bytes, after_s: float = 0.0) -> None:
        arrives_at = self._next_arrival(connection, after_s)
        self._world.at(arrives_at, lambda: self._arrive_prefix(connection, prefix))

    def _arrive_prefix(self, connection: Connection, prefix: bytes) -> None:
        receiver = connection.receiver
        is_delivered = connection.is_open or connection.may_be_late
        is_held_back = self._is_stalled(connection.pair) or connection.waiting
        is_same_process = receiver.is_up and receiver.incarnation == connection.incarnation
        if is_delivered and is_same_process and not is_held_back:
            receiver.enqueue(partial(receiver.links.on_prefix, connection, prefix))

    def _transmit(self, connection: Connection, payload: bytes, after_s: float = 0.0) -> None:
        if prefix := self._draw_prefix(payload):
            self._transmit_prefix(connection, prefix, after_s)
        arrives_at = self._next_arrival(connection, after_s)
        self._world.at(arrives_at, lambda: self._arrive(connection, payload))

    def _next_arrival(self, connection: Connection, after_s: float) -> float:
        """Return when something that is sent now arrives, behind all that was sent before."""
        delay_s = after_s + self.draw_delay_s()
        if connection.pair in self.slow_s:
            delay_s += self._random.uniform(0.0, self.slow_s[connection.pair])
        connection.arrives_at = max(connection.arrives_at, self._world.now + delay_s)
        return connection.arrives_at

    def _arrive(self, connection: Connection, payload: bytes) -> None:
        pair, receiver = connection.pair, connection.receiver
        if receiver.incarnation != connection.incarnation:
            return
        if not connection.is_open:
            if connection.may_be_late and pair not in self.clogged and pair not in self.blocked:
                self._world.cover("overtaken by a newer connection")
                receiver.receive(connection, payload)
            return
        if pair in self.clogged or pair in self.blocked or connection.waiting:
            connection.waiting.append(payload)
            return
        connection.in_flight -= 1
        receiver.receive(connection, payload)

    def _release(self, pair: Pair) -> None:
        if pair in self.blocked or pair in self.clogged:
            return
        for connection in self._connections_between(pair):
            waiting, connection.waiting = connection.waiting, []
            for payload in waiting:
                self._transmit(connection, payload)

    def _send_adversarial(self, route: Connection, payload: bytes, after_s: float) -> bool:
        chance = self._random.random
        if prefix := self._draw_prefix(payload):
            arrives_at = self._world.now + after_s + self._adversarial_delay_s()
            self._world.at(arrives_at, lambda: self._arrive_prefix(route, prefix))
        if self._in_flight >= _IN_FLIGHT_MAX or chance() < self._options.lost:
            return chance() < 0.9
        copies = 2 if chance() < self._options.duplicated else 1
        for _ in range(copies):
            self._in_flight += 1
            arrives_at = self._world.now + after_s + self._adversarial_delay_s()
            if route.pair in self.slow_s:
                arrives_at += self._random.uniform(0.0, self.slow_s[route.pair])
            self._world.at(arrives_at, lambda: self._arrive_adversarial(route, payload))
        return True

    def _adversarial_delay_s(self) -> float:
        if self._random.random() < self._options.late:
            return self._random.uniform(0.1, self._options.late_s)
        if self._random.random() < 0.2:
            return self._random.uniform(0.01, 0.1)
        return self._random.uniform(0.0005, 0.01)

    def _arrive_adversarial(self, route: Connection, payload: bytes) -> None:
        self._in_flight -= 1
        pair, receiver = route.pair, route.receiver
        if pair in self.blocked or pair in self.clogged:
            if self._random.random() < 0.5:
                self._in_flight += 1
                arrives_at = self._world.now + self._random.uniform(0.1, 3.0)
                self._world.at(arrives_at, lambda: self._arrive_adversarial(route, payload))
            return
        if receiver.is_up and receiver.disk_id == route.disk:
            receiver.receive(route, payload)
