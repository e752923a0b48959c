"""Administrative operations on a cluster, including operator mistakes.

Every step preserves quorum. Steps choose their targets with `rng`, so a seed reproduces a run.
"""

import re
import signal
from random import Random

from statehouse import Statehouse
from tests.administration.site import Node, Site, copy_disk
from tests.helpers import members
from tests.helpers.waiting import eventually

CHANGE_TIMEOUT_S = 60.0
MEMBERS_MAX = 5


def add(site: Site, rng: Random) -> None:
    """Add a node on the first free machine, first removing one if the cluster is full."""
    if len(site.members) == MEMBERS_MAX:
        remove_and_stop(site, rng)
    node = site.node(site.new_name(), "--join")
    node.start()
    _add(site, node)


def remove_and_leave_running(site: Site, rng: Random) -> None:
    """Remove a member, possibly the leader, and leave its process running."""
    site.leave_running(_remove(site, _removable_member(site, rng)))


def remove_and_stop(site: Site, rng: Random) -> None:
    """Remove and stop a member, so that its address can be reused."""
    _remove(site, _removable_member(site, rng)).end()


def remove_crashed_member(site: Site, rng: Random) -> None:
    """Kill a member, remove it, and then restart it."""
    name = _removable_member(site, rng)
    site.members[name].end(signal.SIGKILL)
    node = _remove(site, name)
    node.start()
    site.leave_running(node)


def replace(site: Site, rng: Random) -> None:
    """Replace a lost member with a new node at the same address."""
    name = rng.choice(sorted(site.members))
    site.members[name].end(signal.SIGKILL)
    _remove(site, name)
    add(site, rng)


def swap_while_another_is_down(site: Site, rng: Random) -> None:
    """Add one member and remove another while a third is down, then restart the third."""
    if len(site.members) == MEMBERS_MAX:
        # Shrink first, because `add` might otherwise remove the node that is down.
        remove_and_stop(site, rng)
    down = site.members[_removable_member(site, rng)]
    down.end()
    add(site, rng)
    removed_name = rng.choice(sorted(set(site.members) - {down.name}))
    site.leave_running(_remove(site, removed_name))
    down.start()


def rolling_restart(site: Site, rng: Random) -> None:
    """Restart the members one at a time, waiting for the cluster to settle in between."""
    for node in list(site.members.values()):
        node.end()
        node.start()
        site.settle()


def kill_all(site: Site, rng: Random) -> None:
    """Kill all members at once and restart them."""
    for node in site.members.values():
        node.end(signal.SIGKILL)
    for node in site.members.values():
        node.start()


def wipe_a_disk(site: Site, rng: Random) -> None:
    """Restart a member with an empty disk under its old name, then replace it."""
    name = rng.choice(sorted(site.members))
    member = site.members[name]
    member.end(signal.SIGKILL)
    wiped_node = site.node(name, "--join", machine=member.machine)
    _must_not_serve(site, wiped_node)
    wiped_node.end(signal.SIGKILL)
    _remove(site, name)
    add(site, rng)


def restore_an_old_copy(site: Site, rng: Random) -> None:
    """Roll back a member's data directory; it must be rejected, and is then replaced."""
    name = rng.choice(sorted(site.members))
    node = site.members[name]
    node.end()
    copy = node.data.with_name(f"{node.data.name}-copy")
    copy_disk(node.data, copy)
    node.start()
    site.settle()
    site.wait_acknowledged(node)
    node.end()
    copy_disk(copy, node.data)
    _must_not_serve(site, node)
    node.end(signal.SIGKILL)
    _remove(site, name)
    add(site, rng)


def clone_the_cluster(site: Site, rng: Random) -> None:
    """Clone the whole cluster and start the clones alongside the original."""
    for node in site.members.values():
        node.end()
    clones = []
    for node in site.members.values():
        clones.append(
            site.node(node.name, *node.arguments, machine=site.free_machine() + len(clones))
        )
        copy_disk(node.data, clones[-1].data)
    for node in site.members.values():
        node.start()
    site.settle()
    for clone in clones:
        _must_not_serve(site, clone)
    for clone in clones:
        clone.end(signal.SIGKILL)


def clone_a_member(site: Site, rng: Random) -> None:
    """Start a clone of a member, as when testing a backup; the original must keep serving."""
    node = site.members[rng.choice(sorted(site.members))]
    node.end()
    clone = site.node(node.name, *node.arguments)
    copy_disk(node.data, clone.data)
    node.start()
    site.settle()
    _must_not_serve(site, clone)
    clone.end(signal.SIGKILL)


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


def _client(site: Site) -> Statehouse:
    return Statehouse(site.endpoints, timeout=CHANGE_TIMEOUT_S)


def _write(site: Site) -> None:
    with _client(site) as client:
        client.transact(
            lambda tx: tx.write("operator", "step", (tx.get("operator", "step") or 0) + 1)
        )


def _add(site: Site, node: Node) -> None:
    eventually(node.status, timeout_s=CHANGE_TIMEOUT_S, description=f"the status of {node.name}")
    with _client(site) as client:
        members.add(client, node.peer_address)
    site.members[node.name] = node


def _removable_member(site: Site, rng: Random) -> str:
    """Choose a member, first growing the cluster so that it keeps quorum without two nodes."""
    if len(site.members) == 3:
        add(site, rng)
    return rng.choice(sorted(site.members))


def _remove(site: Site, name: str) -> Node:
    with _client(site) as client:
        members.remove(client, name)
    return site.members.pop(name)


def _must_not_serve(site: Site, node: Node) -> None:
    """Start a node that must be rejected, and check that the cluster keeps accepting writes."""
    rejection = re.compile(rf"{node.name}\b.*(not the one|older copy|two processes)")

    def is_rejected() -> bool:
        return not node.runs() or any(rejection.search(line) for line in site.new_lines())

    site.new_lines()
    node.start()
    eventually(
        is_rejected,
        timeout_s=CHANGE_TIMEOUT_S,
        description=f"{node.name} on {node.data} to be rejected",
    )
    _write(site)
    status = node.status()
    assert status is None or status.role != "leader", f"{node.name} on {node.data} leads"
