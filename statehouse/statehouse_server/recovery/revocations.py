"""Keeps credentials revoked when a restore lacks the commits that revoked them.

Rights that were withdrawn after the backup stay withdrawn too. Every other later change of access
stays undone, because it may be an attacker's. The operator is told about each one.
"""

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import structs
from statehouse._shared.suggestions import cluster_command

from statehouse_server.core import access
from statehouse_server.core.access import ADMIN, AccessRecord, Revocation, Role, Token, User
from statehouse_server.core.model import Rejected
from statehouse_server.recovery.commits import commit_system_record
from statehouse_server.recovery.errors import RecoveryError
from statehouse_server.recovery.rights import withdrawals
from statehouse_server.storage.state_store import StateStore

Records = Mapping[str, AccessRecord]
"""Users, roles and revocations by their keys."""


def repeat_revocations(
    store: StateStore,
    rolled_back: Sequence[AccessRecord],
    logged: Sequence[AccessRecord],
    warn: Callable[[str], None],
) -> int:
    """Revoke again what later changes revoked, and report how access has changed.

    Args:
        store: The restored state.
        rolled_back: The backup's later versions of users, roles and revocations, oldest first.
        logged: Those after the backup, from the erasure log.
        warn: Called with each part of the report.

    Returns:
        The number of users, roles and revocations that were changed.
    """
    restored, undone = store.access().records, [*rolled_back, *logged]
    revocations = _revocations(restored, undone)
    withdrawn = withdrawals(restored, logged)
    changes = _combined(revocations, withdrawn)
    spent_tokens = _spent_bootstrap_tokens(restored, undone)
    admins = [user for user in restored.values() if isinstance(user, User) and user.is_admin]
    if admins:
        needs_admin = any(_loses_credential(admin, changes) for admin in admins)
    else:
        # A cluster without an admin accepts every certificate, and cannot store a revocation.
        has_deleted_user = any(map(_is_deleted_user, undone))
        needs_admin = bool(revocations or spent_tokens or has_deleted_user)

    # This comes first, because the last admin cannot be removed.
    recovery_admin = _add_recovery_admin(store, admins) if needs_admin else ""
    _mark_as_used(store, spent_tokens)
    for record in changes.values():
        _commit(store, record, "revoked after the restored commit")

    if revocations:
        revoked = [_describe_revoked(restored.get(key), new) for key, new in revocations.items()]
        warn("\n  ".join(["These were revoked after the restored commit, and stay so:", *revoked]))
    if narrowed := [new for new in withdrawn if not _is_deleted_user(changes[_key(new)])]:
        heading = "These rights were withdrawn after the backup, and stay so:"
        warn("\n  ".join([heading, *map(_describe_withdrawn, narrowed)]))
    if differences := list(_differences(undone, restored, store.access().records)):
        heading = (
            "Later changes of access are UNDONE. Repeat your own before other clients can connect:"
        )
        warn("\n  ".join([heading, *differences]))
    for token in _undone_bootstrap_tokens(restored, undone):
        warn(
            f"The token {token.token_id} of user admin becomes valid AGAIN if a node's file "
            "first-admin still names it. If you do not want that, run `statehousectl cert admin`, "
            "and copy the new first-admin to every node before you start it."
        )
    if recovery_admin:
        warn(
            f"Your admin credentials may be rejected now, so the admin {recovery_admin} was added. "
            "Nobody has credentials for it yet. To get back in, run "
            f"`{cluster_command('cert user', recovery_admin)}` or, if the node accepts only "
            "tokens, `statehousectl cert admin`. "
            f"Delete {recovery_admin} once you have access."
        )
    return len(changes)


def _key(record: AccessRecord) -> str:
    return access.operation_of(record).key


def _revocations(restored: Records, undone: Sequence[AccessRecord]) -> dict[str, AccessRecord]:
    """Return the records that revoke whatever one of the undone changes revoked.

    Every version counts, because lifting a revocation or adding a deleted user again is a grant.
    """
    revocations: dict[str, AccessRecord] = {}
    for change in undone:
        key = _key(change)
        current = revocations.get(key, restored.get(key))
        if isinstance(change, Revocation) and not change.deleted:
            is_covered = (
                isinstance(current, Revocation)
                and current.issued_before_s >= change.issued_before_s
            )
            if not is_covered:
                revocations[key] = change
        elif isinstance(change, User) and isinstance(current, User):
            kept_tokens = tuple(token for token in current.tokens if token in change.tokens)
            if change.deleted:
                revocations[key] = change
            elif kept_tokens != current.tokens:
                revocations[key] = User(current.name, current.roles, kept_tokens)
    return revocations


def _combined(revocations: Records, withdrawn: Sequence[User | Role]) -> dict[str, AccessRecord]:
    """Return one record for each key. Roles come last, because none is deleted while in use."""
    changes = dict(revocations)
    for record in withdrawn:
        revoked = changes.setdefault(_key(record), record)
        if isinstance(record, User) and isinstance(revoked, User) and not revoked.deleted:
            changes[_key(record)] = structs.replace(revoked, roles=record.roles)
    return changes


def _is_deleted_user(record: AccessRecord) -> bool:
    return isinstance(record, User) and record.deleted


def _loses_credential(user: User, revocations: Records) -> bool:
    """Return whether a user is deleted, or loses a role, a token or all earlier certificates.

    A revoked serial number does not count, because it is enough to renew that certificate.
    """
    return _key(user) in revocations or access.REVOCATIONS + _key(user) in revocations


def _add_recovery_admin(store: StateStore, admins: Sequence[User]) -> str:
    """Add an admin that only the holder of the CA's key can become, and return its name."""
    # The name is random, so that nobody has issued or revoked a certificate for it.
    name = f"recovery-{secrets.token_hex(4)}"
    tokens: tuple[Token, ...] = ()
    if any(admin.is_permanent_admin for admin in admins):
        # The cluster refuses to revoke its last non-expiring admin token, so add a placeholder.
        # Nobody can use it, because no known secret has this digest.
        tokens = (Token(name, secrets.token_hex(32)),)
    _commit(store, User(name, (ADMIN,), tokens), "the other admins may be locked out")
    return name


def _spent_bootstrap_tokens(restored: Records, undone: Sequence[AccessRecord]) -> list[Token]:
    """Return the tokens that the user `admin` both got and lost after the restored commit."""
    original = previous = _tokens_of(restored.get(access.USERS + ADMIN))
    spent: list[Token] = []
    for change in undone:
        if isinstance(change, User) and change.name == ADMIN:
            spent += [token for token in previous if token not in (*change.tokens, *original)]
            previous = change.tokens
    return spent


def _undone_bootstrap_tokens(restored: Records, undone: Sequence[AccessRecord]) -> list[Token]:
    """Return the unrevoked tokens that a file `first-admin` added after the restored commit.

    They are not marked as used, because such a token is usually the operator's only one.
    """
    original = latest = _tokens_of(restored.get(access.USERS + ADMIN))
    for change in undone:
        if isinstance(change, User) and change.name == ADMIN:
            latest = change.tokens
    added = [token for token in latest if token not in original]
    return [token for token in added if token == access.bootstrap_token(token.digest)]


def _mark_as_used(store: StateStore, tokens: Sequence[Token]) -> None:
    """Add tokens to the history of `admin`, so that no file `first-admin` activates them again.

    A node activates the token in that file unless `admin` has ever had it, and the rollback has
    removed that evidence. Each token is therefore added, already expired, and removed again.
    """
    admin = store.access().records.get(access.USERS + ADMIN, User(ADMIN, deleted=True))
    roles = admin.roles if isinstance(admin, User) else ()
    for token in tokens:
        expired = Token(token.token_id, token.digest, expires_at_us=1)
        with_token = User(ADMIN, roles, (*_tokens_of(admin), expired))
        _commit(store, with_token, "created after the restored commit")
        _commit(store, admin, "revoked after the restored commit")


def _tokens_of(record: AccessRecord | None) -> tuple[Token, ...]:
    return record.tokens if isinstance(record, User) else ()


def _commit(store: StateStore, record: AccessRecord, reason: str) -> None:
    result = commit_system_record(store, "", "", record, reason)
    if isinstance(result, Rejected):
        raise RecoveryError(
            f"a revocation cannot be repeated for {_subject(record)}: {result.message}. "
            "Nothing was restored; restore a later point"
        )


def _subject(record: AccessRecord) -> str:
    if isinstance(record, User):
        return f"user {record.name}"
    if isinstance(record, Role):
        return f"role {record.name}"
    if record.owner:
        return f"earlier certificates of {record.owner}"
    return f"certificate {record.serial}"


def _describe_revoked(old: AccessRecord | None, new: AccessRecord) -> str:
    if isinstance(new, User) and not new.deleted:
        token_ids = [token.token_id for token in _tokens_of(old) if token not in new.tokens]
        return f"token {', '.join(token_ids)} of {_subject(new)}"
    return _subject(new)


def _describe_withdrawn(record: User | Role) -> str:
    if isinstance(record, User):
        roles = f"only the role(s) {', '.join(record.roles)}" if record.roles else "no role"
        return f"{_subject(record)} has {roles}"
    return f"{_subject(record)} {'is deleted' if record.deleted else 'has fewer grants'}"


def _differences(
    undone: Sequence[AccessRecord], restored: Records, current: Records
) -> Iterator[str]:
    """Describe how the new cluster's access differs from the last that is known."""
    if undone and not current:
        # Otherwise "user ada does not exist" would suggest that her certificate is rejected.
        yield "access control is off again: any client certificate may read, write and erase"
    in_backup = {_key(change): change for change in undone}
    for key, latest in sorted(in_backup.items()):
        record, subject = current.get(key), _subject(latest)
        if record == latest or (record is None and latest.deleted):
            continue
        if record is None:
            yield f"{subject} does not exist"
        elif isinstance(record, Revocation):
            yield f"the revocation of {subject} is in force again"
        elif latest.deleted:
            yield f"{subject} exists again"
        elif isinstance(record, User) and isinstance(latest, User):
            yield from _user_differences(latest, record)
        elif record == restored.get(key):
            yield f"{subject} has its earlier grants and quota again"
        else:
            yield f"{subject} lacks its later grants or quota"


def _user_differences(in_backup: User, current: User) -> Iterator[str]:
    for role in current.roles:
        if role not in in_backup.roles:
            yield f"user {current.name} has the role {role} again"
    for role in in_backup.roles:
        if role not in current.roles:
            yield f"user {current.name} lacks the role {role}"
    for token in in_backup.tokens:
        if token not in current.tokens:
            yield f"user {current.name} lacks the token {token.token_id}"
