"""Numbers a client's commits, so that the cluster executes each one once."""

from __future__ import annotations

import secrets
import threading
from collections import deque
from typing import Final, NamedTuple

CLIENT_ID_BYTES: Final = 16


class Identity:
    """One client id and its sequence numbers; `OpIds` locks it.

    born_at: a commit_ts that the cluster had reached when the identity was made.
    """

    def __init__(self, born_at: int) -> None:
        self.client_id = secrets.token_bytes(CLIENT_ID_BYTES)
        self.born_at = born_at
        self.acknowledged_through = 0
        """The outcomes up to this sequence number are known: the cluster may forget them."""
        self._last = 0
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
    """Hands out op ids; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._identity: Identity | None = None
        self._expired = False
        self._just_closed: deque[Op] = deque()

    @property
    def has_expired(self) -> bool:
        """Whether the cluster ever forgot an identity of this client."""
        return self._expired

    def begin(self, born_at: int) -> None:
        """Makes an identity, unless another thread already has."""
        with self._lock:
            if self._identity is None:
                self._identity = Identity(born_at)

    def open(self) -> Op | None:
        """A new op id; None when there is no identity: call `begin` first."""
        with self._lock:
            self._apply_closed()
            if self._identity is None:
                return None
            return Op(self._identity, self._identity.open())

    def acknowledged_through(self, op: Op) -> int:
        """The last sequence number the cluster may forget when it gets this op; always lower."""
        if self._just_closed:
            with self._lock:
                self._apply_closed()
        return op.identity.acknowledged_through

    def close(self, op: Op) -> None:
        """The cluster may forget the outcome of this op.

        Takes no lock: finalizers call it, and may run while the lock is held.
        """
        self._just_closed.append(op)

    def renew(self, expired: Identity) -> None:
        """The cluster has forgotten this identity: the next `open` needs a new one."""
        with self._lock:
            self._expired = True
            if self._identity is expired:
                self._identity = None

    def _apply_closed(self) -> None:
        while self._just_closed:
            op = self._just_closed.popleft()
            op.identity.close(op.sequence)
