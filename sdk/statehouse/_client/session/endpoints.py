"""The rules by which `Nodes` chooses the next node to call. Performs no I/O.

A client calls the leader directly if it can. If the addresses that the cluster advertises are
unreachable, as behind a load balancer, it asks a reachable node to forward its calls.

A client leaves a node as soon as it does not serve a call, whatever the reason, and tries the
others in turn. While it relies on forwarding, it skips the addresses that have never responded, but
only until calls have gone unserved for `FORWARDING_PATIENCE_S`. No address is given up for good,
because it may be that of a load balancer.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from statehouse._client.transport import routes

AVOID_FIRST_S: Final = 0.1
"""How long a node is avoided after its first failure. Doubles with each further failure."""
AVOID_MAX_S: Final = 2.0
AVOID_AFTER_TIMEOUT_S: Final = 1.0
"""The minimum after a timeout. Followers detect a dead leader later than clients do, and keep
redirecting to it until then.
"""
REROUTE_AFTER_FAILURES: Final = 5
"""After this many failures in a row to reach the leader directly, a client asks for forwarding."""
FORWARDING_PATIENCE_S: Final = 2.0
"""Longer than a usual election, which attempts at unreachable addresses would only prolong."""
READS_PER_NODE: Final = 100
"""How many reads go to one node before the client moves to the next. Consecutive reads then share a
connection and can be batched, and a stale read rarely waits for its node to catch up.
"""
SKIP_READS_S: Final = 10.0
"""How long reads skip a node after one has failed there. Doubles with each further failure."""


@dataclass(slots=True)
class _Node:
    last_turn: int = 0
    """When the node was last chosen, as a value of the `Endpoints._turn` counter."""
    failures: int = 0
    avoid_until_s: float = 0.0
    """The node is avoided until this time."""
    has_responded: bool = False
    skip_reads_until_s: float = 0.0


class Endpoints:
    """The nodes that one client knows. Not thread-safe: `Nodes` holds a lock."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.configured = tuple(dict.fromkeys(addresses))
        self._nodes = {address: _Node() for address in self.configured}
        self.confirmed_leader = ""
        """The leader that responded last, until a failure invalidates it. It may be read without
        the lock, so most calls skip `choose`.
        """
        self.leader = ""
        """The address of the presumed leader, or empty if it is unknown."""
        self._leader_term = 0
        self._reader = ""
        """The node for calls that any node may serve, unless `next_reader` chooses one."""
        self._read_count: int | None = None
        self._follower_read_count: int | None = None
        self._turn = 0
        self.contacted = False
        """Whether any node was ever reached."""
        self.is_forwarding = False
        """Whether calls for the leader go through another node."""
        self._unserved_s: dict[bool, tuple[float, float]] = {}
        """For forwarded calls (True) and for others: the times of the first and the latest attempt
        since one was served. A node without a leader may still serve stale reads.
        """
        self.members: frozenset[str] = frozenset()
        """The advertised addresses of the cluster's members."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """All known nodes: first the configured ones, then those learned from the cluster."""
        return tuple(self._nodes)

    def is_confirmed(self, address: str) -> bool:
        """Return whether the address is configured, or has responded to this client."""
        node = self._nodes.get(address)
        return address in self.configured or (node is not None and node.has_responded)

    def gateway(self) -> str:
        """Return the node that is most likely to be reachable, to forward a call to a member."""
        return min(
            filter(self.is_confirmed, self._nodes),
            key=lambda name: (self._nodes[name].failures, not self._nodes[name].has_responded),
        )

    def choose(self, now_s: float, *, leader: bool = True) -> tuple[str, float]:
        """Return the route of the next call and the seconds to wait first.

        If `leader` is false, any node is acceptable, and the previous one is preferred.
        """
        address, wait_s = self._choose_node(now_s, leader=leader)
        return routes.to_leader(address) if leader and self.is_forwarding else address, wait_s

    def next_reader(self, now_s: float, random: Callable[[], float]) -> str:
        """Return the next node for a read, round-robin, or an empty string to use `choose`.

        Only configured addresses are used, because advertised ones may be unreachable.
        """
        if len(self._nodes) == 1:
            return ""
        count = len(self.configured)
        if self._read_count is None:
            self._read_count = int(random() * count) * READS_PER_NODE
        turn = self._read_count // READS_PER_NODE
        self._read_count += 1
        addresses = self._usable_readers(now_s)
        return addresses[turn % len(addresses)] if addresses else ""

    def next_follower(self, now_s: float, random: Callable[[], float]) -> str:
        """Like `next_reader`, but leave out the leader, which must therefore be known.

        A single configured address is never chosen, because it may be that of a load balancer.
        """
        follower_count = len(self.configured) - 1
        if not (follower_count and self.confirmed_leader):
            return ""
        if self._follower_read_count is None:
            self._follower_read_count = int(random() * follower_count) * READS_PER_NODE
        self._follower_read_count += 1
        turn, reads_in_turn = divmod(self._follower_read_count, READS_PER_NODE)
        if reads_in_turn == 0:
            # Otherwise a client that only reads would never notice that a follower now leads.
            return ""
        followers = [
            address for address in self._usable_readers(now_s) if address != self.confirmed_leader
        ]
        return followers[turn % len(followers)] if followers else ""

    def _usable_readers(self, now_s: float) -> list[str]:
        return [
            address
            for address in self.configured
            if max(self._nodes[address].skip_reads_until_s, self._nodes[address].avoid_until_s)
            <= now_s
        ]

    def skip_reader(self, address: str, now_s: float) -> None:
        """Take a node out of the rotations of `next_reader` and `next_follower` for a while."""
        node = self._nodes[address]
        node.skip_reads_until_s = now_s + SKIP_READS_S * 2 ** min(node.failures, 5)

    def _candidates(self, *, leader: bool) -> dict[str, _Node]:
        """Skip the addresses that are probably unreachable: each attempt may take a second."""
        first_s, latest_s = self._unserved_s.get(leader, (0.0, 0.0))
        if not self.is_forwarding or latest_s - first_s >= FORWARDING_PATIENCE_S:
            return self._nodes
        return {
            address: node for address, node in self._nodes.items() if self.is_confirmed(address)
        }

    def _choose_node(self, now_s: float, *, leader: bool) -> tuple[str, float]:
        self._turn += 1
        address = self.leader if leader else self._reader
        preferred = self._nodes.get(address)
        if preferred is not None and preferred.avoid_until_s <= now_s:
            preferred.last_turn = self._turn
            return address, 0.0
        address, node = min(
            self._candidates(leader=leader).items(),
            key=lambda item: (max(item[1].avoid_until_s - now_s, 0.0), item[1].last_turn),
        )
        node.last_turn = self._turn
        if not leader:
            self._reader = address
        return address, max(node.avoid_until_s - now_s, 0.0)

    def succeeded(self, route: str, *, as_leader: bool) -> None:
        """Record a response. `as_leader` means that only a leader could have sent it."""
        address = routes.address_of(route)
        self._responded(address)
        self._unserved_s.pop(False, None)
        if as_leader or route != address:
            self._unserved_s.pop(True, None)
        # A late response must not restore a forwarded route after forwarding has stopped.
        if as_leader and (route == address or self.is_forwarding):
            if address != self.leader:
                # Its term is unknown, so any hint may replace it.
                self.leader, self._leader_term = address, 0
            self.confirmed_leader = route if address in self._nodes else ""

    def _responded(self, address: str) -> None:
        self.contacted = True
        if (node := self._nodes.get(address)) is not None:
            node.failures = 0
            node.avoid_until_s = 0.0
            node.has_responded = True

    def reached_leader(self, address: str) -> None:
        """Stop forwarding, because the leader has responded at its own address."""
        self.is_forwarding = False
        self._nodes.setdefault(address, _Node())
        self.succeeded(address, as_leader=True)

    def unreachable(self, address: str) -> None:
        """Start forwarding if this is an advertised address, and none of those ever responded."""
        learned = self._nodes.keys() - self.configured
        if address in learned and not any(map(self.is_confirmed, learned)):
            self.is_forwarding = True

    def failed(self, route: str, now_s: float, *, timed_out: bool = False) -> None:
        """Record a broken connection or a timeout, and avoid the node for a while."""
        address = routes.address_of(route)
        self._invalidate(address)
        node = self._nodes.get(address)
        self.unreachable(address)
        self.not_served(route, now_s)
        # When a connection breaks, all its calls fail at once: that counts as one failure.
        if node is not None and node.avoid_until_s <= now_s:
            has_alternatives = len(self._candidates(leader=route != address)) > 1
            minimum_s = AVOID_AFTER_TIMEOUT_S if timed_out and has_alternatives else AVOID_FIRST_S
            avoid_s = max(minimum_s, AVOID_FIRST_S * 2 ** min(node.failures, 10))
            node.failures += 1
            node.avoid_until_s = now_s + min(avoid_s, AVOID_MAX_S)

    def overloaded(self, address: str) -> None:
        """Record an overload rejection. The leader is kept, but other reads move elsewhere."""
        self.succeeded(address, as_leader=False)
        if address == self._reader:
            self._reader = ""
        if self._read_count is not None:
            self._read_count += READS_PER_NODE

    def redirected(self, route: str, leader_address: str, leader_term: int) -> None:
        """Record a follower's redirect. `leader_address` is empty if it knows no leader."""
        address = routes.address_of(route)
        self._responded(address)
        self._invalidate(address)
        if not leader_address or leader_term < self._leader_term:
            return
        if route != address:
            # The node was asked to forward the call, so it runs a release that cannot.
            self.is_forwarding = False
        elif leader_address == address or self._is_presumed_unreachable(leader_address):
            self.is_forwarding = True
        if self.is_forwarding or leader_address == address:
            return
        if leader_address != self.leader:
            self.confirmed_leader = ""
        self.leader, self._leader_term = leader_address, leader_term
        self._nodes.setdefault(leader_address, _Node())

    def not_served(self, route: str, now_s: float) -> None:
        """Record an attempt that failed, or that the node rejected because it cannot serve it."""
        is_forwarded = route != routes.address_of(route)
        first_s, _ = self._unserved_s.get(is_forwarded, (now_s, now_s))
        self._unserved_s[is_forwarded] = first_s, now_s

    def _is_presumed_unreachable(self, address: str) -> bool:
        node = self._nodes.get(address)
        limit = REROUTE_AFTER_FAILURES if self.is_confirmed(address) else 1
        return node is not None and node.failures >= limit

    def expect_leader(self, address: str) -> None:
        """Presume that this node is the leader, unless one is already known."""
        if address and not (self.leader or self.is_forwarding):
            self.leader = address
            self._nodes.setdefault(address, _Node())

    def set_members(self, addresses: Iterable[str]) -> None:
        """Replace the discovered nodes with the cluster's current members."""
        advertised = [address for address in addresses if address]
        self.members = frozenset(advertised)
        all_addresses = (*self.configured, *advertised)
        self._nodes = {address: self._nodes.get(address) or _Node() for address in all_addresses}
        if routes.address_of(self.confirmed_leader) not in self._nodes:
            self.confirmed_leader = ""

    def _invalidate(self, address: str) -> None:
        if address == routes.address_of(self.confirmed_leader):
            self.confirmed_leader = ""
            if (node := self._nodes.get(address)) is not None:
                # The node was called without `choose`, so move it to the end of the rotation.
                self._turn += 1
                node.last_turn = self._turn
        if address == self.leader:
            self.leader = ""
        if address == self._reader:
            self._reader = ""
