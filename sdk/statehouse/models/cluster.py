"""Describes a cluster as its nodes report it."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class Member(Model):
    """One member, as the answering node sees it.

    Only the leader knows `match_index`, and `problem`: why the member cannot store the state that
    it needs, such as a disk without room. `level` is the highest feature level that its program
    knows, 0 while it is not connected.
    """

    name: str
    node_uuid: str
    peer_address: str
    client_address: str
    voter: bool
    connected: bool
    match_index: int
    problem: str = ""
    level: int = 0


@dataclass(frozen=True, slots=True)
class NodeStatus(Model):
    """What one node knows of itself and its cluster; nothing of it is confirmed by a majority.

    role is leader, follower, candidate, joiner or removed; lifecycle is the phase of the node
    (starting, serving, ...); an empty leader_name: none is known.
    """

    address: str
    """Where the answer came from."""
    name: str
    node_uuid: str
    cluster_id: str
    role: str
    lifecycle: str
    term: int
    leader_name: str
    leader_address: str
    members: tuple[Member, ...]
    log_first_index: int
    log_last_index: int
    commit_index: int
    applied_index: int
    commit_ts: int
    committed_at: datetime | None
    chain_head: bytes
    version: str
    git_sha: str
    level: int = 0
    """The cluster's feature level: what all its members know."""
    erased_through: int = 0
    """The values of erasures up to this commit_ts are in none of its files."""
    expiry_fault: str = ""
    """Told by the leader only: why values with a ttl do not expire now."""
    epoch: int = 0
    """The first number of fencing tokens; 0 until a restore or a recovery raises it."""
    restored_from: str = ""
    """The id of the cluster before this one."""
    restored_at: int = 0
    """The last commit taken over from it."""
    certificate_issuer: str = ""
    """The authority that signed the node's certificate; empty if it has none."""
    certificate_expires_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class AddProgress(Model):
    """How far a new member is: phase is preparing, snapshot, catching_up or voting (a member)."""

    phase: str
    bytes_sent: int
    bytes_total: int
    entries_behind: int
    member: Member | None


@dataclass(frozen=True, slots=True)
class StateFile(Model):
    """One file of a node's state; a table has a fingerprint that no other table ever has."""

    name: str
    size_bytes: int
    fingerprint: bytes


@dataclass(frozen=True, slots=True)
class StateCopy(Model):
    """What `stream_backup` copies: all commits of a cluster up to `commit_ts`."""

    cluster_id: str
    node_name: str
    node_uuid: str
    commit_ts: int
    committed_at_us: int
    chain_head: bytes
    store_format: int
    files: tuple[StateFile, ...]
    level: int = 0
    """The feature level of the state."""


@dataclass(frozen=True, slots=True)
class Leader(Model):
    """The leader after a transfer."""

    name: str
    address: str
    term: int
