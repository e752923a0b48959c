"""Reads and changes users and roles."""

from collections.abc import Callable
from typing import Final

from statehouse_proto.v2 import access_pb2

from statehouse import errors
from statehouse._client.calls import reads
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse.models.auth import Access, RoleChange, User, UserChange

_RETRY_DELAY_S: Final = 0.25
_ATTEMPTS_MAX: Final = 8


async def access(session: Session) -> Access:
    """Fetch all users and roles."""
    return await reads.model(session, access_pb2.ListAccessRequest(), Access)


async def set_role(session: Session, tx: BaseTransaction, role: RoleChange) -> int:
    """Create, update or delete a role, and return the commit_ts."""
    if role.deleted:
        current = await access(session)
        if not any(other.name == role.name and other.commit_ts for other in current.roles):
            raise errors.NotFoundError(f"role {role.name!r} does not exist")
    tx._buffer_system_change("", role)
    return await committed(
        session, tx, f"the change of role {role.name!r}", "check auth.describe()"
    )


async def change_user(
    session: Session,
    begin: Callable[[], BaseTransaction],
    name: str,
    change: Callable[[User | None], UserChange],
) -> int:
    """Update a user with compare-and-swap, retrying on conflict, and return the commit_ts.

    `change` receives the current user, or None if there is none.
    """
    # A deleted user is not listed but keeps its version, which the first conflict reveals.
    last_version = 0
    for attempt in range(_ATTEMPTS_MAX):
        if attempt:
            await session.sleep(_RETRY_DELAY_S * session.jitter())
        user = next((user for user in (await access(session)).users if user.name == name), None)
        tx = begin()
        tx._buffer_system_change(
            "", change(user), if_version=user.version if user else last_version
        )
        try:
            return await committed(
                session, tx, f"the change of user {name!r}", "check auth.describe()"
            )
        except errors.ConflictError as error:
            last_version = max((conflict.actual_version for conflict in error.conflicts), default=0)
    raise errors.ConflictError(f"user {name!r} kept changing concurrently; nothing was written")


async def owner_of(session: Session, token_id: str) -> str:
    """Return the name of a token's user, or raise NotFoundError."""
    for user in (await access(session)).users:
        if any(token.token_id == token_id for token in user.tokens):
            return user.name
    raise errors.NotFoundError(
        f"no user has a token {token_id!r:.80}; `statehousectl access show` lists them"
    )
