"""Chooses the next node to call. Performs no I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

AVOID_FIRST_S: Final = 0.1
"""How long a node is avoided after its first failure. Doubles with each further failure."""
AVOID_MAX_S: Final = 2.0
AVOID_AFTER_TIMEOUT_S: Final = 1.0
"""The minimum after a timeout. Followers detect a dead leader later than clients do, and keep
redirecting to it until then.
"""


@dataclass(slots=True)
class _Node:
    last_turn: int = 0
    failures: int = 0
    avoid_until_s: float = 0.0
    """The node is avoided until this time."""


class Endpoints:
    """The nodes that one client knows. Not thread-safe: the session holds a lock."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.configured = tuple(dict.fromkeys(addresses))
        self._nodes = {address: _Node() for address in self.configured}
        self.proven_leader = ""
        """The leader that responded last, until a failure invalidates it. It may be read without
        the lock, so most calls skip `choose`.
        """
        self._leader = ""
        self._leader_term = 0
        self._reader = ""
        """The node that serves stale reads. Staying with one node keeps them monotonic."""
        self._turn = 0
        self.contacted = False
        """Whether any node was ever reached."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known nodes: first the configured ones, then those learned from the cluster."""
        return tuple(self._nodes)

    @property
    def leader(self) -> str:
        """The address of the presumed leader, or empty if it is unknown."""
        return self._leader

    def choose(self, now_s: float, *, leader: bool = True) -> tuple[str, float]:
        """Return the next node to call and the seconds to wait first.

        If `leader` is false, any node is acceptable, and the previous one is preferred.
        """
        self._turn += 1
        address = self._leader if leader else self._reader
        preferred = self._nodes.get(address)
        if preferred is not None and preferred.avoid_until_s <= now_s:
            preferred.last_turn = self._turn
            return address, 0.0
        address, node = min(
            self._nodes.items(),
            key=lambda item: (max(item[1].avoid_until_s - now_s, 0.0), item[1].last_turn),
        )
        node.last_turn = self._turn
        if not leader:
            self._reader = address
        return address, max(node.avoid_until_s - now_s, 0.0)

    def succeeded(self, address: str, *, as_leader: bool) -> None:
        """Record a response. `as_leader` means that only a leader could have sent it."""
        self.contacted = True
        node = self._nodes.get(address)
        if node is not None:
            node.failures = 0
            node.avoid_until_s = 0.0
        if as_leader:
            if address != self._leader:
                # Its term is unknown, so any hint may replace it.
                self._leader, self._leader_term = address, 0
            self.proven_leader = address if node is not None else ""

    def failed(self, address: str, now_s: float, *, timed_out: bool = False) -> None:
        """Record a broken connection or a timeout, and avoid the node for a while."""
        self._invalidate(address)
        node = self._nodes.get(address)
        # When a connection breaks, all its calls fail at once: that counts as one failure.
        if node is not None and node.avoid_until_s <= now_s:
            has_alternatives = len(self._nodes) > 1
            minimum_s = AVOID_AFTER_TIMEOUT_S if timed_out and has_alternatives else AVOID_FIRST_S
            avoid_s = max(minimum_s, AVOID_FIRST_S * 2 ** min(node.failures, 10))
            node.failures += 1
            node.avoid_until_s = now_s + min(avoid_s, AVOID_MAX_S)

    def overloaded(self, address: str) -> None:
        """Record an overload rejection. The leader is kept, but stale reads move elsewhere."""
        self.succeeded(address, as_leader=False)
        if address == self._reader:
            self._reader = ""

    def redirected(self, address: str, leader_address: str, leader_term: int) -> None:
        """Record a follower's redirect. `leader_address` is empty if it knows no leader."""
        self.succeeded(address, as_leader=False)
        self._invalidate(address)
        if not leader_address or leader_address == address or leader_term < self._leader_term:
            return
        if leader_address != self._leader:
            self.proven_leader = ""
        self._leader, self._leader_term = leader_address, leader_term
        self._nodes.setdefault(leader_address, _Node())

    def expect_leader(self, address: str) -> None:
        """Presume that this node is the leader, unless one is already known."""
        if address and not self._leader:
            self._leader = address
            self._nodes.setdefault(address, _Node())

    def set_members(self, addresses: Iterable[str]) -> None:
        """Replace the discovered nodes with the cluster's current members."""
        all_addresses = [address for address in (*self.configured, *addresses) if address]
        self._nodes = {address: self._nodes.get(address) or _Node() for address in all_addresses}
        if self.proven_leader not in self._nodes:
            self.proven_leader = ""

    def _invalidate(self, address: str) -> None:
        if address == self.proven_leader:
            self.proven_leader = ""
            if (node := self._nodes.get(address)) is not None:
                # The node was called without `choose`, so move it to the end of the rotation.
                self._turn += 1
                node.last_turn = self._turn
        if address == self._leader:
            self._leader = ""
        if address == self._reader:
            self._reader = ""
