"""Forms a new cluster: probes all listed nodes, and answers their probes meanwhile.

founding.py holds the rule and its proof. This module keeps the order: the identity is durable
before the listener is served, a binding before any reply contains it, the membership before `form`
returns. One thread decides; others probe, so nodes that probe each other never wait for each other.
It must not know Raft.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from random import Random
from typing import TYPE_CHECKING

import msgspec

from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.bootstrap_rules import (
    Bind,
    BootstrapError,
    Found,
    Wait,
    cluster_id_of,
    decide,
)
from statehouse_cluster.network.handshake import Hello, HelloReply, accepted, judge
from statehouse_cluster.network.links import PeerLinks
from statehouse_cluster.network.poller import Poller, Wakeup
from statehouse_cluster.network.probe import ProbeError, probe

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Mapping
    from typing import Final

    from statehouse_cluster.disk.identity import DataDirectory, Identity
    from statehouse_cluster.interfaces import Certificates
    from statehouse_cluster.network.tls import Stream


PROBE_TIMEOUT_S: Final = 1.0
PROBE_INTERVAL_S: Final = 0.2
REPORT_INTERVAL_S: Final = 5.0
REFUSAL_LINGER_S: Final = 1.0
_POLL_S: Final = 0.05


class BootstrapStoppedError(Exception):
    """The node was stopped, or its time ran out, before the cluster was formed."""


def form(
    directory: DataDirectory,
    identity: Identity,
    listed: Mapping[str, str],
    listener: socket.socket | None,
    *,
    client_address: str,
    stop: threading.Event,
    report: Callable[[str], None],
    certificates: Certificates | None = None,
    timeout_s: float | None = None,
) -> Identity:
    """Makes this node a member of the cluster of the listed nodes; blocks until it is one.

    `identity` is that of `DataDirectory.identify`; with a cluster id it is returned unchanged.
    `listed` has the peer address of each node by name, this one included. `listener` comes from
    `open_listener` and stays open; None for a single node. The `bound_members` of the result are
    the first configuration, the same on every node. Raises BootstrapError, BootstrapStoppedError,
    or OSError of the disk.
    """
    if identity.cluster_id:
        return identity
    if identity.name not in listed:
        raise BootstrapError(
            f"{identity.name} is not in its own list of peers, {', '.join(sorted(listed))}; add it"
        )
    me = Member(identity.name, identity.uuid, listed[identity.name], client_address)
    founder = _Founder(directory, identity, me, listed)
    if len(listed) == 1:
        founder.settle()
        if listener is not None:
            report(
                f"{identity.name} has founded cluster {founder.identity.cluster_id} alone; if it "
                "was to join another, stop it and start it with --join and an empty data directory"
            )
        return founder.identity
    if listener is None:
        raise ValueError("nodes that form a cluster together need a listener")
    ask_peers(founder, listener, stop, report, certificates, timeout_s)
    report(f"{identity.name} is a founding member of cluster {founder.identity.cluster_id}")
    return founder.identity


class ProbedNode:
    """A node that asks its peers by probes, and answers theirs; it takes no other connection.

    `replies` holds the last answer of each peer that answers. One thread only.
    """

    hello: Hello
    listed: Mapping[str, str]
    """Name to peer address of every node it asks; its own may be among them."""
    activity: str
    """What it does, for the log."""
    replies: dict[str, HelloReply]

    def settle(self) -> str:
        """Decides what the replies allow; returns what it still waits for, "" when it is done."""
        raise NotImplementedError

    def reply(self) -> HelloReply:
        """Its answer to a probe."""
        raise NotImplementedError

    def admit(self, hello: Hello) -> HelloReply:
        return judge(hello, self.reply())

    def on_message(self, name: str, message: dict[str, object]) -> None: ...

    def on_peer_closed(self, name: str) -> None: ...

    def on_snapshot_request(self, connection: Stream, hello: Hello) -> None:
        connection.close()

    def on_connected(self, name: str) -> None: ...

    def on_disconnected(self, name: str) -> None: ...

    def on_refused(self, name: str, reply: HelloReply) -> None: ...


class _Founder(ProbedNode):
    """The node's standing while it forms, and the replies of the others."""

    def __init__(
        self, directory: DataDirectory, identity: Identity, me: Member, listed: Mapping[str, str]
    ) -> None:
        self._directory = directory
        self._me = me
        self.listed = listed
        self.identity = identity
        self.replies = {}
        self.hello = Hello("probe", me.name, me.uuid, "", me.peer_address, me.client_address)
        self.activity = f"forming a cluster of {', '.join(sorted(listed))}"

    def settle(self) -> str:
        """Takes all steps it can, durably; returns what it waits for, "" when it is a member."""
        while not self.identity.cluster_id:
            decision = decide(self._me, self.identity.bound_members, self.listed, self.replies)
            match decision:
                case Wait(reason):
                    return reason
                case Bind(members):
                    self._store(msgspec.structs.replace(self.identity, bound_members=members))
                case Found(cluster_id):
                    self._store(msgspec.structs.replace(self.identity, cluster_id=cluster_id))
        return ""

    def reply(self) -> HelloReply:
        bound = self.identity.bound_members
        me = msgspec.structs.replace(self.hello, cluster_id=cluster_id_of(bound))
        listed = tuple(Member(name, "", at, "") for name, at in self.listed.items())
        return accepted(me, "member" if self.identity.cluster_id else "forming", bound or listed)

    def _store(self, identity: Identity) -> None:
        self._directory.store(identity)
        self.identity = identity


class _Prober:
    """Probes each listed node repeatedly, on a thread for each."""

    def __init__(
        self,
        hello: Hello,
        listed: Mapping[str, str],
        wake: Callable[[], None],
        certificates: Certificates | None,
    ) -> None:
        self.answers: deque[tuple[str, HelloReply | str]] = deque()
        """Names with their reply, or with why there is none."""
        self._wake = wake
        self._certificates = certificates
        self._ended = threading.Event()
        for name, address in listed.items():
            if name != hello.name:
                to_peer = msgspec.structs.replace(hello, target_name=name)
                threading.Thread(
                    target=self._probe_often,
                    args=(name, address, to_peer),
                    name="founding-probe",
                    daemon=True,
                ).start()

    def end(self) -> None:
        """Stops probing; a thread that waits for a reply ends by its time-out."""
        self._ended.set()

    def _probe_often(self, name: str, address: str, hello: Hello) -> None:
        while not self._ended.is_set():
            try:
                reply = probe(address, hello, PROBE_TIMEOUT_S, self._certificates)
                self.answers.append((name, reply))
            except ProbeError as error:
                self.answers.append((name, str(error)))
            self._wake()
            self._ended.wait(PROBE_INTERVAL_S)


def ask_peers(
    node: ProbedNode,
    listener: socket.socket,
    stop: threading.Event,
    report: Callable[[str], None],
    certificates: Certificates | None = None,
    timeout_s: float | None = None,
) -> None:
    """Asks and answers until the node is settled; `linger`: goes on answering for a moment.

    Raises BootstrapStoppedError at `stop` or the time-out, and what `settle` raises.
    """
    poller = Poller()
    links = PeerLinks(node.hello, poller, time.monotonic, Random(), node, report, certificates)
    wakeup = Wakeup(poller, lambda: None)
    prober = _Prober(node.hello, node.listed, wakeup.set, certificates)
    give_up_at = None if timeout_s is None else time.monotonic() + timeout_s
    report_at = time.monotonic() + REPORT_INTERVAL_S
    try:
        links.serve(listener)
        while waiting_for := _take_replies(node, prober):
            now = time.monotonic()
            if stop.is_set() or (give_up_at is not None and now >= give_up_at):
                raise BootstrapStoppedError(f"{node.activity} was given up: {waiting_for}")
            if now >= report_at:
                report(f"{node.activity}: {waiting_for}")
                report_at = now + REPORT_INTERVAL_S
            poller.poll(_POLL_S)
            links.tick()
    except BootstrapError:
        _keep_answering(poller, links, stop)
        raise
    finally:
        prober.end()
        wakeup.close()
        links.close()
        poller.close()


def _keep_answering(poller: Poller, links: PeerLinks, stop: threading.Event) -> None:
    """Answers for a while, so that the other nodes see the outcome, too, and not just silence."""
    until = time.monotonic() + REFUSAL_LINGER_S
    while not stop.is_set() and time.monotonic() < until:
        poller.poll(_POLL_S)
        links.tick()


def _take_replies(node: ProbedNode, prober: _Prober) -> str:
    """Takes the replies that have arrived; returns what is missing, "" for nothing."""
    failures: dict[str, str] = {}
    while prober.answers:
        name, answer = prober.answers.popleft()
        if isinstance(answer, HelloReply):
            node.replies[name] = answer
        else:
            # The node is gone, and its disk may be, too.
            node.replies.pop(name, None)
            failures[name] = answer
    waiting_for = node.settle()
    if waiting_for and failures:
        return f"{waiting_for} ({'; '.join(failures.values())})"
    return waiting_for
