"""Expires leases and values on a simulated leader."""

from itertools import islice, takewhile

from statehouse_cluster.interfaces import Outcome
from statehouse_cluster.raft.node import RaftNode
from statehouse_server.core import codec, limits
from statehouse_server.core.apply.timers import LeaseRow
from statehouse_server.core.feature_levels import TTL_CLOCK_LEVEL
from statehouse_server.core.model import Submission
from statehouse_server.node.clock import skew_problem
from statehouse_server.node.expiry import FutureTimers, LeaseClock

from tests.simulation.interfaces import Node

_POLL_S = 0.3
_SEARCHED_TTLS_MAX = 4


class SimulatedExpiry:
    """The server's expiry worker (node/expiry.py), run in the ticks of a simulated node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._leases: LeaseClock | None = None
        self._lease_rows: dict[bytes, LeaseRow] = {}
        self._next_poll_at = 0.0
        self._future_timers = FutureTimers()

    def poll(self, raft: RaftNode, now: float) -> None:
        """Periodically propose the expiration of leases and values that are due."""
        if not raft.is_ready():
            self._leases = None
            return
        if now < self._next_poll_at:
            return
        self._next_poll_at = now + _POLL_S
        if self._leases is None:
            self._leases, self._lease_rows = LeaseClock(), {}
            self._future_timers.restart()
        with self._node.machine.view() as view:
            for key, lease in view.timers.leases():
                if self._lease_rows.get(key) != lease:
                    self._lease_rows[key] = lease
                    self._leases.renew(key, lease, now)
            expirations = self._leases.take_expired(view, now)
            now_us = self._node.now_us()
            due = takewhile(lambda value: value.number <= now_us, view.timers.expiries())
            values = list(islice(due, limits.EXPIRATIONS_MAX))
            if self._node.machine.head.level >= TTL_CLOCK_LEVEL:
                values += self._future_timers.next_batch(view, now_us, _SEARCHED_TTLS_MAX) or []
        voters = sorted(raft.configuration().names)
        if values and not skew_problem(raft.name, voters, raft.clock_offsets()):
            expirations += values
        if expirations:
            command = codec.encode_submission(Submission(0, 0, b"", expirations=tuple(expirations)))
            raft.propose_all([(command, self)])

    def on_outcome(self, node: Node, outcome: Outcome) -> None:
        """Ignore the outcome."""
