"""Administrative operations under load: restarts, leadership transfers, membership changes."""

from collections.abc import Callable

from statehouse import Statehouse, StatehouseError
from tests.chaos.cluster import (
    Cluster,
    Node,
    StateNotReachedError,
    copy_disk,
    lose_disk,
    restore_disk,
)
from tests.chaos.faults import Fault
from tests.chaos.system_faults import transfer_leadership

CHANGE_TIMEOUT_S = 60.0
RECOVERY_TIMEOUT_S = 60.0


class Operation(Fault):
    """A planned operation, which is complete when `inject` returns."""

    def hold(self, cluster: Cluster) -> None:
        """Return immediately."""


class LeadershipTransfer(Operation):
    kind = "leadership transfer"
    alarms = ()

    def inject(self, cluster: Cluster) -> str:
        leader = cluster.wait_leader()
        target = self.other(cluster, leader)
        transfer_leadership(cluster, target)
        return f"{leader.name} to {target.name}"


class RollingRestart(Operation):
    """Restart the nodes one at a time, waiting for the cluster to recover in between."""

    kind = "rolling restart"

    def inject(self, cluster: Cluster) -> str:
        for node in cluster.members:
            cluster.stop(node)
            cluster.start(node)
            timeout_message = f"{node.name} does not serve again"
            cluster.wait_until(cluster.serving, timeout_message, RECOVERY_TIMEOUT_S)
        return "every node in turn"


class ReplaceMember(Operation):
    """Remove a node that lost its disk and add a new one under a new name."""

    kind = "replace a member"

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        cluster.kill(node)
        lose_disk(node)
        return f"{node.name} by {replace(cluster, node).name}"


class StaleDataDirectory(Operation):
    """Roll back a member's data directory. The node must be rejected, and is then replaced."""

    kind = "stale data directory"

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        cluster.stop(node)
        copy = copy_disk(node)
        cluster.start(node)
        timeout_message = f"{node.name} does not serve again"
        cluster.wait_until(cluster.serving, timeout_message, RECOVERY_TIMEOUT_S)
        self._wait_until_acknowledged(cluster, node)
        cluster.stop(node)
        restore_disk(node, copy)
        cluster.start(node)
        cluster.wait_exited(node, (1,), RECOVERY_TIMEOUT_S)
        return f"{node.name} by {replace(cluster, node).name}"

    def _wait_until_acknowledged(self, cluster: Cluster, node: Node) -> None:
        """Wait until the restarted node has acknowledged an entry that the copy lacks.

        Until then, the rollback loses nothing that it acknowledged and need not be detected.
        """
        last_indexes: list[int] = []
        """The last log index at each poll. The copy has no entry beyond the first of these."""

        def has_acknowledged() -> bool:
            node_status, leader_status = cluster.status(node), cluster.status(cluster.wait_leader())
            if node_status is None or leader_status is None:
                return False
            last_indexes.append(node_status.log_last_index)
            return any(
                m.name == node.name and m.match_index > last_indexes[0]
                for m in leader_status.members
            )

        cluster.wait_until(has_acknowledged, "no new entry was acknowledged", RECOVERY_TIMEOUT_S)


class GrowAndShrink(Operation):
    """Add a member, then remove another, possibly the leader, while it is running."""

    kind = "grow and shrink"

    def inject(self, cluster: Cluster) -> str:
        spare = cluster.spare()
        cluster.start(spare)
        add(cluster, spare)
        node = self.victim(cluster)
        remove(cluster, node)
        cluster.mark_removed(node)
        return f"{spare.name} added, {node.name} removed"


def replace(cluster: Cluster, node: Node) -> Node:
    """Remove a stopped member and add a new one."""
    remove(cluster, node)
    cluster.mark_removed(node)
    spare = cluster.spare()
    cluster.start(spare)
    add(cluster, spare)
    return spare


def add(cluster: Cluster, node: Node) -> None:
    """Add a joining node, retrying until it is a voter."""
    timeout_message = f"{node.name} does not respond"
    cluster.wait_until(lambda: cluster.status(node) is not None, timeout_message, CHANGE_TIMEOUT_S)

    def change(client: Statehouse) -> None:
        for _ in client.cluster.add_member(node.peer_address):
            pass

    cluster.wait_until(
        lambda: _try_change(cluster, node, change, should_vote=True),
        f"{node.name} was not added",
        CHANGE_TIMEOUT_S,
    )


def remove(cluster: Cluster, node: Node) -> None:
    """Remove a member, retrying until it is no longer a voter."""
    cluster.wait_until(
        lambda: _try_change(
            cluster, node, lambda c: c.cluster.remove_member(node.name), should_vote=False
        ),
        f"{node.name} was not removed",
        CHANGE_TIMEOUT_S,
    )


def _try_change(
    cluster: Cluster, node: Node, change: Callable[[Statehouse], object], *, should_vote: bool
) -> bool:
    if _is_voter(cluster, node) == should_vote:
        return True
    others = ",".join(other.client_address for other in cluster.members if other is not node)
    with Statehouse(others, timeout=15.0) as client:
        try:
            change(client)
        except StatehouseError:
            return False
    return _is_voter(cluster, node) == should_vote


def _is_voter(cluster: Cluster, node: Node) -> bool:
    try:
        status = cluster.status(cluster.wait_leader())
    except StateNotReachedError:
        return False
    members = () if status is None else status.members
    return any(member.name == node.name and member.voter for member in members)
