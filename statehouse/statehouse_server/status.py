"""Defines the phases of a node's life, and the status it reports."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from statehouse_server.core.errors import LeaderHint
    from statehouse_server.core.model import Origin


class Phase(Enum):
    """A phase of a node's life; operators see the values."""

    STARTING = "starting"
    """Opens its files and has not heard of the cluster yet."""
    FORMING = "forming"
    """Waits for the other founding members; the cluster does not exist yet."""
    JOINING = "joining"
    """Waits to be added to a cluster, or catches up before it may vote."""
    SERVING = "serving"
    """Votes in its cluster: leads, follows, or looks for a leader."""
    DRAINING = "draining"
    """Refuses new calls, finishes those under way, hands leadership over."""
    REMOVED = "removed"
    """No longer a member; refuses every call and says so."""
    FAILED = "failed"
    """Stopped by a fault: this process can no longer vouch for its data."""


class Event(Enum):
    """Something that happens to a node and may change its phase."""

    FORMS = "forms"
    JOINS = "joins"
    VOTES = "votes"
    REMOVED = "removed"
    STOP = "stop"
    FAULT = "fault"


_NEXT: Mapping[Event, Phase] = {
    Event.FORMS: Phase.FORMING,
    Event.JOINS: Phase.JOINING,
    Event.VOTES: Phase.SERVING,
    Event.REMOVED: Phase.REMOVED,
    Event.STOP: Phase.DRAINING,
    Event.FAULT: Phase.FAILED,
}

TRANSITIONS: Mapping[Phase, Mapping[Event, Phase]] = {
    Phase.STARTING: _NEXT,
    Phase.FORMING: _NEXT,
    Phase.JOINING: {**_NEXT, Event.FORMS: Phase.JOINING},
    Phase.SERVING: {**_NEXT, Event.FORMS: Phase.SERVING, Event.JOINS: Phase.SERVING},
    # The entry that removed this node may be lost in an election: then it votes again.
    Phase.REMOVED: {**_NEXT, Event.FORMS: Phase.REMOVED, Event.JOINS: Phase.REMOVED},
    Phase.DRAINING: {**dict.fromkeys(Event, Phase.DRAINING), Event.FAULT: Phase.FAILED},
    Phase.FAILED: dict.fromkeys(Event, Phase.FAILED),
}
"""The next phase for every pair of phase and event."""


def next_phase(phase: Phase, event: Event) -> Phase:
    """The phase after `event` in `phase`."""
    return TRANSITIONS[phase][event]


def can_answer(phase: Phase, *, leader_known: bool) -> bool:
    """Whether the node can answer a client or name the leader; health reports this."""
    return phase is Phase.SERVING and leader_known


def has_status(phase: Phase) -> bool:
    """Whether the node can report its own and its cluster's status."""
    return phase not in (Phase.STARTING, Phase.DRAINING, Phase.FAILED)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberFacts:
    """One member of the cluster, as the reporting node sees it; addresses are host:port."""

    name: str
    node_uuid: str
    peer_address: str
    client_address: str
    voter: bool
    connected: bool
    match_index: int = 0
    """The last log index known to match the leader's; 0 unless the reporting node leads."""
    problem: str = ""
    """Why it cannot store the state it needs; known to the leader only."""
    level: int = 0
    """The highest feature level that its program knows; 0 while it is not connected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """A node's status at one moment."""

    name: str
    node_uuid: str
    cluster_id: str
    role: str
    """leader, follower, candidate, joiner or removed."""
    phase: Phase
    term: int
    leader: LeaderHint | None
    ready: bool
    """Leads, and can propose and read."""
    members: tuple[MemberFacts, ...]
    log_first_index: int
    log_last_index: int
    commit_index: int
    applied_index: int
    commit_ts: int
    committed_at_us: int
    chain_head: bytes
    level: int = 0
    """The cluster's feature level."""
    erased_through: int = 0
    """The values of erasures up to this commit_ts are in none of its files."""
    expiry_fault: str = ""
    """Why values with a ttl do not expire while this node leads."""
    origin: Origin
    certificate_issuer: str = ""
    """The authority that signed its certificate."""
    certificate_ends_at_us: int = 0
    """0: it has none."""


@dataclass(frozen=True, slots=True)
class StateFile:
    """One file of a copy; only tables have a fingerprint, by which they are known for ever."""

    name: str
    size_bytes: int
    fingerprint: bytes


@dataclass(frozen=True, slots=True)
class StateCopy:
    """A copy of the state as of one commit."""

    commit_ts: int
    committed_at_us: int
    chain_head: bytes
    files: tuple[StateFile, ...]
    level: int
    """The feature level."""


CopyPart = StateCopy | bytes | None
"""First None until there is a copy, then what it is, then the bytes of its files in order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddStep:
    """A joining node's progress; `phase` is "preparing", "snapshot", "catching up" or "voting"."""

    phase: str
    bytes_sent: int
    bytes_total: int
    entries_behind: int
    member: MemberFacts
