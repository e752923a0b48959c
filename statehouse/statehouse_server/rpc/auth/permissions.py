"""Computes each user's permissions from a snapshot of the users and roles."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from hashlib import sha256
from typing import Final, NamedTuple

from statehouse_server.core.access import (
    ADMIN,
    ALL_AGENTS,
    BUILT_IN,
    ERASE,
    NAMESPACE,
    READ,
    ROLES,
    USERS,
    WRITE,
    Access,
    Grant,
    GrantedAgents,
    Quota,
    Revocation,
    Role,
    Token,
    User,
)
from statehouse_server.core.limits import NAME_BYTES_MAX
from statehouse_server.rpc.auth.quotas import Budget, strictest

NODE: Final = "node"
"""The user name of a node that authenticates by token."""

_NODE_OWNER: Final = f"{NODE}/"
"""The owner of node tokens. It cannot collide, because user names have no slash."""

_REVOKED_TOKENS_MAX: Final = 10_000
_CACHE_SIZE_MAX: Final = 10_000
"""The size of the permission cache, in agents per user and verb."""
_CACHED_NAME_LENGTH_MAX: Final = 256
"""Longer names are not cached: callers choose them, and could exhaust memory."""


class Requirement(NamedTuple):
    """A permission that a call requires: a verb on one agent, or on several."""

    verb: str
    namespace: str = ""
    """Empty: everything."""
    agents: str = ""
    exact: bool = True
    """False: on all agents with this prefix."""
    other_verb: str = ""
    """A verb that is enough too."""

    def is_in(self, grants: Iterable[Grant]) -> bool:
        return any(grant.covers(*self[:3], exact=self.exact) for grant in grants)

    def __str__(self) -> str:
        verbs = f"{self.verb} or {self.other_verb}" if self.other_verb else self.verb
        return f"{verbs} {self.scope if self.namespace else 'everything'}"

    @property
    def scope(self) -> str:
        """The scope, in the syntax of `statehousectl role set --scope`."""
        if not self.namespace:
            return "*"
        # The names are not validated yet, may be megabytes long, and end up in the log.
        namespace, agents = self.namespace[:NAME_BYTES_MAX], self.agents[:NAME_BYTES_MAX]
        return f"{namespace}/{agents}{'' if self.exact else '*'}"


def default_grants(user: str) -> tuple[Grant, ...]:
    """What a user may do until the cluster has users, which is also after it has lost its disks."""
    return BUILT_IN[ADMIN] if user == ADMIN else (Grant((READ, WRITE, ERASE)),)


class Permissions:
    """What one user may do."""

    def __init__(
        self,
        user: str,
        grants: tuple[Grant, ...] = (),
        quota: Quota | None = None,
        budget: Budget | None = None,
    ) -> None:
        self.user = user
        self.grants = grants
        self.quota = quota
        """None means unlimited."""
        self.budget = budget or Budget()
        is_exempt = budget is None or Requirement(ADMIN).is_in(grants)
        self.tenant = "" if is_exempt else user
        """The user that per-user limits are charged to. Empty for admins and nodes."""
        self.writable: set[tuple[str, str]] = set()
        """A cache of the (namespace, agent) pairs that the user may write."""
        self._readable: set[tuple[str, str]] = set()

    def allow(self, requirement: Requirement) -> bool:
        other_verb = requirement.other_verb
        if other_verb and requirement._replace(verb=other_verb).is_in(self.grants):
            return True
        if requirement.exact and requirement.verb == READ:
            return self.may_read(requirement.namespace, requirement.agents)
        return requirement.is_in(self.grants)

    def may_read(self, namespace: str, agent_id: str) -> bool:
        return self._may(READ, namespace, agent_id, self._readable)

    def may_read_any_of(self, namespace: str, prefix: str = "") -> bool:
        """Whether there may be anything to read in the namespace, in agents with the prefix."""
        for grant in self.grants:
            if READ in grant.verbs and grant.namespace in ("", namespace):
                is_within_prefix = grant.agents.startswith(prefix)
                if is_within_prefix or grant.covers(READ, namespace, prefix, exact=False):
                    return True
        return False

    def granted_agents(self, verb: str, namespace: str) -> GrantedAgents:
        if Requirement(verb, namespace, "", False).is_in(self.grants):
            return ALL_AGENTS
        grants = [grant for grant in self.grants if grant.namespace == namespace]
        agents = {(grant.agents, grant.exact) for grant in grants if verb in grant.verbs}
        return tuple(sorted(agents))

    def may_write_any(self) -> bool:
        """Whether the user may write to at least one agent."""
        return any(WRITE in grant.verbs for grant in self.grants)

    def may_write(self, namespace: str, agent_id: str) -> bool:
        return self._may(WRITE, namespace, agent_id, self.writable)

    def _may(self, verb: str, namespace: str, agent_id: str, cache: set[tuple[str, str]]) -> bool:
        if (namespace, agent_id) in cache:
            return True
        if namespace == NAMESPACE:
            verb = ADMIN  # Permission to read all namespaces does not include users and roles.
        allowed = Requirement(verb, namespace, agent_id, bool(agent_id)).is_in(self.grants)
        if allowed and len(namespace) + len(agent_id) <= _CACHED_NAME_LENGTH_MAX:
            if len(cache) >= _CACHE_SIZE_MAX:
                cache.clear()
            cache.add((namespace, agent_id))
        return allowed


class AccessRules:
    """A snapshot of all users' permissions, indexed by name and by token."""

    def __init__(self, current: Access, previous: AccessRules | None = None) -> None:
        """Reuses the unchanged parts of the earlier snapshot `previous`."""
        self.exist = current.changed_at > 0
        """Whether access control is enabled."""
        self._records = current.records
        old_records = previous._records if previous else {}
        self._tokens: dict[bytes, tuple[str, int]] = dict(previous._tokens) if previous else {}
        """Maps a token hash to its owner and its expiry in microseconds (0: never)."""
        self._revoked_tokens: dict[bytes, tuple[str, int]] = (
            previous._revoked_tokens if previous else {}
        )
        """The last entries that left `_tokens`. Only for the log, and lost in a restart."""
        self._permissions: dict[str, Permissions] = dict(previous._permissions) if previous else {}
        self._budgets: dict[str, Budget] = previous._budgets if previous else {}
        """Quota usage, which carries over when the rules change."""
        removed = [
            record for key, record in old_records.items() if current.records.get(key) is not record
        ]
        added = [
            record for key, record in current.records.items() if old_records.get(key) is not record
        ]
        if any(isinstance(record, Role) for record in (*removed, *added)):
            self._permissions.clear()
        for user in removed:
            if isinstance(user, User):
                self._permissions.pop(user.name, None)
                for digest in _token_entries(user):
                    self._tokens.pop(digest, None)
        for user in added:
            if isinstance(user, User):
                self._tokens.update(_token_entries(user))
        self._remember_revoked_tokens(user for user in removed if isinstance(user, User))
        self.clients: dict[str, Permissions] = {}
        """A cache keyed by the `authorization` header, for tokens that never expire."""

    def _remember_revoked_tokens(self, changed_users: Iterable[User]) -> None:
        for user in changed_users:
            for digest, entry in _token_entries(user).items():
                if digest not in self._tokens:
                    self._revoked_tokens[digest] = entry
        while len(self._revoked_tokens) > _REVOKED_TOKENS_MAX:
            del self._revoked_tokens[next(iter(self._revoked_tokens))]

    @cached_property
    def revoked(self) -> tuple[frozenset[str], dict[str, int]]:
        """The revoked serial numbers, and each owner's earliest accepted notBefore time."""
        revocations = [
            record for record in self._records.values() if isinstance(record, Revocation)
        ]
        serials = frozenset(revocation.serial for revocation in revocations if revocation.serial)
        return serials, {
            revocation.owner: revocation.issued_before_s
            for revocation in revocations
            if revocation.owner
        }

    def is_revoked(self, owner: str, serial: str, not_before_s: int) -> bool:
        """Whether a certificate is revoked."""
        serials, issued_before_s = self.revoked
        return serial in serials or not_before_s < issued_before_s.get(owner, 0)

    @cached_property
    def node_token(self) -> str:
        """The token that nodes authenticate to each other with, derived from a token hash."""
        for user in self._records.values():
            if isinstance(user, User) and user.is_permanent_admin:
                return next(_node_token(token) for token in user.tokens if not token.expires_at_us)
        return ""

    def of_user(self, name: str) -> Permissions | None:
        """A user's permissions, or None if the user does not exist."""
        permissions = self._permissions.get(name)
        if permissions is None:
            user = self._records.get(USERS + name)
            if not isinstance(user, User):
                return None
            roles = [self._role(role) for role in user.roles]
            grants = tuple(grant for role in roles for grant in role.grants)
            quota = strictest(role.quota for role in roles)
            budget = self._budgets.setdefault(name, Budget())
            permissions = self._permissions[name] = Permissions(name, grants, quota, budget)
        return permissions

    def of_token(self, digest: bytes) -> tuple[Permissions | None, int]:
        """The permissions of a token's owner (or None), and its expiry in microseconds (or 0)."""
        name, expires_at_us = self._tokens.get(digest, ("", 0))
        return (Permissions(NODE) if name == _NODE_OWNER else self.of_user(name)), expires_at_us

    def has_token(self, digest: bytes) -> bool:
        """Whether the token is known, even if it has expired."""
        return digest in self._tokens

    def why_refused(self, digest: bytes, now_us: int) -> tuple[str, str]:
        """Why a token is not accepted, and its owner, or "" if that is unknown."""
        entry = self._tokens.get(digest) or self._revoked_tokens.get(digest)
        if entry is None:
            return "token unknown or revoked", ""
        name, expires_at_us = entry
        reason = "token expired" if 0 < expires_at_us <= now_us else "token revoked"
        return reason, NODE if name == _NODE_OWNER else name

    def _role(self, name: str) -> Role:
        record = self._records.get(ROLES + name)
        return record if isinstance(record, Role) else Role(name, BUILT_IN.get(name, ()))


def _token_entries(user: User) -> dict[bytes, tuple[str, int]]:
    """The entries of `AccessRules._tokens` that come from one user."""
    entries = {
        bytes.fromhex(token.digest): (user.name, token.expires_at_us) for token in user.tokens
    }
    if user.is_permanent_admin:
        tokens = [_node_token(token) for token in user.tokens if not token.expires_at_us]
        entries.update({digest_of(token): (_NODE_OWNER, 0) for token in tokens})
    return entries


def _node_token(token: Token) -> str:
    """Derive a node token from an admin token's hash, which only nodes know."""
    return f"node_{sha256(f'node {token.digest}'.encode()).hexdigest()}"


def digest_of(token: str) -> bytes:
    """Hash a token. The cluster stores only this hash, in hex."""
    return sha256(token.encode()).digest()
