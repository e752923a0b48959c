"""The bootstrap protocol: how the initial members form exactly one cluster. No I/O.

Every node of a new cluster starts with the same list of names. Each has a UUID, which it persists
before it responds to any probe. Empty disks may also mean that a cluster has lost its data, so
nothing happens until an operator asks one node to initialize the cluster. The request applies only
to the UUIDs that exist at that moment. Bootstrap is then a two-phase commit:

1. *Prepare.* Once a node has heard from all listed nodes, and it was asked to or one of them has
   prepared, it agrees to the initial configuration: the sorted names, UUIDs and addresses, whose
   SHA-256 is the cluster ID. This choice is persisted before any reply contains it, and never
   changes.
2. *Commit.* The node becomes a member once every listed node has replied that it has prepared the
   same configuration, or one of them that it is already a member of that cluster. This is persisted
   before the node sends any Raft message, and only members send Raft messages.

Why a crash cannot cause a split brain: a configuration is committed only if every UUID in it has
prepared it, and a UUID prepares only once, so two committed configurations share no UUID. A node
that commits has seen every listed node, so a second cluster would need new data directories for all
names at once; and a node that meets a member of a cluster that it has not prepared stops
bootstrapping. A node that crashes before a step repeats it with the same UUID and can only reach
the same configuration; one that crashes after a step resumes from there. Old replies stay valid
because a prepared configuration never changes. If a data directory is lost between the steps, the
others keep a configuration with a UUID that no longer exists: no cluster is formed, and the error
explains how to start over.

bootstrap.py drives this protocol.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec

from statehouse_cluster.interfaces import Member
from statehouse_cluster.network.handshake import HelloReply

_CLUSTER_ID_LENGTH = 32

_START_OVER_ADVICE = (
    "no cluster was bootstrapped and no data is stored yet: stop all listed nodes, empty their "
    "data directories and start them again"
)


class BootstrapError(Exception):
    """These nodes cannot form a cluster. The message says why and what to do."""


class Wait(NamedTuple):
    """Wait for replies."""

    reason: str


class Prepare(NamedTuple):
    """Persist these initial members, then include them in replies and decide again."""

    members: tuple[Member, ...]


class Commit(NamedTuple):
    """Persist the cluster ID, which makes the node a member."""

    cluster_id: str


class Join(NamedTuple):
    """A cluster already exists, so wait to be added to it."""

    reason: str


Decision = Wait | Prepare | Commit | Join


def cluster_id_of(members: Collection[Member]) -> str:
    """Return the ID of the cluster with these initial members, or "" if there are none."""
    if not members:
        return ""
    rows = [
        (member.name, member.uuid, member.peer_address, member.client_address)
        for member in sorted(members, key=lambda member: member.name)
    ]
    return hashlib.sha256(msgspec.msgpack.encode(rows)).hexdigest()[:_CLUSTER_ID_LENGTH]


def decide(
    me: Member,
    prepared: tuple[Member, ...],
    listed: Collection[str],
    replies: Mapping[str, HelloReply],
    *,
    is_requested: bool,
) -> Decision:
    """Return the next step for a node that is not a member yet.

    Args:
        me: This node.
        prepared: The configuration that it has prepared; empty before that.
        listed: The names of all initial members, including this node.
        replies: The latest reply of each other node.
        is_requested: Whether this node is being asked to initialize the cluster.

    Raises:
        BootstrapError: Bootstrap cannot succeed.
    """
    if prepared and {member.name for member in prepared} != set(listed):
        raise BootstrapError(
            f"{me.name} has already agreed to form a cluster of "
            f"{_names(member.name for member in prepared)}, but was now started with "
            f"{_names(listed)}; start it with the original list"
        )
    for name, reply in replies.items():
        # Check this first: if a cluster already exists, advice to empty directories is unsafe.
        if reply.ok and reply.name == name and reply.state == "member":
            return _meet_member(me, prepared, reply)
    conflicts = [_conflict(me, prepared, listed, name, reply) for name, reply in replies.items()]
    conflict = next(filter(None, conflicts), "")
    missing = set(listed) - {me.name} - set(replies)
    if missing:
        return Wait(
            f"no response yet from {_names(missing)}" + (f", and {conflict}" if conflict else "")
        )
    for name, reply in replies.items():
        if reply.state != "forming":
            # It may know of a cluster that this node has not reached yet.
            return Wait(f"{name} is not bootstrapping (its state is {reply.state})")
    if conflict:
        raise BootstrapError(f"{conflict}; {_START_OVER_ADVICE}")
    if not prepared:
        if not (is_requested or any(reply.cluster_id for reply in replies.values())):
            return Wait("all nodes respond, and none has data: initialize or restore")
        return Prepare(_initial_configuration(me, replies))
    unprepared = [name for name, reply in replies.items() if not reply.cluster_id]
    if unprepared:
        return Wait(f"waiting for {_names(unprepared)} to agree")
    return Commit(cluster_id_of(prepared))


def _conflict(
    me: Member,
    prepared: tuple[Member, ...],
    listed: Collection[str],
    name: str,
    reply: HelloReply,
) -> str:
    """Return why these data directories cannot form a cluster, or "" if they can.

    Raises:
        BootstrapError: A node is misconfigured.
    """
    if not reply.ok:
        raise BootstrapError(f"the node at the address of {name} rejected the probe: {reply.text}")
    if reply.name != name:
        raise BootstrapError(
            f"the node at the address of {name} is {reply.name}; correct the list of peers"
        )
    if reply.state != "forming":
        return ""
    if {member.name for member in reply.members} != set(listed):
        raise BootstrapError(
            f"{me.name} lists the initial members {_names(listed)}, but {name} lists "
            f"{_names(member.name for member in reply.members)}; start all with the same list"
        )
    if prepared:
        return _prepared_conflict(me, prepared, reply)
    if reply.cluster_id and all(member.uuid != me.uuid for member in reply.members):
        return f"{name} has agreed to form a cluster with another data directory of {me.name}"
    return ""


def _meet_member(me: Member, prepared: tuple[Member, ...], reply: HelloReply) -> Commit | Join:
    if prepared and cluster_id_of(prepared) == reply.cluster_id:
        return Commit(reply.cluster_id)
    if prepared:
        raise BootstrapError(
            f"{reply.name} is a member of cluster {reply.cluster_id}, but {me.name} has agreed to "
            "form another one; move its data directory away, start it again and add it"
        )
    if all(member.name != me.name for member in reply.members):
        return Join(
            f"{reply.name} is a member of cluster {reply.cluster_id}, which does not include "
            f"{me.name}; run `statehousectl cluster add {me.peer_address}`"
        )
    return Join(
        "a cluster with this member already exists, but it knows a different data directory. If "
        "that volume is not mounted, mount it and restart this node; if it is lost, run "
        f"`statehousectl cluster remove {me.name}`, then `cluster add {me.peer_address}`"
    )


def _prepared_conflict(me: Member, prepared: tuple[Member, ...], reply: HelloReply) -> str:
    prepared_member = next(member for member in prepared if member.name == reply.name)
    if prepared_member.uuid != reply.uuid:
        return f"{me.name} has agreed to form a cluster with another data directory of {reply.name}"
    if reply.cluster_id not in ("", cluster_id_of(prepared)):
        return (
            f"{reply.name} and {me.name} have agreed to different initial configurations, because "
            "a data directory or an address changed during bootstrap"
        )
    return ""


def _initial_configuration(me: Member, replies: Mapping[str, HelloReply]) -> tuple[Member, ...]:
    others = [
        Member(name, reply.uuid, reply.peer_address, reply.client_address)
        for name, reply in replies.items()
    ]
    members = tuple(sorted([me, *others], key=lambda member: member.name))
    if len({member.uuid for member in members}) < len(members):
        raise BootstrapError(
            f"two of {_names(m.name for m in members)} have the same UUID: a data directory was "
            f"copied; {_START_OVER_ADVICE}"
        )
    for name, reply in replies.items():
        if reply.cluster_id not in ("", cluster_id_of(members)):
            raise BootstrapError(
                f"{name} has agreed to a different initial configuration, because a data directory "
                f"or an address changed during bootstrap; {_START_OVER_ADVICE}"
            )
    return members


def _names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
