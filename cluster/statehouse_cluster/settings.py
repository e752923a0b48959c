"""Configuration of the consensus layer."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Self

from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.interfaces import LEVEL_MIN, Certificates

HEARTBEATS_PER_ELECTION_MIN: Final = 4
_TRANSFER_TOTAL_S: Final = 28.0
"""Leaves time for the error to reach a client whose timeout is the default of 30 s."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Raft timeouts and intervals, in seconds.

    The defaults suit three nodes that share two busy CPU cores. A follower misses ten heartbeats
    before it campaigns. If the leader's process dies, its closed connections reveal that sooner.
    """

    heartbeat_s: float = 0.1
    """Interval between the heartbeats of an idle leader."""
    commit_notice_s: float = 0.01
    """Delay before an idle leader announces a commit index that cannot wait for a heartbeat."""
    batch_apply_s: float = 0.005
    """Commits are announced once they took the leader this long to apply. A follower acknowledges
    nothing while it applies them."""
    hedge_s: float = 0.01
    """How long a leader waits for its fastest followers before it sends to the others too."""
    follower_read_s: float = 2.0
    """For this long after a follower has served a read, followers get every commit promptly."""
    election_min_s: float = 1.0
    """The election timeout is chosen at random between this and `election_max_s`. A leader that
    was heard from within this time cannot be deposed."""
    election_max_s: float = 1.6
    early_election_max_s: float = 0.3
    """When its connection to the leader closes, a follower campaigns after a random delay between
    0.05 s and this value."""
    prevote_retry_s: float = 0.1
    """Interval between PreVote retries."""
    leader_fallback_s: float = 2.0
    """A leader steps down after this long without responses from a quorum (CheckQuorum)."""
    transfer_s: float = 2.0
    """How long the target of a leadership transfer has to take over."""
    transfer_total_s: float = _TRANSFER_TOTAL_S
    """The limit for a transfer that first waits for the entries in flight."""
    poll_s: float = 0.02
    """The longest that the Raft thread sleeps while it is connecting to a peer."""
    status_s: float = 0.05
    """The longest interval between published statuses while indexes are advancing."""
    learner_silence_s: float = 30.0
    """Adding a node fails after this long without progress."""
    stall_s: float = 5.0
    """A node is unhealthy if a tick, or catching up with a commit, takes longer than this."""
    slow_sync_s: float = 0.05
    """A leader compares its disk with its followers' while its syncs take at least this long."""
    slow_leader_s: float = 10.0
    """A leader transfers leadership once its disk has been much slower for this long."""

    @classmethod
    def scaled(cls, election_s: float, heartbeat_s: float) -> Self:
        """Return timeouts in the default proportions to this minimum election timeout."""
        return cls(
            heartbeat_s=heartbeat_s,
            election_min_s=election_s,
            election_max_s=1.6 * election_s,
            early_election_max_s=0.3 * election_s,
            leader_fallback_s=2 * election_s,
            transfer_s=2 * election_s,
            transfer_total_s=max(_TRANSFER_TOTAL_S, 2 * election_s),
            stall_s=5 * max(election_s, 1.0),
        )

    def __post_init__(self) -> None:
        if not 0 < self.poll_s <= self.heartbeat_s:
            raise ValueError("poll_s must be positive and at most heartbeat_s")
        if not 0 <= self.commit_notice_s <= self.heartbeat_s:
            raise ValueError("commit_notice_s must be between 0 and heartbeat_s")
        if (
            not HEARTBEATS_PER_ELECTION_MIN * self.heartbeat_s
            <= self.election_min_s
            < self.election_max_s
        ):
            raise ValueError(
                "election_min_s must be at least 4 heartbeats and below election_max_s"
            )
        if self.leader_fallback_s < self.election_min_s:
            raise ValueError("leader_fallback_s must be at least election_min_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Limits on batching, queueing and disk usage."""

    entry_commands_max: int = 1024
    """Commands per log entry."""
    entry_bytes_max: int = 4 * 1024 * 1024
    """Bytes of commands per log entry, and therefore also per command."""
    entries_in_flight_max: int = 256
    """Entries proposed but not yet committed. Further commands wait in the queue."""
    bytes_in_flight_max: int = 16 * 1024 * 1024
    """Total size of the entries in flight, excluding the last. Heartbeats queue after them."""
    batch_bytes_max: int = 256 * 1024
    """Bytes of new entries at which the followers outside the quorum get them without waiting for
    a heartbeat. With 0, followers do not work in batches."""
    queue_commands_max: int = 8192
    """Commands queued or in flight. Further commands are rejected."""
    apply_entries_max: int = 64
    """Entries applied in one atomic batch."""
    apply_bytes_max: int = 8 * 1024 * 1024
    """Total size of the entries in one batch, excluding the last."""
    journal_bytes_retained_max: int = 64 * 1024 * 1024
    """A larger journal is compacted to half this size, but never past the durable state."""
    disk_reserve_bytes: int = 0
    """A node with less free disk space reports to the leader that its disk is full."""
    journal_bytes_held_max: int = 4 * 1024 * 1024 * 1024
    """How large the journal may grow while a follower still needs it. Raised to the size of the
    snapshot being sent, and capped at a quarter of the free disk space above the reserve."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSettings:
    """A node's cluster configuration. Addresses are host:port."""

    name: str
    """The Raft node ID, unique among the current members."""
    directory: DataDirectory
    """The locked data directory, for identity.json, journal/, incoming/ and outgoing/."""
    peer_listen: str = ""
    """The address on which to listen for peers; empty for a standalone node."""
    peer_advertise: str = ""
    """The address at which peers reach this node, if it is not in `peers` or `peer_listen`."""
    client_address: str = ""
    """The address to which peers redirect clients."""
    client_listen: str = ""
    """The address on which this node listens for clients, to which peers may forward calls."""
    peers: Mapping[str, str] = field(default_factory=dict)
    """Peer addresses of the initial members by name, including this one; empty for one node."""
    join: bool = False
    """Whether to wait to be added to an existing cluster instead of bootstrapping one."""
    level: int = LEVEL_MIN
    """The highest feature level that this release supports. The state machine defines levels."""
    required_level: int = LEVEL_MIN
    """The lowest feature level at which a new cluster appends commands."""
    certificates: Certificates | None = None
    """Credentials for mutual TLS between nodes; None for plaintext connections."""
    timing: Timing = field(default_factory=Timing)
    bounds: Bounds = field(default_factory=Bounds)

    @property
    def peer_address(self) -> str:
        """The address that this node advertises to its peers; empty for a standalone node."""
        return self.peer_advertise or self.peers.get(self.name, self.peer_listen)
