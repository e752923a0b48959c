"""`cluster`, `health` and `version`: show the state of the cluster and change its members."""

from __future__ import annotations

import sys
import time
from itertools import combinations
from typing import TYPE_CHECKING

import click

from statehouse.cli import output
from statehouse.cli.settings import Settings, command
from statehouse.errors import (
    HistoryReplacedError,
    MembershipError,
    StatehouseError,
    UnavailableError,
)
from statehouse.models.cluster import AddProgress

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from statehouse._sync.client import Statehouse
    from statehouse.models.cluster import Member, NodeStatus


_PHASES = {
    "forming": "waits for the other founding members: start them all",
    "joining": "waits to be added: statehousectl cluster add, with its address for peers",
    "removed": "was removed from its cluster: ask a member",
}
"""What a node is in that does not serve, and what to do."""

ADDITIONS_MAX = 5
"""Attempts to add a node."""


@click.group()
def cluster() -> None:
    """Look at the cluster and change its members."""


@command(group=cluster, scope=False)
def status(settings: Settings) -> None:
    """Show the state of each node. Exit code 1 unless all answer and follow one leader."""
    first = settings.client.cluster.status()
    silent: dict[str, str] = {}
    nodes = {
        member.name: _status_at(settings, member.client_address, silent) for member in first.members
    }
    nodes.setdefault(first.name, first)
    strangers = _strangers(settings, first)
    followed = {(node.cluster_id, node.leader_name) for node in nodes.values() if node is not None}
    leaders = sorted({name for _, name in followed if name})
    leading = [node for node in nodes.values() if node is not None and node.role == "leader"]
    troubles = [*_troubles(first, nodes, silent, leaders), *_divergences(nodes), *strangers]
    troubles += [
        f"{member.name} cannot take the state of the cluster: {member.problem}"
        for leader in leading
        for member in leader.members
        if member.problem
    ]
    if not troubles and not (len(followed) == 1 and [node.name for node in leading] == leaders):
        troubles.append("the leader is changing: ask again in a few seconds")
    sound = not troubles
    if settings.json:
        members = [
            {"name": name, "answers": node is not None, **(node.to_dict() if node else {})}
            for name, node in nodes.items()
        ]
        about = {"cluster_id": first.cluster_id, "sound": sound, "leaders": leaders}
        output.json_document(about | {"nodes": members})
    else:
        output.line(f"Cluster: {first.cluster_id}\nLeader: {', '.join(leaders) or 'none'}")
        output.line(f"Feature level: {first.level}{_held_back(first)}")
        _show_nodes(first, nodes)
    for fault in (leader.expiry_fault for leader in leading if leader.expiry_fault):
        output.note(fault)
    if not sound:
        output.fail(f"not every node answers and follows one leader: {'; '.join(troubles)}")


def _troubles(
    first: NodeStatus,
    nodes: dict[str, NodeStatus | None],
    silent: dict[str, str],
    leaders: Sequence[str],
) -> Iterator[str]:
    """What keeps a cluster from being sound, node by node, with what to do."""
    for member in first.members:
        if member.client_address not in silent:
            continue
        if member.name == first.name:
            yield (
                f"{first.name} answers at {first.address}, and not where its cluster knows it: go "
                "back to its first address, or replace the member"
            )
        else:
            yield f"{member.name} gave no answer: {silent[member.client_address]}"
    disks = {member.name: member.node_uuid for member in first.members}
    for name, node in nodes.items():
        if node is None:
            continue
        if node.lifecycle == "joining" and disks.get(name, node.node_uuid) != node.node_uuid:
            yield (
                f"{name} has another disk than its cluster knows: if that one is only not mounted, "
                f"mount it; else cluster remove {name}, then cluster add, with its address for "
                "peers"
            )
        elif node.lifecycle == "serving" and node.cluster_id != first.cluster_id:
            yield _of_two_clusters(first, node)
        elif node.lifecycle in _PHASES:
            yield f"{name} {_PHASES[node.lifecycle]}"
        elif node.lifecycle != "serving":
            yield f"{name} is {node.lifecycle} and does not serve"
        elif disks.get(name, node.node_uuid) != node.node_uuid:
            yield f"{name} was not reached: another node, {node.name}, answers at its address"
        elif not node.leader_name:
            yield f"{name} knows no leader: its log says whom it reaches"
    if len(leaders) > 1 and len({node.cluster_id for node in nodes.values() if node}) == 1:
        yield f"they follow {' and '.join(leaders)}: ask again in a few seconds"


def _divergences(nodes: dict[str, NodeStatus | None]) -> Iterator[str]:
    """Nodes that are equally far and yet differ in their history or in their members."""
    serving = [node for node in nodes.values() if node is not None and node.lifecycle == "serving"]
    for node, other in combinations(serving, 2):
        if node.cluster_id != other.cluster_id:
            continue
        pair = f"{node.name} and {other.name}"
        if node.commit_ts == other.commit_ts and node.chain_head != other.chain_head:
            yield f"{pair} differ at commit_ts {node.commit_ts}: run `statehousectl verify`"
        # Membership entries count from when they are appended, so compare only fully applied logs.
        ends = {node.applied_index, node.log_last_index, other.applied_index, other.log_last_index}
        if len(ends) == 1 and _voters(node) != _voters(other):
            yield (
                f"{pair} have the same log but different members: replace the node whose "
                "`cluster members` is wrong"
            )


def _voters(node: NodeStatus) -> set[str]:
    return {member.node_uuid for member in node.members if member.voter}


def _strangers(settings: Settings, first: NodeStatus) -> list[str]:
    """Nodes of other clusters that clients are led to, such as an old disk after a recovery."""
    known = {first.address, *(member.client_address for member in first.members)}
    others = [_status_at(settings, at, {}) for at in settings.endpoints if at not in known]
    return [
        _of_two_clusters(first, node)
        for node in others
        if node is not None and node.cluster_id not in ("", first.cluster_id)
    ]


def _of_two_clusters(first: NodeStatus, other: NodeStatus) -> str:
    return (
        f"{other.name} at {other.address} is of cluster {other.cluster_id}, and {first.name} of "
        f"{first.cluster_id}: clients take both for one. Find out which counts, and stop the nodes "
        "of the other"
    )


def _show_nodes(first: NodeStatus, nodes: dict[str, NodeStatus | None]) -> None:
    headers = ["NAME", "ADDRESS", "ROLE", "STATE", "TERM", "APPLIED", "COMMIT_TS", "CHAIN"]
    addresses = {member.name: member.client_address for member in first.members}
    rows = [_row(name, addresses, node) for name, node in nodes.items()]
    if first.certificate_expires_at is not None:
        headers.append("CERTIFICATE")
        rows = [(*row, _days_left(node)) for row, node in zip(rows, nodes.values(), strict=True)]
    output.table(headers, rows)


def _days_left(node: NodeStatus | None) -> str:
    if node is None or node.certificate_expires_at is None:
        return "-"
    left_s = node.certificate_expires_at.timestamp() - time.time_ns() / 1e9
    return f"{int(left_s // 86_400)} days" if left_s > 0 else "has ended"


def _held_back(status: NodeStatus) -> str:
    """Who keeps the cluster at its feature level, if some members know a later one."""
    known = max(member.level for member in status.members) if status.members else 0
    behind = [member.name for member in status.members if member.level < known]
    # Before they have met, a node takes the others for the oldest.
    if known <= status.level or not behind or not status.leader_name:
        return ""
    return f", held back by {', '.join(behind)}: upgrade them for level {known}"


def _status_at(settings: Settings, address: str, silent: dict[str, str]) -> NodeStatus | None:
    """What the node there says of itself; else None, and `silent` gets the reason."""
    try:
        try:
            return settings.client.cluster.status(address)
        except HistoryReplacedError:
            # A client speaks with one cluster only.
            with settings.new_client(address) as other:
                return other.cluster.status(address)
    except StatehouseError as error:
        silent[address] = str(error)
        return None


def _row(name: str, addresses: dict[str, str], node: NodeStatus | None) -> tuple[object, ...]:
    if node is None:
        return (name, addresses.get(name, ""), "-", "no answer", "-", "-", "-", "-")
    counts = (node.term, node.applied_index, node.commit_ts)
    head = node.chain_head.hex()[:12]
    return (name, addresses.get(name, node.address), node.role, node.lifecycle, *counts, head)


@command(group=cluster, scope=False)
def members(settings: Settings) -> None:
    """List the members, as the node that answers knows them."""
    _show_members(settings, settings.client.cluster.status().members)


def _show_members(settings: Settings, members: Sequence[Member]) -> None:
    settings.show_table(
        ("NAME", "CLIENTS", "PEERS", "VOTES", "NODE"),
        members,
        lambda member: (
            *(member.name, member.client_address, member.peer_address),
            *("yes" if member.voter else "no", member.node_uuid),
        ),
    )


@command("peer_address", group=cluster, scope=False)
def add(settings: Settings, peer_address: str) -> None:
    """Add the node at PEER_ADDRESS (host:port). Ends when the node votes."""
    member = None
    last_phase = ""
    with output.live_line() as show:
        for step in _add(settings.client, peer_address):
            member = step.member or member
            if step.phase == "snapshot" and not step.bytes_total:
                continue  # the copy is not made yet
            show(_progress(step))
            if step.phase != last_phase and not sys.stderr.isatty():
                output.note(_progress(step))
            last_phase = step.phase
    if member is None:
        raise click.ClickException(
            f"the leader did not confirm that the node at {peer_address} votes: look at "
            "`cluster members`"
        )
    settings.show({"member": member}, f"{member.name} is a member and votes")


def _add(client: Statehouse, peer_address: str) -> Iterator[AddProgress]:
    """Adds the node. An addition that an election interrupts is repeated by the next leader."""
    for attempt in range(1, ADDITIONS_MAX + 1):
        has_begun = False
        try:
            for step in client.cluster.add_member(peer_address):
                has_begun = True
                yield step
            return
        except UnavailableError:
            if not has_begun or attempt == ADDITIONS_MAX:
                raise
        except MembershipError:
            # The interrupted one may have been done.
            members = client.cluster.status().members if attempt > 1 else ()
            added = [one for one in members if one.voter and one.peer_address == peer_address]
            if not added:
                raise
            yield AddProgress("voting", 0, 0, 0, added[0])
            return


def _progress(step: AddProgress) -> str:
    if step.phase == "preparing":
        return "the leader makes a copy of its state"
    if step.phase == "snapshot":
        share = 100 * step.bytes_sent // max(step.bytes_total, 1)
        return f"sending the state: {step.bytes_sent} of {step.bytes_total} bytes ({share} %)"
    if step.phase == "catching_up":
        return f"catching up: {step.entries_behind} log entries behind"
    return "the new member votes"


@command("name", group=cluster, scope=False)
def remove(settings: Settings, name: str) -> None:
    """Remove the member NAME; a leader hands its lead over first."""
    remaining = settings.client.cluster.remove_member(name)
    if not settings.json:
        output.line(f"{name} is no longer a member")
    _show_members(settings, remaining)


@command(group=cluster, scope=False)
@click.argument("name", default="")
def transfer(settings: Settings, name: str) -> None:
    """Make NAME the leader. Without it, the member with the longest log."""
    leader = settings.client.cluster.transfer_leadership(name or None)
    document = {"leader_name": leader.name, "leader_address": leader.address, "term": leader.term}
    settings.show(document, f"{leader.name} leads, in term {leader.term}")


@command(scope=False)
def health(settings: Settings) -> None:
    """Check that a node serves and knows a leader. Exit code 1 if none does."""
    status = settings.client.health()
    settings.show({"status": status}, "✓ Daemon is healthy")


@command(scope=False)
def version(settings: Settings) -> None:
    """Show the version of the node that answers."""
    number, git_sha = settings.client.version()
    document = {"version": number, "git_sha": git_sha}
    settings.show(document, f"Version: {number}\nGit SHA: {git_sha}")
