"""A node's peer links: one dialed connection per peer for sending, one accepted for receiving.

Everything runs on the Raft thread, inside `Poller.poll` and `tick`. Nothing blocks, and bad input
never raises into the loop: the offending connection is closed and logged. `send` never invokes a
callback. Frames on one connection arrive in order or not at all. There is no ordering across a
peer's connections, but the old one is closed before the first frame of the new one is delivered.
The message format is defined in wire.py. Each link is accompanied by a read link, which other
threads use: see read_links.py.
"""

import socket
from collections.abc import Callable, Mapping
from random import Random
from typing import Final, Protocol

from statehouse_cluster.interfaces import Certificates
from statehouse_cluster.network.handshake import Hello, HelloReply
from statehouse_cluster.network.incoming import IncomingCallbacks, IncomingLinks, Peek
from statehouse_cluster.network.outgoing import LinkContext, OutgoingCallbacks, OutgoingLink
from statehouse_cluster.network.poller import BackgroundJobs, Poller
from statehouse_cluster.network.probe import BackgroundProber
from statehouse_cluster.network.read_links import OutgoingReadLinks

REPORTS_MAX: Final = 60
"""Maximum log lines about peers per minute. The rest are only counted, to protect the disk."""

REPEAT_S: Final = 600.0
"""How long duplicates of a log line are suppressed."""

_TRACKED_KEYS_MAX: Final = 256


class LinkCallbacks(OutgoingCallbacks, IncomingCallbacks, Protocol):
    """The callbacks of `PeerLinks`. They must not block."""


class PeerLinks:
    """All peer links of a node. `me` is its hello; purpose and target are set per connection."""

    def __init__(
        self,
        me: Hello,
        poller: Poller,
        clock: Callable[[], float],
        random: Random,
        callbacks: LinkCallbacks,
        report: Callable[[str], None],
        certificates: Certificates | None = None,
    ) -> None:
        self._jobs = BackgroundJobs(poller)
        self._context = LinkContext(
            me=me,
            poller=poller,
            jobs=self._jobs,
            clock=clock,
            random=random,
            report=RateLimitedReport(report, clock),
            certificates=certificates,
        )
        self._callbacks = callbacks
        self._ca_removals = 0
        """The value of `Certificates.ca_removals` when incoming connections were last checked."""

        self._prober = BackgroundProber(self._jobs, certificates)
        self._incoming = IncomingLinks(self._context, callbacks, self._reset_backoff)
        self._outgoing: dict[str, OutgoingLink] = {}
        self._read_links = OutgoingReadLinks(self._context)

    @property
    def me(self) -> Hello:
        """The hello that new connections send."""
        return self._context.me

    @me.setter
    def me(self, me: Hello) -> None:
        self._context.me = me

    @property
    def connected(self) -> frozenset[str]:
        """The peers that messages can be sent to."""
        return frozenset(name for name, link in self._outgoing.items() if link.is_connected)

    @property
    def is_settled(self) -> bool:
        """Whether all outgoing links are connected, so that `tick` is not urgent."""
        return all(link.is_connected for link in self._outgoing.values())

    def serve(self, listener: socket.socket) -> None:
        """Accept peers on a socket from `open_listener`, which the caller still owns."""
        self._incoming.serve(listener)

    def dial(self, name: str, *addresses: str, uuid: str = "") -> None:
        """Maintain an outgoing link to a peer, at whichever of its addresses works.

        An existing link is kept if it uses one of these addresses.
        If the peer replies with another name, or with another UUID (unless `uuid` is empty), this
        node rejects it and calls `on_rejected`.
        """
        link = self._outgoing.get(name)
        if link is not None:
            if link.uuid == uuid and link.address in addresses:
                link.addresses = addresses
                return
            link.close()
            self._read_links.drop(name)
        self._outgoing[name] = OutgoingLink(name, addresses, uuid, self._context, self._callbacks)

    def drop(self, name: str) -> None:
        """Close all links with a peer and stop dialing it, without invoking callbacks."""
        link = self._outgoing.pop(name, None)
        if link is not None:
            link.close()
        self._read_links.drop(name)
        self._incoming.drop(name)

    def reset(self, name: str, reason: str) -> None:
        """Discard everything not yet sent to a peer, and redial it. Calls `on_disconnected`."""
        link = self._outgoing.get(name)
        if link is not None:
            link.reset(reason)

    def disconnect(self, name: str) -> None:
        """Close a peer's incoming connection, so that it redials. Invokes no callback."""
        self._incoming.drop(name)

    def send(self, name: str, message: Mapping[str, object]) -> bool:
        """Send or queue a message. Return False if the peer is disconnected or its queue is full.

        Raises:
            WireError: The message does not match a schema in wire.py, which is a bug in the caller.
        """
        link = self._outgoing.get(name)
        return link is not None and link.send(message)

    def send_on_read_link(self, name: str, message: Mapping[str, object]) -> bool:
        """Send from any thread. Return False unless there are read links in both directions."""
        return self._incoming.has_read_link(name) and self._read_links.send(name, message)

    def send_probe(
        self, address: str, hello: Hello, done: Callable[[HelloReply | str], None]
    ) -> None:
        """Probe the node at an address. A later poll calls `done` with the reply or an error."""
        self._prober.submit(address, hello, done)

    def is_full(self, name: str) -> bool:
        """Return whether the send queue for a peer is full."""
        link = self._outgoing.get(name)
        return link is not None and link.is_full

    def hold(self, peek: Peek) -> None:
        """Hold incoming messages until `release`, passing each to `peek` as it arrives."""
        self._incoming.hold(peek)

    def release(self) -> None:
        """Deliver the held messages in order."""
        self._incoming.release()

    @property
    def held_bytes(self) -> int:
        """The total size of the held messages."""
        return self._incoming.held_bytes

    def tick(self) -> None:
        """Run the timers. Call this on the Raft thread about every 10 ms."""
        now = self._context.clock()
        certificates = self._context.certificates
        if certificates is not None and certificates.ca_removals != self._ca_removals:
            self._ca_removals = certificates.ca_removals
            # Peers whose certificates are still trusted reconnect immediately.
            self._incoming.disconnect_all()
        for link in list(self._outgoing.values()):
            # A callback earlier in this loop may have dropped the link.
            if self._outgoing.get(link.name) is link:
                link.tick(now)
                self._read_links.tick(link, now)
        self._incoming.tick(now)

    def close(self) -> None:
        """Close all links without invoking callbacks. The object is unusable afterwards."""
        for link in self._outgoing.values():
            link.close()
            self._read_links.drop(link.name)
        self._outgoing.clear()
        self._incoming.close()
        self._jobs.close()

    def _reset_backoff(self, name: str) -> None:
        link = self._outgoing.get(name)
        if link is not None:
            link.reset_backoff()


class RateLimitedReport:
    """Logs each key at most once per REPEAT_S, and at most REPORTS_MAX lines per minute."""

    def __init__(self, report: Callable[[str], None], clock: Callable[[], float]) -> None:
        self._report = report
        self._clock = clock
        self._minute_start = clock()
        self._logged_count = 0
        self._suppressed_count = 0
        self._reported_at: dict[str, float] = {}
        """When each key was last logged, oldest first."""

    def __call__(self, text: str, key: str = "") -> None:
        now = self._clock()
        if now - self._minute_start >= 60.0:
            self._minute_start, self._logged_count = now, 0
        key = key or text
        is_repeated = now - self._reported_at.get(key, float("-inf")) < REPEAT_S
        if is_repeated or self._logged_count >= REPORTS_MAX:
            self._suppressed_count += 1
            return
        self._logged_count += 1
        self._reported_at.pop(key, None)
        self._reported_at[key] = now
        if len(self._reported_at) > _TRACKED_KEYS_MAX:
            del self._reported_at[next(iter(self._reported_at))]
        if self._suppressed_count:
            text += f" ({self._suppressed_count} more lines about peers were suppressed)"
            self._suppressed_count = 0
        self._report(text)
