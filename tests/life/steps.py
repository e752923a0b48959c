"""What operators do to a cluster in its life, the right things and the wrong ones.

Each step leaves the cluster with a majority and ends when it should serve again. A step draws whom
it strikes from `draw`, so that a seed repeats the walk.
"""

from __future__ import annotations

import re
import signal
from random import Random

from statehouse import Statehouse
from tests.helpers import members
from tests.helpers.waiting import eventually
from tests.life.site import Node, Site, copy_disk

CHANGE_TIMEOUT_S = 60.0
MEMBERS_MAX = 5


def add(site: Site, draw: Random) -> None:
    """Adds a node, on the first machine that is free; a large cluster loses one before."""
    if len(site.members) == MEMBERS_MAX:
        remove_and_stop(site, draw)
    node = site.node(site.new_name(), "--join")
    node.start()
    _add(site, node)


def remove_and_leave_running(site: Site, draw: Random) -> None:
    """Removes a member, perhaps the leader, and forgets to stop its process."""
    site.forget(_remove(site, _one(site, draw)))


def remove_and_stop(site: Site, draw: Random) -> None:
    """Removes a member and stops it; its machine and address are used again."""
    _remove(site, _one(site, draw)).end()


def remove_the_dead(site: Site, draw: Random) -> None:
    """A member dies, is removed, and comes back to a cluster that does not want it."""
    name = _one(site, draw)
    site.members[name].end(signal.SIGKILL)
    node = _remove(site, name)
    node.start()
    site.forget(node)


def replace(site: Site, draw: Random) -> None:
    """A member's machine is lost: it is removed, and another comes for it at the same address."""
    name = draw.choice(sorted(site.members))
    site.members[name].end(signal.SIGKILL)
    _remove(site, name)
    add(site, draw)


def swap_while_another_is_down(site: Site, draw: Random) -> None:
    """A member is away while one comes and one goes; it hears of both when it is back."""
    if len(site.members) == MEMBERS_MAX:
        # Before it is away: it might be the one that has to make room.
        remove_and_stop(site, draw)
    down = site.members[_one(site, draw)]
    down.end()
    add(site, draw)
    gone = draw.choice(sorted(set(site.members) - {down.name}))
    site.forget(_remove(site, gone))
    down.start()


def rolling_restart(site: Site, draw: Random) -> None:
    """Every member is stopped and started, the next one when all serve again."""
    for node in list(site.members.values()):
        node.end()
        node.start()
        site.settle()


def kill_all(site: Site, draw: Random) -> None:
    """The power fails everywhere."""
    for node in site.members.values():
        node.end(signal.SIGKILL)
    for node in site.members.values():
        node.start()


def wipe_a_disk(site: Site, draw: Random) -> None:
    """A member comes back with an empty disk under its old name; then it is replaced as advised."""
    name = draw.choice(sorted(site.members))
    old = site.members[name]
    old.end(signal.SIGKILL)
    wiped = site.node(name, "--join", machine=old.machine)
    _must_not_serve(site, wiped)
    wiped.end(signal.SIGKILL)
    _remove(site, name)
    add(site, draw)


def restore_an_old_copy(site: Site, draw: Random) -> None:
    """A member's disk is copied back from before; it must not be believed, and is replaced."""
    name = draw.choice(sorted(site.members))
    node = site.members[name]
    node.end()
    copy = node.data.with_name(f"{node.data.name}-copy")
    copy_disk(node.data, copy)
    node.start()
    site.settle()
    site.remember(node)
    node.end()
    copy_disk(copy, node.data)
    _must_not_serve(site, node)
    node.end(signal.SIGKILL)
    _remove(site, name)
    add(site, draw)


def start_a_copy_of_all(site: Site, draw: Random) -> None:
    """The whole cluster is copied and started a second time elsewhere, beside the first."""
    for node in site.members.values():
        node.end()
    twins = []
    for node in site.members.values():
        twins.append(
            site.node(node.name, *node.arguments, machine=site.free_machine() + len(twins))
        )
        copy_disk(node.data, twins[-1].data)
    for node in site.members.values():
        node.start()
    site.settle()
    for twin in twins:
        _must_not_serve(site, twin)
    for twin in twins:
        twin.end(signal.SIGKILL)


def start_a_copy_beside(site: Site, draw: Random) -> None:
    """Somebody starts a copy of a member elsewhere, as a test of the backup. The member goes on."""
    node = site.members[draw.choice(sorted(site.members))]
    node.end()
    twin = site.node(node.name, *node.arguments)
    copy_disk(node.data, twin.data)
    node.start()
    site.settle()
    _must_not_serve(site, twin)
    twin.end(signal.SIGKILL)


CHANGES = (add, remove_and_leave_running, replace, swap_while_another_is_down)
MORE_CHANGES = (*CHANGES, remove_and_stop, remove_the_dead)
TROUBLE = (
    rolling_restart,
    kill_all,
    wipe_a_disk,
    restore_an_old_copy,
    start_a_copy_beside,
    start_a_copy_of_all,
)


def _client(site: Site) -> Statehouse:
    return Statehouse(site.endpoints, timeout=CHANGE_TIMEOUT_S)


def _write(site: Site) -> None:
    with _client(site) as client:
        client.transact(lambda tx: tx.write("life", "step", (tx.get("life", "step") or 0) + 1))


def _add(site: Site, node: Node) -> None:
    eventually(node.status, timeout_s=CHANGE_TIMEOUT_S, what=f"an answer of {node.name}")
    with _client(site) as client:
        members.add(client, node.peer_address)
    site.members[node.name] = node


def _one(site: Site, draw: Random) -> str:
    """A member that can be spared: a majority is there without it, and without one more."""
    if len(site.members) == 3:
        add(site, draw)
    return draw.choice(sorted(site.members))


def _remove(site: Site, name: str) -> Node:
    with _client(site) as client:
        members.remove(client, name)
    return site.members.pop(name)


def _must_not_serve(site: Site, node: Node) -> None:
    """Starts a node that must not be believed: somebody says why, and the cluster goes on."""
    words = re.compile(rf"{node.name}\b.*(not the one|older copy|two processes)")

    def refused() -> bool:
        return not node.runs() or any(words.search(line) for line in site.new_lines())

    site.new_lines()
    node.start()
    eventually(refused, timeout_s=CHANGE_TIMEOUT_S, what=f"{node.name} on {node.data} refused")
    _write(site)
    status = node.status()
    assert status is None or status.role != "leader", f"{node.name} on {node.data} leads"
