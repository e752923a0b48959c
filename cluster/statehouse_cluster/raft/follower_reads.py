"""Linearizable reads on a follower (Raft dissertation §6.4). No I/O.

The follower asks the leader for its commit index, and serves a read once it has applied that index.
The request must be sent after the read arrived. One request is in flight at a time, and the reads
that arrive meanwhile share the next one, which bounds the leader's work.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from statehouse_cluster.interfaces import Waiter


@dataclass(slots=True)
class _Batch:
    deadline: float
    waiters: list[Waiter] = field(default_factory=list)
    request_id: int | None = None
    """None until the request is sent."""
    index: int | None = None
    """None until the leader responds."""


class FollowerReads:
    """The pending linearizable reads of one follower.

    `new_id` returns random request IDs, so that a delayed response to an earlier request, even one
    from before a restart, is not mistaken for the current one.
    """

    def __init__(self, new_id: Callable[[], int]) -> None:
        self._new_id = new_id
        self._batches: deque[_Batch] = deque()

    def __bool__(self) -> bool:
        return bool(self._batches)

    def add(self, waiters: list[Waiter], deadline: float) -> None:
        """Queue reads for the next request. They share the deadline of its first read."""
        if not self._batches or self._batches[-1].request_id is not None:
            self._batches.append(_Batch(deadline))
        self._batches[-1].waiters.extend(waiters)

    def start_request(self) -> int | None:
        """Return the ID of a request to send now, or None if none is needed or one is in flight."""
        batch = self._first_unconfirmed()
        if batch is None or batch.request_id is not None:
            return None
        batch.request_id = self._new_id()
        return batch.request_id

    def confirm(self, request_id: int, index: int) -> None:
        """Record the leader's response."""
        batch = self._first_unconfirmed()
        if batch is not None and batch.request_id == request_id:
            batch.index = index

    def take_ready(self, applied_index: int) -> list[Waiter]:
        """Remove and return the reads that can be served now."""
        return self._take(lambda batch: batch.index is not None and batch.index <= applied_index)

    def take_expired(self, now: float) -> list[Waiter]:
        """Remove and return the reads whose deadline has passed."""
        return self._take(lambda batch: batch.deadline <= now)

    def _first_unconfirmed(self) -> _Batch | None:
        return next((batch for batch in self._batches if batch.index is None), None)

    def _take(self, condition: Callable[[_Batch], bool]) -> list[Waiter]:
        waiters: list[Waiter] = []
        while self._batches and condition(self._batches[0]):
            waiters.extend(self._batches.popleft().waiters)
        return waiters
