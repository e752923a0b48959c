"""Lets followers sync and apply entries in batches. No I/O, and no effect on safety.

A commit needs only a quorum, and only the leader has to apply it before responding. So the leader
sends new entries and read rounds to the fastest followers that make a quorum, and defers the rest
to its next heartbeat. Only heartbeats announce a new commit index. To Raft, both look like messages
that the network has delayed.

The heartbeat comes early once the batch is full, or while a follower serves reads. If one of the
chosen followers is late, the deferred ones get the entries too: a hedged request (Dean and Barroso,
"The Tail at Scale", 2013).
"""

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from statehouse_cluster.settings import Bounds, Timing

_LATENCY_WEIGHT: Final = 0.25
"""The weight of a new sample in a follower's moving average."""
_UNANSWERED_MAX: Final = 64


class _Request(NamedTuple):
    last_index: int
    round: int
    sent_at: float
    has_entries: bool


class _Follower:
    """How quickly one voter responds."""

    def __init__(self) -> None:
        self.latency_s = 0.0
        """The moving average of the time that it takes to acknowledge entries."""
        self.last_index = 0
        self.unanswered: deque[_Request] = deque()

    def waiting_since(self) -> float:
        return self.unanswered[0].sent_at if self.unanswered else math.inf


class Batching:
    """What one leader, in one term, has not yet sent or announced to its followers."""

    def __init__(self, timing: Timing, bounds: Bounds) -> None:
        self._timing = timing
        self._bounds = bounds
        self.announced_index = 0
        """The commit index on outgoing messages."""
        self.broadcast_index = 0
        """The end of the log when no follower was last deferred."""
        self._followers: defaultdict[str, _Follower] = defaultdict(_Follower)
        self._awaited: list[_Follower] = []
        """The followers that make the quorum, while others are deferred."""
        self._size_bytes = 0
        self._apply_s = 0.0
        self._is_urgent = False
        self._read_at = -math.inf

    # -- When to send a heartbeat

    def is_due(self, now: float) -> bool:
        """Whether all followers should get the entries and the commit index without delay."""
        return (
            self._is_urgent
            or self._size_bytes >= self._bounds.batch_bytes_max
            or self._apply_s >= self._timing.batch_apply_s
            or now < self._read_at + self._timing.follower_read_s
        )

    def record_append(self, size_bytes: int, *, is_urgent: bool) -> None:
        self._size_bytes += size_bytes
        self._is_urgent |= is_urgent

    def record_apply(self, duration_s: float, *, is_urgent: bool) -> None:
        """Record the leader's time to apply entries, which predicts that of its followers."""
        self._apply_s += duration_s
        self._is_urgent |= is_urgent

    def record_follower_read(self, now: float) -> None:
        self._read_at = now

    def start_batch(self, commit_index: int) -> None:
        """Record that a heartbeat announces this index."""
        self.announced_index = commit_index
        self._size_bytes, self._apply_s, self._is_urgent = 0, 0.0, False

    # -- Which followers to send to

    def choose_quorum(self, voters: Iterable[str], count: int, now: float) -> list[str]:
        """Return the `count` voters that should respond first. `hedge_at` then depends on them."""

        def delay(name: str) -> tuple[float, str]:
            follower = self._followers[name]
            return max(follower.latency_s, now - follower.waiting_since()), name

        chosen = sorted(voters, key=delay)[:count]
        self._awaited = [self._followers[name] for name in chosen]
        return chosen

    def has_deferred(self) -> bool:
        """Whether some follower may lack an entry or a read round that others were sent."""
        return bool(self._awaited)

    def hedge_at(self) -> float:
        """Return when to stop waiting for the chosen followers alone, or infinity."""
        since = min(map(_Follower.waiting_since, self._awaited), default=math.inf)
        return since + self._timing.hedge_s

    def record_broadcast(self, last_index: int) -> None:
        """Record that no follower is deferred any more."""
        self.broadcast_index, self._awaited = last_index, []

    def record_request(
        self, voters: Collection[str], last_index: int, round_number: int, now: float
    ) -> None:
        for name in voters:
            follower = self._followers[name]
            if len(follower.unanswered) == _UNANSWERED_MAX:
                follower.unanswered.pop()
            has_entries, follower.last_index = last_index > follower.last_index, last_index
            follower.unanswered.append(_Request(last_index, round_number, now, has_entries))

    def record_response(self, name: str, match_index: int, round_number: int, now: float) -> None:
        follower = self._followers[name]
        requests = follower.unanswered
        while (
            requests and requests[0].last_index <= match_index and requests[0].round <= round_number
        ):
            request = requests.popleft()
            # An empty heartbeat says nothing about the follower's disk.
            if request.has_entries:
                weight = _LATENCY_WEIGHT if follower.latency_s else 1.0
                follower.latency_s += weight * (now - request.sent_at - follower.latency_s)
