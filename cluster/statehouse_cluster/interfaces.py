"""Defines the types that consensus and the rest of the node share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    import ssl
    from pathlib import Path
    from typing import Final


LEVEL_MIN: Final = 2
"""The lowest feature level: all releases that this one can talk to know it."""


class Position(NamedTuple):
    """A place in the log: the index of an entry and the term it was proposed in."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    term: int


class Entry(NamedTuple):
    """A committed application entry; `StateMachine.group` made its payload."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    term: int
    payload: bytes


class Offer(NamedTuple):
    """A snapshot that a leader has ready: everything up to `position`."""

    snapshot_id: str
    position: Position


class SnapshotRejectedError(Exception):
    """A checkpoint of another node cannot be installed; the text says why."""


class StateMachine(Protocol):
    """The replicated state. Only the raft thread calls it.

    Any other exception than those named here stops the node: what can be refused is refused in a
    result.
    """

    def position(self) -> Position:
        """The last position applied; Position(0, 0) for a store that is new."""

    def configuration(self) -> bytes:
        """The configuration stored last; b"" if there is none."""

    def now_us(self) -> int:
        """The wall clock that stamps groups, in microseconds since 1970 UTC."""

    def group(self, commands: Sequence[bytes], level: int) -> bytes:
        """One log entry's payload for commands proposed together; called on the leader only.

        level: the cluster's feature level at the entry.
        """

    def apply(
        self, entries: Sequence[Entry], position: Position, configuration: bytes | None
    ) -> Sequence[Sequence[object]]:
        """Applies entries, and stores the position and, unless None, the configuration.

        A crash may keep only the first entries, with the position of the last one kept and the
        previous configuration. So the configuration may change only at `position`.

        Returns for each entry one result for each command of its group, in order. `entries` may be
        empty: then only the position (and configuration) moves.
        """

    def sync(self) -> None:
        """Makes all applied entries durable before it returns."""

    def prepare_checkpoint(self) -> bool:
        """Prepares a quick checkpoint in the background; returns whether it is ready."""

    def checkpoint(self, directory: Path) -> None:
        """Writes a consistent copy of the state into `directory`, which must not exist.

        It need not be durable: the node that fetches it syncs it.
        """

    def install(self, directory: Path) -> None:
        """Replaces the state by a checkpoint, atomically and durably; takes the directory over.

        Raises SnapshotRejectedError if the checkpoint is unsound; the state is untouched then.
        """


class CertificateInfo(NamedTuple):
    """What the certificate of a node says."""

    issuer: str
    """The authority that signed it."""
    ends_at_s: int
    """Seconds since 1970 UTC."""


class Revocations(NamedTuple):
    """Revoked certificates; another object whenever they change."""

    serials: frozenset[str]
    """Numbers in hexadecimal digits."""
    began_before_s: Mapping[str, int]
    """By owner, such as "node/n1": all that became valid before this second since 1970."""


class Certificates(Protocol):
    """How a node proves its name to the others, and checks theirs; used by any thread."""

    bans: Revocations
    """Certificates that are revoked."""
    withdrawals: int
    """How often an authority was withdrawn: connections that it vouched for must prove anew."""

    def owner_of(self, names: Iterable[tuple[str, str]]) -> str:
        """Whose certificate has these names: "node/n1", "user/ada", or "" for nobody's."""

    def context(self, *, accepts: bool) -> ssl.SSLContext:
        """For the next connection that this node accepts, or else opens."""

    def facts(self) -> CertificateInfo:
        """About the certificate of this node."""


class Role(Enum):
    """The role of a node in its cluster."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    JOINER = "joiner"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True)
class Member:
    """One node of the cluster; `name` is its id in the log, `uuid` is made with its disk."""

    name: str
    uuid: str
    peer_address: str
    client_address: str


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member as the reporting node sees it."""

    member: Member
    voter: bool
    connected: bool
    match_index: int
    """The last entry known to match; 0 unless the reporting node leads."""
    has_room: bool = True
    """Whether its disk has more free than the reserve; of followers only the leader knows."""
    problem: str = ""
    """Why it cannot store the state it needs; known to the leader only."""
    level: int = 0
    """The highest feature level that its program knows; 0 while it is not connected."""


@dataclass(frozen=True, slots=True)
class Status:
    """What a node knows of itself and its cluster."""

    name: str
    uuid: str
    cluster_id: str
    role: Role
    term: int
    leader: Member | None
    ready: bool
    """Whether it leads and has committed in its own term, so that it can propose and read."""
    members: tuple[MemberStatus, ...]
    log_first_index: int
    log_last_index: int
    commit_index: int
    applied_index: int
    level: int = LEVEL_MIN
    """The cluster's feature level, as its log says."""


class NotLeaderError(Exception):
    """The command was not proposed, the read not served. `Status.leader` can."""


class OutcomeUnknownError(Exception):
    """Leadership was lost while the command was in flight: it may or may not be committed."""


class OverloadedError(Exception):
    """The queue is full; the command was not proposed."""


class MembershipBusyError(Exception):
    """Another membership change is under way, or this leader has not committed yet."""


class MembershipRejectedError(Exception):
    """The change cannot be made; the text says why and what to do."""


Ticket = object
"""The owner's own object for a request; it comes back with the outcome, untouched."""


class Outcome(NamedTuple):
    """The end of one request: a result or an error."""

    ticket: Ticket
    result: object = None
    error: Exception | None = None


Deliver = Callable[[list[Outcome]], None]
"""Gets the outcomes of one round on the raft thread; must not block or raise."""


@dataclass(frozen=True, slots=True)
class AddProgress:
    """The progress of a joining node.

    `phase` is "preparing", "snapshot", "catching up" or "voting".
    """

    phase: str
    bytes_sent: int
    bytes_total: int
    entries_behind: int
    member: Member
