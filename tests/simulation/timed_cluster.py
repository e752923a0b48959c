"""Runs a scripted cluster on its virtual clock, to check how long requests take.

As in production, a node ticks only when it gets a message or a request, or at its own deadline.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from itertools import count
from typing import Any

from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.settings import Timing

from tests.simulation.scripted_cluster import RaftCluster

TIMING = Timing()
STEP_S = 0.0005
"""The resolution of the clock, and the time that a message takes."""
PROMPT_S = 10 * STEP_S
"""Enough for a round trip, but not for any timer."""


class TimedCluster:
    """Starts just after a heartbeat, with A as the leader and B as its fastest follower."""

    def __init__(self, cluster: RaftCluster) -> None:
        self.cluster = cluster
        self.delays_s: dict[str, float] = defaultdict(lambda: 1.5 * STEP_S, A=0.0, B=0.0)
        """How much longer the messages to each node take."""
        self._in_flight: dict[tuple[str, str], deque[tuple[float, Any]]] = defaultdict(deque)
        self._woken: set[str] = set()
        self._numbers = count()
        cluster.campaign("A")
        self.run_for(3 * TIMING.heartbeat_s)
        self.run_for(cluster.nodes["A"].idle_s() + PROMPT_S)

    def request(self, name: str, action: Callable[[RaftNode], object]) -> None:
        action(self.cluster.nodes[name])
        self._woken.add(name)

    def commit(self, size_bytes: int = 0) -> float:
        """Commit a write on A, and return how long that took."""
        value = f"w{next(self._numbers)}".ljust(size_bytes)
        self.request("A", lambda raft: raft.propose_all([(value.encode(), value)]))
        return self.run_until(lambda: value in self.cluster.acked)

    def read(self, name: str) -> float:
        """Pass a read barrier on the node, and return how long that took."""
        waiter = f"r{next(self._numbers)}"
        self.request(name, lambda raft: raft.read([waiter]))
        return self.run_until(lambda: waiter in self.cluster.acked)

    def up_to_date_followers(self) -> list[str]:
        nodes = self.cluster.nodes
        last_index = nodes["A"].log.last_index
        return [name for name in nodes if name != "A" and nodes[name].log.last_index == last_index]

    def run_for(self, seconds: float) -> None:
        end = self.cluster.now + seconds
        self.run_until(lambda: self.cluster.now >= end)

    def run_until(self, condition: Callable[[], bool]) -> float:
        """Return the time that passed until the condition held."""
        started_at = self.cluster.now
        while not condition():
            assert self.cluster.now < started_at + TIMING.election_min_s
            self._step()
        return self.cluster.now - started_at

    def _step(self) -> None:
        cluster = self.cluster
        cluster.wait(STEP_S)
        for (sender, name), messages in self._in_flight.items():
            while messages and messages[0][0] + self.delays_s[name] <= cluster.now:
                cluster.receive(name, sender, messages.popleft()[1])
                self._woken.add(name)
        woken, self._woken = self._woken, set()
        for name, raft in cluster.nodes.items():
            if name in woken or raft.has_work() or raft.idle_s() <= 0:
                cluster.step(name)
        for link, queue in cluster.queues.items():
            self._in_flight[link].extend((cluster.now, message) for message in queue)
            queue.clear()
