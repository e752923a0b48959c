"""Users, roles, tokens, quotas and certificate revocations."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, Final

from statehouse.errors import InvalidRequestError
from statehouse.models.state import (
    Model,
    datetime_of_us,
)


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
                f"{scope!r:.80} is not a valid scope; use NAMESPACE/AGENT, NAMESPACE/PREFIX* or *"
            )
        exact = not agents.endswith("*")
        return cls(verbs, namespace, agents if exact else agents[:-1], exact)

    def __str__(self) -> str:
        star = "" if self.exact else "*"
        scope = f"{self.namespace}/{self.agents}{star}" if self.namespace else "*"
        return f"{','.join(self.verbs)} on {scope}"


@dataclass(frozen=True, slots=True)
class AccessToken(Model):
    """What the cluster knows of a token; expires_at_us: microseconds since 1970, 0: it lasts."""

    token_id: str
    digest: str
    """The SHA-256 of the token, in hexadecimal digits."""
    expires_at_us: int = 0

    def __str__(self) -> str:
        if not self.expires_at_us:
            return self.token_id
        return f"{self.token_id} until {datetime_of_us(self.expires_at_us):%Y-%m-%d %H:%MZ}"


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
class UserChange(Model):
    """A user was made, changed or removed."""

    kind: ClassVar = "user"
    name: str
    roles: tuple[str, ...] = ()
    tokens: tuple[AccessToken, ...] = ()
    deleted: bool = False

    def __str__(self) -> str:
        if self.deleted:
            return f"user {self.name} removed"
        tokens = ", ".join(map(str, self.tokens)) or "none"
        return f"user {self.name}: roles {', '.join(self.roles) or 'none'}; tokens {tokens}"


@dataclass(frozen=True, slots=True)
class RoleChange(Model):
    """A role was made, changed or removed."""

    kind: ClassVar = "role"
    name: str
    grants: tuple[Grant, ...] = ()
    deleted: bool = False
    quota: Quota = NO_QUOTA

    def __str__(self) -> str:
        parts = [*map(str, self.grants), str(self.quota)]
        return f"role {self.name}: {'removed' if self.deleted else '; '.join(filter(None, parts))}"


@dataclass(frozen=True, slots=True)
class RevocationChange(Model):
    """A certificate was banned, or (deleted) counts again.

    With an owner, as user/NAME or node/NAME: all of theirs that are valid from before a second
    since 1970.
    """

    kind: ClassVar = "ban"
    serial: str = ""
    deleted: bool = False
    owner: str = ""
    issued_before_s: int = 0

    def __str__(self) -> str:
        what = f"certificate {self.serial}"
        if self.owner:
            began = datetime_of_us(self.issued_before_s * 10**6)
            when = f" issued before {began:%Y-%m-%d %H:%M:%SZ}" if self.issued_before_s else ""
            what = f"certificates of {self.owner}{when}"
        return f"{what} {'unrevoked' if self.deleted else 'revoked'}"


@dataclass(frozen=True, slots=True)
class Access(Model):
    """Who may do what. Without users nobody is asked."""

    users: tuple[User, ...]
    roles: tuple[Role, ...]
    revoked_serials: tuple[str, ...] = ()
    """The numbers of certificates that count no more."""
    revoked_owners: tuple[RevocationChange, ...] = ()
    """Whose certificates count no more if they began before a moment."""


@dataclass(frozen=True, slots=True)
class AccessCheck(Model):
    """Whether a user may do something, and the roles that allow it."""

    user: str
    allowed: bool
    roles: tuple[str, ...]
