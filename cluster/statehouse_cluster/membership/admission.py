"""Decides which peers may connect, and routes their traffic to Raft and the snapshot transfer.

Only members and learners are admitted, after rollback detection has verified their data directory.
A lagging follower may not know a recently added or moved member, so it asks the other members.
A joining node knows no members and accepts the first cluster that contacts it; once it is a member,
those peers must repeat the handshake. Runs on the Raft thread and performs no I/O itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NoReturn

import msgspec

from statehouse_cluster.disk.identity import IdentityError
from statehouse_cluster.disk.incarnation import BootHistory, LastSeen
from statehouse_cluster.interfaces import LEVEL_MIN, Member
from statehouse_cluster.membership.rollback_detection import (
    RollbackDetector,
    SendProbe,
    check_own_rollback,
)
from statehouse_cluster.network.handshake import (
    Hello,
    HelloReply,
    State,
    accepted,
    check_hello,
    outdated,
    rejected,
    unsupported,
)
from statehouse_cluster.network.tls import Stream
from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.snapshots.transfer import SnapshotTransfer

MEMBER_QUERY_INTERVAL_S: Final = 1.0
"""Minimum interval between queries to the other members about unknown nodes."""


class OutdatedNodeError(IdentityError):
    """The cluster's feature level is higher than this release supports."""


class StaleDataDirectoryError(IdentityError):
    """A member has proved that this node's data directory was rolled back to an older copy."""


class Admission:
    """Implements `LinkCallbacks` for a running node.

    Args:
        me: This node's hello.
        adopt: Called with the cluster ID when a joining node accepts a cluster, and with "" when
            that cluster has disconnected.
        report: Receives log lines.
        disconnect: Closes a peer's connection, which makes the peer repeat the handshake.
        update: Persists changes to the identity.
        send_probe: Probes another node.
        clock: Monotonic time in seconds.
        seen: What this node last saw of its peers' data directories.
        peer_level_min: See `ClusterSettings`.
    """

    def __init__(
        self,
        me: Hello,
        adopt: Callable[[str], None],
        report: Callable[[str], None],
        *,
        disconnect: Callable[[str], None],
        update: Callable[..., None],
        send_probe: SendProbe,
        clock: Callable[[], float],
        seen: Iterable[LastSeen] = (),
        peer_level_min: int = LEVEL_MIN,
    ) -> None:
        self.me = me
        self.raft: RaftNode | None = None
        self.snapshots: SnapshotTransfer | None = None
        self._adopt = adopt
        self._update = update
        self._report = report
        self._disconnect = disconnect
        self._send_probe = send_probe
        self._clock = clock
        self._peer_level_min = peer_level_min
        self._rollback_detector = RollbackDetector(
            seen, send_probe, lambda peers: update(peers=peers)
        )
        self._confirmed_members: dict[str, Member] = {}
        """Members that peers have confirmed but that are not in this node's log yet, by name."""
        self._unverified_peers: set[str] = set()
        """Peers that were admitted without verification while this node was joining."""
        self._moved_peers: dict[str, Hello] = {}
        """The hellos of admitted peers that advertise another address than the log lists."""
        self._next_member_query_at = float("-inf")

    def address_of(self, name: str) -> str:
        """Return a peer's address. Raises KeyError for an unknown name."""
        return self._raft().peer(name).peer_address

    def record_progress(self) -> None:
        """Persist each peer's replication progress, for rollback detection when it restarts."""
        raft = self._raft()
        self._rollback_detector.record_progress(
            {
                member.uuid: raft.reported_position(member.name)
                for member in raft.configuration().members
            }
        )

    # -- Link callbacks

    def admit(self, hello: Hello) -> HelloReply:
        raft = self._raft()
        if hello.seen is not None and (reason := check_own_rollback(self.me, hello.seen)):
            self._stop_as_stale(reason)
        own_reply = self._own_reply(hello)
        if hello.uuid in raft.applied_configuration().removed and hello.purpose != "probe":
            text = f"{hello.name} was removed from the cluster {own_reply.cluster_id}"
            return rejected(own_reply, "removed", text, rejected_uuid=hello.uuid)
        known_members = self._known_members()
        reply = check_hello(hello, own_reply, known_members)
        if reply.code in ("unknown-member", "wrong-uuid"):
            self._query_members(hello)
        if not reply.ok or hello.purpose == "probe":
            return reply
        member = next((member for member in known_members if member.uuid == hello.uuid), None)
        if member is None:
            return self._admit_while_joining(hello, reply)
        has_moved = hello.peer_address != member.peer_address
        if has_moved:
            member = self._relocated(member, hello)
        code, text = self._rollback_detector.check(
            hello, member, self.me, raft.reported_position(member.name)
        )
        if code:
            return rejected(reply, code, text, rejected_uuid=hello.uuid)
        if hello.level < self._peer_level_min:
            return rejected(reply, "version", unsupported(hello.name, hello.level))
        if hello.level < raft.configuration().level:
            return self._reject_outdated(hello, reply)
        if hello.purpose == "raft":
            raft.accept_peer(member)
            raft.set_peer_level(hello.name, hello.level)
            raft.set_client_listen(hello.name, hello.client_listen)
            raft.set_serves_read_index(hello.name, is_supported=hello.serves_read_index)
            self._unverified_peers.discard(hello.name)
            self._moved_peers.pop(hello.name, None)
            if has_moved:
                self._moved_peers[hello.name] = hello
        return reply

    def _reject_outdated(self, hello: Hello, reply: HelloReply) -> HelloReply:
        required = self._raft().configuration().level
        # An uncommitted level can still be reverted by another leader.
        is_final = hello.level < self._raft().applied_configuration().level
        text = outdated(hello.name, hello.level, required)
        return rejected(reply, "outdated", text, rejected_uuid=hello.uuid if is_final else "")

    def on_message(self, name: str, message: dict[str, object]) -> None:
        raft = self._raft()
        if name in self._unverified_peers and raft.is_member():
            self._unverified_peers.discard(name)
            self._disconnect(name)
        elif name in self._moved_peers and self._has_wrong_address(name, message):
            del self._moved_peers[name]
            self._disconnect(name)
        else:
            raft.received(name, message)

    def _has_wrong_address(self, name: str, message: dict[str, object]) -> bool:
        """Return whether a moved peer must repeat the handshake, to be dialed at another address.

        A peer can connect before its move is committed. If its old address then stops working, a
        lagging node could neither respond to it nor download the snapshot that records the move.
        Conversely, a move that a member has confirmed can be reverted by the next leader.
        """
        raft, hello = self._raft(), self._moved_peers[name]
        member = raft.configuration().get(name)
        if member is None or member.uuid != hello.uuid or member.peer_address == hello.peer_address:
            return False
        is_reachable = raft.is_connected(name) and message["type"] != "x_snap_offer"
        if is_reachable and not raft.is_leader():
            return False
        return self._relocated(member, hello).peer_address != raft.peer(name).peer_address

    def on_peer_closed(self, name: str) -> None:
        raft = self._raft()
        # The peer may return with a shorter log, under a leader that never saw its progress.
        self.record_progress()
        raft.peer_closed(name)
        self._unverified_peers.discard(name)
        self._moved_peers.pop(name, None)
        has_peers = raft.applied_configuration().members or raft.non_members()
        if self.me.cluster_id and not has_peers:
            self._set_cluster_id("")

    def on_snapshot_request(self, connection: Stream, hello: Hello) -> None:
        if self.snapshots is None:
            connection.close()
        else:
            self.snapshots.serve(connection, hello.name, hello.snapshot_id)

    def on_connected(self, name: str) -> None:
        self._report(f"connected to {name}")
        self._raft().link_up(name)

    def on_disconnected(self, name: str) -> None:
        self._report(f"lost the connection to {name}")
        self._raft().link_down(name)

    def on_rejected(self, name: str, reply: HelloReply) -> None:
        """Raise StaleDataDirectoryError or OutdatedNodeError if a member proves either.

        Both exceptions stop the node.
        """
        if self._is_proof(name, reply):
            if reply.code == "removed":
                self._raft().mark_removed()
            elif reply.code == "old-copy":
                self._stop_as_stale(reply.text)
            elif reply.code == "outdated":
                raise OutdatedNodeError(reply.text)
        member = self._raft().configuration().get(name)
        if reply.code == "unknown-member" and member is not None and member.uuid == reply.uuid:
            self._rollback_detector.report_last_seen(member, self.me)

    def _stop_as_stale(self, reason: str) -> NoReturn:
        self._update(stale_reason=reason)
        raise StaleDataDirectoryError(reason)

    def _is_proof(self, name: str, reply: HelloReply) -> bool:
        """Return whether a current member has rejected this node's own UUID."""
        member = self._raft().configuration().get(name)
        return (
            reply.rejected_uuid == self.me.uuid
            and reply.state == "member"
            and reply.cluster_id == self.me.cluster_id
            and member is not None
            and member.uuid == reply.uuid
        )

    # -- Identifying peers

    def _known_members(self) -> list[Member]:
        raft = self._raft()
        known_members = [*raft.configuration().members, *raft.learners().values()]
        uuids = {member.uuid for member in known_members}
        # Includes members removed by an uncommitted entry: one may become leader and revert it.
        return [
            *known_members,
            *(m for m in self._confirmed_members.values() if m.uuid not in uuids),
        ]

    def _relocated(self, member: Member, hello: Hello) -> Member:
        """Return the member at its new address, if a peer confirms a move that our log lacks."""
        if self._raft().is_leader():
            # The leader's log contains every committed move.
            return member
        confirmed = self._confirmed_members.get(member.name, member)
        if (confirmed.uuid, confirmed.peer_address) == (hello.uuid, hello.peer_address):
            return confirmed
        self._query_members(hello)
        return member

    def _admit_while_joining(self, hello: Hello, reply: HelloReply) -> HelloReply:
        """Admit an unknown peer on a joining node, which any member of a cluster may contact."""
        if hello.purpose != "raft":
            return rejected(reply, "not-ready", f"{self.me.name!r} has no snapshot to send")
        if not self.me.cluster_id:
            self._set_cluster_id(hello.cluster_id)
        self._unverified_peers.add(hello.name)
        peer = Member(hello.name, hello.uuid, hello.peer_address, hello.client_address)
        self._raft().accept_peer(peer)
        return reply

    def _set_cluster_id(self, cluster_id: str) -> None:
        self.me = msgspec.structs.replace(self.me, cluster_id=cluster_id)
        self._adopt(cluster_id)

    def _query_members(self, hello: Hello) -> None:
        """Ask the other members whether they know the sender of `hello`.

        If none responds and there is no leader, ask the sender itself: together with this node, the
        recently added members may form the only available quorum.
        """
        if self._clock() < self._next_member_query_at:
            return
        self._next_member_query_at = self._clock() + MEMBER_QUERY_INTERVAL_S
        members = self._raft().configuration().members
        addresses = {m.name: m.peer_address for m in members if m.name != self.me.name}
        failures = 0

        def on_reply(reply: HelloReply | str) -> None:
            nonlocal failures
            if isinstance(reply, str):
                failures += 1
                if failures == len(addresses) and not self._raft().has_live_leader():
                    ask(hello.name, hello.peer_address)
            elif reply.ok and reply.state == "member" and reply.cluster_id == self.me.cluster_id:
                matches = [member for member in reply.members if member.uuid == hello.uuid]
                self._confirmed_members.update({member.name: member for member in matches})

        def ask(name: str, address: str) -> None:
            request = msgspec.structs.replace(
                self.me, purpose="probe", target_name=name, boots=BootHistory()
            )
            self._send_probe(address, request, on_reply)

        for name, address in addresses.items():
            ask(name, address)

    # -- This node's reply

    def _own_reply(self, hello: Hello) -> HelloReply:
        raft = self._raft()
        state: State = "joining"
        if raft.removed:
            state = "removed"
        elif raft.is_member():
            state = "member"
        owns_boot = bool(hello.boot_to_verify) and hello.boot_to_verify == self.me.boots.current
        reply = accepted(self.me, state, raft.configuration().members)
        return msgspec.structs.replace(reply, owns_boot=owns_boot)

    def _raft(self) -> RaftNode:
        if self.raft is None:
            raise RuntimeError("a peer connected before the Raft node was created")
        return self.raft
