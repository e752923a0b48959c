"""Network faults, with one method for each kind."""

from collections.abc import Callable, Iterable

from tests.simulation.network import Pair
from tests.simulation.targets import Targets
from tests.simulation.world import World


class NetworkFaults:
    """Injects network faults. They all end when the cluster is healed."""

    def __init__(self, world: World, targets: Targets) -> None:
        self._world = world
        self._random = world.random
        self._network = world.network
        self._targets = targets
        self.kinds: dict[str, Callable[[], None]] = {
            "partition": self._partition,
            "one-way partition": self._one_way,
            "isolated leader": self._isolated_leader,
            "leader cut off with a follower": self._cut_off_leader,
            "clog": self._clog,
            "slow links": self._slow_links,
            "low bandwidth": self._low_bandwidth,
            "flapping": self._flapping,
            "broken connections": self._broken_connections,
            "overtaking connections": self._overtaking_connections,
            "users cut off": self._users_cut_off,
        }

    # -- Partitions

    def _partition(self) -> None:
        hosts = self._targets.hosts
        one_side = {host for host in hosts if self._random.random() < 0.5}
        pairs = {(a, b) for a in hosts for b in hosts if (a in one_side) != (b in one_side)}
        self._block(pairs, "connection partitioned")

    def _one_way(self) -> None:
        """Let one node, often the leader, only send or only receive."""
        node = self._targets.some_node()
        if node is None:
            return
        others = [host for host in self._targets.hosts if host != node.host]
        can_send = self._random.random() < 0.5
        self._block_all(
            {(other, node.host) if can_send else (node.host, other) for other in others},
            "connection blocked one way",
        )

    def _isolated_leader(self) -> None:
        leader = self._targets.leader()
        if leader is not None:
            others = set(self._world.nodes) - {leader.host}
            outbound = {(leader.host, other) for other in others}
            self._block(outbound | {(b, a) for a, b in outbound}, "leader isolated")

    def _cut_off_leader(self) -> None:
        """Cut off the leader and one follower, so that it appends entries it may not commit."""
        leader = self._targets.leader()
        if leader is None:
            return
        hosts = sorted(set(self._world.nodes) - {leader.host})
        leader_side = {leader.host, *self._random.sample(hosts, min(1, len(hosts)))}
        self._block(
            {
                (a, b)
                for a in (leader.host, *hosts)
                for b in (leader.host, *hosts)
                if (a in leader_side) != (b in leader_side)
            },
            "leader cut off",
        )

    def _block(self, pairs: set[Pair], effect: str) -> None:
        """Block the pairs, or sometimes only some of them."""
        if self._random.random() < 0.3:
            fraction = self._random.choice((0.5, 0.9))
            pairs = {pair for pair in sorted(pairs) if self._random.random() < fraction}
        self._block_all(pairs, effect)

    def _block_all(self, pairs: set[Pair], effect: str) -> None:
        self._cover_if_connected(pairs, effect)
        self._network.block(pairs)
        self._world.at(self._random_end_time(), lambda: self._network.unblock(pairs))

    # -- Delays

    def _clog(self) -> None:
        pairs = self._random_pairs(0.4)
        self._cover_if_connected(pairs, "connection clogged")
        self._network.clog(pairs)
        self._world.at(self._random_end_time(), lambda: self._network.unclog(pairs))

    def _slow_links(self) -> None:
        pairs = self._random_pairs(0.5)
        max_delay_s = self._random.choice((0.05, 0.2, 0.8))
        self._cover_if_connected(pairs, "connection slowed")
        self._network.slow_s.update(dict.fromkeys(pairs, max_delay_s))

        def recover() -> None:
            for pair in pairs:
                self._network.slow_s.pop(pair, None)

        self._world.at(self._random_end_time(), recover)

    def _low_bandwidth(self) -> None:
        pairs = self._random_pairs(self._random.choice((0.3, 1.0)))
        bytes_per_s = self._world.options.slow_bytes_per_s * self._random.choice((0.5, 2.0, 10.0))
        self._network.bytes_per_s.update(dict.fromkeys(pairs, bytes_per_s))

        def recover() -> None:
            for pair in pairs:
                self._network.bytes_per_s.pop(pair, None)

        self._world.at(self._random_end_time(), recover)

    # -- Broken connections

    def _flapping(self) -> None:
        """Break and restore one node's links faster than the cluster can stabilize."""
        node = self._targets.some_node()
        if node is None:
            return
        others = [host for host in self._targets.hosts if host != node.host]
        pairs = {(a, b) for other in others for a, b in ((node.host, other), (other, node.host))}
        self._flap(pairs, self._random_end_time())

    def _flap(self, pairs: set[Pair], until: float) -> None:
        if self._world.is_healed or self._world.now > until:
            return
        self._cover_if_connected(pairs, "connection flapped")
        self._network.block(pairs)
        for pair in sorted(pairs):
            self._network.break_connection(pair)
        down_s, up_s = self._random.uniform(0.02, 0.3), self._random.uniform(0.05, 0.6)
        self._world.at(self._world.now + down_s, lambda: self._network.unblock(pairs))
        self._world.at(self._world.now + down_s + up_s, lambda: self._flap(pairs, until))

    def _broken_connections(self) -> None:
        for pair in self._random_pairs(0.3):
            self._cover_if_connected([pair], "connection broken")
            self._network.break_connection(pair)

    def _overtaking_connections(self) -> None:
        """Force reconnects, so that messages on old connections arrive after newer ones."""
        for pair in self._random_pairs(0.5):
            self._network.orphan_connection(pair)

    def _users_cut_off(self) -> None:
        hosts = {host for host in self._targets.hosts if self._random.random() < 0.5}
        self._network.hidden |= hosts
        self._world.at(
            self._random_end_time(), lambda: self._network.hidden.difference_update(hosts)
        )

    # -- Targets and durations

    def _cover_if_connected(self, pairs: Iterable[Pair], effect: str) -> None:
        if self._network.has_connection(pairs):
            self._world.cover(effect)

    def _random_pairs(self, fraction: float) -> list[Pair]:
        hosts = self._targets.hosts
        return [(a, b) for a in hosts for b in hosts if a != b and self._random.random() < fraction]

    def _random_end_time(self) -> float:
        return self._world.now + self._random.uniform(0.1, self._world.options.fault_s)
