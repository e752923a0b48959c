"""Bootstraps a new cluster: probes all initial members while responding to their probes.

The protocol and its safety argument are in bootstrap_rules.py. This module enforces durability: the
identity is persisted before the listener is served, the agreed member list before any reply
contains it, and the cluster ID before `bootstrap_cluster` returns. One thread makes the decisions
and separate threads send the probes, so nodes that probe each other cannot deadlock.
"""

import math
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Final

import msgspec

from statehouse_cluster.disk.identity import DataDirectory, Identity
from statehouse_cluster.interfaces import (
    LEVEL_MIN,
    UNINITIALIZED,
    Certificates,
    Member,
    MembershipRejectedError,
)
from statehouse_cluster.membership.bootstrap_rules import (
    BootstrapError,
    Commit,
    Join,
    Prepare,
    Wait,
    cluster_id_of,
    decide,
)
from statehouse_cluster.network.handshake import Hello, HelloReply, accepted, check_hello
from statehouse_cluster.network.links import PeerLinks
from statehouse_cluster.network.poller import Poller
from statehouse_cluster.network.tls import Stream

PROBE_INTERVAL_S: Final = 0.2
REPORT_INTERVAL_S: Final = 5.0
ERROR_LINGER_S: Final = 1.0
_POLL_S: Final = 0.05


class BootstrapStoppedError(Exception):
    """The node was stopped, or timed out, before bootstrap completed."""


class BootstrapPendingError(Exception):
    """The cluster cannot be initialized yet. Nothing was changed, and a retry may succeed."""


class InitRequests:
    """Passes requests to initialize the cluster to the bootstrapping thread. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending: list[Future[None]] = []
        self._is_closed = False

    def submit(self) -> None:
        """Block until this node has agreed to the initial configuration.

        Raises:
            BootstrapPendingError: Not all initial members are ready.
            MembershipRejectedError: This node is not bootstrapping.
        """
        request: Future[None] = Future()
        with self._lock:
            self._pending.append(request)
        if self._is_closed:
            self.close()
        request.result()

    def take(self) -> list[Future[None]]:
        """Return the waiting requests, which the caller must complete."""
        with self._lock:
            requests, self._pending = self._pending, []
        return requests

    def close(self) -> None:
        """Reject the waiting requests and all later ones."""
        self._is_closed = True
        for request in self.take():
            request.set_exception(
                MembershipRejectedError(
                    "this node already belongs to a cluster, or waits to be added to one; nothing "
                    "was changed: see `statehousectl cluster status`"
                )
            )


def bootstrap_cluster(
    directory: DataDirectory,
    identity: Identity,
    peers: Mapping[str, str],
    listener: socket.socket | None,
    *,
    client_address: str,
    stop: threading.Event,
    report: Callable[[str], None],
    level: int = LEVEL_MIN,
    requests: InitRequests | None = None,
    certificates: Certificates | None = None,
    timeout_s: float | None = None,
) -> Identity:
    """Bootstrap a cluster with the listed nodes, blocking until this node is a member or must join.

    A single node does so at once. Several nodes wait until one of them receives a request.

    Args:
        directory: This node's data directory.
        identity: From `DataDirectory.identify`. Returned unchanged if it has a cluster ID.
        peers: Peer addresses of the initial members by name, including this node.
        listener: From `open_listener`; it stays open. May be None for a single node.
        client_address: This node's address for clients.
        stop: Aborts the bootstrap when set.
        report: Receives log lines.
        level: The highest feature level that this release supports.
        requests: The operator's requests to initialize the cluster.
        certificates: Credentials for mutual TLS, if enabled.
        timeout_s: Abort after this many seconds; None waits indefinitely.

    Returns:
        The new identity. Its `initial_members` are the initial configuration, equal on all nodes.
        It is unchanged if a listed node belongs to a cluster that this node has to be added to.

    Raises:
        BootstrapError: The nodes cannot form a cluster.
        BootstrapStoppedError: `stop` was set or the timeout expired.
        OSError: The identity could not be stored.
    """
    if identity.cluster_id:
        return identity
    if identity.name not in peers:
        raise BootstrapError(
            f"{identity.name} is not in its own list of peers, {', '.join(sorted(peers))}; add it"
        )
    me = Member(identity.name, identity.uuid, peers[identity.name], client_address)
    node = _BootstrapNode(directory, identity, me, peers, level)
    if len(peers) == 1:
        node.advance(is_requested=True)
        if listener is not None:
            report(
                f"{identity.name} bootstrapped single-node cluster {node.identity.cluster_id}; "
                "to join an existing cluster instead, stop it and start it with --join and an "
                "empty data directory"
            )
        return node.identity
    if listener is None:
        raise ValueError("bootstrapping a multi-node cluster requires a listener")
    if not identity.initial_members:
        report(f"{identity.name} {UNINITIALIZED}")
    requests = requests or InitRequests()
    _exchange_probes(node, listener, requests, stop, report, certificates, timeout_s)
    report(
        node.join_reason
        or f"{identity.name} is an initial member of cluster {node.identity.cluster_id}"
    )
    return node.identity


class _BootstrapNode:
    """A node's bootstrap state. Implements `LinkCallbacks`, accepting only probes."""

    def __init__(
        self,
        directory: DataDirectory,
        identity: Identity,
        me: Member,
        peers: Mapping[str, str],
        level: int,
    ) -> None:
        self._directory = directory
        self._me = me
        self.peers = peers
        self.identity = identity
        self.replies: dict[str, HelloReply] = {}
        """The latest reply of each reachable peer."""
        self.join_reason = ""
        """Why this node must be added to an existing cluster instead, if it must."""
        self.hello = Hello(
            "probe", me.name, me.uuid, "", me.peer_address, me.client_address, level=level
        )

    def advance(self, *, is_requested: bool) -> str:
        """Take every possible step durably. Return the reason to wait, or "" when done."""
        while not (self.identity.cluster_id or self.join_reason):
            prepared = self.identity.initial_members
            match decide(self._me, prepared, self.peers, self.replies, is_requested=is_requested):
                case Join(reason):
                    self.join_reason = reason
                case Wait(reason):
                    return reason
                case Prepare(members):
                    # Every member has replied now. One may be absent at the first election.
                    levels = [reply.level for reply in self.replies.values()]
                    level = min([self.hello.level, *levels])
                    self._store(
                        msgspec.structs.replace(
                            self.identity, initial_members=members, initial_level=level
                        )
                    )
                case Commit(cluster_id):
                    self._store(msgspec.structs.replace(self.identity, cluster_id=cluster_id))
        return ""

    def admit(self, hello: Hello) -> HelloReply:
        prepared = self.identity.initial_members
        me = msgspec.structs.replace(self.hello, cluster_id=cluster_id_of(prepared))
        configured = tuple(Member(name, "", address, "") for name, address in self.peers.items())
        reply = accepted(
            me, "member" if self.identity.cluster_id else "forming", prepared or configured
        )
        return check_hello(hello, reply)

    def on_message(self, name: str, message: dict[str, object]) -> None: ...

    def on_partial_message(self, name: str, prefix: bytes) -> None: ...

    def on_read_message(self, hello: Hello, message: dict[str, object]) -> None: ...

    def on_peer_closed(self, name: str) -> None: ...

    def on_snapshot_request(self, connection: Stream, hello: Hello) -> None:
        connection.close()

    def on_connected(self, name: str) -> None: ...

    def on_disconnected(self, name: str) -> None: ...

    def on_rejected(self, name: str, reply: HelloReply) -> None: ...

    def _store(self, identity: Identity) -> None:
        self._directory.store(identity)
        self.identity = identity


class _Prober:
    """Probes each listed node repeatedly, with at most one probe per node in flight."""

    def __init__(self, links: PeerLinks, peers: Mapping[str, str]) -> None:
        self.results: deque[tuple[str, HelloReply | str]] = deque()
        """Pairs of a node's name and its reply or error message."""
        self._links = links
        self._peers = peers
        self._due_at = {name: -math.inf for name in peers if name != links.me.name}

    def tick(self, now: float) -> None:
        for name in [name for name, due_at in self._due_at.items() if due_at <= now]:
            del self._due_at[name]
            hello = msgspec.structs.replace(self._links.me, target_name=name)
            self._links.send_probe(self._peers[name], hello, partial(self._on_result, name))

    def _on_result(self, name: str, result: HelloReply | str) -> None:
        self.results.append((name, result))
        self._due_at[name] = time.monotonic() + PROBE_INTERVAL_S


def _exchange_probes(
    node: _BootstrapNode,
    listener: socket.socket,
    requests: InitRequests,
    stop: threading.Event,
    report: Callable[[str], None],
    certificates: Certificates | None,
    timeout_s: float | None,
) -> None:
    """Send and respond to probes until the node is a member, or must join."""
    activity = f"waiting to form a cluster of {', '.join(sorted(node.peers))}"
    poller = Poller()
    links = PeerLinks(node.hello, poller, time.monotonic, Random(), node, report, certificates)
    prober = _Prober(links, node.peers)
    deadline = None if timeout_s is None else time.monotonic() + timeout_s
    report_at = time.monotonic() + REPORT_INTERVAL_S
    try:
        links.serve(listener)
        while waiting_for := _process_replies(node, prober, requests):
            now = time.monotonic()
            if stop.is_set() or (deadline is not None and now >= deadline):
                raise BootstrapStoppedError(f"stopped {activity}: {waiting_for}")
            if now >= report_at:
                report(f"{activity}: {waiting_for}")
                report_at = now + REPORT_INTERVAL_S
            prober.tick(now)
            poller.poll(_POLL_S)
            links.tick()
    except BootstrapError:
        _keep_responding(poller, links, stop)
        raise
    finally:
        links.close()
        poller.close()


def _keep_responding(poller: Poller, links: PeerLinks, stop: threading.Event) -> None:
    """Keep responding briefly, so that the other nodes see the conflict instead of a timeout."""
    until = time.monotonic() + ERROR_LINGER_S
    while not stop.is_set() and time.monotonic() < until:
        poller.poll(_POLL_S)
        links.tick()


def _process_replies(node: _BootstrapNode, prober: _Prober, requests: InitRequests) -> str:
    """Process the replies received so far. Return the reason to wait, or "" when done."""
    failures: dict[str, str] = {}
    while prober.results:
        name, result = prober.results.popleft()
        if isinstance(result, HelloReply):
            node.replies[name] = result
        else:
            # The node is unreachable and may return with another data directory.
            node.replies.pop(name, None)
            failures[name] = result
    waiting_for = _advance(node, requests.take())
    if waiting_for and failures:
        return f"{waiting_for} ({'; '.join(failures.values())})"
    return waiting_for


def _advance(node: _BootstrapNode, requests: list[Future[None]]) -> str:
    """Advance the node and complete the requests, so that none takes effect later."""
    reason = "this node is stopping"
    try:
        reason = node.advance(is_requested=bool(requests))
        return reason
    finally:
        for request in requests:
            if node.identity.initial_members:
                request.set_result(None)
            else:
                message = f"the cluster was not initialized: {node.join_reason or reason}"
                request.set_exception(BootstrapPendingError(message))
