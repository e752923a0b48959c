"""Describes a cluster as its nodes report it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from statehouse.errors import InvalidRequestError
from statehouse.models.state import Model, datetime_of_us

if TYPE_CHECKING:
    from datetime import datetime

    from statehouse.models.events import RevocationChange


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
    certificate_ends_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class AddProgress(Model):
    """How far a new member is: phase is preparing, snapshot, catching_up or voting (a member)."""

    phase: str
    bytes_sent: int
    bytes_total: int
    entries_behind: int
    member: Member | None


@dataclass(frozen=True, slots=True)
class RemainingCopy(Model):
    """An agent that still holds values under the erased keys, now or in its history."""

    agent: str
    relation: str
    """One of "ancestor", "fork", "merge", or "newer" for the erased agent's own later versions."""
    key_count: int
    keys: tuple[str, ...]
    """The first 5."""
    removed: bool
    """The agent was removed; its history can still be read."""
    advice: str
    """What to do about it."""

    def __str__(self) -> str:
        more = ", ..." if self.key_count > len(self.keys) else ""
        relation = f"{self.relation}, removed" if self.removed else self.relation
        return f"{self.agent} ({relation}) holds {', '.join(self.keys)}{more}: {self.advice}"


@dataclass(frozen=True, slots=True)
class ErasureStatus(Model):
    """What an erasure covered, what it left, and which members have cleared their disks.

    `statehoused restore --erased` reads `to_dict()` as JSON, and repeats the erasure.
    """

    commit_ts: int
    """Of its event: from here on nobody can read the values, at whatever point."""
    cleared: tuple[str, ...]
    """The members whose disks do not hold them any more."""
    waiting: tuple[str, ...]
    """Those that have not confirmed it in time; they clear their disks when they are back."""
    namespace: str = ""
    agent: str = ""
    key: str = ""
    prefix: str = ""
    """With neither a key nor a prefix, everything was erased."""
    before: int = 0
    reason: str = ""
    removed: bool = False
    """The agent was removed as well."""
    dry_run: bool = False
    """Nothing was erased, and commit_ts is 0; the other fields say what would happen."""
    key_count: int = 0
    """Keys that had a value to erase just before the commit, inherited ones included."""
    version_count: int = 0
    keys: tuple[str, ...] = ()
    """The first 100 of those keys."""
    forks: tuple[ErasureStatus, ...] = ()
    """The erasures that `forks=True` committed first; `cleared` and `waiting` here cover them."""
    remaining: tuple[RemainingCopy, ...] = ()
    """The first 100 related agents that may still hold the values."""
    incomplete: bool = False
    """There may be more copies than `remaining` names: too many, or hidden from the caller."""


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


@dataclass(frozen=True, slots=True)
class Grant(Model):
    """What may be done with some agents of a namespace.

    verbs: of read, write, erase, operate and admin. namespace: empty for everything. agents: how
    their names begin; exact: only the agent of this very name.
    """

    verbs: tuple[str, ...]
    namespace: str = ""
    agents: str = ""
    exact: bool = False

    @classmethod
    def on(cls, scope: str, *verbs: str) -> Grant:
        """The grant for ``namespace/agent``, ``namespace/beginning*``, or ``*`` for everything."""
        if scope == "*":
            return cls(verbs)
        namespace, slash, agents = scope.partition("/")
        if not (namespace and slash and agents):
            raise InvalidRequestError(
                f"{scope!r:.80} is no scope; write NAMESPACE/AGENT, NAMESPACE/BEGINNING* or *"
            )
        exact = not agents.endswith("*")
        return cls(verbs, namespace, agents if exact else agents[:-1], exact)

    def __str__(self) -> str:
        star = "" if self.exact else "*"
        scope = f"{self.namespace}/{self.agents}{star}" if self.namespace else "*"
        return f"{','.join(self.verbs)} on {scope}"


@dataclass(frozen=True, slots=True)
class AccessToken(Model):
    """What the cluster knows of a token; ends_at_us: microseconds since 1970, 0: it lasts."""

    token_id: str
    digest: str
    """The SHA-256 of the token, in hexadecimal digits."""
    ends_at_us: int = 0

    def __str__(self) -> str:
        if not self.ends_at_us:
            return self.token_id
        return f"{self.token_id} until {datetime_of_us(self.ends_at_us):%Y-%m-%d %H:%MZ}"


@dataclass(frozen=True, slots=True)
class User(Model):
    """Somebody who may do what the roles say, since the commit that set it."""

    name: str
    roles: tuple[str, ...] = ()
    tokens: tuple[AccessToken, ...] = ()
    version: int = 0
    commit_ts: int = 0
    committed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Quota(Model):
    """How much each user of a role may ask of a node; 0: as much as others leave.

    reads_per_s: all calls that are no commits. bytes_per_s: of transactions, and as many of
    answers. Of a user's roles the lowest numbers count.
    """

    commits_per_s: int = 0
    reads_per_s: int = 0
    bytes_per_s: int = 0
    watchers: int = 0

    def __str__(self) -> str:
        given = {name: getattr(self, name) for name in self.__slots__}
        return ", ".join(f"{name} = {number}" for name, number in given.items() if number)


NO_QUOTA: Final = Quota()


@dataclass(frozen=True, slots=True)
class Role(Model):
    """A named list of grants; commit_ts 0: it is built in."""

    name: str
    grants: tuple[Grant, ...]
    quota: Quota = NO_QUOTA
    version: int = 0
    commit_ts: int = 0
    committed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Access(Model):
    """Who may do what. Without users nobody is asked."""

    users: tuple[User, ...]
    roles: tuple[Role, ...]
    banned: tuple[str, ...] = ()
    """The numbers of certificates that count no more."""
    banned_earlier: tuple[RevocationChange, ...] = ()
    """Whose certificates count no more if they began before a moment."""


@dataclass(frozen=True, slots=True)
class AccessCheck(Model):
    """Whether a user may do something, and the roles that allow it."""

    user: str
    allowed: bool
    roles: tuple[str, ...]
