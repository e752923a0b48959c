"""Chooses the node that a fault affects, favoring the leader."""

from tests.simulation.node import SimulatedNode
from tests.simulation.world import World


class Targets:
    """The nodes of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random

    @property
    def hosts(self) -> list[str]:
        return sorted(self._world.nodes)

    def up(self) -> list[SimulatedNode]:
        return [node for node in self._world.nodes.values() if node.is_up]

    def some_node(self) -> SimulatedNode | None:
        up = self.up()
        leader = self.leader()
        if leader is not None and self._random.random() < 0.4:
            return leader
        return self._random.choice(up) if up else None

    def leader(self) -> SimulatedNode | None:
        """Return a node that considers itself the leader, usually the one with the highest term."""
        leaders = [node for node in self.up() if node.raft is not None and node.raft.is_leader()]
        if leaders and self._random.random() < 0.1:
            return self._random.choice(leaders)
        return max(leaders, key=lambda node: node.raft.term() if node.raft else 0, default=None)
