"""The `cluster`, `health` and `version` commands."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import TYPE_CHECKING

import click

from statehouse._client.algorithms.problems import (
    RENEWAL_S,
    Problem,
    Survey,
    broken_links,
    find_problems,
    free_space_text,
    is_healthy,
    known_corruption,
    may_be_renewing,
    no_node_responds,
    state_of,
    why_it_cannot_start,
)
from statehouse._shared import suggestions
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command
from statehouse.errors import (
    HistoryReplacedError,
    MembershipError,
    PermissionDeniedError,
    StatehouseError,
    UnavailableError,
)
from statehouse.models.cluster import AddProgress, ClientLoad, Member, NodeStatus

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse


ADD_ATTEMPTS_MAX = 5
_CATCH_UP_S = 2.0
"""How long `can-stop` waits for a member to apply the test write."""
_CATCH_UP_POLL_S = 0.05
_RECONNECT_S = 4.0
"""A link counts as broken once it has stayed down this long. Members redial every second."""
_RECONNECT_POLL_S = 0.25
_HOST_AND_PORT = re.compile(r"(\[.+\]|[\w.-]+):(?P<port>[0-9]{1,5})")


@click.group()
def cluster() -> None:
    """Show cluster status and manage members."""


@command(group=cluster, namespaced=False)
def init(settings: Settings) -> None:
    """Form a new cluster from nodes with empty disks.

    Run it once, after starting all initial members. Never automate it: after a loss of all disks,
    it would replace your data with an empty cluster.
    """
    settings.client.cluster.initialize()
    node = settings.client.cluster.status()
    names = [member.name for member in node.members]
    settings.show(
        {"cluster_id": node.cluster_id, "members": names},
        f"initialized cluster {node.cluster_id} with the members {', '.join(names)}",
    )


@command(group=cluster, namespaced=False)
@click.option(
    "--load",
    is_flag=True,
    help="Instead, show each user's recent reads and commits, busiest first. For admins.",
)
def status(settings: Settings, load: bool) -> None:
    """Show the status of every node.

    Lists each problem with its section of the runbook. Exits with code 1 unless all members
    respond, agree on one leader, keep up with it, have disk space, accept their certificate files
    and know of no corruption.
    """
    if load:
        _show_load(settings)
        return
    try:
        first = settings.client.cluster.status()
    except UnavailableError as error:
        problems = [no_node_responds(str(error))]
        if settings.json:
            summary = {"cluster_id": "", "healthy": False, "leaders": [], "problems": problems}
            output.json_document(summary | {"nodes": []})
        _report(problems)
        return
    unreachable: dict[str, str] = {}
    nodes = _statuses_of(settings, first.members, unreachable)
    nodes.setdefault(first.name, first)
    others = _other_nodes(settings, first, unreachable)
    show_status(settings, Survey(first, nodes, unreachable, others))


def _show_load(settings: Settings) -> None:
    """Print the sum of the members' loads, and exit with code 1 if a member is missing from it."""
    first = settings.client.cluster.status()
    if not first.members:
        raise click.ClickException(
            f"{first.name} is not a member of a cluster, so the load is unknown; pass the address"
            " of a member with --url"
        )
    totals: dict[str, ClientLoad] = {}
    failures = []
    for member in first.members:
        try:
            # A node without a port, as in embedded mode, has no address.
            loads = settings.client.cluster.load(member.client_address or first.address)
        except PermissionDeniedError:
            raise
        except StatehouseError as error:
            failures.append(f"the calls to {member.name} are not included: {error}")
            continue
        for load in loads:
            total = totals.get(load.client, ClientLoad(load.client, 0, 0))
            reads = total.reads_per_s + load.reads_per_s
            commits = total.commits_per_s + load.commits_per_s
            totals[load.client] = ClientLoad(load.client, reads, commits)
    settings.show_table(
        ("CLIENT", "READS/S", "COMMITS/S"),
        sorted(totals.values(), key=lambda load: -(load.reads_per_s + load.commits_per_s)),
        lambda load: (load.client, f"{load.reads_per_s:.2f}", f"{load.commits_per_s:.2f}"),
        empty="" if failures else "No client has read or committed in the last 15 seconds.",
    )
    if failures:
        output.fail("\n".join(failures))


def _statuses_of(
    settings: Settings, members: Sequence[Member], unreachable: dict[str, str]
) -> dict[str, NodeStatus | None]:
    """Return each member's status, waiting briefly for a link to open or a renewal to finish."""
    addresses = {member.name: member.client_address for member in members}
    nodes = {name: _status_at(settings, addresses[name], unreachable) for name in addresses}
    started_s = time.monotonic()
    while _may_yet_settle(list(nodes.values()), time.monotonic() - started_s):
        time.sleep(_RECONNECT_POLL_S)
        for name, node in nodes.items():
            if node is not None:
                nodes[name] = _status_at(settings, addresses[name], unreachable)
    return nodes


def _may_yet_settle(nodes: Sequence[NodeStatus | None], waited_s: float) -> bool:
    """Whether a member may be connecting after its start, or be in the middle of a renewal."""
    if waited_s < _RECONNECT_S and broken_links(nodes):
        return True
    return waited_s < 2 * RENEWAL_S and any(node and may_be_renewing(node) for node in nodes)


def show_status(settings: Settings, survey: Survey) -> None:
    """Print the cluster's status, and exit with code 1 unless it is known to be healthy."""
    first = survey.first
    problems = find_problems(survey, now_s=time.time_ns() / 1e9)
    if settings.json:
        members = [
            {"name": name, "reachable": node is not None, **(node.to_dict() if node else {})}
            for name, node in survey.nodes.items()
        ]
        output.json_document(
            {
                "cluster_id": first.cluster_id,
                "healthy": is_healthy(problems),
                "leaders": survey.leader_names,
                "problems": problems,
                "nodes": members,
            }
        )
    else:
        leaders = ", ".join(survey.leader_names) or "none"
        output.line(f"Cluster: {first.cluster_id}\nLeader: {leaders}")
        output.line(f"Feature level: {first.level}{_outdated_members_hint(first)}")
        if first.restored_from:
            output.line(
                f"Restored or recovered from cluster {first.restored_from}, at commit"
                f" {first.restored_at}"
            )
        _show_nodes(first, survey.nodes)
    _report(problems)


def _report(problems: Sequence[Problem]) -> None:
    for problem in problems:
        output.note(f"{problem.severity}: {problem.message} ({problem.runbook})")
    if not is_healthy(problems):
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _other_nodes(
    settings: Settings, first: NodeStatus, unreachable: dict[str, str]
) -> list[NodeStatus]:
    """Ask the configured endpoints that are no members, such as an old node after a recovery."""
    addresses = {first.address, *(member.client_address for member in first.members)}
    nodes = [
        _status_at(settings, endpoint, unreachable)
        for endpoint in settings.endpoints
        if endpoint not in addresses
    ]
    return [node for node in nodes if node]


def _show_nodes(first: NodeStatus, nodes: Mapping[str, NodeStatus | None]) -> None:
    headers = [
        "NAME",
        "ADDRESS",
        "ROLE",
        "STATE",
        "TERM",
        "APPLIED",
        "COMMIT",
        "CHAIN",
        "FREE",
        "VERSION",
    ]
    addresses = {member.name: member.client_address for member in first.members}
    rows = [_row(name, addresses, node) for name, node in nodes.items()]
    if first.certificate_expires_at is not None:
        headers.append("CERTIFICATE")
        rows = [(*row, _days_left(node)) for row, node in zip(rows, nodes.values(), strict=True)]
    output.table(headers, rows)


def _days_left(node: NodeStatus | None) -> str:
    if node is None or node.certificate_expires_at is None:
        return "-"
    remaining_s = node.certificate_expires_at.timestamp() - time.time_ns() / 1e9
    return f"{int(remaining_s // 86_400)} days" if remaining_s > 0 else "expired"


def _outdated_members_hint(status: NodeStatus) -> str:
    """Name the members that keep the cluster from reaching a higher feature level."""
    highest_level = max(member.level for member in status.members) if status.members else 0
    outdated = [member.name for member in status.members if member.level < highest_level]
    # Until a node has heard from a peer, it assumes that the peer has the lowest level.
    if highest_level <= status.level or not outdated or not status.leader_name:
        return ""
    return f", held back by {', '.join(outdated)}: upgrade them for level {highest_level}"


def _status_at(settings: Settings, address: str, unreachable: dict[str, str]) -> NodeStatus | None:
    """Return the status of the node at `address`, or record the error in `unreachable`."""
    try:
        try:
            return settings.client.cluster.status(address)
        except HistoryReplacedError:
            # A client is bound to one cluster ID, so this node needs its own.
            with settings.new_client(address) as other:
                return other.cluster.status(address)
    except StatehouseError as error:
        unreachable[address] = str(error)
        return None


def _row(name: str, addresses: dict[str, str], node: NodeStatus | None) -> tuple[object, ...]:
    if node is None:
        return (
            name,
            addresses.get(name, ""),
            "-",
            "unreachable",
            "-",
            "-",
            "-",
            "-",
            "unknown",
            "-",
        )
    counts = (node.term, node.applied_index, node.commit_ts)
    head = node.chain_head.hex()[:12]
    address = addresses.get(name, node.address)
    return (
        name,
        address,
        node.role,
        state_of(node),
        *counts,
        head,
        free_space_text(node),
        node.version,
    )


@command("name", group=cluster, name="can-stop", namespaced=False)
def can_stop(settings: Settings, name: str) -> None:
    """Check that a quorum remains without member NAME.

    Exits with code 1 unless a majority of all members, not counting NAME, are ready, are connected
    to each other, and store a new, empty log entry. Also fails if NAME reports that its
    certificate or an unwritable directory would keep it from starting again. Changes no data.
    """
    settings.client.cluster._require_one()  # noqa: SLF001
    first = settings.client.cluster.status()
    names = sorted(member.name for member in first.members)
    if name not in names:
        raise click.ClickException(
            f"there is no member named {name}; the members are {', '.join(names)}"
        )
    named = [member for member in first.members if member.name == name]
    node = _statuses_of(settings, named, {})[name]
    if node and (reason := why_it_cannot_start(node, time.time_ns() / 1e9)):
        raise click.ClickException(
            f"do not stop {name}: it could not start again: {output.escape(reason)}"
        )
    written_index = _test_write(settings, name)
    leader = _working_leader(settings, first.members)
    if leader is None:
        raise click.ClickException(f"do not stop {name}: the cluster has no working leader")
    voters = [member for member in leader.members if member.voter]
    index = max(written_index, leader.commit_index)
    problem_by_member = {
        member.name: _why_not_counted(settings, member, index)
        for member in voters
        if member.name != name
    }
    ready = [member for member in voters if problem_by_member.get(member.name) == ""]
    nodes = _statuses_of(settings, ready, {})
    healthy = _largest_connected_group([node for node in nodes.values() if node])
    quorum = len(voters) // 2 + 1
    if len(healthy) < quorum:
        reasons = "".join(
            f"; {other} {reason}" for other, reason in problem_by_member.items() if reason
        )
        for one, other in broken_links(nodes.values()):
            reasons += f"; {one} and {other} are not connected"
        raise click.ClickException(
            f"do not stop {name}: a quorum is {quorum} of {len(voters)} members, and only "
            f"{len(healthy)} would remain{reasons}"
        )
    settings.show(
        {"name": name, "quorum": quorum, "remaining": healthy},
        f"{name} can be stopped: {', '.join(healthy)} keep the quorum",
    )


def _largest_connected_group(nodes: Sequence[NodeStatus]) -> list[str]:
    """Return the names of the most nodes that all report a connection to each other."""
    peers = {node.name: {peer.name for peer in node.members if peer.connected} for node in nodes}
    for size in range(len(peers), 0, -1):
        for group in combinations(peers, size):
            if all(peers[name].issuperset(group) for name in group):
                return list(group)
    return []


def _test_write(settings: Settings, name: str) -> int:
    """Return the index of a new log entry. On an idle cluster, nothing else reveals a hung disk."""
    try:
        return settings.client.cluster.commit_no_op()
    except UnavailableError as error:
        raise click.ClickException(f"do not stop {name}: a test write failed: {error}") from None


def _working_leader(settings: Settings, members: Sequence[Member]) -> NodeStatus | None:
    """Ask every member, because a leader with a hung disk never learns that it was replaced."""
    nodes = (_status_at(settings, member.client_address, {}) for member in members)
    leaders = [node for node in nodes if node and node.role == "leader" and not node.problem]
    return max(leaders, key=lambda node: node.term, default=None)


def _why_not_counted(settings: Settings, member: Member, index: int) -> str:
    """Return why a member, as the leader reported it, cannot be relied on for a quorum."""
    if not member.connected:
        return "is not connected to the leader"
    deadline_s = time.monotonic() + _CATCH_UP_S
    while True:
        node = _status_at(settings, member.client_address, {})
        if node is None or node.node_uuid != member.node_uuid:
            return "is unreachable"
        if node.lifecycle != "serving" or node.problem:
            return f"is not ready: {node.problem or node.lifecycle}"
        if corruption := known_corruption(node):
            return f"may stop at any time, because {corruption}"
        if node.directory_fault:
            return f"may stop at any time, because it {node.directory_fault}"
        if node.applied_index >= index and not member.lagging:
            return ""
        if member.lagging or time.monotonic() > deadline_s:
            return "is lagging behind the leader"
        time.sleep(_CATCH_UP_POLL_S)


@command(group=cluster, namespaced=False)
def members(settings: Settings) -> None:
    """List the members, as seen by the node that responds."""
    _show_members(settings, settings.client.cluster.status().members)


def _show_members(settings: Settings, members: Sequence[Member]) -> None:
    settings.show_table(
        ("NAME", "CLIENT_ADDRESS", "PEER_ADDRESS", "VOTER", "UUID"),
        members,
        lambda member: (
            *(member.name, member.client_address, member.peer_address),
            *("yes" if member.voter else "no", member.node_uuid),
        ),
    )


@command("peer_address", group=cluster, namespaced=False)
def add(settings: Settings, peer_address: str) -> None:
    """Add the node at PEER_ADDRESS (host:port).

    First start the node with --join, --peer-listen and an empty data directory. This command then
    waits until it has caught up and is a voting member.
    """
    _check_peer_address(peer_address)
    member = None
    last_phase = ""
    output.note(f"waiting up to 2 minutes for {peer_address} to respond and to find this cluster")
    with output.live_line() as show:
        for step in _add(settings.client, peer_address):
            member = step.member or member
            if step.phase == "snapshot" and not step.bytes_total:
                continue  # the snapshot is not ready yet
            show(_progress(step))
            if step.phase != last_phase and not sys.stderr.isatty():
                output.note(_progress(step))
            last_phase = step.phase
    if member is None:
        raise click.ClickException(
            f"the leader did not confirm that the node at {peer_address} is a voter; check "
            "`cluster members`"
        )
    settings.show({"member": member}, f"{member.name} is now a voting member")


def _check_peer_address(text: str) -> None:
    """Reject what cannot be an address before a wait is announced. The leader checks the rest."""
    scheme, separator, _ = text.partition("://")
    if separator:
        raise click.UsageError(f"write {text!r} as host:port, without {scheme}://")
    address = _HOST_AND_PORT.fullmatch(text)
    if not (address and 0 < int(address["port"]) < 65536):
        raise click.UsageError(
            f"{text!r} is not host:port. Give the new node's --peer-listen address, such as"
            " 10.0.0.4:51051 or [::1]:51051; the node supplies its own name"
        )


def _add(client: Statehouse, peer_address: str) -> Iterator[AddProgress]:
    """Add the node, retrying with the next leader if an election interrupts."""
    for attempt in range(1, ADD_ATTEMPTS_MAX + 1):
        started = False
        try:
            for step in client.cluster.add_member(peer_address):
                started = True
                yield step
            return
        except UnavailableError:
            if not started or attempt == ADD_ATTEMPTS_MAX:
                raise
        except MembershipError:
            # The interrupted attempt may have succeeded.
            members = client.cluster.status().members if attempt > 1 else ()
            added = [node for node in members if node.voter and node.peer_address == peer_address]
            if not added:
                raise
            yield AddProgress("voting", 0, 0, 0, added[0])
            return


def _progress(step: AddProgress) -> str:
    if step.phase == "preparing":
        return "the leader is creating a snapshot"
    if step.phase == "snapshot":
        percent = 100 * step.bytes_sent // max(step.bytes_total, 1)
        return f"sending the snapshot: {step.bytes_sent} of {step.bytes_total} bytes ({percent} %)"
    if step.phase == "catching_up":
        return f"catching up: {step.entries_behind} log entries behind"
    return "promoted to voter"


@command("peer_address", group=cluster, namespaced=False)
def update(settings: Settings, peer_address: str) -> None:
    """Record the new addresses of the member at PEER_ADDRESS (host:port).

    Start the member with its new settings first.
    """
    member = settings.client.cluster.update_member(peer_address)
    settings.show(
        {"member": member},
        f"{member.name} is now at {member.client_address} for clients and {member.peer_address} "
        "for peers",
    )


@command("name", group=cluster, namespaced=False)
def remove(settings: Settings, name: str) -> None:
    """Remove the member NAME. A leader transfers leadership first.

    Removal is permanent for the member's data directory: to add the node again, empty that
    directory first. The node's process keeps running until you stop it.
    """
    remaining = settings.client.cluster.remove_member(name)
    if not settings.json:
        output.line(f"{name} is no longer a member")
    _show_members(settings, remaining)


@command(group=cluster, name="transfer-leader", namespaced=False)
@click.argument("name", default="")
def transfer_leader(settings: Settings, name: str) -> None:
    """Transfer leadership to another member.

    NAME defaults to the most up-to-date member. Writes pause until it has taken over. On a slow
    link, that can take up to 30 s.
    """
    with output.live_line() as show:
        show("transferring leadership; writes pause meanwhile, and Ctrl-C does not cancel it")
        leader = settings.client.cluster.transfer_leadership(name or None)
    document = {"leader_name": leader.name, "leader_address": leader.address, "term": leader.term}
    settings.show(document, f"{leader.name} is the leader in term {leader.term}")


@command(namespaced=False)
def health(settings: Settings) -> None:
    """Check that a node is serving and has a leader.

    Exits with code 1 otherwise, or if the leader rejects writes. To check everything, use
    `cluster status`.
    """
    status = settings.client.health()
    node = settings.client.cluster.status()
    leader = _leader_status(settings, node)
    if leader is not None and leader.write_rejection:
        status, problem = "read-only", f"writes are rejected: {leader.write_rejection}"
    elif damage := _damage_of(node) or _damage_of(leader):
        # It stays ready, because it serves its intact data.
        status, problem = "corrupt", damage
    elif leader is None or leader.write_rejection is None:
        problem = "the leader did not say whether it accepts writes"
    else:
        settings.show({"status": status}, "✓ Daemon is healthy")
        return
    settings.show(
        {"status": status, "problem": problem},
        f"Daemon is serving reads, but {problem}."
        f" Run `{suggestions.cluster_command('cluster status')}`",
    )
    if status == "read-only":
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _damage_of(node: NodeStatus | None) -> str:
    if node is not None and (damage := node.corruption or node.failed_verification):
        return f"on {node.name}, {damage}"
    return ""


def _leader_status(settings: Settings, node: NodeStatus | None) -> NodeStatus | None:
    """Return the leader's status, or None if no node responds as the leader."""
    if node is not None and node.role != "leader" and node.leader_address:
        node = _status_at(settings, node.leader_address, {})
    return node if node is not None and node.role == "leader" else None


@command(namespaced=False)
def version(settings: Settings) -> None:
    """Show the server version."""
    number, git_sha = settings.client.version()
    document = {"version": number, "git_sha": git_sha}
    settings.show(document, f"Version: {number}\nGit SHA: {git_sha}")
