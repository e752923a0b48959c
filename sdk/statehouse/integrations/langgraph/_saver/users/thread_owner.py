"""Checks that a user may write to a thread whose id came from their request.

A user may have an id that is unused, or whose thread is theirs alone. A deleted thread still counts
while its history can be read: a second user would make it shared, and `forget` could then erase it
for neither of them. An erased thread leaves nothing to protect, so its id is unused again.
"""

from collections.abc import Mapping, Sequence

from statehouse import AsyncStatehouse, InvalidRequestError, ThreadNotOwnedError
from statehouse._values.names import RESERVED
from statehouse.conversations._decoding.tagging import (
    FRAMEWORK,
    Labels,
    attribute_value,
    user_attributes,
)
from statehouse.integrations._base.agent_use import has_been_used
from statehouse.integrations._base.fence import thread_deleted
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, THREAD_KEYS
from statehouse.integrations.langgraph._format.user_field import user_id_of
from statehouse.integrations.langgraph._saver.tagging import NAME
from statehouse.models import ABSENT

Attributes = Mapping[str, Sequence[str]]


class OwnerCheck:
    """The checks of one claim. With `ABSENT` for the user, they do nothing."""

    def __init__(self, agent_id: str, user_id: object) -> None:
        self._agent_id = agent_id
        self._user_id = user_id_of(user_id) if user_id is not ABSENT else None
        if self._user_id is None and user_id is not ABSENT:
            # None is what a session without a login gives, so it must not turn the check off.
            raise InvalidRequestError(
                f"user_id is {user_id!r:.80}; use a non-empty string, an integer or a UUID"
            )
        if "\0" in (self._user_id or ""):
            # LangGraph removes NUL from a run's metadata, so `ada\0` would begin a thread of `ada`.
            raise InvalidRequestError(
                f"user_id {user_id!r:.80} contains NUL; nothing was written. Refuse the request"
            )
        self._did_thread_exist = False

    async def before_lease(self, client: AsyncStatehouse) -> None:
        """Refuse a stranger, who would otherwise block the thread's writers for a moment."""
        if self._user_id is not None:
            self._did_thread_exist = await _check(client, self._agent_id, self._user_id)

    async def under_lease(self, client: AsyncStatehouse) -> None:
        """Check again, now that nobody else can write the thread."""
        if self._user_id is None:
            return
        does_thread_exist = await _check(client, self._agent_id, self._user_id)
        if self._did_thread_exist and not does_thread_exist:
            # The request was waiting while its user was forgotten, and would bring them back.
            raise thread_deleted(self._agent_id)


async def _check(client: AsyncStatehouse, agent_id: str, user_id: str) -> bool:
    """Raise unless a user may write to an agent. Return whether it has a thread now.

    The user's other request may store the first checkpoint between two of these reads. That commit
    also stores the user, so the attributes are always read again after data was found.
    """
    client = client.with_options(stale=False)
    attributes = await client.get_attributes(agent_id)
    if _users_in(attributes):
        _require_owner(agent_id, attributes, user_id)
        return True
    if await client.list_keys(agent_id, prefix=CHECKPOINTS, limit=1):
        _require_owner(agent_id, await client.get_attributes(agent_id), user_id)
        return True

    is_used = await has_been_used(client, agent_id, _is_data)
    names = [FRAMEWORK, *user_attributes({})]
    histories = await client.tooling.attribute_history(agent_id=agent_id, names=names)
    past = histories[0].values if histories else {}
    has_had_attributes = bool(histories and histories[0].last)
    has_foreign_attributes = has_had_attributes and not _is_langgraph(past)
    if is_used or has_foreign_attributes or _users_in(past):
        _require_owner(agent_id, past, user_id)
    return False


def _require_owner(agent_id: str, attributes: Attributes, user_id: str) -> None:
    users = _users_in(attributes)
    if not _is_langgraph(attributes):
        problem = "is an agent that is not a LangGraph thread"
    elif not users:
        problem = "is a thread without a user, because none of its runs passed user_id"
    elif users != [attribute_value(user_id)]:
        problem = "is a thread that has had another user"
    else:
        return
    raise ThreadNotOwnedError(
        f"{agent_id!r} {problem}. Nothing was written; refuse the request, or use a new thread id"
    )


def _users_in(attributes: Attributes) -> list[str]:
    return [user.id for user in Labels.of_attributes(attributes).users]


def _is_langgraph(attributes: Attributes) -> bool:
    return list(attributes.get(FRAMEWORK, ())) == [NAME]


def _is_data(key: str) -> bool:
    """Return whether a key is a checkpoint or the application's.

    The saver's other keys do not count. LangGraph saves in the background, so a task's result may
    be stored before the first checkpoint, which has the user.
    """
    return key.startswith(CHECKPOINTS) or not key.startswith((THREAD_KEYS, RESERVED))
