"""Op ids: the idempotency keys that let the cluster execute each commit at most once."""

import secrets
import threading
from collections import deque
from typing import Final, NamedTuple

CLIENT_ID_BYTES: Final = 16


class Identity:
    """A client id and its sequence numbers, protected by the lock of `OpIds`.

    `born_at` is a commit_ts that the cluster had reached when the identity was created.
    """

    def __init__(self, born_at: int, client_id: bytes = b"") -> None:
        self.client_id = client_id or secrets.token_bytes(CLIENT_ID_BYTES)
        self.born_at = born_at
        self.acknowledged_through = 0
        """All outcomes up to this sequence number are known, so the cluster may discard them."""
        self._last = 0
        """The last sequence number that was allocated."""
        self._closed: set[int] = set()

    def open(self) -> int:
        self._last += 1
        return self._last

    def close(self, sequence: int) -> None:
        closed = self._closed
        if sequence == self.acknowledged_through + 1 and not closed:
            self.acknowledged_through = sequence
            return
        if sequence <= self.acknowledged_through:
            return
        closed.add(sequence)
        while self.acknowledged_through + 1 in closed:
            self.acknowledged_through += 1
            closed.remove(self.acknowledged_through)


class Op(NamedTuple):
    """The id of one commit, open until its outcome is known."""

    identity: Identity
    sequence: int


class OpIds:
    """Allocates op ids. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._identity: Identity | None = None
        self.has_expired = False
        """Whether the cluster has ever expired one of this client's identities."""
        self._pending_closes: deque[Op] = deque()

    def begin(self, born_at: int) -> None:
        """Create an identity, unless another thread already has."""
        with self._lock:
            if self._identity is None:
                self._identity = Identity(born_at)

    def open(self) -> Op | None:
        """Return a new op id, or None if `begin` must be called first."""
        with self._lock:
            self._apply_closed()
            if self._identity is None:
                return None
            return Op(self._identity, self._identity.open())

    def acknowledged_through(self, op: Op) -> int:
        """Return the sequence number to acknowledge with this op. It is always below the op's."""
        if self._pending_closes:
            with self._lock:
                self._apply_closed()
        return op.identity.acknowledged_through

    def close(self, op: Op) -> None:
        """Allow the cluster to drop the result that it keeps to deduplicate this op's retries.

        Lock-free, because finalizers call it and may run while the lock is held.
        """
        self._pending_closes.append(op)

    def renew(self, expired: Identity) -> None:
        """Discard an identity that the cluster has expired, so that a new one is created."""
        with self._lock:
            self.has_expired = True
            if self._identity is expired:
                self._identity = None

    def _apply_closed(self) -> None:
        while self._pending_closes:
            op = self._pending_closes.popleft()
            op.identity.close(op.sequence)
