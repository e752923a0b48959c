"""The network between simulated nodes, in two moods.

*Connections*, as TCP: one dialed to each peer, to send on. Messages of a connection arrive in order
or, when it breaks, not at all; they may be slow or held back for seconds (clogged), in one
direction only. Across connections of a pair there is no order: what is under way in one that the
sender gave up may arrive long after what it sent on the next. *Adversarial*: once a peer has taken
a connection, a message to it may be lost, doubled, overtaken or arrive many seconds later, through
restarts of either end. Real networks are of the first kind; the second must do no harm either.

Every message travels as the bytes of wire.py. Everything random comes from one generator.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from statehouse_cluster.network.handshake import Hello, HelloReply

    from tests.simulation.links import Link
    from tests.simulation.node import SimulatedNode
    from tests.simulation.options import Options
    from tests.simulation.world import World

Pair = tuple[str, str]
"""The hosts of sender and receiver."""

_UNDERWAY_MAX = 3000
"""Messages under way in the adversarial mood; more are lost."""

_FORGOTTEN_S = 3.5
"""A machine that says nothing more is given up by its peers' machines after so long at most."""

_HELLO_S = 2.0
"""So long a dialer waits for the reply to its hello."""


@dataclass(eq=False)
class Connection:
    """One dialed connection; `waiting` are messages held back in it."""

    link: Link
    hello: Hello
    receiver: SimulatedNode
    life: int
    """Of the receiver's process: a later one knows nothing of this connection."""
    disk: str
    """The receiver's: no message reaches another one."""
    is_open: bool = True
    is_taken: bool = False
    """The receiver accepted the hello, and the sender its reply."""
    may_be_late: bool = False
    """What is under way arrives though the sender has given the connection up."""
    arrives_at: float = 0.0
    underway: int = 0
    waiting: list[bytes] = field(default_factory=list)

    @property
    def pair(self) -> Pair:
        return self.link.node.host, self.receiver.host


class Network:
    """All connections of all nodes."""

    def __init__(self, world: World, options: Options) -> None:
        self._world = world
        self._random = world.random
        self._options = options
        self.adversarial = options.adversarial
        self.delay_s = options.delay_s
        self.blocked: set[Pair] = set()
        """Nothing gets through."""
        self.clogged: set[Pair] = set()
        """Nothing gets through for now, but nothing is lost."""
        self.slow_s: dict[Pair, float] = {}
        """A message takes up to so much longer."""
        self.hidden: set[str] = set()
        """Hosts that users cannot reach."""
        self._connections: dict[Connection, None] = {}
        self._underway = 0

    def is_cut(self, a: str, b: str) -> bool:
        """Whether nothing gets through between two hosts, in one direction or both."""
        return not {(a, b), (b, a)}.isdisjoint(self.blocked | self.clogged)

    # -- What links do

    def dial_soon(self, link: Link) -> None:
        self._dial_after(link, 2 * self.draw_delay_s())

    def dial_later(self, link: Link) -> None:
        self._dial_after(link, self._random.uniform(0.05, 0.5))

    def send_probe(
        self,
        node: SimulatedNode,
        address: str,
        hello: Hello,
        done: Callable[[HelloReply | str], None],
    ) -> None:
        """A connection of its own, for one question. It ends with a reply or after _HELLO_S."""
        life, waiting = node.life, [done]

        def end(reply: HelloReply | str) -> None:
            if waiting and node.is_up and node.life == life:
                node.notice(partial(waiting.pop(), reply))

        def respond() -> None:
            reply = peer.parts.admission.admit(hello)
            self._world.at(self._world.now + self.draw_delay_s(), partial(end, reply))

        peer = self._world.at_address(address)
        if peer is not None and not peer.paused and not self.is_cut(node.host, peer.host):
            self._world.at(self._world.now + 2 * self.draw_delay_s(), partial(peer.try_to, respond))
        self._world.at(self._world.now + _HELLO_S, partial(end, "nobody answers"))

    def answer(self, connection: Connection, reply: HelloReply) -> None:
        """The reply to a hello travels back."""
        link = connection.link

        def arrive() -> None:
            if connection.is_open and not link.is_closed and not self._is_silent(link):
                link.node.notice(partial(link.links.on_reply, connection, reply))

        self._world.at(self._world.now + self.draw_delay_s(), arrive)

    def close(
        self, connection: Connection, *, notify_sender: bool = False, notify_receiver: bool = False
    ) -> None:
        """Ends a connection. A sender that notices dials again."""
        if not connection.is_open:
            return
        connection.is_open = False
        self._connections.pop(connection, None)
        link, receiver = connection.link, connection.receiver
        if link.connection is connection:
            link.connection = None
        if notify_sender and not link.is_closed:
            if connection.is_taken:
                link.node.notice(partial(link.links.on_disconnected, link))
            self._dial_after(link, self._random.uniform(0.01, 0.2))
        if notify_receiver and receiver.is_up and receiver.life == connection.life:
            receiver.notice(partial(receiver.links.on_peer_closed, connection))

    def send(self, link: Link, payload: bytes) -> bool:
        after_s = link.node.lag_s
        if self.adversarial:
            return self._send_wildly(link.route, payload, after_s)
        connection = link.connection
        if connection is None or not connection.is_taken:
            return False
        if self.is_full(link):
            self._world.mark("window was full")
            return False
        connection.underway += 1
        if connection.pair in self.clogged:
            connection.waiting.append(payload)
        else:
            self._travel(connection, payload, after_s)
        return True

    def is_full(self, link: Link) -> bool:
        if self.adversarial:
            return self._random.random() < 0.02
        connection = link.connection
        return connection is not None and connection.underway >= self._options.window

    # -- What happens to it

    def process_ended(self, node: SimulatedNode) -> None:
        """Its sockets are closed by its machine; the peers notice soon."""
        for connection in self._ends(node):
            is_sender = connection.link.node is node
            self.close(connection, notify_sender=not is_sender, notify_receiver=is_sender)

    def machine_lost(self, node: SimulatedNode) -> None:
        """Nobody closes its sockets: each peer finds out for itself, some time."""
        for connection in self._ends(node):
            after_s = self._random.uniform(0.0, _FORGOTTEN_S)
            is_sender = connection.link.node is node
            forget = partial(
                self.close, connection, notify_sender=not is_sender, notify_receiver=is_sender
            )
            self._world.at(self._world.now + after_s, forget)

    def _ends(self, node: SimulatedNode) -> list[Connection]:
        return [c for c in self._connections if node in (c.link.node, c.receiver)]

    def _between(self, pair: Pair) -> list[Connection]:
        return [connection for connection in self._connections if connection.pair == pair]

    def break_connection(self, pair: Pair) -> None:
        """What is under way in it is lost; both ends notice."""
        for connection in self._between(pair):
            notify_receiver = self._random.random() < 0.5
            self.close(connection, notify_sender=True, notify_receiver=notify_receiver)

    def orphan_connection(self, pair: Pair) -> None:
        """The sender gives it up and dials anew; what is under way comes late, behind newer."""
        if self.adversarial:
            return
        for connection in self._between(pair):
            connection.may_be_late = True
            self.close(connection, notify_sender=True)
            late_s = self._random.uniform(0.1, _FORGOTTEN_S)
            for payload in connection.waiting:
                self._travel(connection, payload, late_s)
            connection.waiting = []

    def block(self, pairs: Iterable[Pair]) -> None:
        """A partition; some connections break at once, others only seem slow."""
        self.blocked |= set(pairs)
        for pair in sorted(pairs):
            if self._random.random() < 0.5:
                self.break_connection(pair)

    def unblock(self, pairs: Iterable[Pair]) -> None:
        self.blocked -= set(pairs)
        for pair in sorted(pairs):
            if any(c.waiting for c in self._between(pair)) and self._random.random() < 0.5:
                # It was silent for too long: the machines gave it up.
                self.break_connection(pair)
            self._release(pair)

    def clog(self, pairs: Iterable[Pair]) -> None:
        self.clogged |= set(pairs)

    def unclog(self, pairs: Iterable[Pair]) -> None:
        self.clogged -= set(pairs)
        for pair in sorted(pairs):
            self._release(pair)

    def heal(self) -> None:
        """No more faults from here on."""
        self.adversarial = False
        self.delay_s = (0.0005, 0.005)
        self.slow_s.clear()
        self.hidden.clear()
        self.unblock(set(self.blocked))
        self.unclog(set(self.clogged))

    # -- Inside

    def draw_delay_s(self) -> float:
        return self._random.uniform(*self.delay_s)

    def _dial_after(self, link: Link, delay_s: float) -> None:
        due = link.dial_at = self._world.now + delay_s
        self._world.at(due, lambda: self._try(link, due))

    def _try(self, link: Link, due: float) -> None:
        if link.is_closed or link.dial_at != due:
            return
        link.dial_at = None
        receiver = self._world.at_address(link.address)
        if receiver is None or not receiver.is_up or receiver.paused or self._is_silent(link):
            self.dial_later(link)
            return
        hello = link.links.hello_for(link)
        connection = Connection(link, hello, receiver, receiver.life, receiver.disk_id)
        connection.may_be_late = self.adversarial
        link.connection = connection
        self._connections[connection] = None
        receiver.notice(partial(receiver.links.on_hello, connection, hello))
        self._world.at(self._world.now + _HELLO_S, lambda: self._give_up(connection))

    def _is_silent(self, link: Link) -> bool:
        host = link.address.partition(":")[0]
        return not self.adversarial and self.is_cut(link.node.host, host)

    def _give_up(self, connection: Connection) -> None:
        if not connection.is_taken:
            self.close(connection, notify_sender=True, notify_receiver=True)

    def _travel(self, connection: Connection, payload: bytes, after_s: float = 0.0) -> None:
        delay_s = after_s + self.draw_delay_s()
        if connection.pair in self.slow_s:
            delay_s += self._random.uniform(0.0, self.slow_s[connection.pair])
        arrives_at = max(connection.arrives_at, self._world.now + delay_s)
        connection.arrives_at = arrives_at
        self._world.at(arrives_at, lambda: self._arrive(connection, payload))

    def _arrive(self, connection: Connection, payload: bytes) -> None:
        pair, receiver = connection.pair, connection.receiver
        if receiver.life != connection.life:
            return
        if not connection.is_open:
            if connection.may_be_late and pair not in self.clogged and pair not in self.blocked:
                self._world.mark("overtaken by a newer connection")
                receiver.take(connection, payload)
            return
        if pair in self.clogged or pair in self.blocked or connection.waiting:
            connection.waiting.append(payload)
            return
        connection.underway -= 1
        receiver.take(connection, payload)

    def _release(self, pair: Pair) -> None:
        if pair in self.blocked or pair in self.clogged:
            return
        for connection in self._between(pair):
            waiting, connection.waiting = connection.waiting, []
            for payload in waiting:
                self._travel(connection, payload)

    def _send_wildly(self, route: Connection, payload: bytes, after_s: float) -> bool:
        chance = self._random.random
        if self._underway >= _UNDERWAY_MAX or chance() < self._options.lost:
            return chance() < 0.9
        copies = 2 if chance() < self._options.doubled else 1
        for _ in range(copies):
            self._underway += 1
            at = self._world.now + after_s + self._wild_delay_s()
            if route.pair in self.slow_s:
                at += self._random.uniform(0.0, self.slow_s[route.pair])
            self._world.at(at, lambda: self._arrive_wildly(route, payload))
        return True

    def _wild_delay_s(self) -> float:
        if self._random.random() < self._options.late:
            return self._random.uniform(0.1, self._options.late_s)
        if self._random.random() < 0.2:
            return self._random.uniform(0.01, 0.1)
        return self._random.uniform(0.0005, 0.01)

    def _arrive_wildly(self, route: Connection, payload: bytes) -> None:
        self._underway -= 1
        pair, receiver = route.pair, route.receiver
        if pair in self.blocked or pair in self.clogged:
            if self._random.random() < 0.5:
                self._underway += 1
                at = self._world.now + self._random.uniform(0.1, 3.0)
                self._world.at(at, lambda: self._arrive_wildly(route, payload))
            return
        if receiver.is_up and receiver.disk_id == route.disk:
            receiver.take(route, payload)
