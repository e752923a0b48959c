"""Defines users with their tokens, roles with what they may do, and revoked certificates.

They are marks of one agent in a namespace, neither of which a client can name:

    user/NAME   roles, and the digests of tokens    value: [roles, [token, ...]]
    role/NAME   grants                              value: [grant, ...]
                with a quota                        value: {"grants": [...], "quota": {...}}
    ban/SERIAL  the certificate of this number      value: null
    ban/OWNER   those that began earlier            value: seconds since 1970

There are rules of access as soon as there is a first admin. From then on there is always one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import astuple

from statehouse_server.core.model import Kind, Operation

if TYPE_CHECKING:
    from typing import Any, Final

NAMESPACE: Final = "\x00access"
AGENT: Final = "\x00access"
USERS: Final = "user/"
"""Starts the key of a user."""
ROLES: Final = "role/"
"""Starts the key of a role."""
REVOCATIONS: Final = "ban/"
"""Starts the key of a ban."""

READ: Final = "read"
WRITE: Final = "write"
ERASE: Final = "erase"
OPERATE: Final = "operate"
ADMIN: Final = "admin"
VERBS: Final = (READ, WRITE, ERASE, OPERATE, ADMIN)

_PARTS_MAX: Final = 256
"""Roles and tokens of a user, grants of a role."""
_QUOTA_MAX: Final = 10**12
_SECOND_MAX: Final = 10**11
_JSON, _TOMBSTONE = Kind.JSON.value, Kind.TOMBSTONE.value
_is_name = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}").fullmatch
_is_owner = re.compile(r"(node|user)/[A-Za-z0-9][A-Za-z0-9._-]{0,62}").fullmatch
_is_serial = re.compile(r"[0-9a-f]{1,40}").fullmatch
_is_digest = re.compile(r"[0-9a-f]{64}").fullmatch


class Token(Struct, frozen=True, array_like=True, gc=False):
    """A secret that proves who somebody is, as far as the cluster knows it."""

    token_id: str
    digest: str
    """The SHA-256 of the secret, in hexadecimal digits."""
    ends_at_us: int = 0
    """0: it lasts."""


class User(Struct, frozen=True, gc=False):
    """Somebody who may do what the roles say."""

    name: str
    roles: tuple[str, ...] = ()
    tokens: tuple[Token, ...] = ()
    deleted: bool = False

    @property
    def is_admin(self) -> bool:
        return ADMIN in self.roles

    @property
    def is_lasting_admin(self) -> bool:
        """Whether an admin has a token that does not end by itself."""
        return self.is_admin and any(not token.ends_at_us for token in self.tokens)


class Grant(Struct, frozen=True, array_like=True, gc=False):
    """What may be done with some agents of a namespace."""

    verbs: tuple[str, ...]
    namespace: str = ""
    """Empty: all there are, and what belongs to none."""
    agents: str = ""
    """How their names begin."""
    exact: bool = False
    """Only the agent of this very name."""

    def covers(self, verb: str, namespace: str, agents: str, *, exact: bool = True) -> bool:
        """Whether it allows this with an agent, or (not exact) with all that have this prefix."""
        if verb not in self.verbs:
            return False
        if not self.namespace:
            return True
        if namespace != self.namespace:
            return False
        return agents == self.agents and exact if self.exact else agents.startswith(self.agents)


class Quota(Struct, frozen=True, gc=False, omit_defaults=True):
    """How much one user may ask of a node; 0: as much as others leave."""

    commits_per_s: int = 0
    reads_per_s: int = 0
    """All calls that are no commits."""
    bytes_per_s: int = 0
    """Of transactions, and as many of answers."""
    followers: int = 0


NO_QUOTA: Final = Quota()


class Role(Struct, frozen=True, gc=False):
    """A named list of grants, and how much its users may ask for."""

    name: str
    grants: tuple[Grant, ...] = ()
    deleted: bool = False
    quota: Quota = NO_QUOTA


class _RoleWithQuota(Struct, frozen=True, gc=False):
    """The value of a role that has a quota."""

    grants: tuple[Grant, ...]
    quota: Quota


class Revocation(Struct, frozen=True, gc=False):
    """A certificate that counts no more, or those of somebody from before a moment."""

    serial: str = ""
    """Its number in hexadecimal digits, without zeros before."""
    deleted: bool = False
    owner: str = ""
    """Instead: whose certificates end, as user/NAME or node/NAME."""
    began_before_s: int = 0
    """Those that are valid from before this second since 1970."""


AccessRecord = User | Role | Revocation


class Access(Struct, frozen=True, gc=False):
    """Who may do what at one point."""

    changed_at: int = 0
    """The commit_ts of the last change; 0: there are no rules, and nobody is asked."""
    marks: Mapping[str, AccessRecord] = {}
    """By key; all but the roles that are built in. One that did not change is the same object."""


BUILT_IN: Final[Mapping[str, tuple[Grant, ...]]] = {
    ADMIN: (Grant(VERBS),),
    "operator": (Grant((OPERATE,)),),
    "reader": (Grant((READ,)),),
    "writer": (Grant((READ, WRITE)),),
}
"""The roles that always exist."""

_encode = msgspec.json.encode
_decode_user = msgspec.json.Decoder(tuple[tuple[str, ...], tuple[Token, ...]]).decode
_decode_role = msgspec.json.Decoder(tuple[Grant, ...] | _RoleWithQuota).decode
_decode_second = msgspec.json.Decoder(int).decode


def operation_of(mark: AccessRecord) -> Operation:
    """Returns the operation that stores a user, a role or a ban."""
    if isinstance(mark, Revocation):
        value = _encode(mark.began_before_s) if mark.owner else b"null"
        kind, value = (_TOMBSTONE, b"") if mark.deleted else (_JSON, value)
        return Operation(NAMESPACE, AGENT, REVOCATIONS + (mark.owner or mark.serial), kind, value)
    key = (USERS if isinstance(mark, User) else ROLES) + mark.name
    if mark.deleted:
        return Operation(NAMESPACE, AGENT, key, _TOMBSTONE, b"")
    value = _encode((mark.roles, mark.tokens) if isinstance(mark, User) else _parts_of(mark))
    return Operation(NAMESPACE, AGENT, key, _JSON, value)


def _parts_of(role: Role) -> Any:
    return role.grants if role.quota == NO_QUOTA else _RoleWithQuota(role.grants, role.quota)


def has_quota_or_owner(operation: Operation) -> bool:
    """Whether it sets what came after users and roles: a quota, or a ban of earlier certificates.

    The operation must be that of a user, a role or a ban.
    """
    if operation.key.startswith(ROLES):
        return operation.value.startswith(b"{")
    return operation.key.startswith(REVOCATIONS) and "/" in operation.key[len(REVOCATIONS) :]


def decode_system_record(key: str, kind: int, value: bytes) -> AccessRecord:
    """Decodes a user, a role or a ban; ValueError if it is none."""
    if key.startswith(REVOCATIONS):
        return _ban_of(key[len(REVOCATIONS) :], kind, value)
    is_user, name, what = key.startswith(USERS), key[len(USERS) :], key.replace("/", " ", 1)
    if not (is_user or key.startswith(ROLES)) or not _is_name(name):
        raise ValueError(
            f"{what!r:.80} has no valid name; use up to 63 letters, digits, dots, dashes, "
            "underscores"
        )
    if not is_user and name in BUILT_IN:
        raise ValueError(f"the {what} is built in; give yours another name")
    if kind == _TOMBSTONE:
        return User(name, deleted=True) if is_user else Role(name, deleted=True)
    decode: Any = _decode_user if is_user else _decode_role
    try:
        parts = decode(value) if kind == _JSON else None
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        parts = None
    if parts is None or _encode(parts) != value:
        raise ValueError(f"{what} holds something else than its mark")
    if is_user:
        return _checked_user(User(name, *parts), what)
    if isinstance(parts, _RoleWithQuota):
        if parts.quota == NO_QUOTA:
            raise ValueError(f"{what} has an empty quota")
        return _checked_role(Role(name, parts.grants, quota=parts.quota), what)
    return _checked_role(Role(name, parts), what)


def _ban_of(serial: str, kind: int, value: bytes) -> Revocation:
    if _is_owner(serial):
        return _ban_of_earlier(serial, kind, value)
    if not _is_serial(serial) or serial.startswith("0"):
        raise ValueError(f"{serial!r:.80} is no number of a certificate in hexadecimal digits")
    if (kind, value) not in ((_TOMBSTONE, b""), (_JSON, b"null")):
        raise ValueError(f"the ban of {serial} holds something else than null")
    return Revocation(serial, deleted=kind == _TOMBSTONE)


def _ban_of_earlier(owner: str, kind: int, value: bytes) -> Revocation:
    if (kind, value) == (_TOMBSTONE, b""):
        return Revocation(owner=owner, deleted=True)
    try:
        second = _decode_second(value) if kind == _JSON else 0
    except (msgspec.MsgspecError, UnicodeError):
        second = 0
    if not 0 < second <= _SECOND_MAX or _encode(second) != value:
        raise ValueError(f"the ban of earlier certificates of {owner} needs a second since 1970")
    return Revocation(owner=owner, began_before_s=second)


def _checked_user(user: User, what: str) -> User:
    if max(len(user.roles), len(user.tokens)) > _PARTS_MAX:
        raise ValueError(f"{what} has more than {_PARTS_MAX} roles or tokens; remove some")
    if list(user.roles) != sorted(set(user.roles)):
        raise ValueError(f"{what}: list each role once, in the order of their names")
    for token in user.tokens:
        if not (_is_name(token.token_id) and _is_digest(token.digest)) or token.ends_at_us < 0:
            raise ValueError(f"{what}: token {token.token_id!r:.80} is none")
    if len({token.digest for token in user.tokens}) < len(user.tokens):
        raise ValueError(f"{what} has one token twice")
    return user


def _checked_role(role: Role, what: str) -> Role:
    if len(role.grants) > _PARTS_MAX or not (role.grants or role.quota != NO_QUOTA):
        raise ValueError(f"{what} has {len(role.grants)} grants; give it 1 to {_PARTS_MAX}")
    if not all(0 <= number <= _QUOTA_MAX for number in astuple(role.quota)):
        raise ValueError(f"{what}: the numbers of its quota must lie between 0 and {_QUOTA_MAX}")
    for grant in role.grants:
        if not grant.verbs or not set(grant.verbs) <= set(VERBS):
            raise ValueError(f"{what}: grant verbs out of {', '.join(VERBS)}")
        if not grant.namespace and (grant.agents or ADMIN in grant.verbs):
            raise ValueError(
                f"{what}: a grant for everything names no agents, and only the role admin may "
                "administer everything"
            )
    return role
