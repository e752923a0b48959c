"""Recognizes changes to users, roles and certificates that give nobody more access.

A cluster with full disks still accepts those, so that an admin can lock someone out during the
incident. This only decides what is proposed; permissions and validity are checked as always.
"""

from collections.abc import Iterable

from statehouse_server.core import access
from statehouse_server.core.access import Access, Grant, Revocation, Role, User
from statehouse_server.core.model import Operation


def gives_no_access(operation: Operation, current: Access) -> bool:
    """Whether this changes a user, role or revocation without allowing anything new."""
    if operation.namespace != access.NAMESPACE:
        return False
    try:
        new = access.decode_system_record(operation.key, operation.kind, operation.value)
    except ValueError:
        return False
    old = current.records.get(operation.key)
    if isinstance(new, Revocation):
        # Deleting a revocation, or moving its time back, makes certificates valid again.
        old_cutoff_s = old.issued_before_s if isinstance(old, Revocation) else 0
        return not new.deleted and new.issued_before_s >= old_cutoff_s
    if new.deleted:
        return True
    if isinstance(new, Role) and isinstance(old, Role):
        return is_covered(new.grants, old.grants)
    if isinstance(new, User) and isinstance(old, User):
        return _gains_nothing(new, old, current)
    return False


def _gains_nothing(new: User, old: User, current: Access) -> bool:
    if old.is_admin:
        # This includes a new token: the last admin's token can be revoked only once it has one.
        return True
    has_new_tokens = not set(new.tokens) <= set(old.tokens)
    return not has_new_tokens and is_covered(_grants_of(new, current), _grants_of(old, current))


def _grants_of(user: User, current: Access) -> list[Grant]:
    grants: list[Grant] = []
    for name in user.roles:
        role = current.records.get(access.ROLES + name)
        grants += role.grants if isinstance(role, Role) else access.BUILT_IN.get(name, ())
    return grants


def is_covered(new_grants: Iterable[Grant], old_grants: Iterable[Grant]) -> bool:
    """Whether the old grants allow everything that the new ones do."""
    distinct_old_grants = set(old_grants)
    for new in set(new_grants) - distinct_old_grants:
        for verb in new.verbs:
            is_allowed = any(
                old.covers(verb, new.namespace, new.agents, exact=new.exact)
                for old in distinct_old_grants
            )
            if not is_allowed:
                return False
    return True
