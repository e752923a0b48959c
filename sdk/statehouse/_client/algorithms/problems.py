"""Derives a cluster's problems from the statuses of its nodes.

`statehousectl cluster status`, its JSON and the console all show this one list. It covers each rule
of deploy/monitoring/alerts.yml that is about the nodes' current state, with the same thresholds.
What a node did not report is listed as unknown, and a cluster with an unknown is not healthy.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final, Literal

from statehouse._shared.node_messages import NOT_ADDED
from statehouse._shared.suggestions import cluster_command
from statehouse.models.cluster import Member, NodeStatus
from statehouse.models.state import Model

Severity = Literal["error", "unknown", "warning"]
_SEVERITIES: Final = ("error", "unknown", "warning")

_HISTORY_CONFIRMED_AGE_S_MAX: Final = 600
_RETENTION_PASS_AGE_S_MAX: Final = 2 * 86_400
_CERTIFICATE_WARNING_S: Final = 14 * 86_400
RENEWAL_S: Final = 10.0
"""The files of a renewal arrive one by one, so a node may refuse them for this long."""

# Sections of the runbook. Most are named after their alert.
_DOWN: Final = "docs/runbook.md#statehousedown"
_UNRESPONSIVE: Final = "docs/runbook.md#statehousenodeunresponsive"
_NO_LEADER: Final = "docs/runbook.md#statehousenoleader"
_QUORUM_AT_RISK: Final = "docs/runbook.md#statehousequorumatrisk"
_TWO_VOTERS: Final = "docs/runbook.md#statehousetwovoters"
_MEMBER_DOWN: Final = "docs/runbook.md#statehousememberdown"
_LINK_DOWN: Final = "docs/runbook.md#statehouselinkdown"
_LAG: Final = "docs/runbook.md#statehousereplicationlag"
_STALLED: Final = "docs/runbook.md#statehousenodestalled"
_DISK_FULL: Final = "docs/runbook.md#statehousediskfull"
_UNWRITABLE: Final = "docs/runbook.md#statehousedirectoryunwritable"
_NOT_CONFIRMED: Final = "docs/runbook.md#statehousehistorynotconfirmed"
_CORRUPT: Final = "docs/runbook.md#statehousedatacorrupt"
_EXPIRY_STOPPED: Final = "docs/runbook.md#statehouseexpirystopped"
_RETENTION_BEHIND: Final = "docs/runbook.md#statehouseretentionbehind"
_BLOCKING_CURSOR: Final = "docs/runbook.md#statehousecursorblocksretention"
_PURGE_OVERDUE: Final = "docs/runbook.md#statehousepurgeoverdue"
_CERTIFICATE: Final = "docs/runbook.md#statehousecertificateexpiring"
_CERTIFICATE_REFUSED: Final = "docs/runbook.md#statehousecertificaterefused"
_CONNECTION_LIMIT: Final = "docs/runbook.md#statehouseconnectionlimit"
_NODE_PROBLEMS: Final = "docs/runbook.md#node-problems"
_NO_DATA: Final = "docs/runbook.md#nodes-say-initialize-or-restore"
_DISAGREEMENT: Final = "docs/runbook.md#nodes-disagree"
_SETTINGS_DIFFER: Final = "docs/runbook.md#settings-differ"
_TWO_CLUSTERS: Final = "docs/runbook.md#the-url-lists-two-clusters"
_NOT_REPORTED: Final = "docs/runbook.md#a-state-is-unknown"

_REPLACE_MEMBER: Final = "Replace that member; if it is the only one, restore a backup"
REPLACE_CORRUPT_MEMBER: Final = f"{_REPLACE_MEMBER} ({_CORRUPT})"
"""The advice for commands that meet a corrupt member."""


@dataclass(frozen=True, slots=True)
class Problem(Model):
    """Something that keeps a cluster from doing its job, or soon may.

    Attributes:
        severity: An `error` or an `unknown` makes the cluster unhealthy; a `warning` does not.
        node: The member concerned, or empty if it is the whole cluster.
        summary: A few words, for a status bar.
        message: What is wrong, and what to do.
        runbook: The section of the runbook about it.
    """

    severity: Severity
    node: str
    summary: str
    message: str
    runbook: str


@dataclass(frozen=True, slots=True)
class Survey:
    """The result of asking every member for its status.

    Attributes:
        first: The status of the node that supplied the member list.
        nodes: The status of each member by name, or None if it did not respond.
        unreachable: The error for each address that did not respond.
        others: The statuses of the configured endpoints that are not a member's address.
    """

    first: NodeStatus
    nodes: Mapping[str, NodeStatus | None]
    unreachable: Mapping[str, str]
    others: Sequence[NodeStatus] = ()

    @property
    def responding(self) -> list[NodeStatus]:
        return [node for node in self.nodes.values() if node is not None]

    @property
    def ready(self) -> list[NodeStatus]:
        """The nodes whose view is current. A stalled one still reports what it knew before."""
        return [node for node in self.responding if not node.problem]

    @property
    def serving(self) -> list[NodeStatus]:
        """The nodes that take part in a cluster. A removed one still lists its former peers."""
        return [node for node in self.responding if node.lifecycle == "serving"]

    @property
    def leader_names(self) -> list[str]:
        """The names that the ready nodes give for the leader."""
        return sorted({node.leader_name for node in self.ready if node.leader_name})

    @property
    def leaders(self) -> list[NodeStatus]:
        """The ready nodes that say that they lead."""
        return [node for node in self.ready if node.role == "leader"]


def find_problems(survey: Survey, *, now_s: float) -> list[Problem]:
    """Return all problems, errors first. `now_s` is the Unix time, for certificates."""
    problems: list[Problem] = []
    for leader in survey.leaders:
        problems += _reported_by_leader(leader, survey)
    for name, node in survey.nodes.items():
        if node is not None:
            problems += _storage_problems(name, node)
            problems += _service_problems(name, node, survey)
            problems += _certificate_problems(name, node, now_s)
            problems += _connection_limit_problems(name, node)
    for member in survey.first.members:
        problems += _connection_problems(member, survey)
    problems += _link_problems(survey)
    problems += _nodes_not_added(survey)
    problems += _disagreements(survey)
    problems += _differing_settings(survey)
    problems += _leadership_problems(survey)
    for leader in survey.leaders:
        problems += _quorum_problems(leader)
    return sorted(problems, key=lambda problem: _SEVERITIES.index(problem.severity))


def is_healthy(problems: Sequence[Problem]) -> bool:
    """Whether a cluster with these problems is known to do its job."""
    return all(problem.severity == "warning" for problem in problems)


def no_node_responds(error: str) -> Problem:
    """The only problem of a cluster about which nothing is known."""
    return Problem("error", "", "no node is reachable", f"no node responds: {error}", _DOWN)


def _corrupt_data(name: str, corruption: str) -> Problem:
    """The problem of a member that has found this corruption."""
    message = f"on {name}, {corruption}. {_REPLACE_MEMBER}"
    return Problem("error", name, f"corrupt data on {name}", message, _CORRUPT)


# -- One node


def known_corruption(node: NodeStatus) -> str:
    """What the node has found to be corrupt, in a file or in its history; "" if nothing."""
    return node.corruption or node.failed_verification or ""


def state_of(node: NodeStatus) -> str:
    """The node's state in a word or two."""
    if known_corruption(node):
        return "corrupt"
    if node.lifecycle != "serving":
        return node.lifecycle
    if node.stalled_s or (node.leader_name and node.problem):
        return "not ready"
    return "disk full" if _is_disk_full(node) else "serving"


def free_space_text(node: NodeStatus) -> str:
    """The free space on the node's disk, such as `1.5 GiB`."""
    return "unknown" if node.disk_free_bytes is None else _size_text(node.disk_free_bytes)


def _size_text(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.1f} GiB" if size_bytes >= 2**30 else f"{size_bytes // 2**20} MiB"


def _is_disk_full(node: NodeStatus) -> bool:
    if node.disk_free_bytes is None or node.disk_reserve_bytes is None:
        return False
    return node.disk_free_bytes < node.disk_reserve_bytes


def _storage_problems(name: str, node: NodeStatus) -> Iterator[Problem]:
    if corruption := known_corruption(node):
        yield _corrupt_data(name, corruption)
    if node.directory_fault:
        message = f"{name} may stop at any time, because it {node.directory_fault}"
        yield Problem("error", name, f"unwritable directory on {name}", message, _UNWRITABLE)
    if node.disk_reserve_bytes is not None and _is_disk_full(node):
        message = (
            f"the disk of {name} is full: {free_space_text(node)} are free, and its reserve is "
            f"{_size_text(node.disk_reserve_bytes)}. Free up space, or enlarge the disk"
        )
        yield Problem("error", name, f"disk full on {name}", message, _DISK_FULL)
    elif node.disk_free_bytes is None and node.lifecycle == "serving":
        message = f"{name} has not measured its free disk space yet"
        yield Problem("unknown", name, f"state of {name} unknown", message, _NOT_REPORTED)
    age_s = node.history_confirmed_age_s
    if age_s is not None and age_s > _HISTORY_CONFIRMED_AGE_S_MAX:
        message = (
            f"no quorum has confirmed the history of {name} for {age_s // 60:.0f} minutes: run "
            f"`{cluster_command('verify')}`"
        )
        yield Problem("error", name, f"history of {name} unconfirmed", message, _NOT_CONFIRMED)
    if node.purge_overdue_s:
        message = (
            f"history that retention trimmed over {node.purge_deadline_days} day(s) ago is still "
            f"in the files of {name}: its log says what the purge is waiting for"
        )
        yield Problem("warning", name, f"purge overdue on {name}", message, _PURGE_OVERDUE)


def _service_problems(name: str, node: NodeStatus, survey: Survey) -> Iterator[Problem]:
    """Yield the first reason why the node at a member's address does not serve as that member."""

    def not_serving(reason: str, runbook: str) -> Problem:
        return Problem("error", name, f"{name} is not serving", f"{name} {reason}", runbook)

    uuids = {member.name: member.node_uuid for member in survey.first.members}
    is_another_node = uuids.get(name, node.node_uuid) != node.node_uuid
    if node.lifecycle == "joining" and is_another_node:
        yield not_serving(
            "has a different data directory than the one registered: if its volume is not mounted, "
            f"mount it; otherwise run `cluster remove {name}`, then `cluster add` with its peer "
            "address",
            _MEMBER_DOWN,
        )
    elif node.lifecycle == "joining":
        reason = (
            f"is waiting to be added: run `{cluster_command('cluster add')}` with its peer address"
        )
        yield not_serving(reason, _MEMBER_DOWN)
    elif node.lifecycle == "forming":
        yield not_serving(
            f"has no data: initialize or restore. Run `{cluster_command('cluster init')}` only for"
            " a new cluster",
            _NO_DATA,
        )
    elif node.lifecycle == "removed":
        members = [f"{other.name} at {other.address}" for other in survey.serving]
        reason = f"was removed from its cluster: connect to {' or '.join(members) or 'a member'}"
        yield not_serving(f"{reason} instead", _MEMBER_DOWN)
    elif node.lifecycle != "serving":
        yield not_serving(f"is {node.lifecycle} and not serving", _MEMBER_DOWN)
    elif node.cluster_id != survey.first.cluster_id:
        yield _cluster_mismatch(survey.first, node)
    elif is_another_node:
        reason = f"was not reached: another node, {node.name}, responds at its address"
        yield not_serving(reason, _MEMBER_DOWN)
    elif node.stalled_s:
        yield not_serving(f"is not ready: {node.problem}", _STALLED)
    elif not node.leader_name:
        # If no node has a leader, that is the cluster's problem, and this one may be healthy.
        if survey.leader_names:
            reason = node.problem or "check its log for unreachable peers"
            yield not_serving(f"has no leader: {reason}", _NO_LEADER)
    elif node.problem:
        yield not_serving(f"is not ready: {node.problem}", _LAG)


def may_be_renewing(node: NodeStatus) -> bool:
    """Whether the node refuses its certificate files, but the rest of them may yet arrive."""
    return bool(node.certificate_fault) and node.certificate_fault_age_s < RENEWAL_S


def why_it_cannot_start(node: NodeStatus, now_s: float) -> str:
    """Why a running node could not start again; "" if nothing is known to prevent that."""
    if node.directory_fault:
        return f"it {node.directory_fault}"
    if node.certificate_fault:
        return node.certificate_fault
    if node.certificate_expires_at and node.certificate_expires_at.timestamp() <= now_s:
        return "its certificate has expired: run `statehousectl cert renew`"
    return ""


def _certificate_problems(name: str, node: NodeStatus, now_s: float) -> Iterator[Problem]:
    if node.certificate_fault and not may_be_renewing(node):
        summary = f"{name} could not start again"
        message = f"{summary}, because it refuses its certificate files: {node.certificate_fault}"
        yield Problem("error", name, summary, message, _CERTIFICATE_REFUSED)
    if node.certificate_expires_at is None:
        return
    remaining_s = node.certificate_expires_at.timestamp() - now_s
    if remaining_s >= _CERTIFICATE_WARNING_S:
        return
    severity: Severity = "warning" if remaining_s > 0 else "error"
    state = "expires within two weeks" if remaining_s > 0 else "has expired"
    summary = f"the certificate of {name} {state}"
    yield Problem(
        severity, name, summary, f"{summary}: run `statehousectl cert renew`", _CERTIFICATE
    )


def _connection_limit_problems(name: str, node: NodeStatus) -> Iterator[Problem]:
    if node.near_connection_limit:
        summary = f"{name} is at or near its connection limit"
        message = f"{summary}: its log names the host that holds the most"
        yield Problem("warning", name, summary, message, _CONNECTION_LIMIT)


def _connection_problems(member: Member, survey: Survey) -> Iterator[Problem]:
    """Yield a problem if this client cannot reach the member, or else if no other member can."""
    name, first = member.name, survey.first
    summary = f"{name} is unreachable"
    error = survey.unreachable.get(member.client_address)
    runbook = _MEMBER_DOWN
    if error is not None and name == first.name:
        message = (
            f"{name} responds at {first.address}, not at its registered address: if it has moved, "
            f"run `{cluster_command('cluster update')}` with its peer address"
        )
    elif error is not None:
        message = f"{summary}, so its state is unknown: {error}"
        if not _is_isolated(member, survey):
            runbook = _UNRESPONSIVE
    elif _is_isolated(member, survey):
        message = f"no other member is connected to {name}: check its log and its peer address"
    else:
        return
    yield Problem("error", name, summary, message, runbook)


def _is_isolated(member: Member, survey: Survey) -> bool:
    connections: list[bool] = []
    for node in survey.serving:
        if node.name != member.name:
            connections += [peer.connected for peer in node.members if peer.name == member.name]
    return bool(connections) and not any(connections)


def broken_links(nodes: Iterable[NodeStatus | None]) -> list[tuple[str, str]]:
    """Return the names of each two live members of which one is not connected to the other."""
    live = [node for node in nodes if node and node.lifecycle == "serving" and not node.stalled_s]
    return [
        (node.name, other.name)
        for node, other in combinations(live, 2)
        if _lacks_link(node, other) or _lacks_link(other, node)
    ]


def _lacks_link(node: NodeStatus, other: NodeStatus) -> bool:
    return any(peer.node_uuid == other.node_uuid and not peer.connected for peer in node.members)


def _link_problems(survey: Survey) -> Iterator[Problem]:
    # An isolated member has a problem that says more.
    isolated = {member.name for member in survey.first.members if _is_isolated(member, survey)}
    for name, other in broken_links(survey.responding):
        if isolated.isdisjoint((name, other)):
            summary = f"{name} and {other} are not connected"
            message = (
                f"{summary}, although both are running: check their logs, their peer addresses and "
                "the network between them"
            )
            yield Problem("error", "", summary, message, _LINK_DOWN)


# -- What only the leader knows


def _reported_by_leader(leader: NodeStatus, survey: Survey) -> Iterator[Problem]:
    if leader.write_rejection:
        message = f"writes are rejected, reads continue: {leader.write_rejection}"
        yield Problem("error", "", "writes are rejected", message, _DISK_FULL)
    if leader.expiry_fault:
        summary = "the clock may be wrong"
        yield Problem("warning", leader.name, summary, leader.expiry_fault, _EXPIRY_STOPPED)
    age_s = leader.retention_pass_age_s
    if age_s is not None and age_s > _RETENTION_PASS_AGE_S_MAX:
        message = (
            f"retention has not finished a pass for {age_s // 86_400:.0f} days, so history is kept "
            "longer than its rules say"
        )
        yield Problem("warning", "", "retention is behind", message, _RETENTION_BEHIND)
    if leader.blocking_cursors:
        # Every user may read a status, so it has no names of namespaces or cursors.
        message = (
            f"{leader.blocking_cursors} cursor(s) keep history for longer than its retention rule "
            f"says: `{cluster_command('cursor list')}` shows those of a namespace, and the leader's"
            " log all"
        )
        yield Problem("warning", "", "a cursor blocks retention", message, _BLOCKING_CURSOR)
    for member in leader.members:
        summary = f"{member.name} is lagging"
        if member.problem:
            message = f"{member.name} cannot install a snapshot: {member.problem}"
            yield Problem("error", member.name, summary, message, _LAG)
        # A member that is unreachable or not ready has a problem that says more.
        node = survey.nodes.get(member.name)
        if member.lagging and node is not None and not node.problem:
            message = f"{member.name} is lagging behind the leader: check its log"
            yield Problem("error", member.name, summary, message, _LAG)


def _quorum_problems(leader: NodeStatus) -> Iterator[Problem]:
    voters = [member for member in leader.members if member.voter]
    failed: list[str] = []
    for voter in voters:
        if voter.name != leader.name and (voter.lagging or not voter.connected):
            failed.append(voter.name)
    quorum = len(voters) // 2 + 1
    if failed and len(voters) - len(failed) <= quorum:
        message = f"without {', '.join(failed)}, the cluster cannot afford to lose another member"
        yield Problem("error", "", "quorum at risk", message, _QUORUM_AT_RISK)
    elif len(voters) == 2:
        message = (
            "the cluster has only two voters, so writes stop if either does: add a third with "
            f"`{cluster_command('cluster add')}`"
        )
        yield Problem("warning", "", "only two voters", message, _TWO_VOTERS)


# -- Comparing the nodes


def _leadership_problems(survey: Survey) -> Iterator[Problem]:
    """Yield a problem unless all nodes name one leader, which confirms that it leads."""
    names = survey.leader_names
    if len({node.cluster_id for node in survey.responding if node.cluster_id}) != 1:
        return  # There is no cluster yet, or there are several; each is a problem of its own.
    if len(names) > 1:
        message = f"nodes disagree on the leader ({', '.join(names)}): try again in a few seconds"
    elif not names:
        message = (
            "the cluster has no leader, so writes fail: start the members that are down, and "
            "restart those that hang"
        )
    elif survey.nodes.get(names[0]) is None:
        message = f"the leader {names[0]} did not respond, so it is unknown whether writes succeed"
        yield Problem("unknown", names[0], "state of the leader unknown", message, _NOT_REPORTED)
        return
    elif [leader.name for leader in survey.leaders] != names:
        message = "a leader election is in progress: try again in a few seconds"
    else:
        return
    yield Problem("error", "", "no leader", message, _NO_LEADER)


def _nodes_not_added(survey: Survey) -> Iterator[Problem]:
    """Yield a warning for each configured endpoint that waits to be added."""
    waiting: list[str] = []
    for node in survey.others:
        # A node that has a member's name cannot be added, and that member has its own problem.
        can_be_added = node.name not in survey.nodes and not _is_foreign(node, survey)
        if node.lifecycle == "joining" and can_be_added:
            waiting.append(node.address)
    member_addresses = {member.client_address for member in survey.first.members}
    for address, error in survey.unreachable.items():
        if NOT_ADDED in error and address not in member_addresses:
            waiting.append(address)
    for address in waiting:
        message = (
            f"the node at {address} is not a member, and waits to be added: run "
            f"`{cluster_command('cluster add')}` with its peer address"
        )
        yield Problem("warning", "", "a node waits to be added", message, _NODE_PROBLEMS)


def _is_foreign(node: NodeStatus, survey: Survey) -> bool:
    return node.cluster_id not in ("", survey.first.cluster_id)


def _disagreements(survey: Survey) -> Iterator[Problem]:
    """Yield other clusters, and the nodes at the same position that differ in their state."""
    for node in survey.others:
        if _is_foreign(node, survey):
            yield _cluster_mismatch(survey.first, node)
    for node, other in combinations(survey.serving, 2):
        if node.cluster_id != other.cluster_id:
            continue
        pair = f"{node.name} and {other.name}"
        if node.commit_ts == other.commit_ts and node.chain_head != other.chain_head:
            message = f"{pair} differ at commit {node.commit_ts}: run `{cluster_command('verify')}`"
            yield Problem("error", "", f"{pair} differ", message, _DISAGREEMENT)
        # A membership entry takes effect when appended, so compare only fully applied logs.
        is_same_log = (
            node.applied_index == node.log_last_index == other.applied_index == other.log_last_index
        )
        if is_same_log and _voters(node) != _voters(other):
            message = (
                f"{pair} have the same log but different members: replace the node whose "
                "`cluster members` is wrong"
            )
            yield Problem("error", "", f"{pair} differ", message, _DISAGREEMENT)


def _differing_settings(survey: Survey) -> Iterator[Problem]:
    """Yield a warning for each shared setting that differs among the members that report it."""
    values: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for node in survey.serving:
        if not _is_foreign(node, survey):
            for setting, value in node.shared_settings.items():
                values[setting][node.name] = value
    for setting, by_member in values.items():
        if len(set(by_member.values())) > 1:
            summary = f"the members differ in {setting}"
            listed = ", ".join(f"{name} has {value!r}" for name, value in by_member.items())
            message = f"{summary}: {listed}. Make it equal, restarting one member at a time"
            yield Problem("warning", "", summary, message, _SETTINGS_DIFFER)


def _voters(node: NodeStatus) -> set[str]:
    return {member.node_uuid for member in node.members if member.voter}


def _cluster_mismatch(first: NodeStatus, other: NodeStatus) -> Problem:
    message = (
        f"{other.name} at {other.address} belongs to cluster {other.cluster_id}, but {first.name} "
        f"to {first.cluster_id}: clients may reach either. Correct the URL, so that it lists only "
        "one cluster. Only if one has replaced the other, stop the nodes of the old one"
    )
    return Problem("error", other.name, "two clusters", message, _TWO_CLUSTERS)
