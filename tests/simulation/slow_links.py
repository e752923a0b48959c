"""Checks that a slow link makes a healthy cluster slow, and nothing worse."""

from itertools import permutations

from tests.simulation.checker import Violation
from tests.simulation.clients import Clients
from tests.simulation.node import SimulatedNode
from tests.simulation.options import LARGE_VALUE_BYTES
from tests.simulation.world import World

_VALUES = 4
"""Enough large values to fill a send queue."""
_COMPACTION_S = 5.0
"""Enough for all nodes to compact their logs, one after another."""
_WIRE_TIME_FACTOR = 1.3
"""Large writes may take this many times as long as their bytes need on the wire."""
_ELECTION_TIMEOUTS_MAX = 10
"""Another node must lead within this many election timeouts after a leader lost its quorum."""


class SlowLinkChecks:
    """Each check needs a healed cluster that has converged, and leaves the network healed.

    A disk fault that was scheduled before the healing may still stop a node. A check proves nothing
    then, and passes.
    """

    def __init__(self, world: World, clients: Clients) -> None:
        self._world = world
        self._clients = clients
        self._stopped_nodes: list[SimulatedNode] = []
        world.stop_callbacks.append(self._stopped_nodes.append)

    def compact_tiny_segments(self, leader: SimulatedNode) -> None:
        """Write enough for every node to compact the log that the run has left.

        That log has hundreds of tiny segments, and deleting them can cause an election that the
        links are not to blame for. Some seeds send no heartbeats meanwhile. In the others, one
        node's offloaded write cannot end before that of a node which began later.
        """
        world = self._world
        requests = {self._clients.write(leader, LARGE_VALUE_BYTES) for _ in range(_VALUES)}
        world.run_until(world.now + _COMPACTION_S, lambda: requests.isdisjoint(self._clients.open))
        world.run_until(world.now + _COMPACTION_S)

    def check_large_writes(self, leader: SimulatedNode) -> None:
        """Check that large writes take only the time that the wire needs, and cause no election."""
        world, raft = self._world, leader.raft
        term, bytes_per_s = raft.term(), world.options.slow_bytes_per_s
        self._stopped_nodes.clear()
        world.network.bytes_per_s = dict.fromkeys(permutations(world.nodes, 2), bytes_per_s)
        requests = {self._clients.write(leader, LARGE_VALUE_BYTES) for _ in range(_VALUES)}
        timeout_s = _WIRE_TIME_FACTOR * _VALUES * LARGE_VALUE_BYTES / bytes_per_s
        world.run_until(world.now + timeout_s, lambda: requests.isdisjoint(self._clients.open))
        world.network.heal()
        if self._stopped_nodes:
            return
        if not raft.is_leader() or raft.term() != term:
            raise Violation(f"{leader.label} lost its leadership because of a large write")
        if not requests.isdisjoint(self._clients.open):
            raise Violation(f"large writes took over {timeout_s:.1f} s")
        world.cover("large writes committed on slow links")

    def check_deaf_leader(self, leader: SimulatedNode, *, has_backlog: bool) -> None:
        """Check that a leader that can send, but not receive, is soon replaced."""
        world, timing = self._world, self._world.options.timing
        members = leader.raft.configuration().members
        others = [world.node_of(member) for member in members if member.name != leader.name]
        if len(others) < 2:
            return
        self._stopped_nodes.clear()
        timeout_s = timing.leader_fallback_s + _ELECTION_TIMEOUTS_MAX * timing.election_max_s
        if has_backlog:
            for node in others:
                # The value would still be arriving when the time is up.
                bytes_per_s = LARGE_VALUE_BYTES / (2 * timeout_s)
                world.network.bytes_per_s[leader.host, node.host] = bytes_per_s
            self._clients.write(leader, LARGE_VALUE_BYTES)
        world.network.clog({(node.host, leader.host) for node in others})
        is_replaced = world.run_until(
            world.now + timeout_s, lambda: any(n.is_up and n.raft.is_ready() for n in others)
        )
        world.network.heal()
        if is_replaced:
            world.cover("deaf leader replaced")
        elif not self._stopped_nodes:
            raise Violation(f"{leader.label} lost its quorum, but still prevents an election")
