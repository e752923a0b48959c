"""Runs a leader's ReadIndex rounds beside the Raft thread, which may be waiting for its disk.

Any thread may start a read, which sends a round on the read links. The threads of those links
answer it on the voters, and deliver the confirmed reads on the leader. Of the Raft thread's state
they use only the term, and what it has published here. For reads to be safe, the Raft thread must:

- call `suspend` before it raises its term, because the leader counts toward its own quorum;
- call `set_voters` before it sends a membership entry;
- call `publish` before it sends a commit index, which a follower may serve at once.

A voter without a read link gets the round with an append instead, which the Raft thread sends.
The lock is never held during I/O or a callback. See docs/design/consensus.md#linearizable-reads.
"""

import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple

from statehouse_cluster.interfaces import Deliver, Outcome, Waiter
from statehouse_cluster.raft.messages import ReadMessage
from statehouse_cluster.raft.read_index import ReadIndex


class RemoteRead(NamedTuple):
    """A follower's ReadIndex request. On the leader, it is the waiter of a read."""

    follower: str
    request_id: int
    commit_index: int


class LeaderState(NamedTuple):
    """The state of a leader that has applied an entry of its own term."""

    commit_index: int
    applied_index: int
    connected: frozenset[str]
    """The peers that an append would reach."""


class LeaderReads:
    """One node's part in confirming reads, as the leader and as a voter. Thread-safe.

    Args:
        term: Returns the node's current term, on any thread.
        send: Sends on a peer's read link, on any thread. Returns False if there is none.
    """

    def __init__(self, term: Callable[[], int], send: Callable[[str, ReadMessage], bool]) -> None:
        self.deliver: Deliver = lambda outcomes: None
        """Receives the outcomes of reads that are confirmed off the Raft thread."""
        self.wake: Callable[[], None] = lambda: None
        """Makes the Raft thread run a tick."""
        self._term = term
        self._send = send
        self._lock = threading.Lock()
        self._index = ReadIndex(0)
        self._voters: Mapping[str, str] = {}
        self._state: LeaderState | None = None
        """While this is None, no round starts and no read is confirmed."""
        self._needs_append = False
        self._confirmed_remote: list[Waiter] = []
        """Followers' reads, to which only the Raft thread can respond."""

    # -- Called from any thread

    def try_start(self, waiter: Waiter) -> bool:
        """Start a read that needs nothing but a quorum's confirmation, or return False.

        After True, the applied state is already recent enough, provided that the read succeeds.
        """
        with self._lock:
            state = self._state
            if state is None or state.applied_index < state.commit_index:
                return False
            self._index.add([waiter])
            is_only_voter = not self._voters
        self.start_round()
        if is_only_voter:
            self._deliver_ready()
        elif self._needs_append:
            self.wake()
        return True

    def start_round(self) -> None:
        """Ask the voters to confirm the queued reads, if there are any."""
        with self._lock:
            index, state, voters = self._index, self._state, self._voters
            if state is None or not index.start_round(state.commit_index):
                return
            question: ReadMessage = {
                "type": "x_confirm",
                "x_term": index.term,
                "x_round": index.round,
            }
        asked = {name: uuid for name, uuid in voters.items() if self._send(name, question)}
        # A voter without a read link needs an append even if the others make a quorum, because
        # one of them may be frozen.
        has_unasked_voter = any(name in state.connected for name in voters.keys() - asked)
        if has_unasked_voter or not index.is_quorum(asked.values()):
            with self._lock:
                self._needs_append = True

    def received(self, name: str, uuid: str, message: ReadMessage) -> None:
        """Handle a message on the read link of an admitted peer."""
        term, round_number = message["x_term"], message["x_round"]
        if message["type"] == "x_confirm_ok":
            with self._lock:
                self._index.acknowledge(uuid, term, round_number)
            self._deliver_ready()
        elif term == self._term():
            self._send(name, {"type": "x_confirm_ok", "x_term": term, "x_round": round_number})

    def _deliver_ready(self) -> None:
        outcomes = []
        with self._lock:
            if self._state is None:
                return
            applied_index = self._state.applied_index
            for waiter in self._index.take_ready(applied_index):
                if isinstance(waiter, RemoteRead):
                    self._confirmed_remote.append(waiter)
                else:
                    outcomes.append(Outcome(waiter, applied_index))
        if outcomes:
            self.deliver(outcomes)
        if self._confirmed_remote:
            self.wake()

    # -- Called on the Raft thread

    def __bool__(self) -> bool:
        """Whether any read is pending."""
        with self._lock:
            return bool(self._index or self._confirmed_remote)

    @property
    def round(self) -> int:
        """The round number for outgoing appends."""
        return self._index.round

    @property
    def last_read_round(self) -> int:
        """The latest round for which reads wait, or have waited."""
        return self._index.last_read_round

    def start_empty_round(self) -> int:
        """Start a round that only appends carry, and return its number."""
        with self._lock:
            return self._index.start_empty_round()

    def begin_term(self, term: int) -> None:
        """Start counting rounds anew, after `drain`. Call `set_voters` next."""
        with self._lock:
            self._index = ReadIndex(term)

    def set_voters(self, voters: Mapping[str, str]) -> None:
        """Set the UUIDs of the other voters, by name."""
        with self._lock:
            self._voters = voters
            self._index.other_voters = frozenset(voters.values())

    def publish(self, state: LeaderState) -> None:
        """Let reads start from this state."""
        with self._lock:
            self._state = state

    def suspend(self) -> None:
        """Stop starting and confirming reads, because leadership ends."""
        with self._lock:
            self._state = None

    def drain(self) -> list[Waiter]:
        """Like `suspend`, but also drop all pending reads. Returns this node's own."""
        with self._lock:
            self._state, self._needs_append, self._confirmed_remote = None, False, []
            return [waiter for waiter in self._index.drain() if not isinstance(waiter, RemoteRead)]

    def add(self, waiters: list[Waiter]) -> None:
        """Queue reads for the next round."""
        with self._lock:
            self._index.add(waiters)

    def is_quorum_with(self, voter: str) -> bool:
        """Whether the leader and this voter are a quorum."""
        return self._index.is_quorum([self._voters[voter]])

    def take_needs_append(self) -> bool:
        """Return, once, whether the current round must also be sent with an append."""
        with self._lock:
            needs_append, self._needs_append = self._needs_append, False
        return needs_append

    def acknowledge(self, name: str, term: int, round_number: int) -> None:
        """Record the round that a member's response to an append echoes."""
        if uuid := self._voters.get(name):
            with self._lock:
                self._index.acknowledge(uuid, term, round_number)

    def take_ready(self) -> list[Waiter]:
        """Remove and return the reads that can be served now."""
        with self._lock:
            if self._state is None:
                return []
            remote, self._confirmed_remote = self._confirmed_remote, []
            return remote + self._index.take_ready(self._state.applied_index)
