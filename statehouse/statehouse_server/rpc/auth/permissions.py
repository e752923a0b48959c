"""Says what each user may do by the users and roles of one moment."""

from __future__ import annotations

from functools import cached_property
from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse_server.core.limits import NAME_BYTES_MAX
from statehouse_server.core.system_records.access import (
    ADMIN,
    BUILT_IN,
    NAMESPACE,
    READ,
    ROLES,
    USERS,
    WRITE,
    Revocation,
    Role,
    User,
)
from statehouse_server.rpc.auth.quotas import Budget, lowest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from statehouse_server.core.system_records.access import Access, Grant, Quota, Token

NODE: Final = "node"
"""The user that a node is for others, if it has no certificate to show."""

_A_NODE: Final = f"{NODE}/"
"""The owner of the tokens of nodes: no user's name has a slash."""

_KNOWN_MAX: Final = 10_000
"""How many agents are remembered for each user and verb."""
_KNOWN_CHARACTERS_MAX: Final = 256
"""Longer names are not remembered: callers choose them, and could fill the memory."""


class Need(NamedTuple):
    """What a call needs: a verb, on one agent or on several."""

    verb: str
    namespace: str = ""
    """Empty: everything."""
    agents: str = ""
    exact: bool = True
    """False: on all agents with this prefix."""

    def is_in(self, grants: Iterable[Grant]) -> bool:
        return any(grant.covers(*self[:3], exact=self.exact) for grant in grants)

    def __str__(self) -> str:
        if not self.namespace:
            return f"{self.verb} everything"
        return f"{self.verb} {self.scope}"

    @property
    def scope(self) -> str:
        """What the verb is about, as `statehousectl access` takes it."""
        if not self.namespace:
            return "*"
        # Nobody has checked the names yet: they may take megabytes, and the log gets them.
        namespace, agents = self.namespace[:NAME_BYTES_MAX], self.agents[:NAME_BYTES_MAX]
        return f"{namespace}/{agents}{'' if self.exact else '*'}"


class Rights:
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
        """None: none."""
        self.budget = budget or Budget()
        self.writable: set[tuple[str, str]] = set()
        """Agents, by namespace and name, that the user was found to be allowed to write."""
        self._readable: set[tuple[str, str]] = set()

    def allow(self, need: Need) -> bool:
        if need.exact and need.verb == READ:
            return self.may_read(need.namespace, need.agents)
        return need.is_in(self.grants)

    def may_read(self, namespace: str, agent_id: str) -> bool:
        return self._may(READ, namespace, agent_id, self._readable)

    def may_read_any_of(self, namespace: str) -> bool:
        """Whether there may be anything to read in the namespace."""
        return any(
            READ in grant.verbs and grant.namespace in ("", namespace) for grant in self.grants
        )

    def may_write(self, namespace: str, agent_id: str) -> bool:
        return self._may(WRITE, namespace, agent_id, self.writable)

    def _may(self, verb: str, namespace: str, agent_id: str, known: set[tuple[str, str]]) -> bool:
        if (namespace, agent_id) in known:
            return True
        if namespace == NAMESPACE:
            verb = ADMIN  # A reader of everything may still not read users and roles.
        allowed = Need(verb, namespace, agent_id, bool(agent_id)).is_in(self.grants)
        if allowed and len(namespace) + len(agent_id) <= _KNOWN_CHARACTERS_MAX:
            if len(known) >= _KNOWN_MAX:
                known.clear()
            known.add((namespace, agent_id))
        return allowed


class AccessRules:
    """All users with their rights, by name and by token, at one moment."""

    def __init__(self, now: Access, before: AccessRules | None = None) -> None:
        """before: those of an earlier moment, from which this takes over what did not change."""
        self.exist = now.changed_at > 0
        """Whether anybody is judged."""
        self._marks = now.records
        known = before._marks if before else {}
        self._tokens: dict[bytes, tuple[str, int]] = dict(before._tokens) if before else {}
        """By the digest of a token: whose it is, and when it ends in microseconds, or 0."""
        self._rights: dict[str, Rights] = dict(before._rights) if before else {}
        self._budgets: dict[str, Budget] = before._budgets if before else {}
        """What users have used outlives the rules."""
        gone = [mark for key, mark in known.items() if now.records.get(key) is not mark]
        made = [mark for key, mark in now.records.items() if known.get(key) is not mark]
        if any(isinstance(mark, Role) for mark in (*gone, *made)):
            self._rights.clear()
        for user in gone:
            if isinstance(user, User):
                self._rights.pop(user.name, None)
                for digest in _owners(user):
                    self._tokens.pop(digest, None)
        for user in made:
            if isinstance(user, User):
                self._tokens.update(_owners(user))
        self.clients: dict[str, Rights] = {}
        """Rights by the text of a token that lasts: halves the time to judge a call."""

    @cached_property
    def banned(self) -> tuple[frozenset[str], dict[str, int]]:
        """Revoked certificates: numbers, and by owner the second before which they became valid."""
        bans = [mark for mark in self._marks.values() if isinstance(mark, Revocation)]
        serials = frozenset(ban.serial for ban in bans if ban.serial)
        return serials, {ban.owner: ban.began_before_s for ban in bans if ban.owner}

    def bans(self, owner: str, serial: str, began_s: int) -> bool:
        """Whether a certificate counts no more."""
        serials, began_before_s = self.banned
        return serial in serials or began_s < began_before_s.get(owner, 0)

    @cached_property
    def node_token(self) -> str:
        """With this one node proves itself to another: only they know the digests of tokens."""
        for user in self._marks.values():
            if isinstance(user, User) and user.is_permanent_admin:
                return next(_node_token(one) for one in user.tokens if not one.ends_at_us)
        return ""

    def of_user(self, name: str) -> Rights | None:
        """What a user may do; None: there is no such user."""
        rights = self._rights.get(name)
        if rights is None:
            user = self._marks.get(USERS + name)
            if not isinstance(user, User):
                return None
            roles = [self._role(role) for role in user.roles]
            grants = tuple(grant for role in roles for grant in role.grants)
            quota = lowest(role.quota for role in roles)
            budget = self._budgets.setdefault(name, Budget())
            rights = self._rights[name] = Rights(name, grants, quota, budget)
        return rights

    def of_token(self, digest: bytes) -> tuple[Rights | None, int]:
        """What the owner of a token may do, or None, and when it ends in microseconds, or 0."""
        name, ends_at_us = self._tokens.get(digest, ("", 0))
        return (Rights(NODE) if name == _A_NODE else self.of_user(name)), ends_at_us

    def has_token(self, digest: bytes) -> bool:
        """Whether a token counts, or did until it ended."""
        return digest in self._tokens

    def _role(self, name: str) -> Role:
        mark = self._marks.get(ROLES + name)
        return mark if isinstance(mark, Role) else Role(name, BUILT_IN.get(name, ()))


def _owners(user: User) -> dict[bytes, tuple[str, int]]:
    """The entries of `AccessRules._tokens` that come from one user."""
    found = {bytes.fromhex(one.digest): (user.name, one.ends_at_us) for one in user.tokens}
    if user.is_permanent_admin:
        tokens = [_node_token(one) for one in user.tokens if not one.ends_at_us]
        found.update({digest_of(token): (_A_NODE, 0) for token in tokens})
    return found


def _node_token(token: Token) -> str:
    """What nodes derive from an admin's token, of which only they know the digest."""
    return f"node_{sha256(f'node {token.digest}'.encode()).hexdigest()}"


def digest_of(token: str) -> bytes:
    """What the cluster keeps of a token, there in hexadecimal digits."""
    return sha256(token.encode()).digest()
