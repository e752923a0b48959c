"""Admits peers, and routes what they send to Raft and to the snapshots.

Members and nodes that the leader is adding are admitted once their disk is recognised, nobody else.
A follower that lags behind may not know a member that was added lately: it asks the members it
knows. A joiner knows nobody and takes the first cluster that calls; once it is a member itself, its
callers must say hello again. Runs on the raft thread. It must not know sockets or time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from statehouse_cluster.disk.identity import IdentityError
from statehouse_cluster.disk.incarnation import Boots
from statehouse_cluster.interfaces import Member
from statehouse_cluster.membership.rollback_detection import RollbackDetector, reminded
from statehouse_cluster.network.handshake import accepted, judge, outdated, refused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Final, NoReturn

    from statehouse_cluster.disk.incarnation import LastSeen
    from statehouse_cluster.membership.rollback_detection import Inquire
    from statehouse_cluster.network.handshake import Hello, HelloReply, State
    from statehouse_cluster.network.tls import Stream
    from statehouse_cluster.raft.node import RaftNode
    from statehouse_cluster.snapshots.transfer import SnapshotTransfer


ASK_MEMBERS_S: Final = 1.0
"""The members are asked about unknown nodes this often, at most."""


class OutdatedNodeError(IdentityError):
    """The cluster has a later feature level than this program knows; the text says what to do."""


class StaleDataDirectoryError(IdentityError):
    """Another member remembers more of this node's disk than the disk itself; the text says what
    is safe to do."""


class Admission:
    """The links' callbacks.

    `adopt` is called when a node that waits to be added answers to a cluster, with "" when to none
    any more. `hang_up` ends a peer's connection, which makes it say hello again. `update` stores
    changes of the identity. `seen` is what it remembers of other disks.
    """

    def __init__(
        self,
        me: Hello,
        adopt: Callable[[str], None],
        report: Callable[[str], None],
        *,
        hang_up: Callable[[str], None],
        update: Callable[..., None],
        inquire: Inquire,
        clock: Callable[[], float],
        seen: Iterable[LastSeen] = (),
    ) -> None:
        self.me = me
        self.engine: RaftNode | None = None
        self.snapshots: SnapshotTransfer | None = None
        self._adopt = adopt
        self._update = update
        self._report = report
        self._hang_up = hang_up
        self._inquire = inquire
        self._clock = clock
        self._recognition = RollbackDetector(seen, inquire, lambda disks: update(peers=disks))
        self._vouched: dict[str, Member] = {}
        """By name: members that others know, and this log does not yet."""
        self._unrecognised: set[str] = set()
        """Callers that were taken while this node waited to be added."""
        self._ask_members_at = float("-inf")

    def address_of(self, name: str) -> str:
        """Where a peer listens for its peers; KeyError if there is no peer of that name."""
        return self._engine().peer(name).peer_address

    def note_progress(self) -> None:
        """Remembers how far the logs of the others reached, for when one comes back."""
        engine = self._engine()
        self._recognition.note_progress(
            {
                member.uuid: engine.reported_position(member.name)
                for member in engine.configuration().members
            }
        )

    # -- The links' questions and events

    def admit(self, hello: Hello) -> HelloReply:
        engine = self._engine()
        if hello.seen is not None and (why := reminded(self.me, hello.seen)):
            self._end_as_old_copy(why)
        me = self._myself(hello)
        if hello.uuid in engine.applied_configuration().removed and hello.purpose != "probe":
            text = f"{hello.name} was removed from the cluster {me.cluster_id}"
            return refused(me, "removed", text, refused_uuid=hello.uuid)
        known = self._known_members()
        reply = judge(hello, me, known)
        if reply.code in ("unknown-member", "wrong-uuid"):
            self._ask_members(hello)
        if not reply.ok or hello.purpose == "probe":
            return reply
        member = next((member for member in known if member.uuid == hello.uuid), None)
        if member is None:
            return self._admit_caller(hello, reply)
        code, text = self._recognition.check(
            hello, member, self.me, engine.reported_position(member.name)
        )
        if code:
            return refused(reply, code, text, refused_uuid=hello.uuid)
        if hello.level < engine.configuration().level:
            return self._refuse_outdated(hello, reply)
        if hello.purpose == "raft":
            engine.accept_peer(member)
            engine.set_peer_level(hello.name, hello.level)
            self._unrecognised.discard(hello.name)
        return reply

    def _refuse_outdated(self, hello: Hello, reply: HelloReply) -> HelloReply:
        required = self._engine().configuration().level
        # While the level is not committed, another leader may take it back.
        is_final = hello.level < self._engine().applied_configuration().level
        text = outdated(hello.name, hello.level, required)
        return refused(reply, "outdated", text, refused_uuid=hello.uuid if is_final else "")

    def on_message(self, name: str, message: dict[str, object]) -> None:
        engine = self._engine()
        if name in self._unrecognised and engine.is_member():
            self._unrecognised.discard(name)
            self._hang_up(name)
        else:
            engine.received(name, message)

    def on_peer_closed(self, name: str) -> None:
        engine = self._engine()
        # It may come back with less, when another node leads that knows nothing of it.
        self.note_progress()
        engine.peer_closed(name)
        self._unrecognised.discard(name)
        if (
            self.me.cluster_id
            and not engine.applied_configuration().members
            and not engine.guests()
        ):
            self._belong_to("")

    def on_snapshot_request(self, connection: Stream, hello: Hello) -> None:
        if self.snapshots is None:
            connection.close()
        else:
            self.snapshots.serve(connection, hello.name, hello.snapshot_id)

    def on_connected(self, name: str) -> None:
        self._report(f"connected to {name}")
        self._engine().link_up(name)

    def on_disconnected(self, name: str) -> None:
        self._report(f"lost the connection to {name}")
        self._engine().link_down(name)

    def on_refused(self, name: str, reply: HelloReply) -> None:
        """Raises StaleDataDirectoryError or OutdatedNodeError if a member proves either."""
        if self._is_proof(name, reply):
            if reply.code == "removed":
                self._engine().mark_removed()
            elif reply.code == "old-copy":
                self._end_as_old_copy(reply.text)
            elif reply.code == "outdated":
                raise OutdatedNodeError(reply.text)
        member = self._engine().configuration().get(name)
        if reply.code == "unknown-member" and member is not None and member.uuid == reply.uuid:
            self._recognition.remind(member, self.me)

    def _end_as_old_copy(self, why: str) -> NoReturn:
        self._update(old_copy=why)
        raise StaleDataDirectoryError(why)

    def _is_proof(self, name: str, reply: HelloReply) -> bool:
        """Whether a member in good standing refuses this very disk."""
        member = self._engine().configuration().get(name)
        return (
            reply.refused_uuid == self.me.uuid
            and reply.state == "member"
            and reply.cluster_id == self.me.cluster_id
            and member is not None
            and member.uuid == reply.uuid
        )

    # -- Who is who

    def _known_members(self) -> list[Member]:
        engine = self._engine()
        known = [*engine.configuration().members, *engine.learners().values()]
        uuids = {member.uuid for member in known}
        # Including whom an uncommitted entry removes: such a member may lead, and undo that entry.
        return [*known, *(m for m in self._vouched.values() if m.uuid not in uuids)]

    def _admit_caller(self, hello: Hello, reply: HelloReply) -> HelloReply:
        """A node that waits to be added knows nobody: any member of a cluster may call it."""
        if hello.purpose != "raft":
            return refused(reply, "not-ready", f"{self.me.name!r} has no snapshot to give")
        if not self.me.cluster_id:
            self._belong_to(hello.cluster_id)
        self._unrecognised.add(hello.name)
        caller = Member(hello.name, hello.uuid, hello.peer_address, hello.client_address)
        self._engine().accept_peer(caller)
        return reply

    def _belong_to(self, cluster_id: str) -> None:
        self.me = msgspec.structs.replace(self.me, cluster_id=cluster_id)
        self._adopt(cluster_id)

    def _ask_members(self, hello: Hello) -> None:
        """Asks the other members whether they know who said hello.

        If all are silent and nobody leads, its own word counts: with this node, the members that
        were added lately may be the majority.
        """
        if self._clock() < self._ask_members_at:
            return
        self._ask_members_at = self._clock() + ASK_MEMBERS_S
        members = self._engine().configuration().members
        asked = {m.name: m.peer_address for m in members if m.name != self.me.name}
        silent = 0

        def learn(reply: HelloReply | str) -> None:
            nonlocal silent
            if isinstance(reply, str):
                silent += 1
                if silent == len(asked) and not self._engine().has_live_leader():
                    ask(hello.name, hello.peer_address)
            elif reply.ok and reply.state == "member" and reply.cluster_id == self.me.cluster_id:
                found = [member for member in reply.members if member.uuid == hello.uuid]
                self._vouched.update({member.name: member for member in found})

        def ask(name: str, address: str) -> None:
            question = msgspec.structs.replace(
                self.me, purpose="probe", target_name=name, boots=Boots()
            )
            self._inquire(address, question, learn)

        for name, address in asked.items():
            ask(name, address)

    # -- What it says of this node

    def _myself(self, hello: Hello) -> HelloReply:
        engine = self._engine()
        state: State = "joining"
        if engine.removed:
            state = "removed"
        elif engine.is_member():
            state = "member"
        owns_boot = bool(hello.boot_asked) and hello.boot_asked == self.me.boots.current
        reply = accepted(self.me, state, engine.configuration().members)
        return msgspec.structs.replace(reply, owns_boot=owns_boot)

    def _engine(self) -> RaftNode:
        if self.engine is None:
            raise RuntimeError("the links were served before the engine was made")
        return self.engine
