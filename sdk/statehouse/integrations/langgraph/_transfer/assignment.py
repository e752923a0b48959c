"""Gives stored threads the users that a field of their state names, or that a table lists.

`examine` reads what a thread would gain, and `assign` adds that to its attributes. No checkpoint
is changed, and no user is ever removed. See `user_field` for the rule about a field.

A table cannot be checked against the thread, and may be older than it: the id may have been erased
and then used by another customer. So a table adds users only to a thread that has none. It needs
nothing but attributes, and so applies to the threads of every framework.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from statehouse import AsyncStatehouse
from statehouse._shared.replicated import markers
from statehouse._toolkit.both_clients import for_both_clients, raising_abort_cause
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import FRAMEWORK, Labels, attribute_value
from statehouse.conversations.model import ASSIGNMENT_REASON, THREAD_DELETED
from statehouse.errors import ConflictError, NotFoundError
from statehouse.integrations.langgraph._decoder.users import read_state_users
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS
from statehouse.integrations.langgraph._format.user_field import UserField, state_user_name
from statehouse.integrations.langgraph._transfer.user_table import UserTable
from statehouse.limits import ATTRIBUTES_MAX

UserSource = UserField | UserTable

_USERS_PER_COMMIT: Final = ATTRIBUTES_MAX // 2
"""Few enough to fit, so that every user of a widely shared thread is in its attributes' history."""
_ATTEMPTS_MAX: Final = 5
_OLDEST_SORT_KEY: Final = 1
"""A sort key never decreases, so this leaves the thread's last activity as it is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The users that one thread has, and those that it would gain.

    Attributes:
        agent_id: The thread's agent.
        read_at: The commit at which it was examined.
        current_users: The ids that it is listed with.
        new_users: The further ids that it would gain, in the order of their first appearance.
            For a fork without any user, the first id in the thread that it was forked from.
        is_complete: Whether the field could be read in all of its checkpoints.
        is_contradicted: Whether it has a user, and the table lists another one.
    """

    agent_id: str
    read_at: int
    current_users: tuple[str, ...]
    new_users: tuple[str, ...]
    is_complete: bool
    is_contradicted: bool = False


@for_both_clients
async def examine(client: AsyncStatehouse, agent_id: str, user_source: UserSource) -> Assignment:
    """Return the users that a thread would gain. This writes nothing."""
    head = await client.head()
    source = Source(client=client, agent_id=agent_id, commit_ts=head.commit_ts)
    attributes = await client.get_attributes(agent_id, at=source.commit_ts)
    labels = Labels.of_attributes(attributes)
    known_ids = labels.metadata.get(state_user_name(), ())

    if isinstance(user_source, UserTable):
        is_listed = FRAMEWORK in attributes  # It no longer is after a deletion or an erasure.
        named_ids = user_source.users_by_thread.get(agent_id, ()) if is_listed else ()
        is_complete = True
    else:
        checkpoints = await _checkpoints_of(source)
        found = await read_state_users(source, user_source, checkpoints, with_pending_writes=True)
        named_ids = tuple(user.user_id for user in found if user.user_id is not None)
        if not (known_ids or named_ids):
            named_ids = tuple(await _first_user_of_ancestors(source, user_source, checkpoints))
        is_complete = all(user.is_readable for user in found)

    new_ids = [user_id for user_id in named_ids if attribute_value(user_id) not in known_ids]
    is_contradicted = isinstance(user_source, UserTable) and bool(new_ids and labels.users)
    return Assignment(
        agent_id=agent_id,
        read_at=source.commit_ts,
        current_users=tuple(user.id for user in labels.users),
        new_users=() if is_contradicted else tuple(dict.fromkeys(new_ids)),
        is_complete=is_complete,
        is_contradicted=is_contradicted,
    )


async def _first_user_of_ancestors(
    fork: Source, field: UserField, checkpoints: list[tuple[str, int]]
) -> list[str]:
    """Return the user, if any, who became known in a thread after it was forked."""
    keys = {key for key, _ in checkpoints}
    lineage = await fork.client.lineage(fork.agent_id, forks=False)
    for point in lineage.ancestry:
        ancestor = replace(fork, agent_id=point.parent_id)
        with suppress(NotFoundError):
            its_checkpoints = await _checkpoints_of(ancestor)
            if keys.isdisjoint(key for key, _ in its_checkpoints):
                continue  # One of the two was deleted, and its id is another thread's now.
            for state_user in await read_state_users(
                ancestor, field, its_checkpoints, with_pending_writes=True
            ):
                if state_user.user_id is not None:
                    return [state_user.user_id]
                if not state_user.is_readable:
                    return []  # The next id may not be the first.
    return []


async def _checkpoints_of(source: Source) -> list[tuple[str, int]]:
    """Return the key of each checkpoint that a thread has had, and a commit at which it existed.

    Pruned checkpoints count, because the state still has the messages of their users.
    """
    commit_by_key: dict[str, int] = {}
    for event in await source.events(CHECKPOINTS, since=None):
        if event.metadata.reason == THREAD_DELETED:
            commit_by_key.clear()  # They belong to an earlier thread with the same id.
            continue
        for operation in event.operations:
            if operation.system_change is None and not operation.deleted:
                commit_by_key[operation.key] = event.commit_ts
    # Retention may have trimmed the events of checkpoints that still exist.
    for key in await source.keys(CHECKPOINTS):
        commit_by_key[key] = source.commit_ts
    return list(commit_by_key.items())


@for_both_clients
async def assign(
    client: AsyncStatehouse, assignment: Assignment, user_source: UserSource, *, actor: str
) -> Assignment:
    """Add the new users to a thread, and return what was added.

    If the thread has changed since it was examined, it is examined again. It may have been erased,
    and its id may be another customer's by now.

    Raises:
        ConflictError: The thread kept changing.
        StaleOwnerError: Another client has claimed the thread.
    """
    attempts_left = _ATTEMPTS_MAX
    while True:
        try:
            await _add_users(client, assignment, user_source, actor=actor)
        except ConflictError:
            attempts_left -= 1
            if attempts_left == 0:
                raise
            assignment = await examine(client, assignment.agent_id, user_source)
        else:
            return assignment


async def _add_users(
    client: AsyncStatehouse, assignment: Assignment, user_source: UserSource, *, actor: str
) -> None:
    agent_id = assignment.agent_id
    unchanged_since = assignment.read_at
    for start in range(0, len(assignment.new_users), _USERS_PER_COMMIT):
        user_ids = assignment.new_users[start : start + _USERS_PER_COMMIT]
        tx = client.begin_transaction(
            actor=actor, reason=ASSIGNMENT_REASON, extra=markers.keep("reason")
        )
        tx.require(agent_id, unchanged_since=unchanged_since)
        tx.update_attributes(
            agent_id, add=user_source.attributes_for(*user_ids), sort_key=_OLDEST_SORT_KEY
        )
        with raising_abort_cause():
            unchanged_since = await tx.commit()
