"""Works out which rights of a restored history were withdrawn later. It never adds one."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import structs

from statehouse_server.core import access
from statehouse_server.core.access import AccessRecord, Grant, Role, User
from statehouse_server.core.access_reductions import is_covered

_Roles = Mapping[str, tuple[Grant, ...]]
"""The grants of each role, by its name."""


def withdrawals(
    restored: Mapping[str, AccessRecord], later: Sequence[AccessRecord]
) -> list[User | Role]:
    """Return the users, and then the roles, that keep only what all their later versions allow."""
    users = {user.name: user for user in restored.values() if isinstance(user, User)}
    roles = {role.name: role for role in restored.values() if isinstance(role, Role)}
    old_grants = {**access.BUILT_IN, **{name: role.grants for name, role in roles.items()}}
    narrowed = dict(roles)
    for change in later:
        if isinstance(change, Role):
            narrowed[change.name] = _narrowed(narrowed.get(change.name, change), change)
    new_grants = {**access.BUILT_IN, **{name: role.grants for name, role in narrowed.items()}}
    kept = {name: user.roles for name, user in users.items()}
    for change in later:
        if isinstance(change, User) and change.name in kept:
            kept[change.name] = _kept_roles(kept[change.name], change.roles, old_grants, new_grants)
    deleted = {name for name, role in narrowed.items() if role.deleted}
    changed: list[User | Role] = []
    for name, user in users.items():
        if (names := tuple(sorted(set(kept[name]) - deleted))) != user.roles:
            changed.append(structs.replace(user, roles=names))
    return changed + [narrowed[name] for name, role in roles.items() if narrowed[name] != role]


def _narrowed(role: Role, later: Role) -> Role:
    if role.deleted or later.deleted:
        return Role(role.name, deleted=True)
    common = (part for grant in role.grants for part in _allowed_parts(grant, later.grants))
    grants = tuple(dict.fromkeys(common))
    if not grants and role.quota == access.NO_QUOTA:
        return Role(role.name, deleted=True)  # An empty role cannot be stored.
    return structs.replace(role, grants=grants)


def _allowed_parts(grant: Grant, others: Sequence[Grant]) -> Iterator[Grant]:
    """Yield the parts of a grant that the others allow too."""
    if is_covered([grant], others):
        yield grant
        return
    for other in others:
        # Two scopes are either disjoint, or one contains the other.
        for inner, outer in ((grant, other), (other, grant)):
            scope = inner.namespace, inner.agents
            verbs = [verb for verb in inner.verbs if outer.covers(verb, *scope, exact=inner.exact)]
            if verbs:
                yield structs.replace(inner, verbs=tuple(verbs))
                break


def _kept_roles(
    held: tuple[str, ...], later: tuple[str, ...], old_grants: _Roles, new_grants: _Roles
) -> tuple[str, ...]:
    """A reader who became a writer stays a reader, and a writer who became a reader is one."""
    allowed = _grants_of(later, new_grants)
    kept = [name for name in held if name in later or is_covered(new_grants[name], allowed)]
    if len(kept) == len(held):
        return held
    had = _grants_of(held, old_grants)
    narrower = [name for name in later if name in old_grants and is_covered(new_grants[name], had)]
    return tuple({*kept, *narrower})


def _grants_of(names: Iterable[str], roles: _Roles) -> list[Grant]:
    return [grant for name in names for grant in roles.get(name, ())]
