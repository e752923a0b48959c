"""Makes a new node a member: checks it, lets it catch up without a vote, then lets it vote.

Runs on the caller's thread and reaches Raft through `Consensus.call`. If the leader loses its
leadership meanwhile, the new node keeps its state and can be added again. It must not know how
snapshots travel.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol, TypeVar

from statehouse_cluster.interfaces import (
    AddProgress,
    Member,
    MembershipBusyError,
    MembershipRejectedError,
    NotLeaderError,
)
from statehouse_cluster.network.handshake import outdated
from statehouse_cluster.network.probe import ProbeError, probe
from statehouse_cluster.raft.configuration import Change, majority

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse_cluster.disk.identity import Identity
    from statehouse_cluster.network.handshake import Hello, HelloReply, Purpose
    from statehouse_cluster.raft.configuration import Configuration
    from statehouse_cluster.raft.node import RaftNode
    from statehouse_cluster.settings import ClusterSettings
    from statehouse_cluster.snapshots.transfer import SnapshotTransfer

_T = TypeVar("_T")

_PROBE_S = 2.0
_LOOK_S = 0.05
_CLOSE_ENOUGH_ENTRIES = 64


class Parts(Protocol):
    """The subset of `startup.Parts` that is needed to add a member."""

    settings: ClusterSettings
    identity: Identity
    snapshots: SnapshotTransfer

    def hello(self, purpose: Purpose) -> Hello: ...


class RaftThread(Protocol):
    """The part of `Consensus` that adds members."""

    def call(self, action: Callable[[RaftNode], _T]) -> _T: ...

    def change(self, change: Change, member: Member) -> None: ...


def add_member(
    consensus: RaftThread,
    parts: Parts,
    peer_address: str,
    progress: Callable[[AddProgress], None],
) -> Member:
    """See `Consensus.add_member`."""
    configuration = consensus.call(lambda engine: engine.configuration())
    reply = _look_at(parts, configuration, peer_address)
    member = Member(
        reply.name, reply.uuid, reply.peer_address or peer_address, reply.client_address
    )
    if reply.level < configuration.level:
        raise MembershipRejectedError(outdated(reply.name, reply.level, configuration.level))
    has_begun = False

    def start(engine: RaftNode) -> None:
        nonlocal has_begun
        begin(engine, parts, member)
        has_begun = True

    def end(engine: RaftNode) -> None:
        # Otherwise it may be somebody else who is adding this node.
        if has_begun:
            engine.drop_learner(member.name)

    try:
        consensus.call(start)
        _catch_up(consensus, parts, member, progress)
        consensus.change(Change.ADD, member)
    finally:
        # A busy raft thread still runs what it was too slow for: the start, then this.
        with suppress(TimeoutError):
            consensus.call(end)
    _, sent, total = parts.snapshots.progress(member.name)
    progress(AddProgress("voting", sent, total, 0, member))
    return member


def _look_at(parts: Parts, configuration: Configuration, peer_address: str) -> HelloReply:
    """The node at an address; MembershipRejectedError unless it can be added."""
    try:
        reply = probe(peer_address, parts.hello("probe"), _PROBE_S, parts.settings.certificates)
    except ProbeError as error:
        raise MembershipRejectedError(
            f"no node answers at {error}; start it with --join, and name its address for peers, "
            "not the one for clients"
        ) from error
    if any(member.uuid == reply.uuid for member in configuration.members):
        raise MembershipRejectedError(
            f"the node {reply.name} at {peer_address} belongs to this cluster already; "
            "`statehousectl cluster members` shows whether it votes"
        )
    if not _can_join(reply, parts.identity.cluster_id, configuration):
        raise MembershipRejectedError(
            f"the node {reply.name} at {peer_address} is {reply.state}"
            f"{f' in cluster {reply.cluster_id}' if reply.cluster_id else ''}; only a node started "
            "with --join and an empty data directory can be added"
        )
    return reply


def _can_join(reply: HelloReply, cluster_id: str, configuration: Configuration) -> bool:
    """Whether a node waits to be added, or takes itself for a member without being one.

    That happens if the leader is lost before others have heard of the new member. Then most members
    that it knows are in this log. Else it may come from a copy of this cluster with other entries.
    """
    if reply.state == "joining":
        return reply.cluster_id in ("", cluster_id)
    known = {member.uuid for member in configuration.members}
    shared = sum(member.uuid in known for member in reply.members)
    is_of_cluster = reply.state == "member" and reply.cluster_id == cluster_id
    return is_of_cluster and shared >= majority(len(reply.members))


def begin(engine: RaftNode, parts: Parts, member: Member) -> None:
    """Starts replicating to a node that does not vote yet.

    Raises NotLeaderError, MembershipBusyError or MembershipRejectedError.
    """
    if not engine.is_ready():
        raise NotLeaderError
    if engine.learners():
        raise MembershipBusyError(f"{sorted(engine.learners())[0]} is being added; try again later")
    configuration = engine.configuration()
    myself = configuration.get(engine.name)
    if myself is not None and not myself.peer_address:
        raise MembershipRejectedError(
            f"{engine.name} was founded without an address for its peers, so none can be added; "
            "stop it and give it one, with all of its history: statehoused recover --from DATA "
            "--new-cluster --data NEW --listen HOST:PORT --peer-listen HOST:PORT"
        )
    if configuration.get(member.name) is not None:
        raise MembershipRejectedError(
            f"a member named {member.name} exists already; if its disk or machine is lost, remove "
            "it first, else give the new node another name"
        )
    if member.name in engine.applied_configuration().names:
        # Late messages of the removed disk would count for the new one.
        raise MembershipBusyError(f"the removal of {member.name} is not committed yet; try again")
    if member.uuid in configuration.removed:
        raise MembershipRejectedError(
            f"the disk of {member.name} was removed before; start it with an empty data directory"
        )
    parts.snapshots.forget(member.name)
    engine.add_learner(member)


def _catch_up(
    consensus: RaftThread,
    parts: Parts,
    member: Member,
    progress: Callable[[AddProgress], None],
) -> None:
    silence_s = parts.settings.timing.learner_silence_s
    seen: tuple[int, int] = (-1, -1)
    moved_at = time.monotonic()
    while True:
        behind, matched = consensus.call(lambda engine: _behind(engine, member.name))
        phase, sent, total = parts.snapshots.progress(member.name)
        if matched > 0:
            phase = "catching up"
        progress(AddProgress(phase, sent, total, behind, member))
        if behind <= _CLOSE_ENOUGH_ENTRIES and matched > 0:
            return
        if problem := parts.snapshots.problem(member.name):
            raise MembershipRejectedError(
                f"{member.name} cannot take the state of the cluster: {problem}; mend that, then "
                "add it again"
            )
        # The leader's own work is no silence of the new node.
        if (matched, sent) != seen or phase == "preparing":
            seen, moved_at = (matched, sent), time.monotonic()
        elif time.monotonic() > moved_at + silence_s:
            raise MembershipRejectedError(
                f"{member.name} made no progress for {silence_s} s and was let go; see its log"
            )
        time.sleep(_LOOK_S)


def _behind(engine: RaftNode, name: str) -> tuple[int, int]:
    if not engine.is_leader() or name not in engine.learners():
        raise NotLeaderError
    matched = engine.match_index(name)
    return engine.log.last_index - matched, matched
