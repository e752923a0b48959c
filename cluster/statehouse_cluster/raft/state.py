"""Holds one node's Raft state: the library's fields under plain names, configuration and links.

The lowest layer of the adapter (docs/decisions/0008). pysyncobj is the engine: its tick, its
elections, its commit rule; the layers above replace what is unsound in it. All of them run on the
raft thread only. It must not know elections, replication or proposals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf

from statehouse_cluster.interfaces import LEVEL_MIN, Role
from statehouse_cluster.raft import configuration
from statehouse_cluster.raft.barrier import ReadIndex
from statehouse_cluster.raft.log import MEMBERSHIP, RaftLog, SafetyViolation
from statehouse_cluster.raft.transport import NamedNode, RaftTransport

if TYPE_CHECKING:
    import random
    from collections.abc import Iterable, Sequence

    from pysyncobj.node import Node

    from statehouse_cluster.disk.entries import LogEntry
    from statehouse_cluster.disk.journal import Journal
    from statehouse_cluster.interfaces import Member, Offer, StateMachine
    from statehouse_cluster.raft.configuration import Configuration
    from statehouse_cluster.raft.transport import Links, Message
    from statehouse_cluster.settings import Bounds, Timing


FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
Standing = tuple[object, ...]
NEVER = float("-inf")

_GUESTS_MAX = 8
"""Guests are linked peers that this log does not know; one more replaces the oldest."""


class Snapshots(Protocol):
    """Makes, serves and fetches snapshots; moves no byte on the raft thread."""

    def offer_for(self, name: str, least: int) -> Offer | None:
        """The snapshot for a follower whose entries are cut; None while there is none for it.

        An older snapshot than `least`, the first index of the log, would leave a gap behind it.
        """

    def offered(self, leader: str, offer: Offer) -> None:
        """Fetches the snapshot that a leader offers, unless that is under way."""

    def refuse(self, why: str) -> None:
        """The snapshot fetched last cannot be installed; the leader is told."""

    def drop_older(self, index: int) -> None:
        """Removes a snapshot of this node that was made before entry `index` was applied."""

    def pinned_index(self) -> int | None:
        """The index of a snapshot in use: the log behind it is still needed."""

    def receivers_since(self, since: float) -> list[str]:
        """The followers that were first offered the snapshot, or got further in it, since then."""

    def pinned_bytes(self) -> int:
        """The size of that snapshot; 0 if none is in use."""


class Poller(Protocol):
    """Waits for messages of peers."""

    def poll(self, timeout_s: float) -> None:
        """Waits up to `timeout_s`, and handles what has arrived."""


class RaftState(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """The library's object, with our log, transport and poller."""

    _SyncObj__connectedNodes: set[Node]
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftState: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int

    def __init__(
        self,
        *,
        name: str,
        uuid: str,
        journal: Journal,
        machine: StateMachine,
        founding: Configuration,
        links: Links,
        poller: Poller,
        snapshots: Snapshots,
        timing: Timing,
        bounds: Bounds,
        randomness: random.Random,
        level: int = LEVEL_MIN,
    ) -> None:
        self.name = name
        self.uuid = uuid
        self._level = level
        """The highest feature level that this program knows."""
        self._levels: dict[str, int] = {}
        """The same of the peers that are linked to this node, by name, as their hellos said."""
        self._led: dict[str, tuple[int, int]] = {}
        """For each member that has led: the last term it did, and its commit index then."""
        self.machine = machine
        self.removed = False
        self._applied_at_start = machine.position().index
        self.log = RaftLog(journal, self._committed_floor)
        self._links = links
        self._snapshots = snapshots
        self._timing = timing
        self._bounds = bounds
        self._random = randomness
        self._node = NamedNode
        self._transport = RaftTransport(links, self._node, self._stamp, self._on_unsent)
        self._founding = founding
        self._base = self._stored_configuration()
        self._configuration = self._base_with_log()
        self._seen_changes = self.log.changes_epoch
        self._learners: dict[str, Member] = {}
        self._guests: dict[str, Member] = {}
        self._reads = ReadIndex(0)
        self._forced_term = 0
        others = sorted(self._configuration.names - {name})
        super().__init__(
            self._node(name),
            [self._node(other) for other in others],
            conf=self._library_settings(),
            nodeClass=self._node,
            transport=self._transport,
        )
        self._poller = poller
        self._SyncObj__raftCommitIndex = self._applied_at_start
        self._SyncObj__raftLastApplied = self._applied_at_start
        self._SyncObj__needLoadDumpFile = False
        self._dial_members()

    def _library_settings(self) -> SyncObjConf:
        timing = self._timing
        return SyncObjConf(
            autoTick=False,
            dynamicMembershipChange=True,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=timing.heartbeat_s,
            # Above the largest entry, so that the library never splits one.
            appendEntriesBatchSizeBytes=self._bounds.group_bytes_max * 2,
            raftMinTimeout=timing.election_min_s,
            raftMaxTimeout=timing.election_max_s,
            leaderFallbackTimeout=timing.leader_fallback_s,
            connectionTimeout=timing.leader_fallback_s,
            fullDumpFile=None,
            journalFile=None,
            useFork=False,
        )

    def _stored_configuration(self) -> Configuration:
        blob = self.machine.configuration()
        return configuration.decode_configuration(blob) if blob else self._founding

    # Ignores the journal that the library's constructor makes.
    _SyncObj__raftLog = property(lambda self: self.log, lambda self, value: None)

    # -- The state, in plain names

    def _now(self) -> float:
        return library.monotonicTime()  # type: ignore[no-any-return]  # pysyncobj has no types

    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER

    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    def is_ready(self) -> bool:
        """Leads, and has applied an entry of its own term: may read and change members."""
        return self.is_leader() and self.applied_index() >= self._SyncObj__noopIDx

    def leader_name(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    def role(self) -> Role:
        if self.removed:
            return Role.REMOVED
        if self.is_leader():
            return Role.LEADER
        if not self.is_member():
            return Role.JOINER
        candidate = self._SyncObj__raftState == CANDIDATE
        return Role.CANDIDATE if candidate else Role.FOLLOWER

    def is_member(self) -> bool:
        """Whether this disk has a vote; an earlier member may have had the same name."""
        member = self._configuration.get(self.name)
        return member is not None and member.uuid == self.uuid

    def standing(self) -> Standing:
        """The part of the status whose changes are published at once; called in every round."""
        return (
            self._SyncObj__raftCurrentTerm,
            self._SyncObj__raftState,
            self._SyncObj__raftLeader,
            self.is_ready(),
            self._configuration,
            self.removed,
        )

    def match_index(self, name: str) -> int:
        if name == self.name:
            return self.log.last_index
        matched = self._SyncObj__raftMatchIndex if self.is_leader() else {}
        return int(matched.get(self._node(name), 0))

    def reached(self, name: str) -> tuple[int, int]:
        """How far a member's log reaches, by its own word: a term and an index; (0, 0): unknown."""
        index = self.match_index(name)
        return (self.term(), index) if index else self._led.get(name, (0, 0))

    def is_connected(self, name: str) -> bool:
        return name == self.name or self._node(name) in self._SyncObj__connectedNodes

    def note_level(self, name: str, level: int) -> None:
        """Remembers the highest feature level that a peer's program knows, while it is linked."""
        self._levels[name] = level

    def level_of(self, member: Member) -> int:
        """The highest feature level that a member's program knows; 0 while it is not connected."""
        if member.name == self.name:
            return self._level
        return self._levels.get(member.name, 0) if self.is_connected(member.name) else 0

    def _committed_floor(self) -> int:
        state: dict[str, int] = self.__dict__
        return max(
            state.get("_SyncObj__raftCommitIndex", 0),
            state.get("_SyncObj__raftLastApplied", 0),
            self._applied_at_start,
        )

    # -- The log, as the library asks for it many times a round

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.log.last_index

    def _SyncObj__getCurrentLogTerm(self) -> int:
        return self.log.last_position[0]

    def _SyncObj__getPrevLogIndexTerm(self, nextNodeIndex: int) -> tuple[int | None, int | None]:
        previous = nextNodeIndex - 1
        if not self.log.first_index <= previous <= self.log.last_index:
            return None, None
        return previous, self.log.term_at(previous)

    def _SyncObj__getEntries(
        self, fromIDx: int | None, count: int | None = None, maxSizeBytes: int | None = None
    ) -> Sequence[LogEntry]:
        """Entries from `fromIDx` on, until they reach `maxSizeBytes`; lazily without a size."""
        if fromIDx is None or fromIDx < self.log.first_index:
            return []
        stop = self.log.last_index + 1
        if count is not None:
            stop = min(stop, fromIDx + count)
        entries = self.log.journal.view(fromIDx, max(fromIDx, stop))
        return entries if maxSizeBytes is None else _up_to(entries, maxSizeBytes)

    # -- Configuration and links

    def configuration(self) -> Configuration:
        """The configuration in force: the applied one, and every change further up in the log."""
        return self._configuration

    def applied_configuration(self) -> Configuration:
        return self._base

    def learners(self) -> dict[str, Member]:
        return dict(self._learners)

    def link_up(self, name: str) -> None:
        self._transport.link_up(name)

    def link_down(self, name: str) -> None:
        self._transport.link_down(name)

    def greet(self, member: Member) -> None:
        """Links back to a peer that dialed in and that this log does not know: it needs answers.

        It is a member that was added lately, or calls a node that waits to be added.
        """
        known = self._configuration.get(member.name) or self._learners.get(member.name)
        linked = self._guests.get(member.name, known)
        if linked is not None and linked.uuid != member.uuid:
            # Another disk had the name until now, and the links.
            self._forget_link(member.name)
        if known is not None and known.uuid == member.uuid:
            self._links.dial(known.name, known.peer_address, known.uuid)
            return
        if len(self._guests) >= _GUESTS_MAX:
            self._forget_link(next(iter(self._guests)))
        self._guests[member.name] = member
        self._links.dial(member.name, member.peer_address, member.uuid)

    def guests(self) -> frozenset[str]:
        """The names of peers that are linked without being in this log."""
        return frozenset(self._guests)

    def may_decide(self, node: Node) -> bool:
        """Whether what a peer says may decide an election, a commit or a read here.

        Names are reused: a guest may have the name of a member, and is another disk.
        """
        return node.id not in self._guests

    def peer(self, name: str) -> Member:
        """Who is linked under a name; KeyError for nobody."""
        members = {member.name: member for member in self._configuration.members}
        return {**members, **self._learners, **self._guests}[name]

    def _known_names(self) -> set[str]:
        return {self.name, *self._configuration.names, *self._base.names, *self._learners}

    def _base_with_log(self) -> Configuration:
        applied = self.__dict__.get("_SyncObj__raftLastApplied", self._applied_at_start)
        return configuration.fold(self._base, self.log.changes_above(applied))

    def _refresh_configuration(self) -> None:
        """Adopts the configuration of the log: links to its members, and to nobody it removed."""
        self._seen_changes = self.log.changes_epoch
        before = self._known_names()
        self._configuration = self._base_with_log()
        counted = {node.id for node in self._SyncObj__otherNodes}
        if counted != self._configuration.names - {self.name}:
            raise SafetyViolation(
                f"the library counts {sorted(counted)}, the log says "
                f"{sorted(self._configuration.names)}"
            )
        self._dial_members()
        for name in before - self._known_names():
            self._forget_link(name)

    def _dial_members(self) -> None:
        for member in self._configuration.members:
            guest = self._guests.get(member.name, member)
            if member.name != self.name and guest.uuid == member.uuid:
                self._guests.pop(member.name, None)
                self._links.dial(member.name, member.peer_address, member.uuid)

    def _forget_link(self, name: str) -> None:
        self._guests.pop(name, None)
        self._levels.pop(name, None)
        self._led.pop(name, None)
        self._SyncObj__connectedNodes.discard(self._node(name))
        self._links.drop(name)

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> tuple[str, str] | None:
        if command[:1] != MEMBERSHIP:
            return None
        change, subject = configuration.decode_change(command[1:])
        return None if isinstance(subject, int) else (change.value, subject.name)

    # -- Messages

    def _stamp(self, message: Message) -> Message:
        """Adds the sender's term, and to a leader's messages the read round."""
        stamped = dict(message)
        stamped["x_term"] = self.term()
        if message["type"] in ("append_entries", "x_snap_offer"):
            stamped["x_round"] = self._reads.round
        elif message["type"] == "request_vote":
            stamped["x_transfer"] = self._forced_term == self.term()
        return stamped

    def _on_unsent(self, node: Node, message: Message) -> None:
        """Handles a message that the links did not take; most are repeated anyway."""

    def _send(self, name: str, message: Message) -> None:
        self._transport.send(self._node(name), message)

    def _pass_on(self, node: Node, message: Message) -> None:
        super()._SyncObj__onMessageReceived(node, message)


def _up_to(entries: Iterable[LogEntry], bytes_max: int) -> list[LogEntry]:
    taken: list[LogEntry] = []
    size_bytes = 0
    for entry in entries:
        taken.append(entry)
        size_bytes += len(entry.payload)
        if size_bytes >= bytes_max:
            break
    return taken
