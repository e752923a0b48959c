"""Decides how listed nodes become one cluster, and never two; pure.

Every node of a new cluster is started with the same list of names. Each has a uuid, durable before
it answers anybody, and founds in two steps:

1. *Bind.* Once it knows all listed nodes, it agrees to the one first configuration that they make
   together: their names, uuids and addresses, sorted; its SHA-256 is the cluster id. The agreement
   is durable before any reply contains it, and a disk agrees once, for ever.
2. *Found.* Once every listed node has replied that it is bound to the same configuration, or one of
   them that it is a member of that cluster already, the node is a member. That is durable before
   it speaks Raft, and only members speak Raft.

Why no crash forks a cluster: a configuration is founded only if every uuid in it was bound to it,
and a uuid is bound once. So two founded configurations share no uuid; but whoever founds has seen
every other node of the list, so a second one needs new disks for all names at once, and a node that
meets a member of a cluster it is not bound to refuses. A node that crashes before a step repeats
it, with the same uuid, and can only come to the same configuration; one that crashes after it goes
on from there. An old reply stays true, since a binding never changes. A disk
lost between the steps leaves the others bound to one that is gone: nothing is founded then, and the
text of the refusal says how to begin anew.

Must not know sockets, files or time; members/formation.py drives it.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from statehouse_cluster.interfaces import Member

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from statehouse_cluster.network.handshake import HelloReply


_CLUSTER_ID_LENGTH = 32

_NOT_THIS_DISK = (
    "a cluster with this member exists already and this disk is not the one it knows; if that one "
    "is only not mounted, mount it; if it is lost, remove the member, then start this node with "
    "--join and add it"
)
_BEGIN_ANEW = (
    "no cluster has been founded and nothing is stored yet: stop all listed nodes, empty their "
    "data directories and start them again"
)


class BootstrapError(Exception):
    """These nodes cannot become a cluster as they are; the text says why and what to do."""


class Wait(NamedTuple):
    """Wait for replies."""

    reason: str


class Bind(NamedTuple):
    """Store these as the node's bound members, then reply with them and decide again."""

    members: tuple[Member, ...]


class Found(NamedTuple):
    """Store the cluster id: the node is a member."""

    cluster_id: str


Decision = Wait | Bind | Found


def cluster_id_of(members: Collection[Member]) -> str:
    """The id of the cluster that these found; "" for none."""
    if not members:
        return ""
    rows = [
        (member.name, member.uuid, member.peer_address, member.client_address)
        for member in sorted(members, key=lambda member: member.name)
    ]
    return hashlib.sha256(msgspec.msgpack.encode(rows)).hexdigest()[:_CLUSTER_ID_LENGTH]


def decide(
    me: Member,
    bound: tuple[Member, ...],
    listed: Collection[str],
    replies: Mapping[str, HelloReply],
) -> Decision:
    """The next step of a node that is no member yet.

    `bound` is the configuration it agreed to, empty before that; `listed` all names, its own
    included; `replies` the last reply of each other node. BootstrapError if it cannot end well.
    """
    if bound and {member.name for member in bound} != set(listed):
        raise BootstrapError(
            f"{me.name} has already agreed to form a cluster of {_names(m.name for m in bound)}, "
            f"but was now started with {_names(listed)}; start it with the first list"
        )
    for name, reply in replies.items():
        # First of all: beside a cluster that lives, no other advice is safe.
        if reply.ok and reply.name == name and reply.state == "member":
            _check_member(me, bound, reply)
            return Found(cluster_id_of(bound))
    conflicts = [_conflict(me, bound, listed, name, reply) for name, reply in replies.items()]
    conflict = next(filter(None, conflicts), "")
    missing = set(listed) - {me.name} - set(replies)
    if missing:
        return Wait(
            f"{_names(missing)} did not answer yet" + (f", and {conflict}" * bool(conflict))
        )
    if conflict:
        raise BootstrapError(f"{conflict}; {_BEGIN_ANEW}")
    if not bound:
        return Bind(_first_configuration(me, replies))
    unbound = [name for name, reply in replies.items() if not reply.cluster_id]
    if unbound:
        return Wait(f"{_names(unbound)} did not agree yet")
    return Found(cluster_id_of(bound))


def _conflict(
    me: Member,
    bound: tuple[Member, ...],
    listed: Collection[str],
    name: str,
    reply: HelloReply,
) -> str:
    """Why these disks cannot form a cluster with each other, or "".

    Raises BootstrapError where a setting is wrong.
    """
    if not reply.ok:
        raise BootstrapError(f"the node at the address of {name} refused: {reply.text}")
    if reply.name != name:
        raise BootstrapError(
            f"the node at the address of {name} is {reply.name}; correct the list of peers"
        )
    if reply.state != "forming":
        raise BootstrapError(
            f"{name} is {reply.state}, it does not form a cluster; start all listed nodes with the "
            "same list, with empty data directories and without --join"
        )
    if {member.name for member in reply.members} != set(listed):
        raise BootstrapError(
            f"{me.name} was told to form a cluster of {_names(listed)}, {name} one of "
            f"{_names(member.name for member in reply.members)}; start all with the same list"
        )
    if bound:
        return _bound_conflict(me, bound, reply)
    if reply.cluster_id and all(member.uuid != me.uuid for member in reply.members):
        return f"{name} has agreed to form a cluster with another disk of {me.name}"
    return ""


def _check_member(me: Member, bound: tuple[Member, ...], reply: HelloReply) -> None:
    if bound and cluster_id_of(bound) == reply.cluster_id:
        return
    if all(member.name != me.name for member in reply.members):
        raise BootstrapError(
            f"{reply.name} is a member of cluster {reply.cluster_id}, which does not know "
            f"{me.name}; start this node with --join and add it"
        )
    raise BootstrapError(_NOT_THIS_DISK)


def _bound_conflict(me: Member, bound: tuple[Member, ...], reply: HelloReply) -> str:
    known = next(member for member in bound if member.name == reply.name)
    if known.uuid != reply.uuid:
        return f"{me.name} has agreed to form a cluster with another disk of {reply.name}"
    if reply.cluster_id not in ("", cluster_id_of(bound)):
        return (
            f"{reply.name} has agreed to another first configuration than {me.name}, since a disk "
            "or an address changed in between"
        )
    return ""


def _first_configuration(me: Member, replies: Mapping[str, HelloReply]) -> tuple[Member, ...]:
    others = [
        Member(name, reply.uuid, reply.peer_address, reply.client_address)
        for name, reply in replies.items()
    ]
    members = tuple(sorted([me, *others], key=lambda member: member.name))
    if len({member.uuid for member in members}) < len(members):
        raise BootstrapError(
            f"two of {_names(m.name for m in members)} have the same uuid: a data directory was "
            f"copied; {_BEGIN_ANEW}"
        )
    for name, reply in replies.items():
        if reply.cluster_id not in ("", cluster_id_of(members)):
            raise BootstrapError(
                f"{name} has agreed to another first configuration, since a disk or an address "
                f"changed in between; {_BEGIN_ANEW}"
            )
    return members


def _names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
