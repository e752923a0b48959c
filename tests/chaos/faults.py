"""Network and process faults.

A fault draws all its random values when it is created, so a seed always gives the same schedule;
only the leader's identity is looked up at injection. After `heal`, the nemesis waits for the
cluster to recover. See also system_faults.py, corruption.py and admin_operations.py.
"""

import random
import time
from dataclasses import dataclass
from typing import ClassVar

from tests.chaos.cluster import Cluster, Node
from tests.chaos.network import CLIENTS, FAST_PATH_PORT
from tests.helpers import false_alarms

LEADER_SHARE = 0.6
"""The probability of targeting the leader, where faults are most disruptive."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """The record of an injected fault. Times in seconds are relative to the nemesis's start."""

    kind: str
    target: str
    from_s: float
    healed_s: float
    writes_again_s: float
    """Seconds from healing to the first successful write."""
    began_ns: int
    ended_ns: int


class Fault:
    """A fault that lasts for `lasts_s` seconds."""

    kind: ClassVar[str]
    alarms: ClassVar[tuple[str, ...]] = (false_alarms.SILENT_LEADER,)
    """The alarms that nodes may log because of it. Any other is a violation."""

    def __init__(self, rng: random.Random) -> None:
        self.lasts_s = rng.uniform(0.8, 3.5)
        self.at_leader = rng.random() < LEADER_SHARE
        self._pick = rng.randrange(1 << 16)

    def inject(self, cluster: Cluster) -> str:
        """Inject the fault and describe its target, or return "" if there is none."""
        raise NotImplementedError

    def hold(self, cluster: Cluster) -> None:
        """Keep the fault active for its duration."""
        time.sleep(self.lasts_s)

    def heal(self, cluster: Cluster) -> None:
        """Undo the fault, unless it ends by itself."""

    def victim(self, cluster: Cluster) -> Node:
        """Return the leader or a follower, as drawn from the seed."""
        leader = cluster.wait_leader()
        if self.at_leader:
            return leader
        return self.other(cluster, leader)

    def other(self, cluster: Cluster, exclude: Node) -> Node:
        """Return a member other than `exclude`, as drawn from the seed."""
        others = [node for node in cluster.members if node is not exclude]
        return others[self._pick % len(others)]


class KillOne(Fault):
    kind = "kill one"

    def inject(self, cluster: Cluster) -> str:
        self._node = self.victim(cluster)
        cluster.kill(self._node)
        return self._node.name

    def heal(self, cluster: Cluster) -> None:
        cluster.start(self._node)


class KillAll(Fault):
    kind = "kill all"

    def inject(self, cluster: Cluster) -> str:
        cluster.kill(*cluster.members)
        return "every node"

    def hold(self, cluster: Cluster) -> None:
        time.sleep(self.lasts_s / 4)

    def heal(self, cluster: Cluster) -> None:
        for node in cluster.members:
            cluster.start(node)


class Pause(Fault):
    """SIGSTOP. A paused leader resumes believing that it is still the leader."""

    kind = "pause"

    def inject(self, cluster: Cluster) -> str:
        self._node = self.victim(cluster)
        cluster.pause(self._node)
        return self._node.name

    def heal(self, cluster: Cluster) -> None:
        cluster.resume(self._node)


class PauseMany(Fault):
    """Several short pauses, some just long enough to trigger an election."""

    kind = "stutter"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._stalls_s = [rng.uniform(0.1, 1.2) for _ in range(4)]

    def inject(self, cluster: Cluster) -> str:
        self._node = self.victim(cluster)
        return self._node.name

    def hold(self, cluster: Cluster) -> None:
        for stall_s in self._stalls_s:
            cluster.pause(self._node)
            time.sleep(stall_s)
            cluster.resume(self._node)
            time.sleep(stall_s / 4)


class NetworkFault(Fault):
    """Base class of network faults."""

    def heal(self, cluster: Cluster) -> None:
        cluster.network.heal()


class IsolateFromPeers(NetworkFault):
    """Clients can still reach the victim, which must not serve stale reads."""

    kind = "isolate from peers"

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        for other in cluster.members:
            if other is not node:
                cluster.network.cut(node.number, other.number)
        return node.name


class IsolateCompletely(NetworkFault):
    kind = "isolate completely"

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        for other in cluster.members:
            if other is not node:
                cluster.network.cut(node.number, other.number)
        cluster.network.cut(node.number, CLIENTS)
        return node.name


class SplitInHalves(NetworkFault):
    """A partition with the victim on the minority side."""

    kind = "split"

    def inject(self, cluster: Cluster) -> str:
        first = self.victim(cluster)
        others = [node for node in cluster.members if node is not first]
        minority = [first, *others[: (len(others) - 1) // 2]]
        majority = [node for node in others if node not in minority]
        for node in minority:
            for other in majority:
                cluster.network.cut(node.number, other.number)
        return f"{_names(minority)} from {_names(majority)}"


class BridgeOnly(NetworkFault):
    """Two nodes cannot reach each other, but both can reach a third."""

    kind = "broken ring"

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        other = self.other(cluster, node)
        cluster.network.cut(node.number, other.number)
        return f"{node.name} from {other.name}"


class OneWay(NetworkFault):
    kind = "one-way cut"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._inbound = rng.random() < 0.5

    def inject(self, cluster: Cluster) -> str:
        node = self.victim(cluster)
        for other in cluster.members:
            if other is not node:
                pair = (other.number, node.number) if self._inbound else (node.number, other.number)
                cluster.network.cut(*pair, bidirectional=False)
        return f"inbound to {node.name}" if self._inbound else f"outbound from {node.name}"


class Loss(NetworkFault):
    kind = "packet loss"
    percent: ClassVar[int] = 20

    def inject(self, cluster: Cluster) -> str:
        for node in cluster.members:
            for other in cluster.members:
                if other is not node:
                    cluster.network.lose(node.number, other.number, self.percent)
        return f"{self.percent} % between all nodes"


class Flapping(NetworkFault):
    kind = "flapping"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._intervals_s = [rng.uniform(0.1, 0.9) for _ in range(6)]

    def inject(self, cluster: Cluster) -> str:
        self._node = self.victim(cluster)
        return self._node.name

    def hold(self, cluster: Cluster) -> None:
        for count, interval_s in enumerate(self._intervals_s):
            if count % 2:
                cluster.network.heal()
            else:
                for other in cluster.members:
                    if other is not self._node:
                        cluster.network.cut(self._node.number, other.number)
            time.sleep(interval_s)


class SlowLinks(NetworkFault):
    kind = "slow links"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._rate = rng.choice(["512kbit", "2mbit", "8mbit"])

    def inject(self, cluster: Cluster) -> str:
        for node in cluster.members:
            cluster.network.slow(node.number, self._rate)
        return f"{self._rate} from every node"


class BlockFastPath(NetworkFault):
    """Only the leader's fast path fails, so the calls in flight are retried over gRPC.

    If only replies are lost, their commits were applied. Dropped requests arrive after healing.
    """

    kind = "block fast path"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        # Outlast the timeout of one attempt.
        self.lasts_s = rng.uniform(3.0, 4.5)
        self._replies_only = rng.random() < 0.5
        self._reset = rng.random() < 0.3

    def inject(self, cluster: Cluster) -> str:
        node = cluster.wait_leader()
        cluster.network.block_port(
            node.number, FAST_PATH_PORT, replies_only=self._replies_only, reset=self._reset
        )
        direction = "from" if self._replies_only else "to"
        return f"{'resets' if self._reset else 'drops'} {direction} {node.name}"


class CutAndKill(NetworkFault):
    """Partition and kill the leader at once, while slow links hold entries in flight.

    Those entries are lost. After a kill alone, the kernel would still deliver them.
    """

    kind = "cut and kill"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        # Outlast an election: the dead leader's kernel sends its buffered data once the partition
        # heals.
        self.lasts_s = rng.uniform(2.5, 4.0)
        self._rate = rng.choice(["1mbit", "4mbit"])

    def inject(self, cluster: Cluster) -> str:
        self._node = cluster.wait_leader()
        cluster.network.slow(self._node.number, self._rate)
        time.sleep(0.5)
        for other in cluster.members:
            if other is not self._node:
                cluster.network.cut(self._node.number, other.number)
        cluster.kill(self._node)
        return self._node.name

    def heal(self, cluster: Cluster) -> None:
        super().heal(cluster)
        cluster.start(self._node)


def _names(nodes: list[Node]) -> str:
    return "+".join(node.name for node in nodes)
