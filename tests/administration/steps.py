"""Administrative operations on a cluster, including operator mistakes.

Every step preserves quorum. Steps choose their targets with `rng`, so a seed reproduces a run.
"""

import re
import signal
from random import Random

from statehouse import Statehouse
from tests.administration.deployment import Deployment, Node, copy_disk
from tests.helpers import members
from tests.helpers.waiting import eventually

CHANGE_TIMEOUT_S = 60.0
MEMBERS_MAX = 5


def add(deployment: Deployment, rng: Random) -> None:
    """Add a node on the first free machine, first removing one if the cluster is full."""
    if len(deployment.members) == MEMBERS_MAX:
        remove_and_stop(deployment, rng)
    node = deployment.node(deployment.new_name(), "--join")
    node.start()
    _add(deployment, node)


def remove_and_leave_running(deployment: Deployment, rng: Random) -> None:
    """Remove a member, possibly the leader, and leave its process running."""
    deployment.leave_running(_remove(deployment, _removable_member(deployment, rng)))


def remove_and_stop(deployment: Deployment, rng: Random) -> None:
    """Remove and stop a member, so that its address can be reused."""
    _remove(deployment, _removable_member(deployment, rng)).stop()


def remove_crashed_member(deployment: Deployment, rng: Random) -> None:
    """Kill a member, remove it, and then restart it."""
    name = _removable_member(deployment, rng)
    deployment.members[name].stop(signal.SIGKILL)
    node = _remove(deployment, name)
    node.start()
    deployment.leave_running(node)


def replace(deployment: Deployment, rng: Random) -> None:
    """Replace a lost member with a new node at the same address."""
    name = rng.choice(sorted(deployment.members))
    deployment.members[name].stop(signal.SIGKILL)
    _remove(deployment, name)
    add(deployment, rng)


def swap_while_another_is_down(deployment: Deployment, rng: Random) -> None:
    """Add one member and remove another while a third is down, then restart the third."""
    if len(deployment.members) == MEMBERS_MAX:
        # Shrink first, because `add` might otherwise remove the node that is down.
        remove_and_stop(deployment, rng)
    down = deployment.members[_removable_member(deployment, rng)]
    down.stop()
    add(deployment, rng)
    removed_name = rng.choice(sorted(set(deployment.members) - {down.name}))
    deployment.leave_running(_remove(deployment, removed_name))
    down.start()


def rolling_restart(deployment: Deployment, rng: Random) -> None:
    """Restart the members one at a time, waiting for the cluster to settle in between."""
    for node in list(deployment.members.values()):
        node.stop()
        node.start()
        deployment.settle()


def kill_all(deployment: Deployment, rng: Random) -> None:
    """Kill all members at once and restart them."""
    for node in deployment.members.values():
        node.stop(signal.SIGKILL)
    for node in deployment.members.values():
        node.start()


def wipe_a_disk(deployment: Deployment, rng: Random) -> None:
    """Restart a member with an empty disk under its old name, then replace it."""
    name = rng.choice(sorted(deployment.members))
    member = deployment.members[name]
    member.stop(signal.SIGKILL)
    wiped_node = deployment.node(name, "--join", machine=member.machine)
    _must_not_serve(deployment, wiped_node)
    wiped_node.stop(signal.SIGKILL)
    _remove(deployment, name)
    add(deployment, rng)


def restore_an_old_copy(deployment: Deployment, rng: Random) -> None:
    """Roll back a member's data directory; it must be rejected, and is then replaced."""
    name = rng.choice(sorted(deployment.members))
    node = deployment.members[name]
    node.stop()
    copy = node.data.with_name(f"{node.data.name}-copy")
    copy_disk(node.data, copy)
    node.start()
    deployment.settle()
    deployment.wait_acknowledged(node)
    node.stop()
    copy_disk(copy, node.data)
    _must_not_serve(deployment, node)
    node.stop(signal.SIGKILL)
    _remove(deployment, name)
    add(deployment, rng)


def clone_the_cluster(deployment: Deployment, rng: Random) -> None:
    """Clone the whole cluster and start the clones alongside the original."""
    for node in deployment.members.values():
        node.stop()
    clones: list[Node] = []
    for node in deployment.members.values():
        machine = deployment.free_machine(others=clones)
        clones.append(deployment.node(node.name, *node.arguments, machine=machine))
        copy_disk(node.data, clones[-1].data)
    for node in deployment.members.values():
        node.start()
    deployment.settle()
    try:
        for clone in clones:
            _must_not_serve(deployment, clone)
    finally:
        for clone in clones:
            clone.stop(signal.SIGKILL)


def clone_a_member(deployment: Deployment, rng: Random) -> None:
    """Start a clone of a member, as when testing a backup; the original must keep serving."""
    node = deployment.members[rng.choice(sorted(deployment.members))]
    node.stop()
    clone = deployment.node(node.name, *node.arguments)
    copy_disk(node.data, clone.data)
    node.start()
    deployment.settle()
    _must_not_serve(deployment, clone)
    clone.stop(signal.SIGKILL)


CHANGES = (add, remove_and_leave_running, replace, swap_while_another_is_down)
MORE_CHANGES = (*CHANGES, remove_and_stop, remove_crashed_member)
DISRUPTIONS = (
    rolling_restart,
    kill_all,
    wipe_a_disk,
    restore_an_old_copy,
    clone_a_member,
    clone_the_cluster,
)


def _client(deployment: Deployment) -> Statehouse:
    return Statehouse(deployment.endpoints, timeout=CHANGE_TIMEOUT_S)


def _write(deployment: Deployment) -> None:
    with _client(deployment) as client:
        client.transact(
            lambda tx: tx.write("operator", "step", (tx.get("operator", "step") or 0) + 1)
        )


def _add(deployment: Deployment, node: Node) -> None:
    eventually(node.status, timeout_s=CHANGE_TIMEOUT_S, description=f"the status of {node.name}")
    with _client(deployment) as client:
        members.add(client, node.peer_address)
    deployment.members[node.name] = node


def _removable_member(deployment: Deployment, rng: Random) -> str:
    """Choose a member, first growing the cluster so that it keeps quorum without two nodes."""
    if len(deployment.members) == 3:
        add(deployment, rng)
    return rng.choice(sorted(deployment.members))


def _remove(deployment: Deployment, name: str) -> Node:
    with _client(deployment) as client:
        members.remove(client, name)
    return deployment.members.pop(name)


def _must_not_serve(deployment: Deployment, node: Node) -> None:
    """Start a node that must be rejected, and check that the cluster keeps accepting writes."""
    rejection = re.compile(rf"{node.name}\b.*(not the one|older copy|two processes)")

    def is_rejected() -> bool:
        return not node.runs() or any(rejection.search(line) for line in deployment.new_lines())

    deployment.new_lines()
    node.start()
    eventually(
        is_rejected,
        timeout_s=CHANGE_TIMEOUT_S,
        description=f"{node.name} on {node.data} to be rejected",
    )
    _write(deployment)
    status = node.status()
    assert status is None or status.role != "leader", f"{node.name} on {node.data} leads"
