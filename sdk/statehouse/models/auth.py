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
    """Permissions on a set of agents.

    Attributes:
        verbs: Any of `read`, `write`, `erase`, `operate` and `admin`.
        namespace: The namespace, or empty for all namespaces.
        agents: A prefix of agent names.
        exact: Whether `agents` is a complete name instead of a prefix.
    """

    verbs: tuple[str, ...]
    namespace: str = ""
    agents: str = ""
    exact: bool = False

    @classmethod
    def on(cls, scope: str, *verbs: str) -> Grant:
        """Build a grant from a scope string.

        Args:
            scope: `namespace/agent`, `namespace/prefix*`, or `*` for everything.
            *verbs: The permissions to grant.

        Returns:
            The grant.

        Raises:
            InvalidRequestError: The scope is malformed.
        """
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
    """The stored record of a token. It does not contain the secret.

    Attributes:
        token_id: The id to pass to `revoke_token`.
        digest: The token's SHA-256, in hexadecimal.
        expires_at_us: The expiry in microseconds since the Unix epoch, or 0 for none.
    """

    token_id: str
    digest: str
    expires_at_us: int = 0

    def __str__(self) -> str:
        if not self.expires_at_us:
            return self.token_id
        return f"{self.token_id} until {datetime_of_us(self.expires_at_us):%Y-%m-%d %H:%MZ}"


@dataclass(frozen=True, slots=True)
class User(Model):
    """A user of the cluster.

    Attributes:
        name: The user's name.
        roles: The names of the roles that give the user permissions.
        tokens: The user's tokens.
        version: The version of this record.
        commit_ts: The commit that last changed it.
        committed_at: The time of that commit.
    """

    name: str
    roles: tuple[str, ...] = ()
    tokens: tuple[AccessToken, ...] = ()
    version: int = 0
    commit_ts: int = 0
    committed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class Quota(Model):
    """Limits for each user of a role, per node.

    0 means no limit. If a user has several roles, the lowest limit applies.

    Attributes:
        commits_per_s: Commits per second.
        reads_per_s: All other calls per second.
        bytes_per_s: Transaction bytes per second, and separately response bytes per second.
        watchers: Concurrent watches.
    """

    commits_per_s: int = 0
    reads_per_s: int = 0
    bytes_per_s: int = 0
    watchers: int = 0

    def __str__(self) -> str:
        limits = {name: getattr(self, name) for name in self.__slots__}
        return ", ".join(f"{name} = {number}" for name, number in limits.items() if number)


NO_QUOTA: Final = Quota()


@dataclass(frozen=True, slots=True)
class Role(Model):
    """A named set of grants.

    Attributes:
        name: The role's name.
        grants: Its permissions.
        quota: The limits for each of its users.
        version: The version of this record.
        commit_ts: The commit that last changed it, or 0 for a built-in role.
        committed_at: The time of that commit.
    """

    name: str
    grants: tuple[Grant, ...]
    quota: Quota = NO_QUOTA
    version: int = 0
    commit_ts: int = 0
    committed_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class UserChange(Model):
    """A user was created, updated or deleted.

    Attributes:
        name: The user's name.
        roles: The user's roles after the change.
        tokens: The user's tokens after the change.
        deleted: Whether the user was deleted.
    """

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
    """A role was created, updated or deleted.

    Attributes:
        name: The role's name.
        grants: Its grants after the change.
        deleted: Whether the role was deleted.
        quota: Its quota after the change.
    """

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
    """Certificates were revoked, or a revocation was undone.

    Attributes:
        serial: The serial number, if a single certificate is affected.
        deleted: Whether the revocation was undone.
        owner: `user/NAME` or `node/NAME`, if all earlier certificates of an owner are affected.
        issued_before_s: With `owner`: covers certificates whose validity starts before this Unix
            time.
    """

    kind: ClassVar = "revocation"
    serial: str = ""
    deleted: bool = False
    owner: str = ""
    issued_before_s: int = 0

    def __str__(self) -> str:
        subject = f"certificate {self.serial}"
        if self.owner:
            cutoff = datetime_of_us(self.issued_before_s * 10**6)
            time_clause = (
                f" issued before {cutoff:%Y-%m-%d %H:%M:%SZ}" if self.issued_before_s else ""
            )
            subject = f"certificates of {self.owner}{time_clause}"
        return f"{subject} {'unrevoked' if self.deleted else 'revoked'}"


@dataclass(frozen=True, slots=True)
class Access(Model):
    """The access control configuration. It is not enforced while there are no users.

    Attributes:
        users: All users.
        roles: All roles.
        revoked_serials: The serial numbers of revoked certificates.
        revoked_owners: The revocations that cover all earlier certificates of an owner.
    """

    users: tuple[User, ...]
    roles: tuple[Role, ...]
    revoked_serials: tuple[str, ...] = ()
    revoked_owners: tuple[RevocationChange, ...] = ()


@dataclass(frozen=True, slots=True)
class AccessCheck(Model):
    """The result of `check_access`.

    Attributes:
        user: The user that was checked.
        allowed: Whether the user has the permission.
        roles: The roles that grant it.
        changed_at: The last commit that changed the user, its tokens or one of its roles. It is 0
            without access control.
    """

    user: str
    allowed: bool
    roles: tuple[str, ...]
    changed_at: int = 0
