"""Gives a thread's fork the user who became known only after the point of the fork.

That user owns the thread from its first turn, and so the turns that the fork inherits. But the fork
inherits the attributes of that point too, which name nobody. For example, a customer gives her id
in turn three, and an operator forks the thread after turn one to try another answer.
"""

import logging
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import Final

from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import reads, replay
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import attributes as wire_attributes
from statehouse.config import DEFAULT_USER_METADATA, user_metadata
from statehouse.errors import StatehouseError
from statehouse.models.events import AttributesChange
from statehouse.models.history import ForkPoint

_log = logging.getLogger("statehouse")

# The attributes of a thread are described in `conversations/_decoding/tagging.py`.
_FRAMEWORK: Final = "framework"
_USER_ATTRIBUTE: Final = "user_attribute"
_USER_FIELD: Final = "user_field"
_OLDEST_SORT_KEY: Final = 1
"""A sort key never decreases, so this leaves the thread's last activity as it is."""

Values = Mapping[str, Sequence[str]]


async def add_later_user(session: Session, tx: BaseTransaction, fork: ForkPoint) -> None:
    """Give a new fork the first user that its parent got after the point, if it had none there.

    A fork is a commit of its own, so this is a second one. It raises nothing, because the fork
    exists by now. Listings and `forget` count the threads that have no user.
    """
    try:
        users = await _first_later_user(session, tx.namespace, fork.parent_id, fork.commit_ts)
        if users:
            tx.require(fork.agent_id, unchanged_since=fork.forked_at)  # It may have been erased.
            tx.update_attributes(fork.agent_id, add=users, sort_key=_OLDEST_SORT_KEY)
            await committed(session, tx, "the fork's user", "read its attributes")
    except StatehouseError as error:
        _log.warning("the fork %r was created, but may lack its user: %s", fork.agent_id, error)


async def _first_later_user(
    session: Session, namespace: str, agent_id: str, commit_ts: int
) -> Values:
    """Return the attributes of that user. Empty if there is none, or the agent is no thread."""
    inherited = await _attributes(session, namespace, agent_id, commit_ts)
    if _FRAMEWORK not in inherited or _user_attributes(inherited):
        return {}
    # This spares the replay of a thread that never had a user.
    if not _user_attributes(await _attributes(session, namespace, agent_id, None)):
        return {}
    request = history.LineageRequest(namespace=namespace, agent_id=agent_id, without_forks=True)
    if (await reads.read_one(session, request)).removed_at > commit_ts:
        return {}  # The id is another thread's now.
    async with aclosing(_later_attributes(session, namespace, agent_id, commit_ts)) as versions:
        async for later in versions:
            if _FRAMEWORK not in later:
                return {}  # The thread was deleted, so the same holds.
            if users := _user_attributes(later):
                return users
    return {}


def _user_attributes(attributes: Values) -> Values:
    """Return the attributes that name users or say where those come from. Empty without a user."""
    names = [*user_metadata(), *DEFAULT_USER_METADATA, *attributes.get(_USER_ATTRIBUTE, ())]
    if not any(name in attributes for name in names):
        return {}
    names += [_USER_ATTRIBUTE, _USER_FIELD]
    return {name: attributes[name] for name in names if name in attributes}


def _by_name(pairs: Sequence[tuple[str, str]]) -> Values:
    values: dict[str, list[str]] = {}
    for name, value in pairs:
        values.setdefault(name, []).append(value)
    return values


async def _attributes(
    session: Session, namespace: str, agent_id: str, commit_ts: int | None
) -> Values:
    request = state.GetAttributesRequest(namespace=namespace, agent_id=agent_id)
    if commit_ts is not None:
        request.at.commit_ts = commit_ts
    return wire_attributes.values_by_name((await reads.read_one(session, request)).attributes)


async def _later_attributes(
    session: Session, namespace: str, agent_id: str, commit_ts: int
) -> AsyncGenerator[Values, None]:
    """Yield each version of an agent's attributes after a commit."""
    request = state.ReplayRequest(namespace=namespace, agent_id=agent_id, preview_bytes=0)
    request.start.commit_ts = commit_ts + 1
    async with aclosing(replay.events(session, request)) as batches:
        async for events in batches:
            for event in events:
                for operation in event.operations:
                    if isinstance(operation.system_change, AttributesChange):
                        yield _by_name(operation.system_change.attributes)
