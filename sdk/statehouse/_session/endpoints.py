"""Chooses the node to call next. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


AVOID_FIRST_S: Final = 0.1
"""How long a node is avoided after its first failure; twice as long after each further one."""
AVOID_MAX_S: Final = 2.0
AVOID_AFTER_TIMEOUT_S: Final = 1.0
"""The least after a time-out. Followers notice a dead leader later than clients do and still
name it in their hints."""


@dataclass(slots=True)
class _Node:
    last_turn: int = 0
    failures: int = 0
    back_at_s: float = 0.0
    """Until then it is avoided."""


class Endpoints:
    """The nodes that one client knows. Not thread-safe: the session holds a lock."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.configured = tuple(dict.fromkeys(addresses))
        self._nodes = {address: _Node() for address in self.configured}
        self.proven_leader = ""
        """The leader that answered last, while nothing speaks against it; may be read without the
        lock. Nearly every call goes there without `choose`."""
        self._leader = ""
        self._leader_term = 0
        self._reader = ""
        """The node that answers stale reads. Staying with it keeps them from going back in time."""
        self._turn = 0
        self.contacted = False
        """Whether any node was ever reached."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known nodes: first the configured ones, then those learned from the cluster."""
        return tuple(self._nodes)

    @property
    def leader(self) -> str:
        """The address of the presumed leader; empty: unknown."""
        return self._leader

    def choose(self, now_s: float, *, leader: bool = True) -> tuple[str, float]:
        """The next node to call, and how many seconds to wait before.

        leader False: any will do, preferably the same as before.
        """
        self._turn += 1
        address = self._leader if leader else self._reader
        preferred = self._nodes.get(address)
        if preferred is not None and preferred.back_at_s <= now_s:
            preferred.last_turn = self._turn
            return address, 0.0
        address, node = min(
            self._nodes.items(),
            key=lambda item: (max(item[1].back_at_s - now_s, 0.0), item[1].last_turn),
        )
        node.last_turn = self._turn
        if not leader:
            self._reader = address
        return address, max(node.back_at_s - now_s, 0.0)

    def succeeded(self, address: str, *, as_leader: bool) -> None:
        """Records an answer; `as_leader`: only a leader can have given it."""
        self.contacted = True
        node = self._nodes.get(address)
        if node is not None:
            node.failures = 0
            node.back_at_s = 0.0
        if as_leader:
            if address != self._leader:
                # Its term is unknown, so any hint may replace it.
                self._leader, self._leader_term = address, 0
            self.proven_leader = address if node is not None else ""

    def failed(self, address: str, now_s: float, *, timed_out: bool = False) -> None:
        """Records a broken connection or a time-out, and avoids the node for a while."""
        self._distrust(address)
        node = self._nodes.get(address)
        # When a connection breaks, all its calls fail at once: that counts as one failure.
        if node is not None and node.back_at_s <= now_s:
            others = len(self._nodes) > 1
            least_s = AVOID_AFTER_TIMEOUT_S if timed_out and others else AVOID_FIRST_S
            avoid_s = max(least_s, AVOID_FIRST_S * 2 ** min(node.failures, 10))
            node.failures += 1
            node.back_at_s = now_s + min(avoid_s, AVOID_MAX_S)

    def overloaded(self, address: str) -> None:
        """Records a refusal for want of room: a leader still leads, other reads go elsewhere."""
        self.succeeded(address, as_leader=False)
        if address == self._reader:
            self._reader = ""

    def redirected(self, address: str, leader_address: str, leader_term: int) -> None:
        """Records a refusal by a follower; an empty `leader_address`: it knows no leader."""
        self.succeeded(address, as_leader=False)
        self._distrust(address)
        if not leader_address or leader_address == address or leader_term < self._leader_term:
            return
        if leader_address != self._leader:
            self.proven_leader = ""
        self._leader, self._leader_term = leader_address, leader_term
        self._nodes.setdefault(leader_address, _Node())

    def expect_leader(self, address: str) -> None:
        """Has the next call for the leader go there, unless a leader is known."""
        if address and not self._leader:
            self._leader = address
            self._nodes.setdefault(address, _Node())

    def set_members(self, addresses: Iterable[str]) -> None:
        """Replaces the learned nodes by the cluster's present members."""
        known = [address for address in (*self.configured, *addresses) if address]
        self._nodes = {address: self._nodes.get(address) or _Node() for address in known}
        if self.proven_leader not in self._nodes:
            self.proven_leader = ""

    def _distrust(self, address: str) -> None:
        if address == self.proven_leader:
            self.proven_leader = ""
            if (node := self._nodes.get(address)) is not None:
                # It was called without `choose`: others are next.
                self._turn += 1
                node.last_turn = self._turn
        if address == self._leader:
            self._leader = ""
        if address == self._reader:
            self._reader = ""
