"""Sets labels, rules, users and roles, makes forks and removes agents: each by a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from statehouse_proto.v2 import access_pb2

from statehouse import errors
from statehouse._calls import history, reads
from statehouse._wire import decode, requests
from statehouse.models.cluster import Access
from statehouse.models.events import (
    CursorChange,
    ForkChange,
    LabelChange,
    RemovalChange,
)
from statehouse.models.history import ForkPoint, RetentionPreview

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse_proto.v2 import history_pb2 as wire

    from statehouse._calls.transaction import TransactionBuffer
    from statehouse._session.session import Session
    from statehouse.models.cluster import User
    from statehouse.models.events import RoleChange, UserChange
    from statehouse.models.history import RetentionRule
    from statehouse.models.state import At

_PAUSE_S: Final = 0.25
_ATTEMPTS_MAX: Final = 8


async def set_label(
    session: Session, tx: TransactionBuffer, agent_id: str, name: str, at: At | None
) -> int:
    """Sets a label; returns the commit_ts that it names."""
    requests.checked_own_label(name)
    point = await history.resolve(session, requests.resolve(tx.namespace, agent_id, at))
    if point.commit_ts == 0:
        raise errors.InvalidRequestError(
            f"label {name!r} would name the empty beginning; commit something first, or name a"
            " point from commit_ts 1 on"
        )
    tx.label(agent_id, name, point.commit_ts)
    await committed(session, tx, f"label {name!r}", "set it again: that does no harm")
    return point.commit_ts


async def delete_label(session: Session, tx: TransactionBuffer, agent_id: str, name: str) -> int:
    """Deletes a label; returns the commit_ts of the deletion. Raises LabelNotFoundError."""
    tx._mark(agent_id, LabelChange(requests.checked_own_label(name), 0))
    try:
        return await committed(session, tx, f"the deletion of label {name!r}", "look at it")
    except errors.NotFoundError as error:
        raise errors.LabelNotFoundError(str(error)) from None


async def fork(
    session: Session, tx: TransactionBuffer, agent_id: str, new_agent_id: str, at: At | None
) -> ForkPoint:
    """Makes a new agent with the state of another one."""
    requests.checked_name(new_agent_id, "new_agent_id")
    point = await history.resolve(session, requests.resolve(tx.namespace, agent_id, at))
    tx._mark(new_agent_id, ForkChange(agent_id, point.commit_ts))
    what = f"the fork {new_agent_id!r} of {agent_id!r}"
    forked_at = await committed(session, tx, what, f"look at lineage({new_agent_id!r})")
    return ForkPoint(new_agent_id, agent_id, point.commit_ts, forked_at)


async def delete_cursor(session: Session, tx: TransactionBuffer, name: str) -> int:
    """Deletes a cursor; returns the commit_ts of the deletion. Raises NotFoundError."""
    cursor = await history.cursor(session, tx.namespace, name)
    if not cursor.exists:
        raise errors.NotFoundError(
            f"namespace {tx.namespace!r} has no cursor {name!r}; list its cursors"
        )
    tx._mark("", CursorChange(name, 0, deleted=True), if_version=cursor.version)
    return await committed(session, tx, f"the deletion of cursor {name!r}", "look at it")


async def committed(session: Session, tx: TransactionBuffer, what: str, advice: str) -> int:
    """Commits; raises the cause itself in place of TransactionAbortedError.

    `what` and `advice` complete the text of an OutcomeUnknownError.
    """
    try:
        return await tx._commit(session)
    except errors.TransactionAbortedError as error:
        raise (error.cause or error) from None
    except errors.OutcomeUnknownError as error:
        text = f"{what} may or may not be done; {advice} ({error.cause})"
        raise errors.OutcomeUnknownError(text, error.cause, error.is_final) from None


# -- Removing


async def remove_agent(session: Session, tx: TransactionBuffer, agent_id: str) -> int:
    """Removes an agent with all its keys; returns the commit_ts."""
    tx._mark(agent_id, RemovalChange())
    return await committed(session, tx, f"the removal of agent {agent_id!r}", "list the agents")


# -- Retention


async def rules(session: Session, request: wire.ListRulesRequest) -> list[RetentionRule]:
    """The rules of a namespace."""
    return list(decode.as_read((await reads.ask(session, request)).rules))


async def preview_rule(session: Session, request: wire.PreviewRuleRequest) -> RetentionPreview:
    """What a rule would remove."""
    return decode.facts_of(RetentionPreview, (await session.collect(request))[-1])


# -- Access


async def access(session: Session) -> Access:
    """All users and roles."""
    return await reads.model(session, access_pb2.ListAccessRequest(), Access)


async def set_role(session: Session, tx: TransactionBuffer, role: RoleChange) -> int:
    """Makes, changes or removes a role; returns the commit_ts."""
    if role.deleted:
        found = await access(session)
        if not any(one.name == role.name and one.commit_ts for one in found.roles):
            raise errors.NotFoundError(f"there is no role {role.name!r} to remove")
    tx._mark("", role)
    return await committed(session, tx, f"the change of role {role.name!r}", "look at it")


async def change_user(
    session: Session,
    begin: Callable[[], TransactionBuffer],
    name: str,
    change: Callable[[User | None], UserChange],
) -> int:
    """Sets a user to what `change` makes of it, whoever else changes it now; returns the commit_ts.

    change: gets None if there is no such user.
    """
    # A removed user is in no list, but its version goes on: the first conflict tells it.
    last_version = 0
    for attempt in range(_ATTEMPTS_MAX):
        if attempt:
            await session.sleep(_PAUSE_S * session.jitter())
        user = next((one for one in (await access(session)).users if one.name == name), None)
        tx = begin()
        tx._mark("", change(user), if_version=user.version if user else last_version)
        try:
            return await committed(session, tx, f"the change of user {name!r}", "look at it")
        except errors.ConflictError as error:
            last_version = max((one.actual_version for one in error.conflicts), default=0)
    raise errors.ConflictError(f"others change user {name!r} all the time; nothing was written")


async def owner_of(session: Session, token_id: str) -> str:
    """The user of a token; raises NotFoundError."""
    for user in (await access(session)).users:
        if any(token.token_id == token_id for token in user.tokens):
            return user.name
    raise errors.NotFoundError(
        f"no user has a token {token_id!r:.80}; `statehousectl access show` lists them"
    )
