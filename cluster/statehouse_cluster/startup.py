"""Starts the consensus layer: identity, bootstrap, journal and state, peer links, then Raft.

Runs on the Raft thread.
"""

import contextlib
import random
import secrets
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from statehouse_cluster.addresses import parse
from statehouse_cluster.disk.files import Files
from statehouse_cluster.disk.identity import DataDirectory, Identity
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import LOST_JOURNAL_ADVICE
from statehouse_cluster.interfaces import Certificates, StateMachine, Waiter
from statehouse_cluster.membership.admission import Admission
from statehouse_cluster.membership.bootstrap import InitRequests, bootstrap_cluster
from statehouse_cluster.network.handshake import Hello, Purpose, outdated
from statehouse_cluster.network.incoming import open_listener
from statehouse_cluster.network.links import PeerLinks
from statehouse_cluster.network.poller import Poller, WaitGate, Wakeup, offload
from statehouse_cluster.network.probe import ProbeError, open_stream
from statehouse_cluster.network.tls import Stream
from statehouse_cluster.raft import version_check
from statehouse_cluster.raft.configuration import Configuration
from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.recovery import InstallMarker, bootstrap, configuration_on_disk, reconcile
from statehouse_cluster.restart_check import SEGMENT_CHECK_INTERVAL_S, RestartCheck
from statehouse_cluster.settings import ClusterSettings
from statehouse_cluster.snapshots.connections import SnapshotConnections
from statehouse_cluster.snapshots.transfer import SnapshotTransfer

_CONNECT_TIMEOUT_S = 2.0


class StartupError(Exception):
    """The node cannot start with these settings and data. The message says what to do."""


@dataclass
class Components:
    """The components of a running node's consensus layer, owned by the Raft thread."""

    settings: ClusterSettings
    identity: Identity
    raft: RaftNode
    journal: Journal
    links: PeerLinks
    snapshots: SnapshotTransfer
    admission: Admission
    poller: Poller
    gate: WaitGate
    wakeup: Wakeup
    marker: InstallMarker
    restart_check: RestartCheck
    listener: socket.socket | None
    report: Callable[[str], None]

    def hello(self, purpose: Purpose) -> Hello:
        """Return this node's hello for a new connection."""
        return msgspec.structs.replace(self.admission.me, purpose=purpose)

    def install_fetched(self) -> None:
        """Install a downloaded snapshot, if it is still newer than the applied state."""
        fetched = self.snapshots.take_fetched()
        cluster_id = self.links.me.cluster_id
        if fetched is None or fetched.position.index <= self.raft.applied_index():
            return
        if not cluster_id:
            return  # The cluster that was adding this node has disconnected.
        if self.identity.cluster_id != cluster_id:
            self.update_identity(cluster_id=cluster_id)
        self.marker.write(fetched.position)
        is_installed = self.raft.install(fetched.directory, fetched.position)
        self.marker.remove()
        if is_installed:
            self.report(f"installed the snapshot at entry {fetched.position.index}")

    def transfer_if_slow(self, waiter: Callable[[], Waiter]) -> None:
        """Start a leadership transfer if this leader's disk is much slower than a quorum's."""
        if successor := self.raft.take_faster_successor():
            self.report(f"this leader's disk is slow; transferring leadership to {successor}")
            self.raft.transfer(successor, waiter())

    def record_removal(self) -> None:
        """Persist that this node was removed, the first time it finds out."""
        if self.raft.removed and not self.identity.removed:
            self.update_identity(removed=True)
            self.report("this node was removed from its cluster and no longer serves requests")

    def adopt_cluster(self, cluster_id: str) -> None:
        """Set the cluster that a joining node accepts connections from; "" accepts any.

        The cluster ID is persisted only with the first snapshot.
        """
        self.links.me = msgspec.structs.replace(self.links.me, cluster_id=cluster_id)
        if cluster_id:
            self.report(f"contacted by cluster {cluster_id}")

    def update_identity(self, **changes: Any) -> None:
        """Durably update fields of the identity."""
        identity = msgspec.structs.replace(self.identity, **changes)
        self.settings.directory.store(identity)
        self.identity = identity

    def disconnect(self) -> None:
        """Close all sockets."""
        self.snapshots.close()
        self.links.close()
        if self.listener is not None:
            self.listener.close()
        self.wakeup.close()
        self.poller.close()

    def close_files(self) -> None:
        """Close the journal. Raises FilesLostError, after saving what it can, if files are gone."""
        try:
            self.restart_check.save_if_files_are_lost(self.identity)
        finally:
            with contextlib.suppress(OSError):
                self.journal.close()


def start_components(
    settings: ClusterSettings,
    machine: StateMachine,
    *,
    requests: InitRequests,
    stop: threading.Event,
    report: Callable[[str], None],
) -> Components:
    """Start all components, blocking until the Raft loop can run.

    Raises:
        BootstrapStoppedError: `stop` was set.
        StartupError: The settings do not fit the data, or the peer address is unavailable.
        BootstrapError: The initial members cannot form a cluster.
        IdentityError: The data directory cannot be used by this node.
        JournalCorruptError: The journal is corrupt.
        DivergedError: The journal and the state machine do not match.
        OSError: An I/O operation failed.
    """
    version_check.check()
    identity = identify(settings)
    listener = _listen(settings)
    try:
        identity = _bootstrap_if_new(settings, identity, listener, requests, stop, report)
        return _assemble(settings, machine, identity, listener, report)
    except BaseException:
        if listener is not None:
            listener.close()
        raise


def identify(settings: ClusterSettings) -> Identity:
    """Load or create the identity. Raises StartupError for a removed or rolled-back node."""
    identity = settings.directory.identify(settings.name)
    if identity.removed:
        raise StartupError(
            f"{settings.name} was removed from cluster {identity.cluster_id}; to add it again, "
            "empty its data directory and start it with --join"
        )
    if identity.stale_reason:
        raise StartupError(identity.stale_reason)
    return identity


def open_disk(
    settings: ClusterSettings,
    identity: Identity,
    machine: StateMachine,
    files: Files,
    report: Callable[[str], None],
    open_journal: Callable[..., Journal] = Journal,
    boot_id: str = "",
) -> tuple[Identity, Journal, InstallMarker]:
    """Open the journal and reconcile it with the state machine.

    Also persists this start, with `boot_id` or a random ID, before any message can be sent. Raises
    StartupError, JournalCorruptError, DivergedError or OSError.
    """
    directory = settings.directory
    _require_journal(identity, directory, files)
    journal = open_journal(directory.journal, files, report=report)
    marker = InstallMarker(directory.path, files)
    bootstrap(journal, machine, Configuration(identity.initial_members))
    reconcile(journal, machine, marker, report)
    applied = machine.position().index
    required = configuration_on_disk(journal, applied, machine.configuration()).level
    if required > settings.level:
        raise StartupError(outdated(settings.name, settings.level, required))
    boots = identity.boots.started(
        boot_id or secrets.token_hex(8), journal.term, journal.last_index
    )
    identity = msgspec.structs.replace(identity, has_journal=True, boots=boots)
    directory.store(identity)
    return identity, journal, marker


def build_hello(settings: ClusterSettings, identity: Identity) -> Hello:
    """Build the hello that this node sends to its peers."""
    return Hello(
        purpose="raft",
        name=identity.name,
        uuid=identity.uuid,
        cluster_id=identity.cluster_id,
        peer_address=settings.peer_address,
        client_address=settings.client_address,
        boots=identity.boots,
        level=settings.level,
        client_listen=settings.client_listen,
    )


def _listen(settings: ClusterSettings) -> socket.socket | None:
    if not settings.peer_listen:
        return None
    address = parse(settings.peer_listen)
    try:
        return open_listener(address.host, address.port)
    except OSError as error:
        raise StartupError(
            f"cannot listen for peers on {settings.peer_listen}: {error.strerror or error}; stop "
            "the process that uses the address, or choose another one"
        ) from error


def _bootstrap_if_new(
    settings: ClusterSettings,
    identity: Identity,
    listener: socket.socket | None,
    requests: InitRequests,
    stop: threading.Event,
    report: Callable[[str], None],
) -> Identity:
    if identity.cluster_id or settings.join:
        if listener is None and (settings.join or len(identity.initial_members) > 1):
            raise StartupError(
                f"{settings.name} belongs to a cluster and needs a peer address; set --peer-listen "
                "to the one it used before"
            )
        return identity
    peers = dict(settings.peers) or {settings.name: settings.peer_address}
    return bootstrap_cluster(
        settings.directory,
        identity,
        peers,
        listener,
        client_address=settings.client_address,
        stop=stop,
        report=report,
        level=settings.level,
        requests=requests,
        certificates=settings.certificates,
    )


def _assemble(
    settings: ClusterSettings,
    machine: StateMachine,
    identity: Identity,
    listener: socket.socket | None,
    report: Callable[[str], None],
) -> Components:
    files = settings.directory.files
    identity, journal, marker = open_disk(settings, identity, machine, files, report)
    journal.is_temporary = settings.directory.is_temporary
    journal.presence_check_interval_s = SEGMENT_CHECK_INTERVAL_S
    poller = Poller()
    gate = WaitGate(poller)
    wakeup = Wakeup(poller, lambda: None)
    me = build_hello(settings, identity)
    admission = _admission(settings, me, identity, lambda: components, report)
    randomness = random.Random()
    certificates = settings.certificates
    links = PeerLinks(me, poller, time.monotonic, randomness, admission, report, certificates)
    snapshots = SnapshotTransfer(
        outgoing=settings.directory.outgoing,
        incoming=settings.directory.incoming,
        files=files,
        machine=machine,
        connections=SnapshotConnections(
            partial(_open_snapshot, admission, certificates),
            wakeup.set,
            report,
        ),
        clock=time.monotonic,
        randomness=randomness,
        report=report,
        reserve_bytes=settings.bounds.disk_reserve_bytes,
    )
    raft = RaftNode(
        offload=partial(offload, wakeup),
        name=identity.name,
        uuid=identity.uuid,
        journal=journal,
        machine=machine,
        initial_configuration=Configuration(identity.initial_members),
        links=links,
        poller=gate,
        snapshots=snapshots,
        timing=settings.timing,
        bounds=settings.bounds,
        randomness=randomness,
        level=settings.level,
        required_level=max(settings.required_level, min(identity.initial_level, settings.level)),
    )
    admission.raft, admission.snapshots = raft, snapshots
    components = Components(
        settings=settings,
        identity=identity,
        raft=raft,
        journal=journal,
        links=links,
        snapshots=snapshots,
        admission=admission,
        poller=poller,
        gate=gate,
        wakeup=wakeup,
        marker=marker,
        restart_check=RestartCheck(settings.directory, journal, machine),
        listener=listener,
        report=report,
    )
    if listener is not None:
        links.serve(listener)
    return components


def _admission(
    settings: ClusterSettings,
    me: Hello,
    identity: Identity,
    components: Callable[[], Components],
    report: Callable[[str], None],
) -> Admission:
    return Admission(
        me,
        lambda cluster_id: components().adopt_cluster(cluster_id),
        report,
        disconnect=lambda name: components().links.disconnect(name),
        update=lambda **changes: components().update_identity(**changes),
        send_probe=lambda address, hello, done: components().links.send_probe(address, hello, done),
        clock=time.monotonic,
        seen=identity.peers,
    )


def _require_journal(identity: Identity, directory: DataDirectory, files: Files) -> None:
    """Raise StartupError if the journal, and with it the node's vote, has been lost."""
    if identity.has_journal and not files.list_directory(directory.journal):
        raise StartupError(
            f"{directory.journal} is empty, but {identity.name} has run before: its journal is "
            f"lost. {LOST_JOURNAL_ADVICE}"
        )


def _open_snapshot(
    admission: Admission, certificates: Certificates | None, leader: str, snapshot_id: str
) -> Stream:
    hello = msgspec.structs.replace(
        admission.me, purpose="snapshot", target_name=leader, snapshot_id=snapshot_id
    )
    reason = f"{leader} is no longer a peer"
    for address in admission.addresses_of(leader):
        try:
            connection, reply = open_stream(address, hello, _CONNECT_TIMEOUT_S, certificates)
        except ProbeError as error:
            reason = str(error)
            continue
        if reply.ok:
            return connection
        connection.close()
        reason = f"{leader} rejected the snapshot request: {reply.text}"
    raise ConnectionError(reason)
