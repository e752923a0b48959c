"""Chooses the node for each attempt, and learns from how the attempt ended."""

import logging
import random
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from statehouse._client.session.endpoints import Endpoints
from statehouse._client.session.retry import RetryState
from statehouse._client.transport import routes
from statehouse._client.transport.channel import ChannelPool
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.local.transport import LocalTransport
from statehouse._client.transport.shared_loop import SharedTransport
from statehouse.errors import HistoryReplacedError, OverloadedError

_log = logging.getLogger("statehouse")

MEMBERS_AGE_S_MAX: Final = 5.0
"""How often the member list is refreshed. All members may be replaced while a client is open."""

MEMBERS_AGE_AFTER_FAILURE_S_MAX: Final = 1.0
"""The refresh interval after a node failure or a leader change."""

PROBE_INTERVAL_S_MAX: Final = 60.0
"""A client that relies on forwarding probes the leader's own address at intervals that double up
to this. Each probe delays a call, and behind a load balancer none will ever succeed.
"""

READER_IDLE_TIMEOUT_S: Final = 5.0
"""How long a stream waits for a node that was chosen to share the load, before it tries another.

The silence may also be due to a large message on a slow link, so the next attempt waits longer.
"""


class Nodes:
    """What a client knows of the nodes, and its transport to them. Thread-safe."""

    def __init__(
        self, addresses: Sequence[str], transport: ChannelPool[Any] | LocalTransport
    ) -> None:
        self.transport: ChannelPool[Any] | LocalTransport | SharedTransport = transport
        self.endpoints = Endpoints(addresses)
        """Others may read it. Only this class changes it, under the lock."""
        self._lock = threading.Lock()
        self._highest_seen_ts = 0
        """The highest commit_ts of any stale read."""
        self._members_learned_s = time.monotonic()
        self.members_expire_s = self._members_learned_s + MEMBERS_AGE_S_MAX
        self._probe_at_s = self._probe_interval_s = 0.0
        # SystemRandom, so that the clients of a forked pool do not back off in lockstep.
        self.random: random.Random = random.SystemRandom()

    def after_fork(self) -> None:
        self._lock = threading.Lock()

    async def choose(self, retry: RetryState, *, leader: bool) -> str:
        """Return the address to call, waiting within the deadline if all nodes are in backoff."""
        now_s = time.monotonic()
        with self._lock:
            address, wait_s = self.endpoints.choose(now_s, leader=leader)
        if wait_s > 0:
            await self.transport.sleep(min(wait_s, retry.time_until_give_up_s(now_s)))
        return address

    def next_reader(self, *, stale: bool) -> str:
        """Return the address of the node for the next load-balanced read (the "reader"), or ""."""
        if stale and not self.endpoints.contacted:
            # Use the first address, because the others may belong to a cluster that was replaced.
            return ""
        with self._lock:
            return self.endpoints.next_reader(time.monotonic(), self.random.random)

    def next_follower(self, now_s: float) -> str:
        """Return the node for the next read that `follower_reads` takes off the leader, or ""."""
        with self._lock:
            return self.endpoints.next_follower(now_s, self.random.random)

    def note_success(self, address: str, *, as_leader: bool) -> None:
        """Record a response. `as_leader` means that only a leader could have sent it."""
        if as_leader:
            self.transport.is_cluster_pinned = True
        with self._lock:
            self.endpoints.succeeded(address, as_leader=as_leader)

    def note_failure(
        self, address: str, failure: FailedAttempt, *, is_reader: bool = False
    ) -> None:
        """Record a broken connection, a timeout, or a rejection that may name the leader.

        `is_reader` means that the node was chosen to share the load of reads.
        """
        is_overloaded = isinstance(failure.error, OverloadedError)
        is_redirect = failure.leader_address and address == routes.address_of(address)
        if failure.retry and not (is_overloaded or is_redirect):
            self.transport.redial(address)
        with self._lock:
            if is_reader and failure.retry and not is_overloaded:
                self.endpoints.skip_reader(address, time.monotonic())
            # An advertised address such as localhost:50051 may mean something else to this client.
            is_other_cluster = isinstance(failure.error, HistoryReplacedError) and not (
                self.endpoints.is_confirmed(routes.address_of(address))
            )
            if failure.broken or failure.retry:
                self.members_expire_s = self._members_learned_s + MEMBERS_AGE_AFTER_FAILURE_S_MAX
                self._probe_at_s = self._probe_interval_s = 0.0
            if failure.broken or failure.timed_out or is_other_cluster:
                self.endpoints.contacted |= failure.reached
                self.endpoints.failed(address, time.monotonic(), timed_out=failure.timed_out)
            elif is_overloaded:
                self.endpoints.overloaded(address)
            elif failure.retry:
                self.endpoints.redirected(address, failure.leader_address, failure.leader_term)
                self.endpoints.not_served(address, time.monotonic())
            else:
                self.endpoints.succeeded(address, as_leader=False)

    def skip_follower(self, address: str, failure: FailedAttempt) -> None:
        """Stop reading from a follower for a while."""
        _log.info("reading from the leader instead of %s: %s", address, failure.error)
        if failure.broken or failure.timed_out:
            self.note_failure(address, failure, is_reader=True)
            return
        # Its redirect is ignored, because a follower that is cut off may name a former leader.
        with self._lock:
            self.endpoints.skip_reader(address, time.monotonic())

    # -- Stale reads

    def with_minimum_ts(self, request: Any) -> Any:
        """Make a stale read monotonic: require a state at least as new as earlier reads saw."""
        if hasattr(request, "at_least"):
            request.at_least = self._highest_seen_ts
        return request

    def note_served_at(self, response: Any) -> None:
        served_at = getattr(response, "served_at", 0)
        if served_at:
            self.transport.is_cluster_pinned = True
        with self._lock:
            self._highest_seen_ts = max(self._highest_seen_ts, served_at)

    # -- Members

    def addresses(self) -> tuple[str, ...]:
        """Return the addresses of all known nodes."""
        with self._lock:
            return self.endpoints.addresses

    def learn_members(self, addresses: list[str], *, has_leader: bool = True) -> None:
        """Adopt the members' client addresses, as reported by a node.

        A node without a leader may have been removed, or wait to be added, so its list never
        replaces another.
        """
        with self._lock:
            if addresses and (has_leader or not self.endpoints.members):
                self.endpoints.set_members(addresses)

    def expect_leader(self, address: str) -> None:
        with self._lock:
            self.endpoints.expect_leader(address)

    def reached_leader(self, address: str) -> None:
        with self._lock:
            self.endpoints.reached_leader(address)

    def note_unreachable(self, address: str) -> None:
        with self._lock:
            self.endpoints.unreachable(address)

    def gateway(self) -> str:
        with self._lock:
            return self.endpoints.gateway()

    def begin_refresh(self, now_s: float) -> tuple[bool, bool]:
        """Return whether this caller should refresh the members, and also probe the leader."""
        with self._lock:
            if now_s < self.members_expire_s:
                return False, False
            self._members_learned_s, self.members_expire_s = now_s, now_s + MEMBERS_AGE_S_MAX
            should_probe = self.endpoints.is_forwarding and now_s >= self._probe_at_s
            if should_probe:
                interval_s = max(2 * self._probe_interval_s, MEMBERS_AGE_S_MAX)
                self._probe_interval_s = min(interval_s, PROBE_INTERVAL_S_MAX)
                self._probe_at_s = now_s + self._probe_interval_s
        return True, should_probe


def reader_timeout_s(retry: RetryState) -> float:
    """Return how long to wait for a node, so that there is still time to try another."""
    return min(retry.time_left_s(time.monotonic()) / 2, READER_IDLE_TIMEOUT_S)
