"""The messages that Raft nodes exchange.

They are dictionaries because pysyncobj creates and reads them in that form. Message types and
fields that start with `x_` are our extensions. network/wire.py defines the encoding.
"""

from collections.abc import Sequence
from typing import Literal, NotRequired, TypedDict

Entries = Sequence[tuple[bytes, int, int]]
"""Consecutive log entries as (payload, index, term)."""


class _Envelope(TypedDict):
    x_term: NotRequired[int]
    """The sender's current term. Added on sending, so every received message has it."""


class AppendEntries(_Envelope):
    """Replicates entries; a heartbeat if there are none (paper §5.3)."""

    type: Literal["append_entries"]
    term: int
    commit_index: int
    prevLogIdx: int | None
    prevLogTerm: int | None
    entries: Entries
    x_round: NotRequired[int]
    """The leader's ReadIndex round. Added on sending."""


class AppendResponse(_Envelope):
    """A follower's response to AppendEntries or SnapshotOffer.

    With neither `success` nor `reset`, it only confirms that the follower recognizes the leader.
    """

    type: Literal["next_node_idx"]
    next_node_idx: int
    success: bool
    """The follower's log is durable and matches the leader's below `next_node_idx`."""
    reset: bool
    """The consistency check failed: the leader should resend from `next_node_idx`."""
    x_round: int
    """The ReadIndex round of the request."""
    x_has_disk_space: bool
    """Whether the follower's free disk space is at least the reserve."""
    x_clock_us: int
    """The follower's wall clock. See clock_samples.py."""


class RequestVote(_Envelope):
    """Asks for a vote (paper §5.2)."""

    type: Literal["request_vote"]
    term: int
    last_log_index: int
    last_log_term: int
    x_transfer: NotRequired[bool]
    """The previous leader requested this election (dissertation §4.2.3). Added on sending."""


class Vote(_Envelope):
    """Grants a vote. A denied vote gets no response."""

    type: Literal["response_vote"]
    term: int


class RequestPreVote(_Envelope):
    """Asks whether the receiver would vote for the sender in term `next` (dissertation §9.6)."""

    type: Literal["x_prevote"]
    next: int
    last_log_index: int
    last_log_term: int


class PreVoteGranted(_Envelope):
    """Grants a pre-vote for term `next`."""

    type: Literal["x_prevote_ok"]
    next: int


class StaleTerm(_Envelope):
    """Rejects a request from an earlier term, so that its sender learns the current one."""

    type: Literal["x_reject"]


class TimeoutNow(_Envelope):
    """Asks the target of a leadership transfer to start an election (dissertation §3.10)."""

    type: Literal["x_timeout_now"]
    term: int


class SnapshotOffer(_Envelope):
    """Replaces InstallSnapshot (paper §7): the follower downloads over a separate connection."""

    type: Literal["x_snap_offer"]
    term: int
    snapshot_id: str
    snap_index: int
    snap_term: int
    x_round: NotRequired[int]
    """The leader's ReadIndex round. Added on sending."""


class ReadIndexRequest(_Envelope):
    """Asks the leader for the index at which a follower may serve reads (dissertation §6.4).

    Sent only to a leader that announced support in its handshake. A rejection gets no response.
    """

    type: Literal["x_read_index"]
    request_id: int
    commit_index: int
    """The follower's commit index. If it is behind, the leader sends an append immediately."""


class ReadIndexResponse(_Envelope):
    """Every write that was acknowledged before the request was sent is at or below `index`."""

    type: Literal["x_read_index_ok"]
    request_id: int
    index: int


class ReadMessage(TypedDict):
    """On a read link: a leader's ReadIndex round, or its echo by a voter in the same term."""

    type: Literal["x_confirm", "x_confirm_ok"]
    x_term: int
    x_round: int


Message = (
    AppendEntries
    | AppendResponse
    | RequestVote
    | Vote
    | RequestPreVote
    | PreVoteGranted
    | StaleTerm
    | TimeoutNow
    | SnapshotOffer
    | ReadIndexRequest
    | ReadIndexResponse
)
